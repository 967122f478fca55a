//! The route behind `mainstem debug bundle`, which returns one file of one node.
//!
//! The node that is asked checks the caller, and gets another node's file through
//! [`Service::DEBUG`]. So one address and one login reach all nodes, regardless of role.
//!
//! ```text
//! DEBUG call   version, the file's name as JSON  ->  version, 1 if it is truncated, its text
//! ```

mod files;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_admin_types::{
    common::Error,
    debug::{Content, File, ReadFile},
};
use mainstem_env::{BoxFuture, Env};
use mainstem_peers::{CallError, Handler, PeerIdentity, Peers, Service};
use mainstem_record::BrokerId;

use super::{
    Admin, Started,
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
};

/// The version of both bodies of the service.
const VERSION: u8 = 1;
/// The service's only error code. The rejection's text gives the cause.
const FAILED: u16 = 1;
/// The timeout for fetching one file from another node.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Answers other nodes, which have checked the operator's rights.
struct Responder {
    env: Env,
    /// Weak, because the transport keeps its handlers and [`Admin`] keeps the transport.
    admin: Weak<Admin>,
}

pub(super) async fn file(mut call: Call) -> Reply {
    let ReadFile { node, file } = call.json(BODY_BYTES_MAX).await?;
    let here = call.admin().node()?;
    let content = if node == here.config.node_id {
        own(call.env(), call.admin().clone(), file).await?
    } else {
        remote(here, BrokerId(node), file).await?
    };
    call.audit("debug-bundle", &format!("node {node}"));
    Ok(as_json(&content))
}

/// Starts to serve this node's files to other nodes.
pub fn serve(env: &Env, peers: &Peers, admin: &Arc<Admin>) {
    let env = env.clone();
    let admin = Arc::downgrade(admin);
    peers.serve(Service::DEBUG, Arc::new(Responder { env, admin }));
}

async fn own(env: &Env, admin: Arc<Admin>, file: File) -> Result<Content, Rejection> {
    let rendered = env.blocking("debug-file", move || files::render(file, &admin));
    rendered.await.ok_or(Rejection::Stopping)?
}

pub(super) async fn remote(here: &Started, node: BrokerId, file: File) -> Result<Content, Error> {
    let image = here.metadata.image();
    let quorum = here.metadata.status();
    let is_known = image
        .brokers
        .get(&node)
        .is_some_and(|broker| !broker.removed)
        || quorum.members.iter().any(|member| member.node == node);
    let peers = match &here.peers {
        Some(peers) if is_known => peers,
        _ => return Err(Error::NotFound(format!("the cluster has no node {node}"))),
    };

    let mut request = vec![VERSION];
    serde_json::to_writer(&mut request, &file).map_err(unavailable)?;
    let answer = peers
        .call_when_free(node, Service::DEBUG, request.into(), ANSWER_WAIT)
        .await
        .map_err(|error| match error {
            CallError::NoService => unavailable("it is starting or stopping"),
            error => unavailable(error),
        })?;
    decode(&answer).ok_or_else(|| unavailable("malformed response body"))
}

fn unavailable(why: impl ToString) -> Error {
    Error::Unavailable(why.to_string())
}

fn encode(content: &Content) -> Bytes {
    let head = [VERSION, u8::from(content.truncated)];
    [head.as_slice(), content.text.as_bytes()].concat().into()
}

fn decode(body: &[u8]) -> Option<Content> {
    let (truncated, text) = body.strip_prefix(&[VERSION])?.split_first()?;
    Some(Content {
        text: String::from_utf8(text.to_vec()).ok()?,
        truncated: *truncated != 0,
    })
}

// === impl Responder ===

impl Responder {
    async fn answer(&self, body: &[u8]) -> Result<Content, Rejection> {
        let file = body
            .strip_prefix(&[VERSION])
            .and_then(|name| serde_json::from_slice::<File>(name).ok())
            .ok_or_else(|| Rejection::Invalid("unknown file".to_owned()))?;
        let admin = self.admin.upgrade().ok_or(Rejection::Stopping)?;
        own(&self.env, admin, file).await
    }
}

impl Handler for Responder {
    fn call<'a>(
        &'a self,
        _: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, mainstem_peers::Rejection>> {
        Box::pin(async move {
            match self.answer(&body).await {
                Ok(content) => Ok(encode(&content)),
                Err(why) => Err(mainstem_peers::Rejection {
                    code: FAILED,
                    text: why.to_string(),
                }),
            }
        })
    }
}
