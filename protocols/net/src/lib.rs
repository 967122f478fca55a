//! Listeners, byte budgets, the registry of connections and their drain.
//!
//! Concepts:
//! - A [`Listening`] accepts the connections of one protocol on one address, and passes each to the
//!   protocol's [`Handler`]. It counts live connections, rejects connections above the limit, and
//!   ends all of them in order when the node stops:
//!
//! ```text
//! stop_accepting   the address is closed to newcomers
//! begin_drain      each connection's `drain` token is cancelled; handlers finish their work
//! drained          waits for them; those that are still there at the limit are dropped
//! ```
//! - A [`ByteBudget`] bounds the bytes of the requests in flight on all connections. A connection
//!   that finds the budget empty waits, and so does not read from its socket.
//! - A listener with a [`TlsAcceptor`] does the handshake in the connection's task, before the handler
//!   runs. [`Tls`] has the node's certificate and reloads it. Plain text on a TLS listener, and TLS on a
//!   plain one, are logged and closed here.
//! - In a vectored write to a TLS connection, an empty slice ends a record. Protocols use that to keep
//!   records small for devices with small buffers.
//! - The handshakes of all listeners take their turns on the CPU from one [`HandshakeQueue`].
//! - A listener with a [`ProxyProtocol`] first reads a PROXY header, also in the connection's task. Limits,
//!   logs and the handler see the address that it names.
//! - [`PendingLimit`] bounds the connections that have not logged in, and [`IpLimit`] those of one
//!   address. Listeners share them.
//! - A [`SharedLimit`] lets listeners exceed their own limits by a number that they share.
//! - [`NetMetrics`] counts the traffic of each listener.
//!
//! This crate knows nothing of MQTT, Kafka, HTTP or storage. A panic in a handler is a broken
//! invariant, and the panic hook ends the process, so nothing here catches panics.

mod budget;
mod counted;
mod file_limit;
mod handshakes;
mod listening;
mod metrics;
mod pattern;
mod pending;
mod per_ip;
mod proxy;
mod shared_limit;
mod tls;

pub use budget::{ByteBudget, ByteLease};
pub use file_limit::FileLimit;
pub use handshakes::HandshakeQueue;
pub use listening::{Bound, COHORTS, Connection, Handler, ListenerOptions, Listening};
pub use metrics::{NetMetrics, Traffic};
pub use pattern::Pattern;
pub use pending::{PendingLimit, PendingLogin};
pub use per_ip::IpLimit;
pub use proxy::ProxyProtocol;
pub use shared_limit::SharedLimit;
pub use tls::{
    CertificateSubject, CertificateSummary, CertifiedName, ClientCertificate, OpensslClient,
    OpensslOptions, Password, PrincipalMapper, RejectedCertificate, RuleError, TicketKeys, Tls,
    TlsAcceptor, TlsError, TlsFiles, own_certificate,
};

use std::{io, net::SocketAddr};

/// An error in setting up a listener.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The address is in use, does not belong to this machine, or is not permitted.
    #[error("failed to bind the {name} listener to {address}: {source}")]
    Listen {
        name: &'static str,
        address: SocketAddr,
        source: io::Error,
    },
    /// The metrics are registered already.
    #[error("failed to register network metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}
