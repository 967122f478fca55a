//! A new connection takes a session from the one that has it.
//!
//! The old connection may still have packets to process that its client sent before it connected
//! again: a publish, and the DISCONNECT that cancels the will. So it is asked to finish first, and
//! is fenced when it has, or after [`TAKEOVER_WAIT`].

use std::sync::Arc;

use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::drops::Dropped;

use super::SessionLifecycle;
use crate::{
    limits::TAKEOVER_WAIT,
    rules::Standing,
    session::state::{SessionEntry, connection::Handover},
};

// === impl SessionLifecycle ===

impl SessionLifecycle {
    /// Gives the connection that has the session time to finish, unless `claimant` may not have it.
    /// The caller must not hold `control`, which the connection needs for that.
    pub(crate) async fn drain_connection(&self, entry: &SessionEntry, claimant: Option<&User>) {
        let epoch = {
            let mut state = entry.state.lock();
            if !state.online
                || state.handover == Handover::Ready
                || self.sessions.standing(&state, claimant) == Standing::Foreign
            {
                return;
            }
            state.handover = Handover::Asked;
            state.epoch
        };
        entry.handover.notify_waiters();
        let drained = entry.until(|state| {
            state.epoch != epoch || !state.online || state.handover == Handover::Ready
        });
        // What it has not processed by then was not acknowledged.
        if let Err(late) = self.core.env.timeout(TAKEOVER_WAIT, drained).await {
            self.metrics
                .drops
                .record(Dropped::Takeover, &entry.client_id, 1, &late);
        }
    }

    /// Takes the session from its connection; whether it had one. The caller holds `control`.
    pub(crate) fn fence(self: &Arc<Self>, entry: &Arc<SessionEntry>) -> bool {
        {
            let mut state = entry.state.lock();
            if !state.online {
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
        entry.state.lock().raise_epoch();
        entry.notify.notify_one();
        entry.handover.notify_waiters();
        true
    }

    /// Ends the connection that has the session now, if one has, and publishes the will that is
    /// due. Returns whether the session goes on, or `None` if its record must not be replaced. The caller
    /// holds `control`.
    pub(crate) async fn take_over(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        is_clean: bool,
    ) -> Option<bool> {
        if self.fence(entry) {
            self.events.report_end(entry).await;
        }
        let (goes_on, will) = {
            let mut state = entry.state.lock();
            let goes_on = !is_clean && state.is_persistent() && state.epoch > 0;
            // A will with a delay is not published if the session goes on in time
            // (MQTT 5.0 section 3.1.3.2.2).
            let will = state.will.take();
            (goes_on, will.filter(|will| !goes_on || will.delay_s == 0))
        };
        if let Some(pending) = self.wills.wind_up(entry, will) {
            // A partition that is down must not keep the client out: its publishes wait instead.
            let waited = self.core.env.timeout(TAKEOVER_WAIT, pending.wait()).await;
            if waited.is_err() && !Box::pin(self.wills.record_due_wills(entry)).await {
                return None;
            }
        }
        Some(goes_on)
    }
}
