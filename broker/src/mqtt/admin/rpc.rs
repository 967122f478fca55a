//! One request to every broker. Other nodes are called from feature level 2.
//!
//! ```text
//! MQTT_ADMIN call   version, a Request as JSON   -> version, an Answer or an Error as JSON
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_metadata::{Broker, FeatureLevel};
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    MqttAdmin, Shared,
    api::{Client, Error, Selection, Session, Subscription, Unreachable},
    page::{Range, Scan},
    tracer::{Cursor, Definition, Recorded},
};

/// The version of both bodies.
const VERSION: u8 = 1;
/// The code of a body that cannot be read.
const MALFORMED: u16 = 1;
/// The code of a node that is stopping.
const STOPPING: u16 = 2;
/// How long the nodes have to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Request {
    Clients(Selection, Range),
    Sessions(Selection, Range),
    Subscriptions {
        client_id: Option<String>,
        topic: Option<String>,
        range: Range,
    },
    Session(String),
    Kick(String),
    Delete(String),
    /// Starts the trace unless it runs, and reads it.
    Trace(Definition, Cursor),
    StopTrace(String),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Answer {
    Clients(Scan<Client>),
    Sessions(Scan<Session>),
    Subscriptions(Scan<Subscription>),
    Session(Box<Session>),
    Events(Recorded),
    Done,
    /// The node does not have what the request names.
    Absent,
}

/// What the brokers have answered, in the order of their ids.
pub(super) struct Answers<T> {
    pub(super) answered: Vec<(i32, T)>,
    pub(super) unreachable: Vec<Unreachable>,
}

struct Server(Weak<Shared>);

fn encode(body: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    // Nothing in these types fails to serialise, and the receiver rejects a part.
    let _ = serde_json::to_writer(&mut bytes, body);
    bytes.into()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    serde_json::from_slice(body.strip_prefix(&[VERSION])?).ok()
}

// === impl MqttAdmin ===

impl MqttAdmin {
    pub(super) fn serve_nodes(&self) {
        if let Some(access) = self.0.hub.core.access() {
            let server = Server(Arc::downgrade(&self.0));
            access.peers().serve(Service::MQTT_ADMIN, Arc::new(server));
        }
    }

    /// Asks all brokers and gateways at once, this one too. Each finishes its part even if it is not waited for.
    pub(super) async fn ask_all(&self, request: Request) -> Answers<Answer> {
        let core = &self.0.hub.core;
        let (image, me) = (core.image(), core.node_id());
        let brokers = image.brokers.values();
        let mut brokers: Vec<_> = brokers
            .filter(|one| one.roles.serves_clients() && !one.lost)
            // A fenced gateway holds nothing: brokers have taken over its sessions.
            .filter(|one| !(one.roles.gateway && one.fenced) || one.id == me)
            .collect();
        brokers.sort_unstable_by_key(|broker| broker.id);
        let start = |broker: &Broker| {
            let obstacle = match broker.id == me {
                true => None,
                false if image.feature_level < FeatureLevel::V2 => {
                    Some("other nodes are not asked until the whole cluster is upgraded")
                }
                false => broker.fenced.then_some("node is fenced"),
            };
            let (admin, node, request) = (self.clone(), broker.id, request.clone());
            let asked = async move {
                match obstacle {
                    Some(obstacle) => Err(obstacle.to_owned()),
                    None => admin.ask(node, request).await,
                }
            };
            (node.0, core.env.start("mqtt admin", asked))
        };
        let started: Vec<_> = brokers.into_iter().map(start).collect();
        let deadline = core.env.now() + ANSWER_WAIT;
        let (mut answered, mut unreachable) = (Vec::new(), Vec::new());
        for (node, answer) in started {
            let left = deadline.saturating_sub(core.env.now());
            let error = match core.env.timeout(left, answer).await {
                Ok(Ok(Ok(answer))) => {
                    answered.push((node, answer));
                    continue;
                }
                Ok(Ok(Err(error))) => error,
                _ => "request timed out".to_owned(),
            };
            unreachable.push(Unreachable { node, error });
        }
        Answers {
            answered,
            unreachable,
        }
    }

    async fn ask(&self, node: BrokerId, request: Request) -> Result<Answer, String> {
        let core = &self.0.hub.core;
        let answer = if node == core.node_id() {
            Box::pin(self.answer(request)).await
        } else {
            let peers = core
                .access()
                .ok_or("this node has no cluster.listen")?
                .peers();
            let call =
                peers.call_when_free(node, Service::MQTT_ADMIN, encode(&request), ANSWER_WAIT);
            let body = call.await.map_err(|error| error.to_string())?;
            decode(&body).ok_or("malformed response body")?
        };
        answer.map_err(|error| error.to_string())
    }
}

// === impl Answers ===

impl Answers<Answer> {
    /// Keeps the answers of one kind.
    pub(super) fn of<T>(self, kind: impl Fn(Answer) -> Option<T>) -> Answers<T> {
        let all = self.answered.into_iter();
        let kept = all.filter_map(|(node, answer)| Some((node, kind(answer)?)));
        Answers {
            answered: kept.collect(),
            unreachable: self.unreachable,
        }
    }
}

impl<T> Answers<T> {
    /// The first answer. Without one, what is `missing` is known to be so only if all nodes answered.
    pub(super) fn first(self, missing: &str) -> Result<(i32, T), Error> {
        if let Some(first) = self.answered.into_iter().next() {
            return Ok(first);
        }
        if self.unreachable.is_empty() {
            return Err(Error::NotFound(missing.to_owned()));
        }
        let nodes = self.unreachable.iter();
        let nodes = nodes.map(|one| format!("node {}: {}", one.node, one.error));
        Err(Error::Unavailable(format!(
            "{missing} at the nodes that answered; {}",
            nodes.collect::<Vec<_>>().join("; ")
        )))
    }
}

// === impl Answer ===

impl Answer {
    pub(super) fn into_clients(self) -> Option<Scan<Client>> {
        match self {
            Self::Clients(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_sessions(self) -> Option<Scan<Session>> {
        match self {
            Self::Sessions(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_subscriptions(self) -> Option<Scan<Subscription>> {
        match self {
            Self::Subscriptions(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_session(self) -> Option<Session> {
        match self {
            Self::Session(session) => Some(*session),
            _ => None,
        }
    }

    pub(super) fn into_events(self) -> Option<Recorded> {
        match self {
            Self::Events(recorded) => Some(recorded),
            _ => None,
        }
    }

    pub(super) fn into_done(self) -> Option<()> {
        matches!(self, Self::Done).then_some(())
    }
}

// === impl Server ===

impl Handler for Server {
    fn call<'a>(
        &'a self,
        _from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let rejected = |code, text: &str| Rejection {
            code,
            text: text.to_owned(),
        };
        Box::pin(async move {
            let request = decode(&body);
            let request = request.ok_or_else(|| rejected(MALFORMED, "malformed request body"))?;
            let shared = self.0.upgrade();
            let shared = shared.ok_or_else(|| rejected(STOPPING, "the node is shutting down"))?;
            Ok(encode(&MqttAdmin(shared).answer(request).await))
        })
    }
}
