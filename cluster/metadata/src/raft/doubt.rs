//! Restricts the votes of a restarted voter, whose log may come from a volume snapshot.
//!
//! Raft relies on a voter keeping every entry that it has acknowledged. A voter that has just
//! started cannot be sure of that, and together with a lagging voter it could elect a leader that
//! lacks committed entries. So until the voter has caught up with a leader, it first learns where
//! the other voters' logs end, and supports no shorter log, including its own. This module does no
//! I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{LogId, NodeId, election::PRE_VOTE_TTL};

/// The time to wait for a silent voter. A running voter that hears no leader asks for votes about
/// twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The time that a voter with a longer log gets to win. The wait is bounded because that voter may
/// be unable to reach a majority.
const DEFERENCE_MAX: Duration = Duration::from_secs(30);
/// The minimum number of terms to skip, which exceeds the terms that a cluster goes through between
/// a volume snapshot and its restore.
const LEAP_MIN: u64 = 1000;
/// The range of the random part of a leap, which distinguishes two restores of the same snapshot.
const LEAP_SPREAD: u64 = 9000;

/// The log ends that the other voters have reported since this node started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RestartDoubt {
    node: NodeId,
    started: Duration,
    /// The time of each voter's last report, and the reported log end.
    ends: BTreeMap<NodeId, (Duration, Option<LogId>)>,
}

// === impl RestartDoubt ===

impl RestartDoubt {
    pub(super) fn new(node: NodeId, started: Duration) -> Self {
        Self {
            node,
            started,
            ends: BTreeMap::new(),
        }
    }

    pub(super) fn told(&mut self, voter: NodeId, end: Option<LogId>, now: Duration) {
        self.ends.insert(voter, (now, end));
    }

    /// Returns whether this node supports a candidate whose log ends at `last`.
    pub(super) fn backs(
        &self,
        last: Option<LogId>,
        voters: &[BTreeSet<NodeId>],
        now: Duration,
    ) -> bool {
        let is_behind = self
            .ends
            .values()
            .any(|(told, end)| now < *told + PRE_VOTE_TTL && *end > last);
        let patience = if is_behind {
            DEFERENCE_MAX
        } else if self.has_heard(voters) {
            Duration::ZERO
        } else {
            SILENCE_MAX
        };
        now >= self.started + patience
    }

    /// Returns the number of terms that this node's election skips, or `None` if every voter was
    /// heard. A silent voter may hold entries of terms that this node has led and forgotten, and
    /// new entries with the same ids would be mistaken for the old ones.
    pub(super) fn leap(&self, voters: &[BTreeSet<NodeId>], random: u64) -> Option<u64> {
        (!self.has_heard(voters)).then_some(LEAP_MIN + random % LEAP_SPREAD)
    }

    fn has_heard(&self, voters: &[BTreeSet<NodeId>]) -> bool {
        let mut voters = voters.iter().flatten();
        voters.all(|voter| *voter == self.node || self.ends.contains_key(voter))
    }
}
