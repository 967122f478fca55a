//! Decides when this node seeks votes, and for whom it would vote, without I/O.
//!
//! openraft 0.9 has no pre-vote, so a node that was cut off would return with a higher term and
//! depose a healthy leader. Therefore openraft's own elections are off. A node first asks the other
//! voters whether they would grant a vote, which changes nothing on either side. A voter declines
//! while it hears a leader, or if the candidate's log is behind its own.
//!
//! An election takes as long as the disks need for its votes. A node that is writing therefore
//! neither seeks nor grants pre-votes, and its timer runs from the end of its last write.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{LogId, NodeId};

/// A leader that was heard within this time is not deposed.
pub(super) const LEASE_MS: u64 = 500;
/// openraft's own lease, counted from the time when openraft has stored a leader's message. This
/// lease is shorter, so that openraft grants every vote that a pre-vote has promised.
pub(super) const RAFT_LEASE_MS: u64 = 400;
/// The time for which a pre-vote response is valid, counted from the request. Also the timeout of
/// the request.
pub(super) const PRE_VOTE_TTL: Duration = Duration::from_millis(1000);
/// The timeout of a vote, which the voter may store only after two other writes.
pub(super) const VOTE_MAX: Duration = Duration::from_secs(5);
/// The random part of the time until votes are sought.
const SPREAD_MS: u64 = 300;

const LEASE: Duration = Duration::from_millis(LEASE_MS);

/// One node's election timer, and the pre-votes that the node was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Election {
    /// The time at which a leader was last heard. Initially the node's start time.
    heard: Duration,
    /// The time at which to seek votes, unless a leader is heard first.
    due: Duration,
    /// The last time at which a leader was heard, a vote was given or an election began. Pre-votes
    /// that were requested until then no longer count.
    void: Duration,
    /// The voters that granted a pre-vote, each with the time of the request. A response from a
    /// distant voter arrives after its round, and still counts.
    granted: BTreeMap<NodeId, Duration>,
}

// === impl Election ===

impl Election {
    pub(super) fn new(now: Duration, random: u64) -> Self {
        Self {
            heard: now,
            due: now + LEASE + spread(random),
            void: now,
            granted: BTreeMap::new(),
        }
    }

    /// Records that a leader of the newest known term was heard.
    pub(super) fn hear(&mut self, now: Duration, random: u64) {
        if now >= self.heard {
            *self = Self::new(now, random);
        }
    }

    /// Postpones the next attempt, after this node has sought votes or granted a pre-vote.
    pub(super) fn sought(&mut self, now: Duration, random: u64) {
        self.due = now + LEASE / 2 + spread(random);
    }

    /// Records a vote for another node, and gives that node time to be heard as the leader.
    pub(super) fn voted(&mut self, now: Duration, random: u64) {
        let due = self.due;
        self.elects(now, random);
        self.due = self.due.max(due);
    }

    /// Records a write that lasted until `until`. Without a leader, that was the write of a vote.
    pub(super) fn wrote(&mut self, until: Duration, random: u64) {
        if until > self.void {
            self.voted(until, random);
        }
    }

    /// Records that Raft has begun an election, which uses up all pre-votes, including responses in
    /// flight.
    pub(super) fn elects(&mut self, now: Duration, random: u64) {
        self.sought(now, random);
        self.void = now;
        self.granted.clear();
    }

    /// Records that `node` has granted the pre-vote that was requested at `asked`.
    pub(super) fn granted(&mut self, node: NodeId, asked: Duration) {
        if asked > self.void {
            self.granted.insert(node, asked);
        }
    }

    /// Returns whether `node` and the voters that recently granted a pre-vote form a majority.
    pub(super) fn would_win(
        &self,
        node: NodeId,
        voters: &[BTreeSet<NodeId>],
        now: Duration,
    ) -> bool {
        let lately = self
            .granted
            .iter()
            .filter(|(_, asked)| now < **asked + PRE_VOTE_TTL);
        let with: BTreeSet<NodeId> = lately.map(|(id, _)| *id).chain([node]).collect();
        is_majority(voters, &with)
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.due
    }

    /// Whether a leader was heard within the lease.
    pub(super) fn hears(&self, now: Duration) -> bool {
        now < self.lease_end()
    }

    /// Returns the time at which the lease of the last heard leader ends. The time never decreases.
    pub(super) fn lease_end(&self) -> Duration {
        self.heard + LEASE
    }
}

fn spread(random: u64) -> Duration {
    Duration::from_millis(random % SPREAD_MS)
}

/// Whether this node, which hears no leader, would vote for a log that ends at `theirs`.
pub(super) fn would_vote(theirs: Option<LogId>, ours: Option<LogId>) -> bool {
    theirs >= ours
}

/// Returns whether `granted` is a majority of every set of voters. There are two sets during a
/// membership change.
pub(crate) fn is_majority(voters: &[BTreeSet<NodeId>], granted: &BTreeSet<NodeId>) -> bool {
    !voters.is_empty()
        && voters
            .iter()
            .all(|set| set.intersection(granted).count() > set.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn votes_are_sought_only_after_the_lease_whatever_is_drawn() {
        for random in 0..SPREAD_MS {
            let mut election = Election::new(ms(0), random);
            assert!(election.hears(ms(LEASE_MS - 1)) && !election.is_due(ms(LEASE_MS - 1)));
            assert!(!election.hears(ms(LEASE_MS)));
            assert!(election.is_due(ms(LEASE_MS + SPREAD_MS)));
            election.hear(ms(LEASE_MS), random);
            assert!(election.hears(ms(2 * LEASE_MS - 1)));
            assert!(!election.is_due(ms(2 * LEASE_MS - 1)));
            election.sought(ms(3 * LEASE_MS), random);
            assert!(!election.is_due(ms(3 * LEASE_MS + LEASE_MS / 2 - 1)));
        }
    }

    #[test]
    fn words_count_for_a_while_however_late_they_come_and_once() {
        let voters = [BTreeSet::from([1, 2, 3, 4, 5])];
        let mut election = Election::new(ms(0), 0);
        let wins = |election: &Election, now| election.would_win(1, &voters, ms(now));
        // Of two rounds.
        election.granted(2, ms(600));
        assert!(!wins(&election, 700));
        election.granted(3, ms(900));
        assert!(wins(&election, 1599));
        assert!(!wins(&election, 1600), "that of node 2 is too old");
        election.granted(2, ms(1300));
        assert!(wins(&election, 1400));
        election.elects(ms(1400), 0);
        election.granted(4, ms(1300));
        election.granted(5, ms(1300));
        assert!(
            !wins(&election, 1400),
            "they were for the election that was"
        );
        election.granted(4, ms(1401));
        election.granted(5, ms(1401));
        assert!(wins(&election, 1500));
    }

    #[test]
    fn words_that_were_asked_for_before_a_leader_was_heard_or_a_vote_given_are_void() {
        let voters = [BTreeSet::from([1, 2, 3])];
        for heard in [false, true] {
            let mut election = Election::new(ms(0), 0);
            election.granted(2, ms(600));
            let due = election.due;
            if heard {
                election.hear(ms(700), 0);
            } else {
                election.voted(ms(700), 0);
            }
            assert!(election.due > due);
            election.granted(3, ms(650));
            assert!(!election.would_win(1, &voters, ms(701)));
            election.granted(3, ms(701));
            assert!(election.would_win(1, &voters, ms(702)));
        }
        let mut election = Election::new(ms(0), 299);
        election.voted(ms(1), 0);
        assert!(!election.is_due(ms(798)), "a vote does not hasten anything");
    }

    #[test]
    fn the_wait_after_a_vote_runs_from_the_end_of_its_write() {
        let voters = [BTreeSet::from([1, 2, 3])];
        let mut election = Election::new(ms(0), 0);
        election.elects(ms(500), 0);
        election.granted(2, ms(1400));

        election.wrote(ms(1500), 0);
        assert!(!election.would_win(1, &voters, ms(1500)));
        assert!(!election.is_due(ms(1749)) && election.is_due(ms(1750)));

        election.granted(2, ms(1750));
        election.wrote(ms(1500), 299);
        assert!(election.would_win(1, &voters, ms(1751)), "it counts once");
    }

    #[test]
    fn a_majority_is_one_of_every_set() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<_>>();
        let (old, new) = (set(&[1]), set(&[1, 2, 3]));
        assert!(is_majority(std::slice::from_ref(&old), &set(&[1])));
        assert!(!is_majority(&[old.clone(), new.clone()], &set(&[1])));
        assert!(!is_majority(&[old.clone(), new.clone()], &set(&[2, 3])));
        assert!(is_majority(&[old, new], &set(&[1, 3])));
        assert!(!is_majority(&[set(&[1, 2, 3, 4])], &set(&[1, 2])));
        assert!(!is_majority(&[], &set(&[1])));
    }
}
