//! Whom a voter backs while its log may be from a volume snapshot: pure decisions.
//!
//! Raft counts on a voter having all that it has acknowledged. One that has just started cannot know that, and with a
//! voter that lags it would elect a leader that lacks committed entries. So until it has caught up with a leader, it
//! first hears where the other voters' logs end, and backs none that is shorter, its own included.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{LogId, NodeId, election::WORD};

/// How long a silent voter is waited for. One that runs and hears no leader asks for votes about twice a second.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long a voter with a longer log is given to win. It may be unable to reach a majority.
const DEFERENCE_MAX: Duration = Duration::from_secs(30);
/// The fewest terms that are skipped: more than a cluster goes through between a snapshot and its return.
const LEAP_MIN: u64 = 1000;
/// The random part of a leap, which tells two returns on one snapshot apart.
const LEAP_SPREAD: u64 = 9000;

/// What a node has heard of the other voters since it started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Doubt {
    node: NodeId,
    started: Duration,
    /// When each voter last told where its log ends, and where.
    ends: BTreeMap<NodeId, (Duration, Option<LogId>)>,
}

// === impl Doubt ===

impl Doubt {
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

    /// Whether a log that ends at `last` may lead.
    pub(super) fn backs(
        &self,
        last: Option<LogId>,
        voters: &[BTreeSet<NodeId>],
        now: Duration,
    ) -> bool {
        let mut ends = self.ends.values();
        let patience = if ends.any(|(told, end)| now < *told + WORD && *end > last) {
            DEFERENCE_MAX
        } else if self.has_heard(voters) {
            Duration::ZERO
        } else {
            SILENCE_MAX
        };
        now >= self.started + patience
    }

    /// How many terms an election of this node skips. A silent voter may hold entries of terms that this node has
    /// led and forgotten. Other entries under the same ids would pass for those.
    pub(super) fn leap(&self, voters: &[BTreeSet<NodeId>], random: u64) -> Option<u64> {
        (!self.has_heard(voters)).then_some(LEAP_MIN + random % LEAP_SPREAD)
    }

    fn has_heard(&self, voters: &[BTreeSet<NodeId>]) -> bool {
        let mut voters = voters.iter().flatten();
        voters.all(|voter| *voter == self.node || self.ends.contains_key(voter))
    }
}
