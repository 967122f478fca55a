//! One partition that is open on this node.

use std::{
    collections::BTreeSet,
    sync::Arc,
    sync::atomic::{AtomicI32, Ordering},
    time::Duration,
};

use mainstem_log::{Partition, PartitionSettings, Role, SealInfo, Subscription};
use mainstem_metadata::{NextSegment, PartitionRecord};
use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionId, SegmentId};
use parking_lot::Mutex;

use super::Host;
use crate::machine::{Ends, leader::LeaderEffect, replica::Replica};

/// An open partition: the log, and this node's role in the open segment.
pub(crate) struct Hosted {
    id: PartitionId,
    log: Partition,
    /// True if the active segment's file was short or corrupt when the log was opened. Such a log
    /// cannot resume, unlike one that fails later.
    pub(super) is_damaged: bool,
    /// A lock that serialises changes of the chain and of the role.
    pub(super) change_lock: tokio::sync::Mutex<()>,
    pub(super) state: Mutex<HostedState>,
    /// The epoch under which this node leads the partition, or [`LeaderEpoch::NONE`] if this node
    /// does not lead.
    led: AtomicI32,
}

/// The part of a hosted partition that changes with images and roles.
pub(super) struct HostedState {
    /// The record that the log was last reconciled with.
    pub(super) record: Option<Arc<PartitionRecord>>,
    /// The state machine of the open segment. `None` unless this node is to hold that segment.
    pub(super) replica: Option<Replica>,
    /// True if the log's active segment is the state machine's segment, so that the log's ends
    /// apply to the machine.
    pub(super) attached: bool,
    /// The role that the log has been given.
    pub(super) role: Role,
    /// The log's current settings.
    pub(super) settings: PartitionSettings,
    /// The segment and the reserved end that the log has been given for deferred syncs.
    pub(super) reserved: Option<(SegmentId, Offset)>,
    /// The planned seal for which the active segment is frozen, if any.
    pub(super) frozen: Option<PlannedSeal>,
    /// The segment in which appends are rejected because a planned seal has taken too long (R30).
    pub(super) seal_timed_out: Option<SegmentId>,
    /// The fenced segment whose log is frozen because its digest was reported.
    pub(super) frozen_for_digest: Option<SegmentId>,
    /// The sealed segments that this incarnation has synced, and that the metadata does not yet
    /// list as durable.
    pub(super) synced: BTreeSet<SegmentId>,
    /// The earliest time of the next attempt to repair the log. `None` until the log has failed.
    pub(super) repair_at: Option<Duration>,
    /// The subscription to the log's ends. `None` while the ends are not watched.
    watched: Option<Subscription>,
    /// True if the partition is in the host's set of ticking partitions, or is being added.
    is_ticking: bool,
}

/// A planned seal: the segment's end, and the next segment.
#[derive(Clone, Debug)]
pub(super) struct PlannedSeal {
    pub(super) info: SealInfo,
    pub(super) stored_ms: Option<i64>,
    pub(super) next: NextSegment,
}

// === impl HostedState ===

impl HostedState {
    /// Whether the ends of the log are watched.
    pub(super) fn is_watched(&self) -> bool {
        self.watched.is_some()
    }

    /// Returns whether the state machine has a deadline.
    fn needs_ticks(&self) -> bool {
        let leader = self.replica.as_ref().and_then(Replica::leader);
        self.frozen.is_some()
            || (self.is_watched() && leader.is_some_and(|leader| !leader.is_at_rest()))
    }

    /// Returns true if the partition has begun to need ticks. The caller must then call
    /// [`Host::add_ticking`].
    fn begins_ticking(&mut self) -> bool {
        let begins = !self.is_ticking && self.needs_ticks();
        self.is_ticking |= begins;
        begins
    }

    /// Returns whether the partition still needs ticks. If not, the caller must remove the
    /// partition from the host's set, under the set's lock.
    pub(super) fn keeps_ticking(&mut self) -> bool {
        self.is_ticking &= self.needs_ticks();
        self.is_ticking
    }
}

// === impl Hosted ===

impl Hosted {
    /// Wraps a log that was opened with `role` and `settings`.
    pub(super) fn new(log: Partition, role: Role, settings: PartitionSettings) -> Self {
        Self {
            id: log.id(),
            is_damaged: log.has_failed(),
            log,
            change_lock: tokio::sync::Mutex::new(()),
            state: Mutex::new(HostedState {
                record: None,
                replica: None,
                attached: false,
                role,
                settings,
                reserved: None,
                frozen: None,
                seal_timed_out: None,
                frozen_for_digest: None,
                synced: BTreeSet::new(),
                repair_at: None,
                watched: None,
                is_ticking: false,
            }),
            led: AtomicI32::new(LeaderEpoch::NONE.0),
        }
    }

    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    pub(crate) fn log(&self) -> &Partition {
        &self.log
    }

    /// The open segment, if this node is to hold it.
    pub(crate) fn open_segment(&self) -> Option<SegmentId> {
        let state = self.state.lock();
        Some(state.replica.as_ref()?.segment().id)
    }

    /// Returns whether this node leads `segment` and `broker` has followed that segment.
    pub(crate) fn is_followed_by(&self, segment: SegmentId, broker: BrokerId) -> bool {
        let state = self.state.lock();
        let leader = state.replica.as_ref().and_then(Replica::leader);
        leader.is_some_and(|leader| leader.segment() == segment && leader.has_followed(broker))
    }

    /// Returns the epoch under which this node leads the partition, or `None` if this node does not
    /// lead.
    pub(crate) fn led_epoch(&self) -> Option<LeaderEpoch> {
        let epoch = LeaderEpoch(self.led.load(Ordering::Acquire));
        (epoch != LeaderEpoch::NONE).then_some(epoch)
    }

    pub(super) fn set_led(&self, epoch: Option<LeaderEpoch>) {
        let epoch = epoch.unwrap_or(LeaderEpoch::NONE);
        self.led.store(epoch.0, Ordering::Release);
    }

    /// Returns the log's ends in the state machine's form. The caller must hold the state's lock,
    /// or an older value could reach the machine after a newer one.
    pub(super) fn ends(&self) -> Ends {
        let ends = self.log.ends();
        Ends {
            log_end: ends.log_end,
            synced_end: ends.synced_end,
        }
    }

    /// Stops passing the log's ends to the state machine.
    pub(super) fn detach(&self) {
        self.state.lock().attached = false;
    }

    /// Starts or stops notifying the host when an end of the log moves. Only a leader with
    /// followers needs the notifications.
    pub(super) fn watch_ends(&self, watch: bool, host: &Host) {
        let mut state = self.state.lock();
        if watch == state.watched.is_some() {
            return;
        }
        let subscription = watch.then(|| self.log.subscribe_moved(&host.inner.moved));
        let before = std::mem::replace(&mut state.watched, subscription);
        drop(state);
        drop(before);
        self.tick_if_needed(host);
        if watch {
            host.inner.moved.add(self.id);
        }
    }

    /// Has the partition ticked if its state machine has a deadline. Call this after each input
    /// that does not pass through [`Hosted::feed`].
    pub(super) fn tick_if_needed(&self, host: &Host) {
        let begins_ticking = self.state.lock().begins_ticking();
        if begins_ticking {
            host.add_ticking(self.id);
        }
    }

    /// Passes the log's ends and then `input` to the state machine of `segment`, and performs the
    /// effects. Returns `None` if `segment` is not the open segment, or is not held here.
    pub(super) fn feed<T>(
        &self,
        host: &Host,
        segment: SegmentId,
        input: impl FnOnce(&mut Replica, Duration) -> (T, Vec<LeaderEffect>),
    ) -> Option<T> {
        let now = host.inner.env.now();
        let (output, effects, begins_ticking) = {
            let mut state = self.state.lock();
            let attached = state.attached;
            let replica = state
                .replica
                .as_mut()
                .filter(|replica| replica.segment().id == segment)?;

            // A detached machine's segment has its final end, and the log's ends belong to a later
            // segment.
            let mut effects = if attached {
                replica.wrote(self.ends(), now)
            } else {
                Vec::new()
            };
            let (output, more) = input(replica, now);
            effects.extend(more);
            (output, effects, state.begins_ticking())
        };

        if begins_ticking {
            host.add_ticking(self.id);
        }
        self.carry_out(host, effects);
        Some(output)
    }

    /// Performs a state machine's effects. High watermarks only grow, so concurrent callers need no
    /// ordering.
    pub(super) fn carry_out(&self, host: &Host, effects: Vec<LeaderEffect>) {
        for effect in effects {
            host.act(self, effect);
        }
    }
}
