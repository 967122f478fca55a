//! Spreads the keys of TLS session tickets, so that a session resumes at every node.
//!
//! ```text
//! TICKET_KEYS call   the caller's keys  ->  the keys of the called node
//! ```
//!
//! Every node calls the voters, to which it is connected anyway, so a key reaches any node in two
//! calls. Nothing waits for a call, because a missing key costs only a full handshake.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use mainstem_config::ClusterTls;
use mainstem_env::{BoxFuture, Env};
use mainstem_metadata::Metadata;
use mainstem_net::TicketKeys;
use mainstem_peers::{Handler, PeerIdentity, Peers, Rejection, Service};
use mainstem_record::BrokerId;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::NodeDeps;

/// The first pause between two exchanges is short, because the other nodes may still be starting.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause doubles up to this limit.
const PAUSE_MAX: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The cluster's ticket keys, which are kept current until this value is closed or dropped.
pub(super) struct ClusterTicketKeys {
    pub(super) keys: Arc<TicketKeys>,
    exchanging: DropGuard,
}

/// Calls the voters.
struct Exchange {
    env: Env,
    peers: Peers,
    metadata: Metadata,
    keys: Arc<TicketKeys>,
    /// Whether the node requires TLS, and therefore answers the calls of other nodes.
    is_serving: bool,
}

/// Answers the calls of other nodes.
struct KeyService(Arc<TicketKeys>);

// === impl ClusterTicketKeys ===

impl ClusterTicketKeys {
    /// Returns `None` unless every connection to another node is authenticated and encrypted, or
    /// will be with the feature level. A node without TLS listeners takes part too, because it may
    /// be a voter.
    pub(super) fn start(
        deps: &NodeDeps,
        peers: Option<&Peers>,
        metadata: &Metadata,
    ) -> Option<Self> {
        let peers = peers?;
        let config = &deps.config;
        let allows_plain_text = matches!(
            config.tls.cluster,
            Some(ClusterTls::Off | ClusterTls::Prefer)
        );
        if allows_plain_text || config.cluster.secret.bytes().is_none() {
            return None;
        }

        // Whoever had a leaked secret could fetch the keys, and forge tickets with them. So nodes
        // share no keys while the secret changes, and no old key outlasts the change.
        if config.cluster.second_secret.bytes().is_some() {
            return None;
        }

        let keys = Arc::new(TicketKeys::new(&deps.env));

        let mut exchange = Exchange {
            env: deps.env.clone(),
            peers: peers.clone(),
            metadata: metadata.clone(),
            keys: keys.clone(),
            is_serving: false,
        };
        exchange.serve_once_encrypted();

        let stop = CancellationToken::new();
        let exchanging = stop.clone().run_until_cancelled_owned(exchange.run());
        deps.env.spawn("ticket keys", async move {
            exchanging.await;
        });

        Some(Self {
            keys,
            exchanging: stop.drop_guard(),
        })
    }

    /// Stops calling the voters.
    pub(super) fn close(&self) {
        self.exchanging.token().cancel();
    }
}

// === impl Exchange ===

impl Exchange {
    /// Begins to answer other nodes, if no key can travel in plain text.
    fn serve_once_encrypted(&mut self) {
        if self.is_serving || !self.peers.requires_tls() {
            return;
        }

        let service = Arc::new(KeyService(self.keys.clone()));
        self.peers.serve(Service::TICKET_KEYS, service);
        self.is_serving = true;
    }

    async fn run(mut self) {
        let mut pause = PAUSE_MIN;
        loop {
            self.serve_once_encrypted();

            // The exchange comes first, because another node may have created the next key.
            self.call_voters().await;
            if self.keys.rotate() {
                self.call_voters().await;
            }
            self.env.sleep_until_tick(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    async fn call_voters(&self) {
        if !self.is_serving {
            return;
        }
        let mut calls = Vec::new();
        for member in self.metadata.status().members {
            if member.voter && member.node != self.peers.node() {
                calls.push(self.call(member.node));
            }
        }
        join_all(calls).await;
    }

    async fn call(&self, node: BrokerId) {
        let body = Bytes::from_owner(self.keys.export());
        let answer = self
            .peers
            .call(node, Service::TICKET_KEYS, body, CALL_TIMEOUT);
        match answer.await {
            Ok(exported) => self.keys.import(&exported),
            Err(error) => {
                tracing::debug!(node = node.0, %error, "failed to exchange TLS ticket keys")
            }
        }
    }
}

// === impl KeyService ===

impl Handler for KeyService {
    fn call<'a>(
        &'a self,
        _: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        self.0.import(&body);
        Box::pin(std::future::ready(Ok(Bytes::from_owner(self.0.export()))))
    }
}
