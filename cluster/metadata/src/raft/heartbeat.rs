//! The leader's heartbeats, which keep the other voters from starting elections.
//!
//! openraft's own heartbeats are appends, and a node gets the next one only after answering the
//! previous one. On a slow link, or while a follower waits for its disk, the gaps exceed the
//! election timeout. So the leader sends separate heartbeats, regardless of earlier ones. Two
//! conditions stop the heartbeats, so that a useless leader is replaced:
//!
//! - Raft's own loop has not moved for [`STALL_MAX`], as on a stalled disk.
//! - No majority answers ([`RaftLog::is_heard`]), unless the leadership has only just begun. So a
//!   leader whose appends fail goes silent.
//!
//! The heartbeats begin as soon as the election is won, since the winner writes twice before it
//! sends its first append.
//!
//! A leader *yields* by pausing heartbeats and proposals, so that another voter is elected. A
//! sidelined leader yields, and the controller can also ask for a yield.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_env::next_tick;
use openraft::ServerState;
use parking_lot::Mutex;

use super::{
    Metrics, NodeId, RaftLog, Vote,
    driver::is_alone,
    election::{LEASE_MS, is_majority},
    network::{QuorumConnections, broker},
    node::is_sole_voter,
    wire::Kind,
};
use crate::{Rule, quorum::QuorumContact};

/// The interval between two heartbeats. More frequent heartbeats would only delay the detection of
/// a dead leader, whose last heartbeat would be more recent.
pub(super) const INTERVAL: Duration = Duration::from_millis(125);
/// The time for which Raft's loop may wait for the disk before the heartbeats stop. A write takes
/// two syncs, so this allows syncs of 500 ms and some more.
const STALL_MAX: Duration = Duration::from_millis(1500);
/// The time without any answer from a majority after which a leader accepts no proposals.
const SILENCE_MAX: Duration = Duration::from_millis(2 * LEASE_MS);
/// The time that a majority which answers heartbeats gets to answer an append. On a busy quorum,
/// four writes can pass from the sending of one append until the leader sees the answer to the next.
const APPEND_SILENCE_MAX: Duration = Duration::from_secs(6);
/// The period at the start of a leadership during which heartbeats need no answering majority.
const BEGINS_MAX: Duration = APPEND_SILENCE_MAX;
/// The timeout of a heartbeat, which bounds the number of heartbeats in flight.
const ANSWER_MAX: Duration = Duration::from_millis(LEASE_MS);
/// The time that a voter that yields gives the other voters to elect one of themselves.
pub(super) const YIELD_FOR: Duration = Duration::from_secs(2);
/// The interval at which a leader yields again, if no other voter was elected.
const YIELD_EVERY: Duration = Duration::from_secs(30);

/// The times at which each member last answered a heartbeat.
pub(super) type Contacts = Arc<Mutex<BTreeMap<NodeId, QuorumContact>>>;

/// The same times for the voters, by the monotonic clock.
pub(super) type VoterAnswers = Arc<Mutex<BTreeMap<NodeId, Duration>>>;

/// The heartbeat schedule of one node's loop.
#[derive(Debug, Default)]
struct HeartbeatSchedule {
    /// The term that this node leads, and the time at which the leadership began.
    leads: Option<(u64, Duration)>,
    next: Duration,
    /// True while a heartbeat is in Raft's queue.
    queued: Arc<AtomicBool>,
    /// The time at which the last heartbeat entered that queue.
    queued_at: Duration,
}

/// The pauses in which a leader gives way to another voter.
#[derive(Debug, Default)]
pub(super) struct Yields {
    /// The time at which the last pause began.
    began: Option<Duration>,
    /// True if this leader was sidelined at its last heartbeat.
    was_sidelined: bool,
}

// === impl Yields ===

impl Yields {
    /// Begins a pause, unless the last one began less than [`YIELD_EVERY`] ago. Returns whether a
    /// pause has begun.
    pub(super) fn begin(&mut self, now: Duration) -> bool {
        let is_due = self.began.is_none_or(|began| now >= began + YIELD_EVERY);
        if is_due {
            self.began = Some(now);
        }
        is_due
    }

    /// Begins the pauses of a sidelined leader. The first does not wait for an earlier pause to age.
    fn note_sideline(&mut self, is_sidelined: bool, now: Duration) {
        if is_sidelined && !self.was_sidelined {
            self.began = Some(now);
        } else if is_sidelined {
            self.begin(now);
        }
        self.was_sidelined = is_sidelined;
    }

    /// Lets a pause that lasts begin again.
    fn prolong(&mut self, now: Duration) {
        if self.is_pausing(now) {
            self.began = Some(now);
        }
    }

    pub(super) fn is_pausing(&self, now: Duration) -> bool {
        self.began.is_some_and(|began| now < began + YIELD_FOR)
    }
}

// === impl HeartbeatSchedule ===

impl HeartbeatSchedule {
    /// Records the term that this node leads, and returns whether the leadership has only just
    /// begun.
    fn leads(&mut self, term: u64, now: Duration) -> bool {
        self.leads.take_if(|(known, _)| *known != term);
        let (_, since) = self.leads.get_or_insert((term, now));
        now < *since + BEGINS_MAX
    }

    fn is_due(&mut self, now: Duration) -> bool {
        let due = now >= self.next;
        if due {
            self.next = next_tick(now, INTERVAL);
        }
        due
    }
}

// === impl RaftLog ===

impl RaftLog {
    /// Sends heartbeats whenever this node leads others. Runs until Raft stops.
    pub(super) async fn send_heartbeats(&self) {
        let mut metrics_watch = self.raft.metrics();
        let mut votes = self.log.votes();
        let mut pacemaker = HeartbeatSchedule::default();

        loop {
            let vote = *votes.borrow_and_update();
            let leading = {
                let metrics = metrics_watch.borrow_and_update();
                vote.filter(|vote| self.leads_others(vote, &metrics))
                    .map(|vote| (vote, metrics.clone()))
            };

            if let Some((vote, metrics)) = leading {
                self.beat(vote, &metrics, &mut pacemaker).await;
                let pause = pacemaker.next.saturating_sub(self.env.now());
                self.env.sleep(pause).await;
                continue;
            }

            let changed = tokio::select! {
                biased;
                changed = votes.changed() => changed,
                changed = metrics_watch.changed() => changed,
            };
            if changed.is_err() {
                // `drive` ends when it has published the end of the leadership.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns whether this node has won `vote`, which may be newer than the metrics, and is not the
    /// only member.
    fn leads_others(&self, vote: &Vote, metrics: &Metrics) -> bool {
        let has_won = vote.committed && vote.leader_id.node_id == self.node;
        let has_stepped_down = metrics.vote == *vote && metrics.state != ServerState::Leader;
        has_won && !has_stepped_down && !is_alone(metrics, self.node)
    }

    /// Sends heartbeats if they are due, and if this leader is of use.
    async fn beat(&self, vote: Vote, metrics: &Metrics, pacemaker: &mut HeartbeatSchedule) {
        let now = self.env.now();
        let is_new = pacemaker.leads(vote.leader_id.term, now);
        if !pacemaker.is_due(now) {
            return;
        }
        if self.pauses(metrics, now) {
            return;
        }

        if !pacemaker.queued.swap(true, Ordering::AcqRel) {
            pacemaker.queued_at = now;
            // Raft's own heartbeat shows whether a majority answers, and carries the commit index.
            if let Err(error) = self.raft.heartbeat().await {
                tracing::debug!(%error, "raft has stopped");
            }
            let queued = Arc::clone(&pacemaker.queued);
            self.raft
                .in_loop(move || queued.store(false, Ordering::Release));
        }

        let moved_at = pacemaker.queued_at.max(self.log.activity().ended_at);
        let stall_max = if Rule::HEARTBEATS_OUTLAST_WRITES.holds() {
            STALL_MAX
        } else {
            Duration::ZERO
        };
        let is_stalled = now > moved_at + stall_max;
        let begins = is_new && metrics.millis_since_quorum_ack.is_none();
        if !is_stalled && (begins || self.is_heard(metrics)) {
            self.send_to_all(vote, metrics);
        }
    }

    /// Returns whether this leader gives way to another voter at present.
    fn pauses(&self, metrics: &Metrics, now: Duration) -> bool {
        let is_sidelined = self.should_yield(metrics);
        let is_writing = self.log.activity().is_writing;

        let mut yields = self.yields.lock();
        yields.note_sideline(is_sidelined, now);

        // The followers hear of each write that was in flight, which on a slow disk takes seconds.
        if is_writing {
            yields.prolong(now);
        }
        yields.is_pausing(now)
    }

    /// Returns whether this node leads and a majority has answered recently. The answer to an append
    /// waits for the disks, so it may take longer as long as the heartbeats are answered.
    pub(super) fn is_heard(&self, metrics: &Metrics) -> bool {
        if metrics.state != ServerState::Leader {
            return false;
        }
        if is_sole_voter(metrics, self.node) {
            return true;
        }

        let Some(silence) = metrics.millis_since_quorum_ack.map(Duration::from_millis) else {
            return false;
        };
        silence < SILENCE_MAX
            || (silence < APPEND_SILENCE_MAX && self.majority_answers_heartbeats(metrics))
    }

    fn majority_answers_heartbeats(&self, metrics: &Metrics) -> bool {
        let now = self.env.now();
        let answering: BTreeSet<NodeId> = self
            .voter_answers
            .lock()
            .iter()
            .filter(|(_, answered_at)| now < **answered_at + SILENCE_MAX)
            .map(|(id, _)| *id)
            .chain([self.node])
            .collect();
        let voters = metrics.membership_config.membership().get_joint_config();
        is_majority(voters, &answering)
    }

    /// Returns whether this node is sidelined, and another voter could lead instead.
    pub(super) fn should_yield(&self, metrics: &Metrics) -> bool {
        let image = self.published.image();
        image.sidelined(broker(self.node)).is_some() && !is_sole_voter(metrics, self.node)
    }

    /// Sends one heartbeat to every other member.
    fn send_to_all(&self, vote: Vote, metrics: &Metrics) {
        let membership = &metrics.membership_config;
        let members = membership.nodes().map(|(id, _)| *id);
        for other in members.filter(|id| *id != self.node) {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&other));
            let is_caught_up = matched.is_some_and(|matched| *matched >= metrics.last_applied);
            let is_voter = membership.voter_ids().any(|id| id == other);

            let sent = send(self.links.clone(), other, vote);
            let env = self.env.clone();
            let contacts = Arc::clone(&self.contacts);
            let voter_answers = Arc::clone(&self.voter_answers);
            self.env.spawn("metadata-heartbeat", async move {
                if !sent.await {
                    return;
                }
                if is_voter {
                    voter_answers.lock().insert(other, env.now());
                }

                let now = Some(env.wall_ms());
                let mut contacts = contacts.lock();
                let contact = contacts.entry(other).or_default();
                contact.answered_ms = now;
                if is_caught_up {
                    contact.caught_up_ms = now;
                }
            });
        }
    }
}

/// Sends one heartbeat, and returns whether it was answered.
async fn send(links: QuorumConnections, to: NodeId, vote: Vote) -> bool {
    let sent = links.call::<_, ()>(to, Kind::Heartbeat, &vote, ANSWER_MAX);
    let answered = sent.await;
    if let Err(error) = &answered {
        tracing::trace!(to, %error, "raft heartbeat failed");
    }
    answered.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_leader_has_begun_only_just_now_until_a_majority_should_have_answered_in_its_term() {
        let mut pacemaker = HeartbeatSchedule::default();
        assert!(pacemaker.leads(3, ms(100)));
        assert!(pacemaker.leads(3, ms(99) + BEGINS_MAX));
        assert!(!pacemaker.leads(3, ms(100) + BEGINS_MAX));
        assert!(pacemaker.leads(5, ms(200) + BEGINS_MAX));
    }

    #[test]
    fn a_leader_that_nobody_replaces_resumes_its_heartbeats() {
        let mut yields = Yields::default();
        assert!(!yields.is_pausing(ms(100)));
        assert!(yields.begin(ms(100)));
        assert!(yields.is_pausing(ms(99) + YIELD_FOR));
        assert!(!yields.is_pausing(ms(100) + YIELD_FOR));

        assert!(!yields.begin(ms(99) + YIELD_EVERY));
        assert!(!yields.is_pausing(ms(99) + YIELD_EVERY));
        assert!(yields.begin(ms(100) + YIELD_EVERY));
    }

    #[test]
    fn a_leader_yields_once_it_is_sidelined_although_it_has_just_tried() {
        let mut yields = Yields::default();
        yields.begin(ms(0));
        let later = 2 * YIELD_FOR;
        yields.note_sideline(true, later);
        assert!(yields.is_pausing(later));

        yields.note_sideline(true, later + YIELD_FOR);
        assert!(!yields.is_pausing(later + YIELD_FOR));
        yields.note_sideline(true, later + YIELD_EVERY);
        assert!(yields.is_pausing(later + YIELD_EVERY));
    }

    #[test]
    fn a_write_prolongs_only_a_pause_that_lasts() {
        let mut yields = Yields::default();
        yields.prolong(ms(0));
        assert!(!yields.is_pausing(ms(0)));

        yields.begin(ms(0));
        yields.prolong(ms(1000));
        assert!(yields.is_pausing(ms(999) + YIELD_FOR));
        yields.prolong(ms(1000) + YIELD_FOR);
        assert!(!yields.is_pausing(ms(1000) + YIELD_FOR));
    }

    #[test]
    fn beats_are_an_interval_apart_and_those_that_were_missed_are_not_made_up_for() {
        let mut pacemaker = HeartbeatSchedule::default();
        assert!(pacemaker.is_due(ms(1000)));
        assert!(!pacemaker.is_due(ms(999) + INTERVAL));
        assert!(pacemaker.is_due(ms(1000) + 5 * INTERVAL));
        assert!(!pacemaker.is_due(ms(1001) + 5 * INTERVAL));
    }
}
