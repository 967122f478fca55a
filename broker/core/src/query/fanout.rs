//! Sends an operator's requests to other nodes.
//!
//! ```text
//! call   version, a request as JSON   -> version, an answer or an Error as JSON
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_admin_types::common::{Error, Unreachable};
use mainstem_env::BoxFuture;
use mainstem_peers::{CallError, Service};
use mainstem_record::BrokerId;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    core::Core,
};

/// The version of both bodies.
const VERSION: u8 = 1;
/// The time that a node has to answer, apart from the transfer.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Answers one kind of request at each node.
pub trait Responder: Send + Sync + 'static {
    /// The service that carries the requests.
    const SERVICE: Service;
    /// The request to one node.
    type Request: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The answer of one node.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// The node that answers.
    fn core(&self) -> &Arc<Core>;

    /// Computes this node's answer to a request.
    fn answer(
        self: Arc<Self>,
        request: Self::Request,
    ) -> BoxFuture<'static, Result<Self::Answer, Error>>;
}

/// The answers of several nodes, in the order of the requests.
pub struct Answers<T> {
    /// Each answer, with the id of the answering node.
    pub answered: Vec<(i32, T)>,
    /// The nodes that have not answered.
    pub unreachable: Vec<Unreachable>,
}

/// The reason why a node has not answered.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The node has not received the request.
    #[error("{0}")]
    NotSent(String),
    /// The request has failed. After [`Error::Unavailable`], the node may still act on the request.
    #[error(transparent)]
    Failed(#[from] Error),
}

fn encode(body: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    // These types always serialise, and the receiver would reject a partial body.
    let _ = serde_json::to_writer(&mut bytes, body);
    bytes.into()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    serde_json::from_slice(body.strip_prefix(&[VERSION])?).ok()
}

/// Answers other nodes for as long as `responder` lives.
pub fn serve<R: Responder>(responder: &Arc<R>) {
    Endpoint::calls(Arc::downgrade(responder), reply).serve(responder.core(), R::SERVICE);
}

async fn reply<R: Responder>(responder: Weak<R>, call: Incoming) -> Reply {
    let request = decode(&call.body).ok_or_else(malformed)?;
    let responder = responder.upgrade().ok_or_else(stopping)?;
    Ok(encode(&responder.answer(request).await))
}

/// Asks all brokers and gateways concurrently, including this node. The answers are ordered by node
/// id.
pub async fn ask_all<R: Responder>(responder: &Arc<R>, request: R::Request) -> Answers<R::Answer> {
    let core = responder.core();
    let image = core.image();
    let me = core.node_id();
    let mut requests: Vec<_> = image
        .brokers
        .values()
        .filter(|one| one.roles.serves_clients() && !one.lost)
        // A fenced gateway holds nothing: brokers have taken over its sessions.
        .filter(|one| !(one.roles.gateway && one.fenced) || one.id == me)
        .map(|one| (one.id, request.clone()))
        .collect();
    requests.sort_unstable_by_key(|(node, _)| *node);
    ask_each(responder, requests).await
}

/// Sends the requests concurrently. Each node completes its request even if the caller stops
/// waiting.
pub async fn ask_each<R: Responder>(
    responder: &Arc<R>,
    requests: Vec<(BrokerId, R::Request)>,
) -> Answers<R::Answer> {
    let started: Vec<_> = requests
        .into_iter()
        .map(|(node, request)| (node.0, start(responder, node, request)))
        .collect();

    let mut answered = Vec::new();
    let mut unreachable = Vec::new();
    for (node, answer) in started {
        match answer.await {
            Ok(answer) => answered.push((node, answer)),
            Err(error) => {
                let error = error.to_string();
                unreachable.push(Unreachable { node, error });
            }
        }
    }

    Answers {
        answered,
        unreachable,
    }
}

/// Asks one node.
pub async fn ask<R: Responder>(
    responder: &Arc<R>,
    node: BrokerId,
    request: R::Request,
) -> Result<R::Answer, Failure> {
    start(responder, node, request).await
}

/// Starts a request in a task of its own, and returns the wait for the answer.
fn start<R: Responder>(
    responder: &Arc<R>,
    node: BrokerId,
    request: R::Request,
) -> impl Future<Output = Result<R::Answer, Failure>> {
    let core = responder.core();
    let env = &core.env;
    let asked = env.start("operator request", call(responder.clone(), node, request));
    let deadline = env.now() + ANSWER_WAIT;
    async move {
        // A call to another node has its own timeout, which counts from the last progress.
        let answer = if node == core.node_id() {
            let left = deadline.saturating_sub(env.now());
            env.timeout(left, asked).await.ok().and_then(Result::ok)
        } else {
            asked.await.ok()
        };
        answer.ok_or_else(|| Error::Unavailable("request timed out".to_owned()))?
    }
}

async fn call<R: Responder>(
    responder: Arc<R>,
    node: BrokerId,
    request: R::Request,
) -> Result<R::Answer, Failure> {
    let core = responder.core().clone();
    if node == core.node_id() {
        return Ok(responder.answer(request).await?);
    }

    let not_sent = |text: &str| Failure::NotSent(text.to_owned());
    let image = core.image();
    if image.brokers.get(&node).is_some_and(|broker| broker.fenced) {
        return Err(not_sent("node is fenced"));
    }

    let access = core
        .routing
        .access()
        .ok_or_else(|| not_sent("this node has no cluster.listen"))?;
    let peers = access.peers();
    let called = peers.call_when_free(node, R::SERVICE, encode(&request), ANSWER_WAIT);
    let body = called.await.map_err(|error| match error {
        CallError::Unreachable(_) | CallError::Busy | CallError::NoService => {
            not_sent(&error.to_string())
        }
        _ => Error::Unavailable(error.to_string()).into(),
    })?;

    let malformed = || Error::Unavailable("malformed response body".to_owned());
    Ok(decode::<Result<_, Error>>(&body).ok_or_else(malformed)??)
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotSent(text) => Self::Unavailable(text),
            Failure::Failed(error) => error,
        }
    }
}

// === impl Answers ===

impl<T> Answers<T> {
    /// Converts the answers with `kind`, and drops each answer for which `kind` returns `None`.
    pub fn of<U>(self, kind: impl Fn(T) -> Option<U>) -> Answers<U> {
        let kept = self
            .answered
            .into_iter()
            .filter_map(|(node, answer)| Some((node, kind(answer)?)));
        Answers {
            answered: kept.collect(),
            unreachable: self.unreachable,
        }
    }

    /// Returns the first answer. Without an answer, fails with `missing` as [`Error::NotFound`] if
    /// all nodes were reached, and as [`Error::Unavailable`] otherwise.
    pub fn first(self, missing: &str) -> Result<(i32, T), Error> {
        if let Some(first) = self.answered.into_iter().next() {
            return Ok(first);
        }
        if self.unreachable.is_empty() {
            return Err(Error::NotFound(missing.to_owned()));
        }

        let nodes = self
            .unreachable
            .iter()
            .map(|one| format!("node {}: {}", one.node, one.error));
        Err(Error::Unavailable(format!(
            "{missing} at the nodes that answered; {}",
            nodes.collect::<Vec<_>>().join("; ")
        )))
    }
}
