//! Retained messages are the first phase of a subscription (I-MQTT-8).
//!
//! A retained publish is in both the retained index and the log. A subscriber must get the publish
//! from one of the two, and never after the message that has replaced it. [`PendingRetained`] holds
//! one [`Phase`] for each subscription that has retained messages to come, and exists only while
//! there is such a subscription.
//!
//! ```text
//! SUBSCRIBE -> Joining ---------> Walking <-> Paused
//!                 | timeout        ^  |  \
//!                 v                |  |   `-> Queued -> forgotten once all is sent
//! Interrupted -> JoiningLate ------'  |
//!                 ^-------------------' after a pass over what was known at the timeout
//! ```
//!
//! - [`join`]: the beginning of a phase at a SUBSCRIBE or a CONNECT, and the wait for the index.
//! - [`walk`]: reading and queueing the messages. One phase walks at a time.
//! - [`stages`]: the transitions of the diagram, which only the session's state machine calls.
//! - [`phase`]: the state of a phase, and the rule for which records come from the log instead.
//! - [`replacements`]: the live messages that were queued meanwhile.
//! - [`stored`]: the part of a phase that is stored for the session's next owner.

pub(crate) mod join;
pub(super) mod phase;
mod replacements;
pub(super) mod stages;
pub(super) mod stored;
pub(super) mod walk;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_follower::LogFollower;
use mainstem_record::PartitionId;

use self::{
    phase::{Pass, Phase, Stage, StoredPhase},
    replacements::Replacements,
};
use super::inbox::delivery::{Delivery, WalkId};

/// The progress of sending retained messages to one session: one [`Phase`] for each subscription
/// that has retained messages to come, keyed by the filter as the client wrote it.
#[derive(Debug, Default)]
pub(crate) struct PendingRetained {
    phases: BTreeMap<Arc<str>, Phase>,
    /// The filters of the subscriptions that are ready for their retained messages, in the order of
    /// service. Only the first subscription gets messages.
    turns: BTreeMap<u64, Arc<str>>,
    /// The filters of the subscriptions whose retained messages wait for a background task to bring
    /// the retained index up to date.
    late: BTreeSet<Arc<str>>,
    /// The filters of the QoS 2 subscriptions that have a stored cursor over their retained
    /// messages, by cursor id.
    walks: BTreeMap<WalkId, Arc<str>>,
    /// The last number that this session has allocated as a subscription's place in the line for
    /// retained messages, or as the id of a stored cursor over them.
    last_number: u64,
    /// The id of the stored cursor that the last sent retained message belongs to. `None` after
    /// retained delivery has restarted.
    sending: Option<WalkId>,
    /// True if the session's stored record may list a subscription as having retained messages to
    /// come, even if all are sent by now.
    is_stored: bool,
    /// True if a subscription's retained delivery may be interrupted, so that the next connection
    /// has to restart it.
    is_interrupted: bool,
    /// True while a SUBSCRIBE is in progress, during which the session does not read the log; see
    /// [`Subscribing::begin`].
    is_subscribing: bool,
    /// True while a SUBSCRIBE waits for the retained index to have all committed retained
    /// publishes.
    is_joining: bool,
    /// True while a background wait for the retained index is in flight, and the session's live
    /// messages have been tracked since that wait began.
    is_joining_late: bool,
    /// The number of the background task that retries bringing the retained index up to date for
    /// this session. A clean start can leave an older task.
    late_task: Option<u64>,
    replacements: Replacements,
}

impl PendingRetained {
    /// Whether a subscription's retained delivery has progress that no stored record holds, so that
    /// the offline session must stay in memory.
    pub(super) fn is_active(&self) -> bool {
        !self.turns.is_empty() || !self.late.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        self.is_active() || self.is_interrupted || self.is_subscribing || self.is_joining
    }

    /// Returns the progress of the subscription that is next in line for its retained messages, or
    /// `None` if there is none or that subscription is paused.
    pub(super) fn ready(&self) -> Option<&Phase> {
        let first = self.first()?;
        matches!(first.stage, Stage::Walking(_)).then_some(first)
    }

    fn first(&self) -> Option<&Phase> {
        self.phases.get(self.turns.values().next()?)
    }

    fn first_mut(&mut self) -> Option<&mut Phase> {
        self.phases.get_mut(self.turns.values().next()?)
    }

    /// Stops sending retained messages to the subscription `filter`.
    pub(super) fn remove(&mut self, filter: &str) {
        self.take(filter);
    }

    /// Removes and returns the progress of sending retained messages to the subscription `filter`.
    /// The progress may change its turn or cursor id only between this call and [`Self::insert`],
    /// which maintain the indexes.
    fn take(&mut self, filter: &str) -> Option<Phase> {
        let phase = self.phases.remove(filter)?;
        if let Stage::Walking(turn) | Stage::Paused(turn) = phase.stage {
            self.turns.remove(&turn);
        }
        self.late.remove(filter);
        if let Some(id) = phase.walk_id() {
            self.walks.remove(&id);
        }
        Some(phase)
    }

    /// Registers a subscription's progress through its retained messages at `stage`, replacing any
    /// earlier progress of the same subscription.
    fn insert(&mut self, mut phase: Phase, stage: Stage) {
        let filter = phase.subscription.full.clone();
        self.remove(&filter);
        match stage {
            Stage::Walking(turn) | Stage::Paused(turn) => {
                self.turns.insert(turn, filter.clone());
            }
            Stage::JoiningLate => _ = self.late.insert(filter.clone()),
            Stage::Interrupted => self.is_interrupted = true,
            Stage::Queued if !phase.is_stored() => return,
            Stage::Joining | Stage::Queued => {}
        }
        if let Some(id) = phase.walk_id() {
            self.walks.insert(id, filter.clone());
        }
        self.is_stored |= phase.is_stored();
        phase.stage = stage;
        self.phases.insert(filter, phase);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Puts a subscription at the end of the line of subscriptions that are sent their retained
    /// messages.
    fn start_pass(&mut self, mut phase: Phase) {
        phase.log_waits = 0;
        phase.begin_part(0);
        let turn = self.next_number();
        self.insert(phase, Stage::Walking(turn));
    }

    /// Ends the current subscription's scan of the retained index, once all messages of the scan
    /// are queued. A scan of an incomplete index is followed by a second one.
    fn end_pass(&mut self) {
        let first = self.turns.values().next().cloned();
        let Some(mut phase) = first.and_then(|filter| self.take(&filter)) else {
            return;
        };
        if let Pass::Known(timeout) = phase.pass {
            phase.pass = Pass::Missed(timeout);
            self.insert(phase, Stage::JoiningLate);
        } else {
            self.insert(phase, Stage::Queued);
        }
    }

    /// Marks the retained delivery of the subscriptions that `is_cut_off` selects as interrupted,
    /// for the next connection to restart.
    fn interrupt(&mut self, is_cut_off: impl Fn(&Phase) -> bool) {
        for filter in self.filters_where(is_cut_off) {
            if let Some(phase) = self.take(&filter) {
                self.insert(phase, Stage::Interrupted);
            }
        }
    }

    fn filters_where(&self, is_wanted: impl Fn(&Phase) -> bool) -> Vec<Arc<str>> {
        let wanted = self.phases.iter().filter(|(_, phase)| is_wanted(phase));
        wanted.map(|(filter, _)| filter.clone()).collect()
    }

    /// Whether the session tracks its queued live messages, so that no retained message follows its
    /// replacement. A subscription that waits for a partition to return does not need that.
    fn is_noting(&self) -> bool {
        !self.turns.is_empty() || self.is_joining || self.is_joining_late
    }

    fn drop_unneeded_notes(&mut self) {
        if !self.is_noting() {
            self.replacements = Replacements::default();
        }
    }

    /// Returns whether the session must not read live messages from the log now, because a
    /// SUBSCRIBE is in progress or too many live messages are tracked while retained messages are
    /// sent. Call this at each step of the delivery loop.
    pub(super) fn hold(
        &mut self,
        follower: &mut LogFollower,
        is_last_value: impl Fn(PartitionId) -> bool,
    ) -> bool {
        self.replacements.hold(follower, is_last_value) || self.is_subscribing
    }

    /// Tracks a live message that is queued for the first time, so that an older retained message
    /// of the same topic is not sent after it.
    pub(super) fn on_queued(&mut self, delivery: &Delivery) {
        if self.is_noting() {
            self.replacements.note(delivery);
        }
    }

    /// Advances the stored cursor `id` of a QoS 2 subscription over its retained messages, because
    /// the retained message of `topic` is now in flight.
    pub(super) fn on_sent(&mut self, id: WalkId, topic: &str) {
        let filter = self.walks.get(&id);
        let phase = filter.and_then(|filter| self.phases.get_mut(filter));
        let Some(StoredPhase::Walk(_, cursor)) = phase.map(|phase| &mut phase.stored) else {
            return;
        };
        cursor.after = Some(Arc::from(topic));
        // Phases take turns and the queue keeps their order, so the walk before this one is over.
        let former = self.sending.replace(id).filter(|former| *former != id);
        if let Some(filter) = former.and_then(|former| self.walks.get(&former).cloned()) {
            self.remove(&filter);
        }
    }

    /// Updates retained delivery at the end of the connection. `has_dropped` is true if the
    /// connection was handed retained messages and has not sent them. Returns whether delivery
    /// restarts from the stored cursors, in which case the queued messages of those cursors must be
    /// dropped.
    pub(super) fn on_detached(&mut self, has_dropped: bool) -> bool {
        let restarts = self.is_stored && (has_dropped || self.is_interrupted);
        if restarts {
            self.is_interrupted = true;
            self.interrupt(Phase::is_stored);
        }
        for phase in self.phases.values_mut() {
            phase.is_new = false;
        }
        self.replacements = Replacements::default();
        self.is_joining_late = false;
        restarts
    }
}
