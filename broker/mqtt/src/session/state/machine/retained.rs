//! The inputs that move subscriptions through their retained phases (I-MQTT-8, `session/retained`).

use std::sync::Arc;

use mainstem_broker_mqtt_retained::Cut;

use super::SessionState;
use crate::session::{
    records::OutboundRecord,
    retained::{PendingRetained, phase::Offsets, stages::WalkEvent},
    state::subscription::Subscription,
};

impl SessionState {
    /// Holds the follower back until [`Self::end_subscribe`]. Returns the bytes that are left for
    /// the cursors of QoS 2 subscriptions, or `None` if the phases are not stored.
    pub(crate) fn begin_subscribe(&mut self) -> Option<usize> {
        let is_stored = self.is_persistent();
        self.inbox.settle_retained();
        self.inbox.begin_retained().begin_subscribe(is_stored)
    }

    /// Leaves live delivery, and creates a phase for each subscription. A flag marks the new ones.
    pub(crate) fn begin_join(&mut self, wanted: &[(Arc<Subscription>, bool)], is_stored: bool) {
        self.inbox.follower_mut().fall_behind_everywhere();
        self.inbox.begin_retained().begin_join(wanted, is_stored);
    }

    /// Starts the phases that have messages. `cut` is set if the join has timed out.
    pub(crate) fn end_join(
        &mut self,
        wanted: &[(Arc<Subscription>, bool)],
        are_empty: Vec<bool>,
        cut: Option<Cut>,
    ) {
        let known = cut.map(|cut| (cut, self.inbox.live_starts()));
        let pending = self.inbox.begin_retained();
        pending.end_join(wanted, are_empty, known);
    }

    /// Ends a SUBSCRIBE, and leaves the phases that are still joining to the next connection.
    pub(crate) fn end_subscribe(&mut self) {
        if let Some(pending) = self.inbox.retained_mut() {
            pending.end_subscribe();
        }
    }

    /// Restarts the interrupted phases of a session that has resumed at `positions`.
    pub(crate) fn restart_retained(&mut self, positions: Offsets) {
        let live_starts = self.inbox.live_starts();
        let pending = self.inbox.begin_retained();
        pending.restart(&self.subscriptions, positions, live_starts);
    }

    /// Restores the stored phases. The session must already have its subscriptions.
    pub(super) fn restore_retained(&mut self, stored: &OutboundRecord) {
        if !stored.retained.is_empty() || !stored.walks.is_empty() {
            let pending = self.inbox.begin_retained();
            pending.restore(&self.subscriptions, stored);
        }
    }

    pub(crate) fn advance_walk(&mut self, event: WalkEvent<'_>) {
        if let Some(pending) = self.inbox.retained_mut() {
            pending.advance(event);
        }
    }

    /// Returns the number of the task to start, if a phase waits for a late join and no task runs.
    pub(crate) fn start_late_task(&mut self, number: impl FnOnce() -> u64) -> Option<u64> {
        self.retained_unless_gone()?.start_late_task(number)
    }

    /// Starts to note live messages. Returns `None` if the session no longer needs `task`.
    pub(crate) fn begin_late_join(&mut self, task: u64) -> Option<()> {
        self.retained_unless_gone()?.begin_late_join(task)
    }

    /// Starts the phases of `joined`. Returns whether no phase waits any more, or `None` if the
    /// session no longer needs `task`.
    pub(crate) fn end_late_join(
        &mut self,
        task: u64,
        joined: &[Arc<Subscription>],
    ) -> Option<bool> {
        self.retained_unless_gone()?.end_late_join(task, joined)
    }

    fn retained_unless_gone(&mut self) -> Option<&mut PendingRetained> {
        if self.is_gone() {
            return None;
        }

        self.inbox.used()?.retained_mut()
    }
}
