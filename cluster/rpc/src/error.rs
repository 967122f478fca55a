//! The errors of startup, calls, connection attempts and handshakes.

use std::{io, net::SocketAddr};

use mainstem_record::BrokerId;

use crate::identity::{ADDRESS_BYTES_MAX, SECRET_BYTES_MAX, SECRET_BYTES_MIN};

/// An error in the configuration or startup of the peers.
#[derive(Debug, thiserror::Error)]
pub enum PeersError {
    /// The address cannot be bound: it is in use, not local, or not permitted.
    #[error("failed to listen for peers on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    /// A non-loopback address needs a secret, because anybody could join without one.
    #[error("cluster.secret is required: {address} is not a loopback address")]
    SecretNeeded { address: SocketAddr },
    /// The secret is too short or too long.
    #[error(
        "cluster secret must be {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} bytes long, found {bytes}"
    )]
    SecretLength { bytes: usize },
    /// The text is not a valid address.
    #[error("invalid address {text:?}: expected host:port of at most {ADDRESS_BYTES_MAX} bytes")]
    Address {
        /// The text, truncated if it is too long.
        text: String,
    },
    /// The certificate for TLS cannot be created.
    #[error("failed to create a certificate for cluster.tls: {0}")]
    Certificate(#[from] rcgen::Error),
    /// TLS cannot be set up.
    #[error("failed to set up cluster.tls: {0}")]
    Tls(#[from] rustls::Error),
    /// The metrics are registered already.
    #[error("failed to register peer metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The reason why a call, or the opening of a stream, failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call was not sent, because there is no connection.
    #[error("node is unreachable: {0}")]
    Unreachable(Unreachable),
    /// No answer came in time. The call may have been executed.
    #[error("request timed out")]
    TimedOut,
    /// The connection ended before the answer came. The call may have been executed.
    #[error("connection closed before the response was received")]
    Lost,
    /// The handler rejected the call.
    #[error("request rejected with code {code}: {text}")]
    Rejected {
        /// A code that the service defines.
        code: u16,
        /// A human-readable reason.
        text: String,
    },
    /// The peer has too many requests in flight. The call was not executed.
    #[error("node is busy: too many requests in flight")]
    Busy,
    /// The peer does not provide the service.
    #[error("node does not provide this service")]
    NoService,
    /// The call was not sent, because the body is longer than [`crate::BODY_BYTES_MAX`].
    #[error("request of {bytes} bytes exceeds the maximum frame size")]
    TooLarge { bytes: usize },
    /// The call was not sent, because this node's [`crate::Peers`] are closed.
    #[error("node is shutting down")]
    Closed,
}

/// The reason why there is no connection to a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unreachable {
    /// No address of the node is known.
    #[error("no known address")]
    NoAddress,
    /// The target is this node itself.
    #[error("the peer is this node itself")]
    Itself,
    /// The host answered that nothing listens on the port, so the process is not running.
    #[error("connection refused")]
    Refused,
    /// The connection attempt timed out.
    #[error("connection timed out")]
    TimedOut,
    /// The host name does not resolve.
    #[error("failed to resolve host name: {0}")]
    Unresolved(String),
    /// The node has no loopback address, and this node has no secret.
    #[error("cluster.secret is required to connect to a non-loopback address")]
    SecretNeeded,
    /// The network reported another error.
    #[error("connection failed: {0}")]
    Failed(String),
    /// The handshake failed.
    #[error("handshake failed: {0}")]
    Handshake(HandshakeError),
}

/// The reason why a handshake between two nodes failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The nodes have no protocol version in common.
    #[error(
        "no common protocol version: this node supports {ours_min} to {ours_max}, the peer \
         {theirs_min} to {theirs_max}"
    )]
    Version {
        ours_min: u16,
        ours_max: u16,
        theirs_min: u16,
        theirs_max: u16,
    },
    /// The peer does not know the cluster's secret, or the proof is for another TLS session.
    #[error("authentication failed: cluster secrets differ, or a proxy terminates cluster.tls")]
    Secret,
    /// The peer uses plain text where this side needs TLS.
    #[error(
        "the peer does not use TLS: set cluster.tls=prefer on every node before require on any"
    )]
    PeerWithoutTls,
    /// The peer rejects this side's plain text.
    #[error("the peer requires TLS: set cluster.tls to prefer or require on this node")]
    PeerRequiresTls,
    /// The peer began a TLS handshake, and this side has no TLS.
    #[error("the peer began a TLS handshake, but cluster.tls is off on this node")]
    TlsOff,
    /// The TLS handshake failed.
    #[error("TLS handshake failed: {0}")]
    Tls(String),
    /// The peer belongs to another cluster.
    #[error("cluster id mismatch: the peer belongs to cluster {theirs:?}, this node to {ours:?}")]
    Cluster {
        /// This node's cluster id.
        ours: String,
        /// The peer's cluster id.
        theirs: String,
    },
    /// The peer is this node itself, with the same node id and data directory.
    #[error("the peer is this node itself")]
    Itself,
    /// The peer has this node's id but another data directory.
    #[error(
        "duplicate node id: the peer uses this node's id {node} with a different data directory"
    )]
    OwnNodeId { node: BrokerId },
    /// Another node is already connected under the same node id.
    #[error("duplicate node id: node {node} is already connected with a different data directory")]
    Duplicate { node: BrokerId },
    /// A different node answers at the expected node's address.
    #[error("node id mismatch: expected node {expected} at this address, found node {found}")]
    WrongNode { expected: BrokerId, found: BrokerId },
    /// The peer accepts no more connections.
    #[error("peer has too many connections")]
    TooMany,
    /// The peer did not complete the handshake in time.
    #[error("timed out waiting for the peer")]
    TimedOut,
    /// The connection ended before the handshake did.
    #[error("connection closed during the handshake")]
    Ended,
    /// The bytes are not a handshake message, so the peer is another program or is broken.
    #[error("malformed handshake message: {0}")]
    Malformed(&'static str),
    /// The peer rejected the connection with a reason code that this version does not know.
    #[error("rejected by the peer with unknown reason code {0}")]
    Other(u16),
}

// === impl CallError ===

impl CallError {
    /// Whether the peer may have executed the call. False means that the peer certainly did not.
    pub const fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::TimedOut | Self::Lost)
    }
}
