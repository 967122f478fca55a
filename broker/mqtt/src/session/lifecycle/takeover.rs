//! Takes a session from the old connection for a new one.
//!
//! The old connection may still have packets that the client sent before reconnecting, such as a
//! publish, or the DISCONNECT that cancels the will. So the old connection is asked to finish
//! first, and is fenced once it has finished, or after [`TAKEOVER_WAIT`].

use std::sync::Arc;

use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::drops::Dropped;

use super::SessionLifecycle;
use crate::{
    limits::TAKEOVER_WAIT, rules::Standing, session::state::SessionEntry, types::ConnectError,
};

// === impl SessionLifecycle ===

impl SessionLifecycle {
    /// Before a takeover, gives the session's old connection time to process its received packets,
    /// unless `claimant` may not have the session. The caller must not hold the `control` lock,
    /// which the connection needs in order to finish.
    pub(crate) async fn drain_connection(&self, entry: &SessionEntry, claimant: Option<&User>) {
        let epoch = {
            let mut state = entry.state.lock();
            if !state.needs_handover()
                || self.sessions.standing(&state, claimant) == Standing::Foreign
            {
                return;
            }
            state.ask_for_handover();
            state.epoch()
        };
        entry.handover.notify_waiters();
        let drained = entry.until(|state| state.epoch() != epoch || !state.needs_handover());
        // Packets that the connection has not processed by the timeout were not acknowledged.
        if let Err(late) = self.core.env.timeout(TAKEOVER_WAIT, drained).await {
            self.metrics
                .drops
                .record(Dropped::Takeover, &entry.client_id, 1, &late);
        }
    }

    /// Cuts a session's current connection off, by stopping delivery and raising the session's
    /// epoch so that the connection's further calls are rejected. Returns whether there was a
    /// connection. The caller holds the `control` lock.
    pub(crate) fn fence(self: &Arc<Self>, entry: &Arc<SessionEntry>) -> bool {
        {
            let mut state = entry.state.lock();
            if !state.is_online() {
                return false;
            }
            let reason = if state.is_kicked() {
                "kicked"
            } else {
                "taken_over"
            };
            state.note_end(reason, || self.core.env.wall_ms());
        }
        self.subscriptions.detach(entry);
        entry.state.lock().fence();
        entry.notify.notify_one();
        entry.handover.notify_waiters();
        true
    }

    /// Ends the session's current connection, if there is one, and publishes a due will. Returns
    /// whether the session is resumed, or fails if the session's record must not be replaced. The
    /// caller holds `control`.
    pub(crate) async fn take_over(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        is_clean: bool,
    ) -> Result<bool, ConnectError> {
        if self.fence(entry) {
            self.events.report_end(entry).await;
        }
        let takeover = entry.state.lock().take_over(is_clean);
        if let Some(pending) = self.wills.wind_up(entry, takeover.will_to_publish) {
            // A partition that is down must not keep the client out, so the client's publishes wait
            // instead.
            let waited = self.core.env.timeout(TAKEOVER_WAIT, pending.wait()).await;
            if waited.is_err() && !Box::pin(self.wills.record_due_wills(entry)).await {
                return Err(ConnectError::Unavailable);
            }
        }
        Ok(takeover.session_present)
    }
}
