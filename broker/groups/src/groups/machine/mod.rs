//! The state machine of one classic consumer group, without I/O, clock, randomness or tasks.
//!
//! ```text
//!            first join                 all joined, or the wait is over
//!   Empty ───────────────▶ PreparingRebalance ───────────────▶ CompletingRebalance
//!     ▲                      │   ▲        ▲                       │          │
//!     └──────────────────────┘   │        └───────────────────────┘          │ the leader's sync
//!       nobody is left           │     join, leave, death, sync too late     │ is durable
//!                                │                                           ▼
//!                                └──────────────────────────────────────── Stable
//!                                   join, leave, death, sync too late
//!   Empty ──▶ Dead: deleted; the entry is about to go
//! ```
//!
//! A request that has to wait is identified by a [`Token`], and each token is answered exactly
//! once, by an [`Effect`]. State that must be durable is output as [`Effect::Store`], and the
//! result is passed to [`Machine::stored`]. Time is passed in, and [`Machine::tick`] must be called
//! when a deadline passes. The rules follow Kafka's group coordinator with KIP-134 (initial delay),
//! KIP-345 (static members), KIP-394 (member id required), KIP-814 (skip assignment) and
//! `group.max.size`.

mod join;
mod member;
mod migration;
mod rebalance;
mod sync;
mod types;

#[cfg(test)]
mod bench;
#[cfg(test)]
mod model;
#[cfg(test)]
mod static_tests;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;

use self::member::Member;
pub(crate) use self::types::{
    Clocks, Effect, Expired, GroupState, Outbox, Settings, Snapshot, SnapshotMember,
};
use super::{
    requests::{DescribedMember, JoinAnswer, JoinMember, SyncAnswer},
    subscription,
};

/// The longest time that a first join waits for the group. The client has no member id yet and
/// cannot send heartbeats, so nothing else would end the wait of a client that is gone.
const NEW_MEMBER_JOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The shortest delay before a rebalance that no member has joined is checked again, whatever
/// rebalance timeout the members requested.
const REARM_MIN: Duration = Duration::from_millis(100);

/// The most member ids in one group that were issued under KIP-394 and are not used yet.
const PENDING_MEMBERS_MAX: usize = 10_000;

/// The most protocols that one member may name. Real clients name one to four.
pub(super) const MEMBER_PROTOCOLS_MAX: usize = 100;

/// The protocol type whose metadata is parsed to find the topics that a group subscribes to.
pub(super) const CONSUMER_PROTOCOL_TYPE: &str = "consumer";

/// Identifies a request that waits for an answer.
pub(crate) type Token = u64;

/// Identifies a store that was requested by [`Effect::Store`].
pub(crate) type StoreId = u64;

/// The wait for members in `PreparingRebalance`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct JoinPhase {
    deadline: Duration,
    /// The time by which an initial phase may still be extended. Only time ends an initial phase.
    /// `None` in other phases.
    extension: Option<Duration>,
    /// True if a new member joined during this part of an initial phase.
    new_member_added: bool,
}

/// The reason for a store, which decides what happens when the store completes.
#[derive(Clone, Debug, PartialEq)]
enum StorePurpose {
    /// The group became empty. No request waits.
    Emptied,
    /// The leader's assignment for a generation, by member id.
    Assignment {
        generation: i32,
        assignments: BTreeMap<String, Bytes>,
    },
    /// A static member came back under a new member id while the group was stable.
    StaticReplaced {
        generation: i32,
        token: Token,
        before: Box<Member>,
        member_id: String,
        leader_before: Option<String>,
        supports_skip_assignment: bool,
    },
}

/// The state machine of one classic group. See the module's documentation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Machine {
    settings: Settings,
    state: GroupState,
    state_since_ms: i64,
    generation: i32,
    protocol_type: Option<String>,
    protocol: Option<String>,
    leader: Option<String>,
    members: BTreeMap<String, Member>,
    /// Instance id to member id.
    static_members: BTreeMap<String, String>,
    /// Member ids given out by KIP-394 and not yet used, with their deadlines.
    pending: BTreeMap<String, Duration>,
    join_phase: Option<JoinPhase>,
    /// The time by which every member of the generation must have sent SyncGroup.
    sync_deadline: Option<Duration>,
    stores: BTreeMap<StoreId, StorePurpose>,
    next_store: StoreId,
    next_arrival: u64,
    out: Outbox,
}

// === impl Machine ===

impl Machine {
    /// Creates a group without members.
    pub(crate) fn new(settings: Settings, wall_ms: i64) -> Self {
        Self {
            settings,
            state: GroupState::Empty,
            state_since_ms: wall_ms,
            generation: 0,
            protocol_type: None,
            protocol: None,
            leader: None,
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            pending: BTreeMap::new(),
            join_phase: None,
            sync_deadline: None,
            stores: BTreeMap::new(),
            next_store: 0,
            next_arrival: 0,
            out: Outbox::default(),
        }
    }

    /// Restores a stored group. The members' sessions restart, because the members could not reach
    /// a coordinator in the meantime. A snapshot without a leader was converted from a consumer
    /// group, and starts a rebalance.
    pub(crate) fn restore(settings: Settings, now: Clocks, snapshot: Snapshot) -> Self {
        let mut machine = Self::new(settings, snapshot.state_since_ms);
        machine.generation = snapshot.generation.max(0);
        machine.protocol_type = Some(snapshot.protocol_type).filter(|kind| !kind.is_empty());
        if snapshot.members.is_empty() {
            return machine;
        }

        machine.state = GroupState::Stable;
        machine.protocol = snapshot.protocol;
        let is_converted = snapshot.leader.is_none();
        machine.leader = snapshot.leader;

        let protocol = machine.protocol.clone().unwrap_or_default();
        for stored in snapshot.members {
            let member = Member::restored(stored, &protocol, machine.next_arrival);
            machine.next_arrival += 1;
            if let Some(instance) = &member.instance_id {
                machine
                    .static_members
                    .insert(instance.clone(), member.id.clone());
            }
            machine.members.insert(member.id.clone(), member);
        }

        // A leader that is not a member would leave the group without anyone to assign.
        if !machine
            .leader
            .as_ref()
            .is_some_and(|leader| machine.members.contains_key(leader))
        {
            machine.leader = machine.oldest_member(|_| true);
        }

        let ids: Vec<String> = machine.members.keys().cloned().collect();
        for id in ids {
            machine.touch(now, &id);
        }
        if is_converted {
            machine.rebalance(now);
        }
        machine
    }

    /// Takes the output since the last call.
    pub(crate) fn take_output(&mut self) -> Outbox {
        std::mem::take(&mut self.out)
    }

    pub(crate) fn state(&self) -> GroupState {
        self.state
    }

    /// The generation, which never decreases.
    pub(crate) fn generation(&self) -> i32 {
        self.generation
    }

    /// The time at which the group entered its state, in milliseconds since the Unix epoch; -1 if
    /// unknown.
    pub(crate) fn state_since_ms(&self) -> i64 {
        self.state_since_ms
    }

    /// The protocol type. `None` for a group that only ever held offsets.
    pub(crate) fn protocol_type(&self) -> Option<&str> {
        self.protocol_type.as_deref()
    }

    /// Whether the machine can be dropped without loss: it has no member, no pending member and no
    /// stored record.
    pub(crate) fn is_vacant(&self) -> bool {
        self.can_be_forgotten() && !self.was_stored()
    }

    /// Whether the group is empty, with no pending member and no store in flight.
    pub(crate) fn can_be_forgotten(&self) -> bool {
        self.state == GroupState::Empty && self.pending.is_empty() && self.stores.is_empty()
    }

    /// Whether a record of the group may be in the log.
    pub(crate) fn was_stored(&self) -> bool {
        self.generation > 0
    }

    /// Marks an empty group as deleted. Returns false, and changes nothing, if the group is not
    /// empty.
    pub(crate) fn kill(&mut self) -> bool {
        if self.state != GroupState::Empty {
            return false;
        }
        self.state = GroupState::Dead;
        true
    }

    /// Undoes [`Machine::kill`] after the deletion could not be stored.
    pub(crate) fn revive(&mut self) {
        if self.state == GroupState::Dead {
            self.state = GroupState::Empty;
        }
    }

    /// The topics that a stable or rebalancing group subscribes to. `None` if the protocol type is
    /// not `consumer`, or a member's metadata cannot be parsed.
    pub(crate) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        if self.protocol_type.as_deref() != Some(CONSUMER_PROTOCOL_TYPE) {
            return None;
        }
        if self.members.is_empty() {
            return Some(BTreeSet::new());
        }
        let protocol = self.protocol.as_deref()?;
        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            topics.extend(subscription::topics(&member.metadata(protocol)?)?);
        }
        Some(topics)
    }

    /// Returns the selected protocol and the members, for DescribeGroups. The protocol and the
    /// members' metadata are empty unless the group is stable.
    pub(crate) fn describe(&self) -> (String, Vec<DescribedMember>) {
        let stable = self.state == GroupState::Stable;
        let protocol = if stable {
            self.protocol.clone().unwrap_or_default()
        } else {
            String::new()
        };
        let members = self
            .members
            .values()
            .map(|member| DescribedMember {
                member_id: member.id.clone(),
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                metadata: if stable {
                    member.metadata(&protocol).unwrap_or_default()
                } else {
                    Bytes::new()
                },
                assignment: member.assignment.clone(),
            })
            .collect();
        (protocol, members)
    }

    /// The earliest deadline, if there is any.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let sessions = self.members.values().filter_map(Member::session_deadline);
        let pending = self.pending.values().copied();
        let joins = self.join_phase.map(|phase| phase.deadline);
        sessions
            .chain(pending)
            .chain(joins)
            .chain(self.sync_deadline)
            .min()
    }

    /// Answers every waiting request with `error`, because the coordinator is going away.
    pub(crate) fn abandon(&mut self, error: ErrorCode) {
        for member in self.members.values_mut() {
            if let Some(token) = member.awaiting_join.take() {
                self.out
                    .join(token, JoinAnswer::rejected(error, member.id.clone()));
            }
            if let Some(token) = member.awaiting_sync.take() {
                self.out.sync(token, SyncAnswer::rejected(error));
            }
        }
    }

    /// Checks that `member_id` is a member, and the one that holds `instance_id` if that is given.
    fn check_member(&self, member_id: &str, instance_id: Option<&str>) -> Result<(), ErrorCode> {
        if let Some(instance_id) = instance_id {
            match self.static_members.get(instance_id) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(current) if current != member_id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member_id) {
            Ok(())
        } else {
            Err(ErrorCode::UnknownMemberId)
        }
    }

    /// Restarts the member's session timeout.
    fn touch(&mut self, now: Clocks, member_id: &str) {
        if let Some(member) = self.members.get_mut(member_id) {
            let timeout = if member.is_new {
                NEW_MEMBER_JOIN_TIMEOUT
            } else {
                member.session_timeout
            };
            member.deadline = now.mono.saturating_add(timeout);
            self.out.wake_at(member.deadline);
        }
    }

    fn enter(&mut self, state: GroupState, now: Clocks) {
        self.state = state;
        self.state_since_ms = now.wall_ms;
    }

    fn is_leader(&self, member_id: &str) -> bool {
        self.leader.as_deref() == Some(member_id)
    }

    /// Returns the id of the oldest member that satisfies `wanted`.
    fn oldest_member(&self, wanted: impl Fn(&Member) -> bool) -> Option<String> {
        self.members
            .values()
            .filter(|member| wanted(member))
            .min_by_key(|member| member.arrival)
            .map(|member| member.id.clone())
    }

    /// Builds the JoinGroup answer of the current generation for `member_id`.
    fn join_answer(&self, member_id: &str) -> JoinAnswer {
        JoinAnswer {
            error: ErrorCode::None,
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone().unwrap_or_default(),
            skip_assignment: false,
            member_id: member_id.to_owned(),
            members: if self.is_leader(member_id) {
                self.join_members()
            } else {
                Vec::new()
            },
        }
    }

    fn join_members(&self) -> Vec<JoinMember> {
        let protocol = self.protocol.as_deref().unwrap_or_default();
        self.members
            .values()
            .map(|member| JoinMember {
                member_id: member.id.clone(),
                instance_id: member.instance_id.clone(),
                metadata: member.metadata(protocol).unwrap_or_default(),
            })
            .collect()
    }

    fn sync_answer(&self, assignment: Bytes) -> SyncAnswer {
        SyncAnswer {
            error: ErrorCode::None,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            assignment,
        }
    }

    /// Asks the coordinator to store the group. `assignment_of` gives each member's assignment.
    fn store(&mut self, purpose: StorePurpose, assignment_of: impl Fn(&Member) -> Bytes) {
        let protocol = self.protocol.clone().unwrap_or_default();
        let members = self.members.values();
        let snapshot = Snapshot {
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            state_since_ms: self.state_since_ms,
            members: members
                .map(|member| member.snapshot(&protocol, assignment_of(member)))
                .collect(),
        };
        let id = self.next_store;
        self.next_store += 1;
        self.stores.insert(id, purpose);
        self.out.effects.push(Effect::Store(id, snapshot));
    }
}
