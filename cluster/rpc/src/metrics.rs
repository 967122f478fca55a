//! The metrics of peer connections. All label values are constants of this crate, so their number
//! is bounded.

use mainstem_env::metric;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use crate::{CallError, HandshakeError, Lane, Unreachable};

/// All metrics of a node's peers.
#[derive(Debug, Clone)]
pub(crate) struct Metrics {
    connections: IntGaugeVec,
    closed: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    sent_from_files: IntCounterVec,
    calls: IntCounterVec,
    served: IntCounterVec,
    handshakes_refused: IntCounterVec,
    dials_failed: IntCounterVec,
    pub(crate) accepts_failed: IntCounter,
    pub(crate) evicted: IntCounter,
}

/// Counts a connection as live until dropped.
#[derive(Debug)]
pub(crate) struct Live(IntGauge);

/// The metrics of one connection, looked up once.
#[derive(Debug)]
pub(crate) struct ConnectionMetrics {
    pub(crate) received: IntCounter,
    pub(crate) sent: IntCounter,
    pub(crate) sent_from_files: IntCounter,
    pub(crate) answered: IntCounter,
    pub(crate) refused: IntCounter,
    pub(crate) failed: IntCounter,
    pub(crate) busy: IntCounter,
    _live: Live,
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            connections: metric!(registry,
                IntGaugeVec "mainstem_peers_connections" ["lane", "side"],
                "Open peer connections, by lane and side (`dialled` is outbound, `accepted` \
                 inbound)."
            )?,
            closed: metric!(registry,
                IntCounterVec "mainstem_peers_connections_closed_total" ["reason"],
                "Closed peer connections, by reason."
            )?,
            received: metric!(registry,
                IntCounterVec "mainstem_peers_received_bytes_total" ["lane"],
                "Bytes received from peers."
            )?,
            sent: metric!(registry, IntCounterVec "mainstem_peers_sent_bytes_total" ["lane"],
                "Bytes sent to peers."
            )?,
            sent_from_files: metric!(registry,
                IntCounterVec "mainstem_peers_sent_from_files_bytes_total" ["lane"],
                "Bytes sent to peers zero-copy from the page cache; a subset of all bytes sent."
            )?,
            calls: metric!(registry, IntCounterVec "mainstem_peers_calls_total" ["lane", "outcome"],
                "Requests sent and streams opened to peers, by outcome."
            )?,
            served: metric!(registry,
                IntCounterVec "mainstem_peers_served_total" ["lane", "outcome"],
                "Requests and streams received from peers, by outcome."
            )?,
            handshakes_refused: metric!(registry,
                IntCounterVec "mainstem_peers_handshakes_refused_total" ["side", "reason"],
                "Failed or rejected peer handshakes, by side and reason."
            )?,
            dials_failed: metric!(registry,
                IntCounterVec "mainstem_peers_dials_failed_total" ["reason"],
                "Failed attempts to connect to a peer, by reason."
            )?,
            accepts_failed: metric!(registry, IntCounter "mainstem_peers_accepts_failed_total",
                "Inbound peer connections that could not be accepted."
            )?,
            evicted: metric!(registry, IntCounter "mainstem_peers_handshakes_evicted_total",
                "Pending handshakes evicted to make room for newer ones."
            )?,
        })
    }

    pub(crate) fn connection(&self, lane: Lane, side: &'static str) -> ConnectionMetrics {
        let lane = lane.name();
        let live = self.connections.with_label_values(&[lane, side]);
        live.inc();
        let served = |outcome| self.served.with_label_values(&[lane, outcome]);
        ConnectionMetrics {
            received: self.received.with_label_values(&[lane]),
            sent: self.sent.with_label_values(&[lane]),
            sent_from_files: self.sent_from_files.with_label_values(&[lane]),
            answered: served("answered"),
            refused: served("refused"),
            failed: served("no_service"),
            busy: served("busy"),
            _live: Live(live),
        }
    }

    pub(crate) fn closed(&self, reason: &str) {
        self.closed.with_label_values(&[reason]).inc();
    }

    pub(crate) fn called<T>(&self, lane: Lane, result: &Result<T, CallError>) {
        let outcome = match result {
            Ok(_) => "answered",
            Err(CallError::Unreachable(_)) => "unreachable",
            Err(CallError::TimedOut) => "timed_out",
            Err(CallError::Lost) => "lost",
            Err(CallError::Rejected { .. }) => "refused",
            Err(CallError::Busy) => "busy",
            Err(CallError::NoService) => "no_service",
            Err(CallError::TooLarge { .. }) => "too_large",
            Err(CallError::Closed) => "closed",
        };
        self.calls.with_label_values(&[lane.name(), outcome]).inc();
    }

    pub(crate) fn handshake_rejected(&self, side: &str, error: &HandshakeError) {
        let reason = match error {
            HandshakeError::Version { .. } => "version",
            HandshakeError::Secret => "secret",
            HandshakeError::PeerWithoutTls
            | HandshakeError::PeerRequiresTls
            | HandshakeError::TlsOff => "tls_mismatch",
            HandshakeError::Tls(_) => "tls",
            HandshakeError::Cluster { .. } => "cluster",
            HandshakeError::Itself => "itself",
            HandshakeError::OwnNodeId { .. } => "own_node_id",
            HandshakeError::Duplicate { .. } => "duplicate",
            HandshakeError::WrongNode { .. } => "wrong_node",
            HandshakeError::TooMany => "too_many",
            HandshakeError::TimedOut => "timed_out",
            HandshakeError::Ended => "ended",
            HandshakeError::Malformed(_) => "malformed",
            HandshakeError::Other(_) => "other",
        };
        self.handshakes_refused
            .with_label_values(&[side, reason])
            .inc();
    }

    pub(crate) fn dial_failed(&self, reason: &Unreachable) {
        let reason = match reason {
            Unreachable::NoAddress => "no_address",
            Unreachable::Itself => "itself",
            Unreachable::Refused => "refused",
            Unreachable::TimedOut => "timed_out",
            Unreachable::Unresolved(_) => "unresolved",
            Unreachable::SecretNeeded => "secret_needed",
            Unreachable::Failed(_) => "failed",
            Unreachable::Handshake(_) => "handshake",
        };
        self.dials_failed.with_label_values(&[reason]).inc();
    }
}

// === impl Live ===

impl Drop for Live {
    fn drop(&mut self) {
        self.0.dec();
    }
}
