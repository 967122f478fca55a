//! The state machine of one group of the consumer protocol (KIP-848), without I/O, clock or tasks.
//!
//! ```text
//!   a member joins, leaves or resubscribes; a subscribed topic changes
//!        ▼
//!   group epoch + 1 ──▶ the assignor computes a target for that epoch ──▶ each member reconciles:
//!
//!      Stable ──▶ Unrevoked ──────────▶ Unreleased ──────────▶ Stable
//!                 gives up what it      waits for others to    at the target's epoch
//!                 loses, at its         give up what it gains
//!                 old epoch
//! ```
//!
//! A partition is assigned only while no other member holds the partition, assigned or pending
//! revocation. Everything durable is in one immutable [`ConsumerGroupState`]. The coordinator
//! writes the difference between two states, and holds every response back until the state behind
//! the response is durable.
//!
//! A **share group** (KIP-932) is the same machine with the [`simple`] assignor. A share group's
//! members own no partition, so each member gets its target at once, even if other members have the
//! same partitions.

mod assignor;
mod classic;
mod heartbeat;
mod messages;
mod migration;
mod reconcile;
pub(super) mod records;
mod simple;
mod state;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::ErrorCode;
use mainstem_config::Assignor;
use mainstem_record::{PartitionId, PartitionIndex};

pub use self::messages::{
    ConsumerHeartbeat, ConsumerHeartbeatAnswer, DescribedConsumer, DescribedConsumerGroup,
    GroupError, ResolvedRegex, ShareHeartbeat, TopicAssignment,
};
#[cfg(test)]
pub(super) use self::reconcile::IGNORES_REVOCATIONS;
pub(super) use self::state::ConsumerGroupState;
use self::state::{Member, Progress};
use super::{
    machine::{Expired, Outbox},
    requests::CommitRequest,
    world::Catalog,
};

/// The most members of a group, whatever `group.consumer.max.size` allows.
pub(super) const MEMBERS_MAX: usize = 10_000;

/// The epoch of a group that has had no member yet. Epoch 0 means "joining".
const FIRST_EPOCH: i32 = 1;

/// The pause before a removal that could not be stored is tried again.
const REMOVAL_RETRY: Duration = Duration::from_secs(1);

/// The time, topics and settings with which a group handles one event.
pub(crate) struct Context {
    pub(crate) now: Duration,
    pub(crate) catalog: Arc<dyn Catalog>,
    pub(crate) session_timeout: Duration,
    pub(crate) heartbeat_interval_ms: i32,
    /// The least time between two computations of the target.
    pub(crate) assignment_interval: Duration,
    pub(crate) size_max: usize,
    /// The assignor of a group whose members name none.
    pub(crate) assignor: Assignor,
}

/// The times at which a member is removed. Deadlines are not stored, and restart when a group is
/// loaded.
#[derive(Clone, Copy, Debug)]
struct Deadlines {
    session: Duration,
    /// The deadline for a revocation, or for a classic member's JoinGroup or SyncGroup.
    rebalance: Option<Duration>,
}

/// The state machine of one consumer group or share group. See the module's documentation.
#[derive(Debug)]
pub(crate) struct ConsumerGroup {
    state: Arc<ConsumerGroupState>,
    deadlines: BTreeMap<Arc<str>, Deadlines>,
    /// The deadlines of members whose removal is not stored yet.
    removed: BTreeMap<Arc<str>, Deadlines>,
    /// The version of the catalog with which the subscribed topics were last compared.
    catalog_version: Option<u64>,
    /// The time at which this node has last computed the target.
    assigned_at: Option<Duration>,
    /// The [`ResolvedRegex::stamp`] of each regular expression.
    regex_stamps: BTreeMap<Arc<str>, u64>,
    out: Outbox,
}

// === impl ConsumerGroup ===

impl ConsumerGroup {
    /// Creates a consumer group without members.
    pub(crate) fn new(context: &Context) -> Self {
        let state = ConsumerGroupState {
            epoch: FIRST_EPOCH,
            assignment_epoch: FIRST_EPOCH,
            ..ConsumerGroupState::default()
        };
        Self::restore(context, Arc::new(state))
    }

    /// Creates a share group without members.
    pub(crate) fn new_share(context: &Context) -> Self {
        let mut group = Self::new(context);
        group.edit().is_share = true;
        group
    }

    /// Restores a group from a stored state, and restarts the members' timeouts.
    pub(crate) fn restore(context: &Context, state: Arc<ConsumerGroupState>) -> Self {
        let mut group = Self {
            state: state.clone(),
            deadlines: BTreeMap::new(),
            removed: BTreeMap::new(),
            catalog_version: None,
            assigned_at: None,
            regex_stamps: BTreeMap::new(),
            out: Outbox::default(),
        };
        for (id, member) in &state.members {
            group.touch(context, id);
            if member.current.progress == Progress::Unrevoked {
                group.await_rebalance(context, id);
            }
        }
        group
    }

    /// Reverts to a stored state after a failed write. Timeouts keep running, so that repeated
    /// failures do not keep a dead member alive.
    pub(crate) fn revert(&mut self, context: &Context, state: Arc<ConsumerGroupState>) {
        let before = std::mem::replace(self, Self::restore(context, state));
        let earliest = context.now.saturating_add(REMOVAL_RETRY);
        for (id, deadlines) in &mut self.deadlines {
            if let Some(kept) = before.deadlines.get(id).or_else(|| before.removed.get(id)) {
                deadlines.session = kept.session.max(earliest);
                let rebalance = kept.rebalance.map(|deadline| deadline.max(earliest));
                deadlines.rebalance = deadlines.rebalance.map(|new| rebalance.unwrap_or(new));
            }
        }
        if let Some(deadline) = self.next_deadline() {
            self.out.wake_at(deadline);
        }
    }

    /// Notes that `state` is durable, so the group will not revert to an earlier state.
    pub(crate) fn stored(&mut self, state: &ConsumerGroupState) {
        self.removed.retain(|id, _| state.members.contains_key(id));
    }

    /// Returns the state that must be durable. After every change the state is a different
    /// allocation.
    pub(crate) fn state(&self) -> &Arc<ConsumerGroupState> {
        &self.state
    }

    fn edit(&mut self) -> &mut ConsumerGroupState {
        Arc::make_mut(&mut self.state)
    }

    /// Takes the output since the last call. A consumer group never outputs effects.
    pub(crate) fn take_output(&mut self) -> Outbox {
        std::mem::take(&mut self.out)
    }

    pub(crate) fn is_share(&self) -> bool {
        self.state.is_share
    }

    /// The partitions in the target assignment, possibly with duplicates.
    pub(crate) fn targets(&self) -> impl Iterator<Item = PartitionId> {
        self.state
            .members
            .values()
            .flat_map(|member| member.target.iter().copied())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.state.members.is_empty()
    }

    /// Kafka's name of the group's state.
    pub(crate) fn state_name(&self) -> &'static str {
        let ConsumerGroupState {
            epoch,
            assignment_epoch,
            members,
            ..
        } = &*self.state;
        let is_reconciled = |member: &Member| {
            member.current.progress == Progress::Stable && member.current.epoch == *epoch
        };
        if members.is_empty() {
            "Empty"
        } else if self.is_share() {
            "Stable"
        } else if epoch > assignment_epoch {
            "Assigning"
        } else if members.values().all(is_reconciled) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// The topics that members name or match.
    pub(crate) fn subscribed_topics(&self) -> BTreeSet<String> {
        self.state
            .subscribed_topics()
            .into_iter()
            .map(str::to_owned)
            .collect()
    }

    /// Whether `member_id` is a member that uses the consumer protocol.
    pub(crate) fn has_consumer(&self, member_id: &str) -> bool {
        let member = self.state.members.get(member_id);
        !self.is_share() && member.is_some_and(|member| !member.is_classic())
    }

    /// The group as ConsumerGroupDescribe or ShareGroupDescribe reports it.
    pub(crate) fn describe(&self, context: &Context) -> DescribedConsumerGroup {
        let named = |partitions: &[PartitionId]| messages::by_topic(partitions, &*context.catalog);
        let members = self.state.members.iter().map(|(id, member)| {
            let profile = &member.profile;
            DescribedConsumer {
                member_id: id.to_string(),
                instance_id: profile.instance_id.clone(),
                rack_id: profile.rack_id.clone(),
                epoch: member.current.epoch,
                client_id: profile.client_id.clone(),
                client_host: profile.client_host.clone(),
                topics: profile.topics.to_vec(),
                regex: profile.regex.to_string(),
                assignment: named(&member.current.assigned_partitions()),
                target: named(&member.target),
                is_classic: member.is_classic(),
            }
        });
        DescribedConsumerGroup {
            state: self.state_name(),
            epoch: self.state.epoch,
            assignment_epoch: self.state.assignment_epoch,
            assignor: if self.is_share() {
                simple::NAME
            } else {
                self.assignor(context).name()
            },
            members: members.collect(),
        }
    }

    /// Checks that the request's offsets may be committed. With an older epoch, a member may commit
    /// the partitions held since that epoch (KIP-1251).
    pub(crate) fn check_commit(
        &self,
        catalog: &dyn Catalog,
        request: &CommitRequest,
        is_transactional: bool,
    ) -> Result<(), ErrorCode> {
        let epoch = request.generation;
        let is_anonymous = request.member_id.is_empty() && request.instance_id.is_none();
        if epoch < 0 && (self.is_empty() || (is_transactional && is_anonymous)) {
            return Ok(());
        }

        let member = self.state.member(&request.member_id)?;
        let current = &member.current;
        let is_held = |topic: &str, index: PartitionIndex| {
            // A partition that does not exist is rejected later, with the error for an unknown
            // partition.
            let view = catalog.topic(topic);
            let Some(view) = view.filter(|view| (0..view.partitions).contains(&index.0)) else {
                return true;
            };
            let topic = view.id;
            let since = current.held_since(PartitionId { topic, index });
            since.is_some_and(|since| since <= epoch)
        };
        let holds_all = || {
            request.topics.iter().all(|topic| {
                topic
                    .partitions
                    .iter()
                    .all(|partition| is_held(&topic.name, partition.index))
            })
        };

        if epoch == current.epoch || (epoch < current.epoch && holds_all()) {
            Ok(())
        } else if is_transactional || member.is_classic() {
            Err(ErrorCode::IllegalGeneration)
        } else {
            Err(ErrorCode::StaleMemberEpoch)
        }
    }

    /// Checks that the member may fetch offsets at `epoch`.
    pub(crate) fn check_fetch(&self, member_id: &str, epoch: i32) -> Result<(), ErrorCode> {
        let member = self.state.member(member_id)?;
        match (member.current.epoch == epoch, member.is_classic()) {
            (true, _) => Ok(()),
            (false, true) => Err(ErrorCode::IllegalGeneration),
            (false, false) => Err(ErrorCode::StaleMemberEpoch),
        }
    }

    /// The earliest deadline of a member.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines
            .values()
            .flat_map(|deadlines| [Some(deadlines.session), deadlines.rebalance])
            .flatten()
            .min()
    }

    /// Removes the members whose deadline has passed.
    pub(crate) fn tick(&mut self, context: &Context) {
        let late: Vec<_> = self
            .deadlines
            .iter()
            .filter_map(|(id, deadlines)| {
                if deadlines.session <= context.now {
                    Some((id.clone(), "session_timeout"))
                } else if deadlines.rebalance? <= context.now {
                    Some((id.clone(), "rebalance_timeout"))
                } else {
                    None
                }
            })
            .collect();

        for (id, reason) in &late {
            if let Some(member) = self.remove(id) {
                self.out.expired.push(Expired {
                    member_id: id.to_string(),
                    client_id: member.profile.client_id.clone(),
                    reason,
                });
            }
        }

        if !late.is_empty() {
            self.refresh(context, true);
        }
    }

    /// Removes a member, which releases its partitions. The caller raises the group epoch.
    fn remove(&mut self, id: &str) -> Option<Member> {
        self.removed.extend(self.deadlines.remove_entry(id));
        self.edit().members.remove(id)
    }

    /// Restarts a member's session.
    fn touch(&mut self, context: &Context, id: &str) {
        let Some((id, member)) = self.state.members.get_key_value(id) else {
            return;
        };
        let classic = member.profile.classic.as_ref();
        let timeout = classic.map_or(context.session_timeout, |classic| {
            millis(classic.session_timeout_ms)
        });
        let session = context.now.saturating_add(timeout);
        let rebalance = self
            .deadlines
            .get(id)
            .and_then(|deadlines| deadlines.rebalance);
        self.deadlines
            .insert(id.clone(), Deadlines { session, rebalance });
        self.out.wake_at(session);
    }

    /// Starts a member's rebalance timeout, unless the timeout is already running.
    fn await_rebalance(&mut self, context: &Context, id: &str) {
        if let (Some(member), Some(deadlines)) =
            (self.state.members.get(id), self.deadlines.get_mut(id))
        {
            let timeout = millis(member.profile.rebalance_timeout_ms);
            let deadline = context.now.saturating_add(timeout);
            self.out
                .wake_at(*deadlines.rebalance.get_or_insert(deadline));
        }
    }

    fn end_rebalance(&mut self, id: &str) {
        if let Some(deadlines) = self.deadlines.get_mut(id) {
            deadlines.rebalance = None;
        }
    }
}

fn millis(value: i32) -> Duration {
    Duration::from_millis(u64::try_from(value).unwrap_or(0))
}
