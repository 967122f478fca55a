//! A new connection takes a session from the one that has it.
//!
//! The old connection may still have packets to process that its client sent before it connected
//! again: a publish, and the DISCONNECT that cancels the will. So it is asked to finish first, and
//! is fenced when it has, or after [`TAKEOVER_WAIT`].

use std::sync::Arc;

use mainstem_broker_mapping::User;

use super::{Session, SessionEntry, State};
use crate::{drops::Dropped, hub::Hub, limits::TAKEOVER_WAIT, rules::Standing};

/// Where the present connection is in a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// No other connection wants the session.
    NotAsked,
    /// It is to process what it has received.
    Asked,
    /// It may be fenced at once.
    Ready,
}

// === impl SessionEntry ===

impl SessionEntry {
    /// Waits until the state is as wanted, which [`SessionEntry::handover`] announces.
    pub(super) async fn until(&self, is_reached: impl Fn(&State) -> bool) {
        loop {
            let changed = self.handover.notified();
            if is_reached(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }
}

// === impl Session ===

impl Session {
    /// Completes when a new connection wants the session. This one should then process what it has
    /// received, and call [`Session::hand_over`] unless that ends it. Also completes when it
    /// [is kicked](Session::is_kicked).
    pub async fn superseded(&self) {
        let is_asked = |state: &State| {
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
}

// === impl Hub ===

impl Hub {
    /// Gives the connection that has the session time to finish, unless `claimant` may not have it.
    /// The caller must not hold `control`, which the connection needs for that.
    pub(super) async fn drain_connection(&self, entry: &SessionEntry, claimant: Option<&User>) {
        let epoch = {
            let mut state = entry.state.lock();
            if !state.online
                || state.handover == Handover::Ready
                || self.standing(&state, claimant) == Standing::Foreign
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
                .record_drop(Dropped::Takeover, &entry.client_id, 1, &late);
        }
    }

    /// Takes the session from its connection; whether it had one. The caller holds `control`.
    pub(super) fn fence(self: &Arc<Self>, entry: &Arc<SessionEntry>) -> bool {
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
        self.detach(entry);
        entry.state.lock().raise_epoch();
        entry.notify.notify_one();
        entry.handover.notify_waiters();
        true
    }

    /// Ends the connection that has the session now, if one has, and publishes the will that is
    /// due. Returns whether the session goes on, or `None` if its record must not be replaced. The caller
    /// holds `control`.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        is_clean: bool,
    ) -> Option<bool> {
        if self.fence(entry) {
            self.report_end(entry).await;
        }
        let (goes_on, will) = {
            let mut state = entry.state.lock();
            let goes_on = !is_clean && state.is_persistent() && state.epoch > 0;
            // A will with a delay is not published if the session goes on in time
            // (MQTT 5.0 section 3.1.3.2.2).
            let will = state.will.take();
            (goes_on, will.filter(|will| !goes_on || will.delay_s == 0))
        };
        if let Some(pending) = self.wind_up(entry, will) {
            // A partition that is down must not keep the client out: its publishes wait instead.
            let waited = self.core.env.timeout(TAKEOVER_WAIT, pending.wait()).await;
            if waited.is_err() && !Box::pin(self.record_due_wills(entry)).await {
                return None;
            }
        }
        Some(goes_on)
    }
}
