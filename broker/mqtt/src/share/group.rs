//! One shared subscription at the coordinator: the group's state, and the handling of the members'
//! requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::share::{Ledger, MemberId, Outcome};
use mainstem_broker_follower::LogFollower;
use mainstem_config::ShareStrategy;
use mainstem_record::{Member as Node, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    assign::{Assignor, Consumer},
    coordinator::{Coordinator, CoordinatorTerm},
    handover::Parking,
    lifecycle,
    prefetch::Prefetched,
    protocol::{Event, Request},
    takes::Takes,
};
use crate::{
    delivery::{Deliverer, InProgress},
    limits::{SHARE_OUTSTANDING_MAX, SHARE_REJOIN_WAIT},
    session::inbox::Holdup,
};

/// A shared subscription at its coordinator, for as long as this node coordinates the group without
/// a break.
pub(crate) struct Group {
    /// The shared subscription's id in the trie of group filters, unique at this node.
    pub(crate) number: u64,
    /// The shared subscription's name and topic filter, as `{group}/{filter}`.
    pub(crate) name: Arc<str>,
    pub(crate) strategy: ShareStrategy,
    pub(super) term: CoordinatorTerm,
    pub(super) deliverer: Arc<Deliverer>,
    pub(super) state: Mutex<GroupState>,
    /// Wakes the shared subscription's loop that admits members and writes checkpoints.
    pub(super) changed: Notify,
    /// Wakes the shared subscription's loop that reads the log to catch up.
    pub(super) readable: Notify,
    /// Held while a checkpoint of the shared subscription is built and enqueued, so that
    /// checkpoints are written in order.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// Cancelled when this node stops coordinating the shared subscription, which ends the group's
    /// task.
    pub(super) ended: CancellationToken,
}

pub(super) struct GroupState {
    pub(super) ledger: Ledger,
    /// The Kafka transactions that were open when the shared subscription began. The group starts
    /// early enough to get them whole.
    pub(super) in_progress: InProgress,
    /// True if the shared subscription has a position in the log, because it has been loaded or
    /// created and not removed.
    pub(super) exists: bool,
    /// True if the shared subscription has had a connected member ever since creation, so that no
    /// QoS 0 message is skipped.
    pub(super) is_new: bool,
    /// The members that have asked to join the shared subscription, and wait to be admitted.
    pub(super) joining: Vec<Consumer>,
    pub(super) members: Assignor,
    pub(super) takes: Takes,
    pub(super) parking: Parking,
    /// The nodes whose members have lost contact with the shared subscription and may join again,
    /// each with the time until which the group is kept for them.
    pub(super) expected: BTreeMap<Node, Duration>,
    /// True while the shared subscription reads the log, and its filter is in the trie that
    /// dispatchers match records against.
    pub(super) is_following: bool,
    pub(super) follower: LogFollower,
    /// The partitions in which the shared subscription has yet to move its read position back to
    /// records that members have released.
    pub(super) rewound: BTreeSet<PartitionId>,
    /// The records of the shared subscription's last log read that are still unassigned, because no
    /// member had credit.
    pub(super) prefetched: Option<Prefetched>,
    /// True from when the node has lacked memory for delivery until the group has caught up. No
    /// QoS 0 message is shed meanwhile.
    pub(super) is_excused: bool,
    /// The delay that the members' adaptive windows have caused since the group last caught up.
    pub(super) holdup: Holdup,
    /// True if the shared subscription's position or members have changed since the group's last
    /// checkpoint, so that another checkpoint is needed.
    pub(super) is_dirty: bool,
}

// === impl Group ===

impl Group {
    /// Creates a shared subscription at its coordinator, and starts the task that loads and runs
    /// the group.
    pub(super) fn start(
        coordinator: &Arc<Coordinator>,
        name: Arc<str>,
        term: CoordinatorTerm,
    ) -> Arc<Self> {
        let strategy = coordinator.core.config.mqtt.share_strategy;
        let group = Arc::new(Self {
            number: coordinator.sessions.next_number(),
            name,
            strategy,
            term,
            deliverer: coordinator.delivery.clone(),
            state: Mutex::new(GroupState {
                ledger: Ledger::new(&[], SHARE_OUTSTANDING_MAX),
                in_progress: InProgress::default(),
                exists: false,
                is_new: false,
                joining: Vec::new(),
                members: Assignor::new(strategy),
                takes: Takes::default(),
                parking: Parking::default(),
                expected: BTreeMap::new(),
                is_following: false,
                follower: LogFollower::new(coordinator.core.config.mqtt.subscriber_lag_max),
                rewound: BTreeSet::new(),
                prefetched: None,
                is_excused: false,
                holdup: Holdup::connected(),
                is_dirty: false,
            }),
            changed: Notify::new(),
            readable: Notify::new(),
            writing: tokio::sync::Mutex::default(),
            ended: coordinator.core.stop.child_token(),
        });

        let running = lifecycle::run(coordinator.clone(), group.clone());
        coordinator.core.spawn("mqtt shared subscription", running);
        group
    }

    pub(super) fn add_member(&self, member: Consumer) {
        self.state.lock().joining.push(member);
        self.changed.notify_one();
    }

    /// Applies a member's request to the shared subscription: credit, rewind, acknowledgement,
    /// release or return of records, a report or question about the member, leave, or close.
    pub(super) fn handle(&self, coordinator: &Coordinator, member: MemberId, request: Request) {
        let state = &mut *self.state.lock();
        match request {
            Request::Join { .. } | Request::Take { .. } => {}
            Request::Credit { received, room } => {
                if let Some(consumer) = state.members.get_mut(member) {
                    consumer.set_credit(received, room);
                }
            }
            Request::Rewind { received } => {
                if let Some(consumer) = state.members.get_mut(member) {
                    consumer.rewind(received);
                }
                let discarded = state.ledger.held_by(member, received.messages);
                self.settle(coordinator, state, member, Outcome::Released, &discarded);
            }
            Request::Settle(outcome, records) => {
                self.settle(coordinator, state, member, outcome, &records);
            }
            Request::Return(records) => {
                // A member that has left may hold the records of a group that was removed since.
                if state.members.get_mut(member).is_some() {
                    for (partition, offset) in records {
                        state.fall_behind(partition);
                        state.ledger.reopen(partition, offset);
                    }
                    self.mark_dirty(state);
                }
            }
            Request::Narrowed(is_narrowed) => {
                let joining = state.joining.iter_mut().find(|one| one.id == member);
                if let Some(consumer) = joining.or_else(|| state.members.get_mut(member)) {
                    consumer.is_narrowed = is_narrowed;
                }
            }
            Request::AskObstructs => self.answer_obstruction(state, member),
            Request::Leave => _ = self.remove_member(state, member),
            Request::Close => {
                let held = state.ledger.held_by(member, 0);
                self.settle(coordinator, state, member, Outcome::Released, &held);
                // A member that has not left is still connected at its node, and looks for the
                // group again.
                if let Some(lost) = self.remove_member(state, member) {
                    state.expect(coordinator, lost.peer.node);
                }
            }
        }

        self.review_holdup(state);
        self.resume(state);
    }

    /// Removes a member from the shared subscription, whether admitted or still joining. Returns
    /// the member if it was admitted and taking records.
    fn remove_member(&self, state: &mut GroupState, member: MemberId) -> Option<Consumer> {
        state.joining.retain(|joining| joining.id != member);
        state.is_dirty = true;
        self.changed.notify_one();
        state.members.remove(member)
    }

    fn settle(
        &self,
        coordinator: &Coordinator,
        state: &mut GroupState,
        member: MemberId,
        outcome: Outcome,
        records: &[(PartitionId, Offset)],
    ) {
        let is_released = outcome != Outcome::Acknowledged;
        let mut settled = 0;
        for record in records {
            if is_released {
                state.fall_behind(record.0);
            }
            settled += u64::from(state.ledger.settle(*record, member, outcome));
        }
        if is_released {
            coordinator.metrics.released.inc_by(settled);
        }
        self.mark_dirty(state);
    }

    pub(super) fn mark_dirty(&self, state: &mut GroupState) {
        if !std::mem::replace(&mut state.is_dirty, true) {
            self.changed.notify_one();
        }
    }

    /// Resumes the shared subscription's reading of the log if the group is behind, after a change
    /// of credit or members.
    pub(super) fn resume(&self, state: &mut GroupState) {
        state.follower.resume();
        if !state.follower.is_caught_up() {
            self.readable.notify_one();
        }
    }

    /// Skips the records that every connected member has declined, unless another member may come
    /// back. Only the task that admits members may call this.
    pub(super) async fn skip_unwanted(&self, coordinator: &Coordinator) {
        let registry = &coordinator.registry;
        let (count, present): (usize, BTreeSet<Arc<str>>) = {
            let state = self.state.lock();
            if state.ledger.keeping().is_empty() {
                return;
            }
            let ids = state.members.iter().map(|member| member.client_id.clone());
            (state.members.len(), ids.collect())
        };

        let is_awaited = || registry.has_subscriber_beyond(&self.name, &present);
        // The last subscription may not be applied here yet.
        if is_awaited()
            || registry
                .catch_up(&coordinator.sessions.owners)
                .await
                .is_err()
            || is_awaited()
        {
            return;
        }

        let state = &mut *self.state.lock();
        // A member that has left meanwhile has not seen the records that were kept afterwards.
        if state.members.len() < count || !state.joining.is_empty() || !state.expected.is_empty() {
            return;
        }

        let skipped = state.ledger.skip_kept();
        if let Some(rules) = &coordinator.rules {
            rules.count_skipped(skipped);
        }
        self.mark_dirty(state);
        self.resume(state);
    }

    /// Ends the shared subscription at this node if the node is no longer the coordinator.
    pub(super) fn check_term(&self, coordinator: &Coordinator) {
        if !self.term.holds(coordinator) {
            self.end_if(coordinator, |_| true);
        }
    }

    /// Ends the group if `is_due` says so, and tells the members to join again. Returns whether the
    /// group has ended.
    pub(super) fn end_if(
        &self,
        coordinator: &Coordinator,
        is_due: impl FnOnce(&GroupState) -> bool,
    ) -> bool {
        let mut groups = coordinator.groups.lock();
        let state = &mut *self.state.lock();
        if !is_due(state) {
            return false;
        }
        let is_listed = groups.get(&self.name);
        if is_listed.is_some_and(|listed| listed.number == self.number) {
            groups.remove(&self.name);
        }
        let members = std::mem::replace(&mut state.members, Assignor::new(self.strategy));
        for member in members.iter().chain(&std::mem::take(&mut state.joining)) {
            member.send(Event::Ended);
        }
        state.takes.asked.clear();
        self.ended.cancel();
        true
    }
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Group").field(&self.name).finish()
    }
}

// === impl GroupState ===

impl GroupState {
    /// Keeps the shared subscription and its position for a limited time, so that the members that
    /// `node` may have can join again.
    pub(super) fn expect(&mut self, coordinator: &Coordinator, node: Node) {
        let deadline = coordinator.core.env.now() + SHARE_REJOIN_WAIT;
        self.expected.insert(node, deadline);
    }
}
