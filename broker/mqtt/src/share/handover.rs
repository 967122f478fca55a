//! Hands the shared subscriptions of a partition of `__mqtt_sessions` to its next leader.
//!
//! An ordinary checkpoint is behind the deliveries, so a new coordinator skips the QoS 0 messages up
//! to the end of the log: members may have got them already. Before a planned change of the leader,
//! the coordinator therefore *parks* each group:
//!
//! ```text
//! Ended to each member ──> their last reports, and Close ──> a checkpoint with a `Handover` ──> the roll
//! ```
//!
//! I-SHARE-4: if the newest checkpoint has a [`Handover`], no member has got a QoS 0 message that the
//! checkpoint does not count as done. A parked group admits no member, and the next admission first
//! stores a checkpoint without the mark. That holds for the next coordinator, and for the same one
//! if the roll fails.
//!
//! The roll waits only briefly for that checkpoint, and then proceeds without it. If no member
//! joins soon after a hand-over, the group counts as having been offline, and skips the QoS 0
//! messages of that time.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use mainstem_env::BoxFuture;
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{coordinator::Coordinator, group::Group, records::Handover};
use crate::limits::{SHARE_HANDOVER_KEPT_FOR, SHARE_PARK_WAIT};

/// The partitions of `__mqtt_sessions` whose leadership this node is handing over.
#[derive(Default)]
pub(super) struct Departures(Mutex<BTreeMap<PartitionIndex, Weak<Departure>>>);

/// A guard that keeps the groups of a partition parked. Each roll of the partition holds it.
struct Departure {
    coordinator: Arc<Coordinator>,
    index: PartitionIndex,
}

/// A group's part in a hand-over.
#[derive(Default)]
pub(super) struct Parking {
    /// The hand-over from which the group continues, or will continue. `None` if the group has been
    /// without members since, or was not handed over.
    handover: Option<Handover>,
    /// True until the group admits a member again. Checkpoints carry `handover` meanwhile.
    is_parked: bool,
    /// The rolls that wait until the group is parked. Dropping a sender ends the wait.
    waiters: Vec<oneshot::Sender<()>>,
}

/// Makes each planned move of a leadership wait until `coordinator` has parked its groups.
pub(super) fn park_before_moves(coordinator: &Arc<Coordinator>) {
    let weak = Arc::downgrade(coordinator);
    let hook = move |id: PartitionId| -> BoxFuture<'static, Option<Arc<dyn Send + Sync>>> {
        let weak = weak.clone();
        Box::pin(async move {
            let coordinator = weak.upgrade()?;
            if id != coordinator.registry.store.partition_id(id.index) {
                return None;
            }
            let departure: Arc<dyn Send + Sync> = coordinator.begin_departure(id.index);
            coordinator.wait_parked(id.index).await;
            Some(departure)
        })
    };
    coordinator.core.replication.before_hand_over(hook);
}

// === impl Coordinator ===

impl Coordinator {
    /// Whether `group` has to be parked, because its partition is about to get another leader.
    pub(super) fn is_departing(&self, group: &Group) -> bool {
        let departures = self.departures.0.lock();
        let departure = departures.get(&group.term.index);
        departure.is_some_and(|departure| departure.strong_count() > 0)
    }

    fn begin_departure(self: &Arc<Self>, index: PartitionIndex) -> Arc<Departure> {
        let mut departures = self.departures.0.lock();
        let known = departures.get(&index).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let coordinator = self.clone();
            let departure = Arc::new(Departure { coordinator, index });
            departures.insert(index, Arc::downgrade(&departure));
            departure
        })
    }

    /// Waits up to [`SHARE_PARK_WAIT`] until the groups of a departing partition are parked.
    async fn wait_parked(&self, index: PartitionIndex) {
        let mut waits = Vec::new();
        for group in self.groups_of(index) {
            let (waiter, parked) = oneshot::channel();
            {
                let waiters = &mut group.state.lock().parking.waiters;
                waiters.retain(|earlier| !earlier.is_closed());
                waiters.push(waiter);
            }
            group.changed.notify_one();
            waits.push((group, parked));
        }

        let all_parked = async {
            for (group, parked) in waits {
                let _ = group.ended.run_until_cancelled(parked).await;
            }
        };
        let waited = self.core.env.timeout(SHARE_PARK_WAIT, all_parked).await;
        if waited.is_err() {
            tracing::warn!(
                partition = %self.registry.store.partition_name(index),
                "timed out handing over shared subscriptions; they may skip QoS 0 messages"
            );
        }
    }

    fn groups_of(&self, index: PartitionIndex) -> Vec<Arc<Group>> {
        let mut groups = self.all();
        groups.retain(|group| group.term.index == index);
        groups
    }
}

impl Drop for Departure {
    /// Wakes the groups, which admit their members again if the leadership has stayed here.
    fn drop(&mut self) {
        for group in self.coordinator.groups_of(self.index) {
            group.changed.notify_one();
        }
    }
}

// === impl Group ===

impl Group {
    /// Stops reading the log, and marks the position as exact if the group had members until now.
    /// All members must have closed their memberships, so that their reports are complete.
    pub(super) fn park(&self, coordinator: &Coordinator) {
        let handover = {
            let state = self.state.lock();
            assert!(
                state.members.is_empty(),
                "a shared subscription with members must not be parked"
            );

            let offsets = state
                .follower
                .online_from()
                .map(|(id, from)| (id, from.or_else(|| state.parking.online_from(id))));
            if state.is_following {
                Some(Handover {
                    at_ms: coordinator.core.env.wall_ms(),
                    online_from: offsets.collect(),
                })
            } else {
                state.parking.handover.clone()
            }
        };

        self.unfollow(&coordinator.trie);
        let state = &mut *self.state.lock();
        state.is_dirty |= handover.is_some() && !state.parking.is_parked;
        state.parking.set(handover);
    }
}

// === impl Parking ===

impl Parking {
    /// Parks the group with `handover`, or forgets any hand-over if that is `None`.
    pub(super) fn set(&mut self, handover: Option<Handover>) {
        self.is_parked = handover.is_some();
        self.handover = handover;
    }

    /// Returns the hand-over that a checkpoint must carry now.
    pub(super) fn to_store(&self) -> Option<Handover> {
        if !self.is_parked {
            return None;
        }

        self.handover.clone()
    }

    /// Lets the waiting rolls continue.
    pub(super) fn release_waiters(&mut self) {
        self.waiters.clear();
    }

    /// Ends the parking before an admission, and returns whether the group was parked. A member that
    /// comes long after the hand-over was offline, and so gets no QoS 0 messages of that time.
    pub(super) fn end(&mut self, now_ms: i64) -> bool {
        self.handover.take_if(|handover| {
            u128::from(now_ms.abs_diff(handover.at_ms)) > SHARE_HANDOVER_KEPT_FOR.as_millis()
        });
        std::mem::take(&mut self.is_parked)
    }

    /// Returns the offset from which QoS 0 messages of a partition are due after a hand-over, or
    /// `None` if they are due only from the present end of the log.
    pub(super) fn online_from(&self, id: PartitionId) -> Option<Offset> {
        let listed = self.handover.as_ref()?.online_from.get(&id);
        listed.copied().unwrap_or(Some(Offset::ZERO))
    }
}
