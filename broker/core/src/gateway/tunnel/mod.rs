//! Byte streams from the clients of a gateway to brokers.
//!
//! ```text
//!  client A ─ Channel ─┐                        ┌─ Channel ─ served as a connection of A
//!                      ├─ Link ═ stream ═ Link ─┤
//!  client B ─ Channel ─┘                        └─ Channel ─ served as a connection of B
//! ```
//!
//! A [`Channel`] stands for an authenticated TCP connection. A channel is ordered, has separate
//! flow control, and is never resumed, so no byte arrives twice. All channels of one [`Traffic`]
//! class to one broker share a [`link::TunnelLink`], which is one stream between the nodes. A waiting
//! request therefore occupies no call, and an unread channel delays no other channel.

mod channel;
mod link;
mod wire;

use std::{collections::BTreeMap, sync::Arc};

use mainstem_peers::{PeerStream, Rejection, Service};
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::channel::Channel;
use self::{link::TunnelLink, wire::Hello};
use super::Gateway;
use crate::{
    Caller,
    calls::{Code, Endpoint, Incoming},
    core::Core,
    node::LocalNode,
};

/// The class of a channel's requests. Each class has a separate stream, so that heartbeats do not
/// queue behind batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Produce requests.
    Records,
    /// All other requests.
    Control,
}

/// The gateway and listener that a channel's client is connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    pub gateway: BrokerId,
    /// The name of the gateway's listener.
    pub listener: Arc<str>,
    /// The gateway generation that the gateway knew when the client connected.
    pub generation: u64,
}

/// A callback that takes over a channel that a gateway has opened for a client. The callback must
/// not block.
pub type Acceptor = Box<dyn Fn(Caller, Channel) + Send + Sync>;

/// A gateway's links to the brokers.
pub struct Tunnels {
    node: Arc<LocalNode>,
    has_security: bool,
    links: Mutex<BTreeMap<(BrokerId, Traffic), Arc<LinkSlot>>>,
}

/// The place of one link, which is locked while the link is being opened.
type LinkSlot = tokio::sync::Mutex<Option<Arc<TunnelLink>>>;

/// Serves [`Service::KAFKA_TUNNEL`] at a broker.
struct TunnelServer {
    has_security: bool,
    stop: CancellationToken,
    accept: Acceptor,
}

// === impl Gateway ===

impl Gateway {
    /// Accepts the channels of gateways from now on.
    pub fn serve_tunnels(&self, has_security: bool, accept: Acceptor) {
        let server = TunnelServer {
            has_security,
            stop: self.node.stop.clone(),
            accept,
        };
        Endpoint::no_calls("this service has only streams")
            .streams(Arc::new(server), TunnelServer::run)
            .serve_on(&self.node, Service::KAFKA_TUNNEL);
    }
}

// === impl Tunnels ===

impl Tunnels {
    /// Creates an empty set of tunnels. Each link is opened on first use.
    pub fn new(core: Arc<Core>, has_security: bool) -> Self {
        let links = Mutex::default();
        Self {
            node: core.node.clone(),
            has_security,
            links,
        }
    }

    /// Opens a channel on which the broker `to` serves `caller`. `listener` and the gateway
    /// `generation` are those of the caller's connection. Returns `None` if the broker is unreachable.
    pub async fn open(
        &self,
        to: BrokerId,
        traffic: Traffic,
        caller: &Caller,
        listener: &Arc<str>,
        generation: u64,
    ) -> Option<Channel> {
        let origin = Origin {
            gateway: self.node.node_id(),
            listener: listener.clone(),
            generation,
        };

        let slot = self.links.lock().entry((to, traffic)).or_default().clone();
        let mut link = slot.lock().await;
        if let Some(channel) = link.as_ref().and_then(|link| link.open(caller, &origin)) {
            return Some(channel);
        }

        *link = self.connect(to).await;
        link.as_ref()?.open(caller, &origin)
    }

    async fn connect(&self, to: BrokerId) -> Option<Arc<TunnelLink>> {
        let node = &self.node;
        let has_security = self.has_security;
        let hello = Hello { has_security }.encode();
        let opening = node.peers.as_ref()?;
        let stream = match opening.open(to, Service::KAFKA_TUNNEL, hello).await {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(broker = %to, %error, "failed to open a tunnel");
                return None;
            }
        };
        let link = TunnelLink::new(&node.stop);
        let stop = node.stop.clone();
        let running = link.clone();
        node.spawn("tunnel", async move {
            stop.run_until_cancelled(running.run(stream, None)).await;
        });
        Some(link)
    }
}

// === impl TunnelServer ===

impl TunnelServer {
    async fn run(self: Arc<Self>, hello: Incoming, stream: PeerStream) {
        match self.admit(hello.from, &hello.body) {
            // The link outlasts `stop`, so that accepted requests still get responses.
            Ok(()) => {
                TunnelLink::new(&self.stop)
                    .run(stream, Some(&self.accept))
                    .await
            }
            Err(rejection) => stream.reject(rejection),
        }
    }

    fn admit(&self, from: BrokerId, hello: &[u8]) -> Result<(), Rejection> {
        let (code, text) = match Hello::decode(hello) {
            None => (Code::Malformed, "malformed hello"),
            Some(_) if self.stop.is_cancelled() => (Code::Stopping, "the broker is stopping"),
            // The gateway leaves the ACLs of relayed requests to the broker.
            Some(hello) if hello.has_security && !self.has_security => {
                tracing::warn!(
                    gateway = %from,
                    reason = "security_mismatch",
                    "rejected a gateway that has security enabled, because this broker has not"
                );
                (Code::Unsecured, "the broker has security disabled")
            }
            Some(_) => return Ok(()),
        };
        Err(code.with(text))
    }
}

#[cfg(test)]
mod tests;
