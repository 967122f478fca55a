//! Collects the certificates of all nodes.
//!
//! ```text
//! CERTIFICATES call   version, the selection as JSON  ->  version, the node's listing as JSON
//! ```

use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstem_admin_types::common::Unreachable;
use mainstem_env::BoxFuture;
use mainstem_peers::{CallError, Handler, PeerIdentity, Peers, Rejection, Service};
use mainstem_record::BrokerId;
use serde::{Serialize, de::DeserializeOwned};

use super::{Certificates, Selection};
use crate::{
    Admin, Started,
    health::{ANSWER_WAIT, other_nodes},
};

/// The version of both bodies of the service.
const VERSION: u8 = 1;
/// The service's only error code.
const FAILED: u16 = 1;

/// Answers other nodes. The reference is weak, because [`Admin`] keeps the transport.
struct Responder(Weak<Admin>);

/// Starts to report this node's certificates to other nodes.
pub fn serve(peers: &Peers, admin: &Arc<Admin>) {
    peers.serve(
        Service::CERTIFICATES,
        Arc::new(Responder(Arc::downgrade(admin))),
    );
}

/// Lists the certificates of every node that reports within [`ANSWER_WAIT`], and names the others.
pub(crate) async fn of_cluster(here: &Started, selection: &Selection) -> Certificates {
    let mut all = Certificates::of_node(here, selection);
    let Some(peers) = &here.peers else {
        return all;
    };

    let env = &here.core.env;
    let image = here.core.image();
    let mut asked = Vec::new();
    for node in other_nodes(here) {
        match image.brokers.get(&node) {
            Some(broker) if broker.removed => {}
            Some(broker) if broker.fenced => {
                let error = "the node is down".to_owned();
                all.unreachable.push(Unreachable {
                    node: node.0,
                    error,
                });
            }
            _ => {
                let answer = ask(peers.clone(), node, encode(selection));
                asked.push((node, env.start("certificates", answer)));
            }
        }
    }

    let deadline = env.now() + ANSWER_WAIT;
    for (node, answer) in asked {
        let error = match env
            .timeout(deadline.saturating_sub(env.now()), answer)
            .await
        {
            Ok(Ok(Ok(found))) => {
                all.merge(found, selection.limit);
                continue;
            }
            Ok(Ok(Err(error))) => error,
            _ => "request timed out".to_owned(),
        };
        all.unreachable.push(Unreachable {
            node: node.0,
            error,
        });
    }

    all
}

async fn ask(peers: Peers, node: BrokerId, request: Bytes) -> Result<Certificates, String> {
    let answer = peers.call_when_free(node, Service::CERTIFICATES, request, ANSWER_WAIT);
    match answer.await {
        Ok(body) => decode(&body).ok_or_else(|| "malformed response body".to_owned()),
        Err(CallError::NoService) => Err("the node is starting".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn encode(value: &impl Serialize) -> Bytes {
    let mut body = vec![VERSION];
    // Texts and numbers always serialise.
    let _ = serde_json::to_writer(&mut body, value);
    body.into()
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    serde_json::from_slice(body.strip_prefix(&[VERSION])?).ok()
}

// === impl Responder ===

impl Responder {
    fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let admin = self.0.upgrade()?;
        Some(encode(&Certificates::of_node(
            admin.node().ok()?,
            &decode(request)?,
        )))
    }
}

impl Handler for Responder {
    fn call<'a>(
        &'a self,
        _: &'a PeerIdentity,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let answer = self.answer(&request).ok_or_else(|| Rejection {
            code: FAILED,
            text: "the node is starting or stopping, or does not know the request".to_owned(),
        });
        Box::pin(std::future::ready(answer))
    }
}
