//! The inputs and outputs of the classic state machine.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;

use super::{StoreId, Token};
use crate::groups::requests::{JoinAnswer, SyncAnswer};

/// A reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clocks {
    /// Monotonic time, for deadlines.
    pub(crate) mono: Duration,
    /// Milliseconds since the Unix epoch, for display and for the expiry of offsets.
    pub(crate) wall_ms: i64,
}

/// The configuration of classic groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `group.initial.rebalance.delay.ms`.
    pub(crate) initial_rebalance_delay: Duration,
    /// `group.min.session.timeout.ms`.
    pub(crate) session_timeout_ms_min: i32,
    /// `group.max.session.timeout.ms`.
    pub(crate) session_timeout_ms_max: i32,
    /// `group.max.size`.
    pub(crate) size_max: usize,
}

/// The lifecycle state of a classic group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupState {
    /// The group has no members, but may have offsets.
    Empty,
    /// The group waits for members to join.
    PreparingRebalance,
    /// The group waits for the leader's assignment to arrive and become durable.
    CompletingRebalance,
    /// Every member may have its assignment.
    Stable,
    /// The group is deleted and about to be removed from memory.
    Dead,
}

/// An action that the machine asks of the coordinator.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    /// Answer a join.
    Join(Token, JoinAnswer),
    /// Answer a sync.
    Sync(Token, SyncAnswer),
    /// Make the snapshot durable and call [`Machine::stored`], in the order of the effects.
    Store(StoreId, Snapshot),
}

/// The durable state of a classic group, apart from the offsets.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Snapshot {
    /// The protocol type; empty for a group that only ever held offsets.
    pub(crate) protocol_type: String,
    pub(crate) generation: i32,
    /// The selected protocol.
    pub(crate) protocol: Option<String>,
    /// The leader's member id.
    pub(crate) leader: Option<String>,
    /// The time at which the group entered its state, in milliseconds since the Unix epoch; -1 if
    /// unknown.
    pub(crate) state_since_ms: i64,
    pub(crate) members: Vec<SnapshotMember>,
}

/// One member of a [`Snapshot`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SnapshotMember {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    /// The member's metadata for the selected protocol.
    pub(crate) subscription: Bytes,
    pub(crate) assignment: Bytes,
}

/// The output of a machine, which the coordinator takes after each call.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Outbox {
    pub(crate) effects: Vec<Effect>,
    /// The earliest deadline that was set since the output was last taken.
    pub(crate) wake: Option<Duration>,
    /// The number of rebalances started since the output was last taken.
    pub(crate) rebalances: u64,
    /// The members that timed out since the output was last taken.
    pub(crate) expired: Vec<Expired>,
}

/// A member that was removed because it did not send a request in time.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Expired {
    pub(crate) member_id: String,
    pub(crate) client_id: String,
    /// The name of the timeout, for the log.
    pub(crate) reason: &'static str,
}

// === impl Settings ===

impl Settings {
    pub(crate) fn check_session_timeout(&self, timeout_ms: i32) -> Result<(), ErrorCode> {
        if (self.session_timeout_ms_min..=self.session_timeout_ms_max).contains(&timeout_ms) {
            Ok(())
        } else {
            Err(ErrorCode::InvalidSessionTimeout)
        }
    }
}

// === impl GroupState ===

impl GroupState {
    /// Kafka's name of the state.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
            Self::Dead => "Dead",
        }
    }
}

// === impl Outbox ===

impl Outbox {
    pub(super) fn join(&mut self, token: Token, answer: JoinAnswer) {
        self.effects.push(Effect::Join(token, answer));
    }

    pub(super) fn sync(&mut self, token: Token, answer: SyncAnswer) {
        self.effects.push(Effect::Sync(token, answer));
    }

    pub(crate) fn wake_at(&mut self, deadline: Duration) {
        self.wake = Some(self.wake.map_or(deadline, |wake| wake.min(deadline)));
    }
}
