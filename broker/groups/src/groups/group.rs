//! One group as the coordinator holds it: the state machine, the committed offsets and the waiting
//! requests.

use std::{collections::HashMap, sync::Arc, time::Duration};

use mainstem_broker_core::{ErrorCode, coordinator::Term};
use mainstem_config::DORMANT_AFTER_MS;
use mainstem_env::Timeline;
use parking_lot::Mutex;
use tokio::sync::{RwLock, oneshot};

use super::{
    consumer::ConsumerGroup,
    journal::Journal,
    machine::{GroupState, Machine, Token},
    offsets::{OffsetTable, Retention},
    requests::{JoinAnswer, SyncAnswer},
};

/// A group of any type, with its locks.
pub(crate) struct Group {
    pub(crate) name: Arc<str>,
    /// The term in which this group's state is valid.
    pub(crate) term: Arc<Term>,
    /// Held for reading while a record of the group is appended and applied, and for writing while
    /// offsets or the group are deleted. This keeps tombstones and commits from overtaking each
    /// other.
    pub(crate) order: RwLock<()>,
    /// Held while a share group is created, or its start offsets are set or deleted. No other
    /// member joins meanwhile. Acquired before `order`.
    pub(crate) resetting: tokio::sync::Mutex<()>,
    pub(crate) data: Mutex<GroupData>,
}

/// The mutable state of a group.
pub(crate) struct GroupData {
    /// The classic group. While `consumer` is set, this machine has no members and only records
    /// whether the group is deleted.
    pub(crate) machine: Machine,
    /// The consumer group or the share group.
    pub(crate) consumer: Option<Box<ConsumerGroup>>,
    pub(super) journal: Journal,
    pub(crate) offsets: OffsetTable,
    /// The last time at which the group was known to have a member, in milliseconds since the Unix
    /// epoch. `None` for a loaded classic group, whose machine has that time.
    pub(super) member_seen_ms: Option<i64>,
    waiters: HashMap<Token, Waiter>,
    next_token: Token,
    /// The earliest entry of this group in the timers' heap.
    pub(crate) scheduled: Option<Duration>,
}

/// A JoinGroup or SyncGroup request that waits for an answer.
enum Waiter {
    Join(oneshot::Sender<JoinAnswer>),
    Sync(oneshot::Sender<SyncAnswer>),
}

// === impl Group ===

impl Group {
    pub(crate) fn new(name: &str, term: Arc<Term>, machine: Machine, offsets: OffsetTable) -> Self {
        Self {
            name: Arc::from(name),
            term,
            order: RwLock::new(()),
            resetting: tokio::sync::Mutex::default(),
            data: Mutex::new(GroupData {
                machine,
                offsets,
                member_seen_ms: None,
                waiters: HashMap::new(),
                next_token: 0,
                consumer: None,
                journal: Journal::default(),
                scheduled: None,
            }),
        }
    }
}

// === impl GroupData ===

impl GroupData {
    pub(crate) fn await_join(&mut self) -> (Token, oneshot::Receiver<JoinAnswer>) {
        let (sender, receiver) = oneshot::channel();
        (self.register(Waiter::Join(sender)), receiver)
    }

    pub(crate) fn await_sync(&mut self) -> (Token, oneshot::Receiver<SyncAnswer>) {
        let (sender, receiver) = oneshot::channel();
        (self.register(Waiter::Sync(sender)), receiver)
    }

    fn register(&mut self, waiter: Waiter) -> Token {
        let token = self.next_token;
        self.next_token += 1;
        self.waiters.insert(token, waiter);
        token
    }

    /// Answers a JoinGroup. The answer is dropped if the requester is gone.
    pub(crate) fn answer_join(&mut self, token: Token, answer: JoinAnswer) {
        if let Some(Waiter::Join(sender)) = self.waiters.remove(&token) {
            let _ = sender.send(answer);
        }
    }

    /// Answers a SyncGroup. The answer is dropped if the requester is gone.
    pub(crate) fn answer_sync(&mut self, token: Token, answer: SyncAnswer) {
        if let Some(Waiter::Sync(sender)) = self.waiters.remove(&token) {
            let _ = sender.send(answer);
        }
    }

    /// Whether the group can be dropped without losing any state.
    pub(crate) fn is_vacant(&self) -> bool {
        self.machine.is_vacant() && self.offsets.is_empty() && !self.was_stored()
    }

    /// Whether the group has no members, no offsets and no member about to join. As in Kafka, a
    /// share group is never unused, and stays until it is deleted.
    pub(crate) fn is_unused(&self) -> bool {
        !self.is_share()
            && self.offsets.is_empty()
            && self.machine.can_be_forgotten()
            && !self.has_consumers()
    }

    /// Returns the milliseconds since the group last had a member or a commit, if that makes the
    /// group dormant.
    pub(crate) fn dormant_ms(&self, time: &Timeline) -> Option<i64> {
        if self.has_members() || !self.machine.can_be_forgotten() {
            return None;
        }

        let unused_ms = [self.machine.state_since_ms()]
            .into_iter()
            .chain(self.member_seen_ms)
            .map(|stamp_ms| time.age_ms(stamp_ms))
            .fold(self.offsets.unchanged_ms(time), i64::min);
        (unused_ms > DORMANT_AFTER_MS).then_some(unused_ms)
    }

    /// Whether a record of the group may be in the log.
    pub(crate) fn was_stored(&self) -> bool {
        self.machine.was_stored() || self.consumer.is_some() || self.journal.has_consumer_group()
    }

    /// Marks a group without members as deleted. Returns false, and changes nothing, if the group
    /// has members.
    pub(crate) fn kill(&mut self) -> bool {
        !self.has_consumers() && self.machine.kill()
    }

    /// Whether the group has members, of any protocol.
    pub(crate) fn has_members(&self) -> bool {
        self.has_consumers()
            || !matches!(self.machine.state(), GroupState::Empty | GroupState::Dead)
    }

    fn has_consumers(&self) -> bool {
        self.consumer
            .as_ref()
            .is_some_and(|group| !group.is_empty())
    }

    /// The consumer group, unless it is deleted.
    pub(crate) fn live_consumer(&mut self) -> Option<&mut ConsumerGroup> {
        self.live(false)
    }

    /// The share group if `is_share`, or else the consumer group. `None` if the group is deleted or
    /// of another type.
    pub(crate) fn live(&mut self, is_share: bool) -> Option<&mut ConsumerGroup> {
        if self.is_dead() || self.is_share() != is_share {
            return None;
        }

        self.consumer.as_deref_mut()
    }

    pub(crate) fn is_share(&self) -> bool {
        self.consumer.as_ref().is_some_and(|group| group.is_share())
    }

    /// Fails with GROUP_ID_NOT_FOUND for a share group, which has no committed offsets.
    pub(crate) fn check_has_commits(&self) -> Result<(), ErrorCode> {
        if self.is_share() {
            Err(ErrorCode::GroupIdNotFound)
        } else {
            Ok(())
        }
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.machine.state() == GroupState::Dead
    }

    /// Returns the rule by which the group's offsets expire (KIP-211).
    pub(crate) fn retention(&self) -> Retention {
        if let Some(group) = &self.consumer {
            // A consumer of a quiet topic may have made its last commit long before it left.
            if let Some(seen_ms) = self.member_seen_ms
                && group.is_empty()
            {
                return Retention::SinceEmpty(seen_ms);
            }
            return Retention::Unsubscribed(group.subscribed_topics());
        }
        match (self.machine.state(), self.machine.protocol_type()) {
            (GroupState::Empty, None) => Retention::SinceCommit,
            (GroupState::Empty, Some(_)) => Retention::SinceEmpty(self.machine.state_since_ms()),
            (GroupState::Stable, Some(_)) => self
                .machine
                .subscribed_topics()
                .map_or(Retention::Keep, Retention::Unsubscribed),
            _ => Retention::Keep,
        }
    }
}
