//! The leader's heartbeats, which keep the other voters from starting elections.
//!
//! openraft's own heartbeats are appends, and a node gets the next one only after answering the
//! previous one. On a slow link, or while a follower waits for its disk, the gaps exceed the
//! election timeout. So the leader sends separate heartbeats, regardless of earlier ones. Two
//! conditions stop the heartbeats, so that a useless leader is replaced as quickly as a dead one:
//!
//! - Each heartbeat passes through Raft's own loop, so none is sent while that loop is blocked, as
//!   by a stalled disk.
//! - A majority must be answering Raft, unless the leadership has only just begun. So a leader
//!   whose appends fail goes silent.
//!
//! A leader that is sidelined also pauses its heartbeats, so that another voter is elected.

use std::{
    collections::BTreeMap,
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
    election::LEASE_MS,
    network::{QuorumConnections, broker},
    node::{QUORUM_SILENCE_MS_MAX, is_sole_voter},
    wire::Kind,
};
use crate::quorum::QuorumContact;

/// The interval between two heartbeats. More frequent heartbeats would only delay the detection of
/// a dead leader, whose last heartbeat would be more recent.
const INTERVAL: Duration = Duration::from_millis(125);
/// The period at the start of a leadership during which heartbeats need no answering majority.
const BEGINS_MAX: Duration = Duration::from_millis(QUORUM_SILENCE_MS_MAX);
/// The timeout of a heartbeat, which bounds the number of heartbeats in flight.
const ANSWER_MAX: Duration = Duration::from_millis(LEASE_MS);
/// The time that a sidelined voter gives the other voters to elect one of themselves.
pub(super) const YIELD_FOR: Duration = Duration::from_secs(2);
/// The interval at which a sidelined leader yields again, if no other voter was elected.
const YIELD_EVERY: Duration = Duration::from_secs(30);

/// The times at which each member last answered a heartbeat.
pub(super) type Contacts = Arc<Mutex<BTreeMap<NodeId, QuorumContact>>>;

/// The heartbeat schedule of one node's loop.
#[derive(Debug, Default)]
pub(super) struct HeartbeatSchedule {
    /// The term that this node leads, and the time at which the leadership began.
    leads: Option<(u64, Duration)>,
    next: Duration,
    /// True while a heartbeat is in Raft's queue.
    queued: Arc<AtomicBool>,
    /// The time at which this node last began to pause its heartbeats, because it is sidelined.
    yielded: Option<Duration>,
}

// === impl HeartbeatSchedule ===

impl HeartbeatSchedule {
    /// Records the term that this node leads, if any, and returns whether the leadership has only
    /// just begun.
    fn leads(&mut self, term: Option<u64>, now: Duration) -> bool {
        self.leads = term.map(|term| match self.leads {
            Some((known, since)) if known == term => (term, since),
            _ => (term, now),
        });
        self.leads
            .is_some_and(|(_, since)| now < since + BEGINS_MAX)
    }

    /// Returns the time at which a leader's next heartbeat is due.
    pub(super) fn next(&self) -> Duration {
        self.next
    }

    /// Returns whether a sidelined leader is to pause its heartbeats at present.
    fn yields(&mut self, now: Duration) -> bool {
        self.yielded.take_if(|since| now >= *since + YIELD_EVERY);
        now < *self.yielded.get_or_insert(now) + YIELD_FOR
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
    /// Sends heartbeats if this node leads and they are due.
    pub(super) async fn beat(&self, metrics: &Metrics, pacemaker: &mut HeartbeatSchedule) {
        let now = self.env.now();
        let leads = metrics.state == ServerState::Leader;
        let begins = pacemaker.leads(leads.then_some(metrics.current_term), now);
        if !leads
            || !pacemaker.is_due(now)
            || (self.should_yield(metrics) && pacemaker.yields(now))
            || pacemaker.queued.swap(true, Ordering::AcqRel)
        {
            return;
        }

        // Raft's own heartbeat shows whether a majority answers, and carries the commit index.
        if let Err(error) = self.raft.heartbeat().await {
            tracing::debug!(%error, "raft has stopped");
        }

        let useful = begins || self.is_heard(metrics);
        let beats = useful.then(|| self.beats(metrics));
        let queued = Arc::clone(&pacemaker.queued);
        self.raft.in_loop(move || {
            queued.store(false, Ordering::Release);
            if let Some(send) = beats {
                send();
            }
        });
    }

    /// Returns whether this node is sidelined, and another voter could lead instead.
    pub(super) fn should_yield(&self, metrics: &Metrics) -> bool {
        let image = self.published.image();
        image.sidelined(broker(self.node)).is_some() && !is_sole_voter(metrics, self.node)
    }

    /// Returns a closure that sends one heartbeat to every other member.
    fn beats(&self, metrics: &Metrics) -> impl FnOnce() + Send + 'static {
        let nodes = metrics.membership_config.nodes();
        let others = nodes.map(|(id, _)| *id).filter(|id| *id != self.node);
        let is_caught_up = |id: NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&id));
            matched.is_some_and(|matched| *matched >= metrics.last_applied)
        };
        let others: Vec<(NodeId, bool)> = others.map(|id| (id, is_caught_up(id))).collect();

        let contacts = Arc::clone(&self.contacts);
        let env = self.env.clone();
        let links = self.links.clone();
        let vote = metrics.vote;
        move || {
            for (other, is_caught_up) in others {
                let sent = send(links.clone(), other, vote);
                let clock = env.clone();
                let contacts = Arc::clone(&contacts);
                env.spawn("metadata-heartbeat", async move {
                    if sent.await {
                        let now = Some(clock.wall_ms());
                        let mut contacts = contacts.lock();
                        let contact = contacts.entry(other).or_default();
                        contact.answered_ms = now;
                        if is_caught_up {
                            contact.caught_up_ms = now;
                        }
                    }
                });
            }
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
        assert!(!pacemaker.leads(None, ms(0)));
        assert!(pacemaker.leads(Some(3), ms(100)));
        assert!(pacemaker.leads(Some(3), ms(99) + BEGINS_MAX));
        assert!(!pacemaker.leads(Some(3), ms(100) + BEGINS_MAX));
        assert!(pacemaker.leads(Some(5), ms(200) + BEGINS_MAX));
        assert!(!pacemaker.leads(None, ms(210) + BEGINS_MAX));
        assert!(pacemaker.leads(Some(5), ms(220) + BEGINS_MAX));
    }

    #[test]
    fn a_sidelined_leader_that_nobody_replaces_resumes_its_heartbeats() {
        let mut pacemaker = HeartbeatSchedule::default();
        assert!(pacemaker.yields(ms(100)) && pacemaker.yields(ms(99) + YIELD_FOR));
        assert!(!pacemaker.yields(ms(100) + YIELD_FOR) && !pacemaker.yields(ms(99) + YIELD_EVERY));
        assert!(pacemaker.yields(ms(100) + YIELD_EVERY));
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
