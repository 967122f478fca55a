//! The old connection's side of a takeover or a kick.

use super::handle::Session;
use crate::session::state::{SessionState, connection::Handover};

// === impl Session ===

impl Session {
    /// Completes when a new connection wants the session, or when this connection [is
    /// kicked](Session::is_kicked). The connection should then process the packets that it has
    /// received, and call [`Session::hand_over`] unless a packet ends the connection.
    pub async fn superseded(&self) {
        let is_asked = |state: &SessionState| {
            state.epoch != self.epoch || state.handover == Handover::Asked || state.is_kicked()
        };
        self.entry.until(is_asked).await;
    }

    /// Lets the new connection have the session.
    pub fn hand_over(&self) {
        let mut state = self.entry.state.lock();
        if state.epoch == self.epoch {
            state.handover = Handover::Ready;
            self.entry.handover.notify_waiters();
        }
    }

    /// Whether an operator is ending this connection (v5 0x98). Ask after [`Session::superseded`].
    pub fn is_kicked(&self) -> bool {
        let state = self.entry.state.lock();
        state.epoch == self.epoch && state.is_kicked()
    }
}
