//! Recovers a session whose positions have failed a check. The connection ends as a lost one does,
//! so its will fires. The stored positions are reloaded when the session is stored as offline, or
//! else before the next connection resumes the session.
//!
//! The reload replaces the positions, the messages in flight and the subscriptions. The client's
//! unreleased QoS 2 publishes stay in memory. Until a reload succeeds, each CONNECT tries again and
//! is rejected as unavailable.

use mainstem_env::BoxFuture;

use super::writer::SessionWriter;
use crate::{
    limits::APPLY_WAIT,
    session::{
        inbox::check::Violation,
        state::{SessionEntry, SessionState, encode},
    },
};

impl SessionWriter {
    /// Logs and counts a violation, and wakes the connection so that it closes.
    pub(super) fn report_violation(&self, entry: &SessionEntry, violation: Violation) {
        tracing::error!(
            client_id = %entry.client_id,
            %violation,
            "session position violates an invariant; reloading the stored position"
        );
        self.core.violations.session.record(&violation);
        entry.notify.notify_one();
    }

    /// Reloads an offline session's stored positions, and returns whether the session has recovered.
    pub(crate) fn reload_positions<'a>(&'a self, entry: &'a SessionEntry) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let epoch = entry.state.lock().epoch();
            let reading = self.read_stored(entry, epoch);
            let stored = self.core.env.timeout(APPLY_WAIT, reading).await;
            let mut state = entry.state.lock();
            if let Ok(Some(stored)) = stored {
                state.reload_positions(epoch, stored);
            }
            !state.needs_reload()
        })
    }

    /// Reads the session behind a write of its main record. All earlier writes are applied by then,
    /// so the result has every QoS 2 packet id that the client has seen (I-MQTT-3).
    async fn read_stored(&self, entry: &SessionEntry, epoch: u32) -> Option<SessionState> {
        let client = &entry.client_id;
        let barrier = |state: &mut SessionState| {
            Vec::from_iter(state.needs_reload().then(|| encode::session(client, state)))
        };
        let ticket = self.write(entry, epoch, barrier).await.ok()??;
        let end = ticket.await.ok()?.last_offset.next();
        let owners = &self.sessions.owners;
        owners.part_of(client).applied(end).await;
        Some(self.sessions.rebuild(client, owners.session(client)?))
    }
}
