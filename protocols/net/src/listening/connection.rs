//! The connection that a listener passes to a protocol's handler.

use std::{fmt, net::SocketAddr, sync::Arc};

use mainstem_env::{BoxFuture, Stream};
use tokio_util::sync::CancellationToken;

use super::ListenerShared;
use crate::{PendingLogin, counted::Counted, handshakes::HandshakeGate};

/// An accepted connection.
pub struct Connection {
    /// The byte stream, whose traffic is counted in the metrics.
    pub stream: Box<dyn Stream>,
    /// The client's address; behind a proxy, the one in the PROXY header.
    pub peer: SocketAddr,
    /// An id that is unique among all listeners that share their
    /// [`NetMetrics`](crate::NetMetrics).
    pub id: u64,
    /// Cancelled when the connection should finish its work and close. Other connections share the
    /// token, so a handler must use a child token to cancel only one.
    pub drain: CancellationToken,
    /// The connection's state before its login.
    pub pending: PendingLogin,
}

/// Serves one connection, which is closed when the future ends or is dropped.
pub type Handler = Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>;

impl Connection {
    pub(super) fn counted(
        mut self,
        listener: &Arc<ListenerShared>,
        gate: Option<HandshakeGate>,
    ) -> Self {
        self.stream = Box::new(Counted::new(self.stream, listener.clone(), self.peer, gate));
        self
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
