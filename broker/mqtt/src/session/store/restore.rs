//! Reads a session out of the applied records.

use super::{
    Sessions,
    table::{SessionTable, StoredSession},
};
use crate::session::state::SessionState;
pub(crate) use crate::session::state::machine::ReplayedSession;

impl ReplayedSession {
    /// Decodes a client's `stored` records of `table`. The positions advance to the progress record
    /// that the session refers to, if the table has that generation.
    pub(crate) fn decode(table: &SessionTable, client: &str, stored: &StoredSession) -> Self {
        let mut session = Self::default();
        let apply = |key: &[u8], value: &[u8]| session.apply(key, value).is_some();
        let records = table.read_stored(client, stored, apply);
        if records > 0 {
            tracing::error!(client_id = %client, records, "failed to decode session records");
        }
        if let Some(reference) = session.outbound.progress.take()
            && let Some(progress) = table.progress(reference.generation)
        {
            progress.advance(&reference, &mut session.outbound.feeds);
        }
        session
    }
}

impl Sessions {
    /// Builds the state that a session's records describe at this moment.
    pub(crate) fn rebuild(&self, client: &str, session: ReplayedSession) -> SessionState {
        let now_ms = self.core.env.wall_ms();
        let next_number = || self.next_number();
        SessionState::restore(client, session, self.queue_limits(), now_ms, next_number)
    }
}
