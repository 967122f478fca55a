//! The node's Raft loop, which publishes the leadership, updates the members' addresses, sends
//! heartbeats, starts elections and has the log trimmed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_env::next_tick;
use openraft::{ServerState, error::Fatal, raft::VoteRequest, storage::RaftLogStorage};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{
    LogId, Metrics, NodeId, RaftLog, StorageResult, Vote,
    election::{PRE_VOTE_TTL, would_vote},
    heartbeat::{self, YIELD_FOR},
    network::broker,
    node::is_sole_voter,
    trimming::Trimming,
    wire::Kind,
};
use crate::{Rule, quorum::Leadership};

/// The interval at which the loop checks its timers while this node neither leads nor hears a
/// leader.
const TICK: Duration = Duration::from_millis(25);
/// The time that one round waits for pre-vote responses. Responses from distant voters still count
/// after the round ([`PRE_VOTE_TTL`]).
const ROUND_MAX: Duration = Duration::from_millis(250);

/// A request that asks whether the receiver would grant a vote.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreVote {
    pub(super) last: Option<LogId>,
}

// === impl RaftLog ===

impl RaftLog {
    /// Runs until Raft stops.
    pub(super) async fn drive(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = Box::pin(self.follow_raft()) => {}
            () = Box::pin(self.send_heartbeats()) => {}
        }
    }

    /// Acts on each change of Raft's state, and seeks votes while no leader is heard.
    async fn follow_raft(&self) {
        let mut metrics = self.raft.metrics();
        let mut membership = None;
        let mut trimming = Trimming::default();

        loop {
            let now = metrics.borrow_and_update().clone();
            if let Err(error) = &now.running_state
                && *error != Fatal::Stopped
            {
                tracing::error!(%error, "the metadata log has failed");
            }
            if now.running_state.is_err() || self.is_closing() {
                self.publish_leadership(Leadership {
                    term: now.current_term,
                    ..Leadership::default()
                });
                return;
            }

            if membership != *now.membership_config.log_id() {
                membership = *now.membership_config.log_id();
                self.found_at.lock().clear();
                self.set_addresses(&now);
            }

            self.publish_leadership(self.leadership_of(&now));
            self.trim(&now, &mut trimming).await;
            if may_seek_votes(&now, self.node) {
                self.seek_votes(&now).await;
            } else if now.state == ServerState::Leader {
                *self.doubt.lock() = None;
            }

            let quiet = is_alone(&now, self.node) && now.state == ServerState::Leader;
            let changed = metrics.changed();
            if quiet {
                if changed.await.is_err() {
                    return;
                }
            } else {
                // The loop continues after a change and after a timeout alike.
                let _ = self.env.timeout(self.pause(&now), changed).await;
            }
        }
    }

    /// Returns the time for which the loop has nothing to do, unless Raft's metrics change.
    fn pause(&self, metrics: &Metrics) -> Duration {
        let now = self.env.now();
        if metrics.state == ServerState::Leader {
            return next_tick(now, heartbeat::INTERVAL).saturating_sub(now);
        }
        let follows = metrics.current_leader.is_some_and(|id| id != self.node);
        let election = self.election.lock();
        if follows && election.hears(now) && !is_sole_voter(metrics, self.node) {
            election.lease_end() - now
        } else {
            TICK
        }
    }

    fn publish_leadership(&self, leadership: Leadership) {
        self.leadership.send_if_modified(|told| {
            let changed = *told != leadership;
            *told = leadership;
            changed
        });
    }

    fn leadership_of(&self, metrics: &Metrics) -> Leadership {
        // The first entry of the leader's term is applied after everything that earlier leaders
        // committed.
        let applied_term = metrics.last_applied.map(|id| id.leader_id.term);
        let own_term = applied_term == Some(metrics.current_term);
        let leads = own_term && self.is_heard(metrics);
        let is_self = metrics.current_leader == Some(self.node);
        let leader = if is_self && !leads {
            None
        } else {
            metrics.current_leader
        };

        Leadership {
            term: metrics.current_term,
            leader: leader.map(broker),
            leads,
        }
    }

    /// Passes the members' addresses to the transport.
    pub(super) fn set_addresses(&self, metrics: &Metrics) {
        let Some(transport) = self.links.transport() else {
            return;
        };
        let found_at = self.found_at.lock();
        let others = metrics
            .membership_config
            .nodes()
            .filter(|(id, _)| **id != self.node);
        let addresses = others.filter_map(|(id, node)| {
            let address = found_at.get(id).unwrap_or(&node.addr);
            (!address.is_empty()).then(|| (broker(*id), address.clone()))
        });
        transport.set_addresses(addresses.collect());
    }

    /// Sends pre-votes when they are due, and starts an election once a majority would vote for
    /// this node.
    async fn seek_votes(&self, metrics: &Metrics) {
        let lease_end = self.election.lock().lease_end();
        if self.env.now() < lease_end + YIELD_FOR && self.should_yield(metrics) {
            return;
        }
        if self.waits_for_disk() {
            return;
        }

        let voters = metrics.membership_config.membership().get_joint_config();
        if self.election.lock().is_due(self.env.now()) {
            self.ask_voters(voters).await;
            let random = self.env.random_u64();
            self.election.lock().sought(self.env.now(), random);
        }
        if !self.would_win(voters) || !self.overcomes_doubt(metrics).await {
            return;
        }

        tracing::info!(
            term = metrics.current_term,
            "no metadata leader; starting an election"
        );
        let random = self.env.random_u64();
        self.election.lock().elects(self.env.now(), random);
        if let Err(error) = self.raft.elect().await {
            tracing::debug!(%error, "raft has stopped");
        }
    }

    /// Returns whether this node may be a candidate although it has restarted. Skips terms first if
    /// a voter is silent.
    async fn overcomes_doubt(&self, metrics: &Metrics) -> bool {
        let Some(doubt) = self.doubt.lock().clone() else {
            return true;
        };
        let voters = metrics.membership_config.membership().get_joint_config();
        let last = self.last_log_id().await;
        // This node may have voted for another one while it was reading the log.
        let stands =
            |last: &_| self.would_win(voters) && doubt.backs(*last, voters, self.env.now());
        let Some(last) = last.ok().filter(stands) else {
            return false;
        };
        let Some(leap) = doubt.leap(voters, self.env.random_u64()) else {
            return true;
        };
        let vote = Vote::new(metrics.current_term + leap, self.node);
        let voted = self
            .raft
            .call(|raft| raft.vote(VoteRequest::new(vote, last)));
        voted.await.is_ok_and(|answer| answer.vote_granted)
    }

    fn would_win(&self, voters: &[BTreeSet<NodeId>]) -> bool {
        if self.waits_for_disk() {
            return false;
        }

        let election = self.election.lock();
        election.would_win(self.node, voters, self.env.now())
    }

    /// Returns whether Raft is writing, and otherwise lets the election timer run from the end of
    /// the last write.
    fn waits_for_disk(&self) -> bool {
        if !Rule::ELECTION_AWAITS_DISKS.holds() {
            return false;
        }

        let activity = self.log.activity();
        if !activity.is_writing {
            let random = self.env.random_u64();
            self.election.lock().wrote(activity.ended_at, random);
        }
        activity.is_writing
    }

    /// Sends a pre-vote to all voters, and waits for a majority or for [`ROUND_MAX`].
    async fn ask_voters(&self, voters: &[BTreeSet<NodeId>]) {
        let Ok(last) = self.last_log_id().await else {
            return;
        };

        let asked = self.env.now();
        let mut others: BTreeSet<NodeId> = voters.iter().flatten().copied().collect();
        others.remove(&self.node);
        let (answered, mut answers) = mpsc::channel(others.len().max(1));
        for id in others {
            let links = self.links.clone();
            let election = Arc::clone(&self.election);
            let answered = answered.clone();
            self.env.spawn("metadata-pre-vote", async move {
                let question = PreVote { last };
                let word = links.call(id, Kind::PreVote, &question, PRE_VOTE_TTL);
                if word.await.unwrap_or(false) {
                    election.lock().granted(id, asked);
                }
                // The receiver is gone once there is a majority, or after the timeout.
                let _ = answered.send(()).await;
            });
        }
        drop(answered);

        let majority = async { while !self.would_win(voters) && answers.recv().await.is_some() {} };
        // A timeout is harmless, because later responses count as well.
        let _ = self.env.timeout(ROUND_MAX, majority).await;
    }

    /// Returns the id of the last entry, or `None` if the log is empty.
    async fn last_log_id(&self) -> StorageResult<Option<LogId>> {
        let state = self.log.clone().get_log_state().await?;
        Ok(state.last_log_id)
    }

    /// Returns whether this node grants a pre-vote to a log that ends at `last`. A grant postpones
    /// this node's own candidacy.
    pub(super) async fn grants(&self, asker: NodeId, last: Option<LogId>) -> bool {
        let metrics = self.raft.metrics().borrow().clone();
        let voters = metrics.membership_config.membership().get_joint_config();
        let is_backed = self.doubt.lock().as_mut().is_none_or(|doubt| {
            doubt.told(asker, last, self.env.now());
            doubt.backs(last, voters, self.env.now())
        });
        if !is_backed || self.is_heard(&metrics) || self.election.lock().hears(self.env.now()) {
            return false;
        }

        let ours = self.last_log_id().await;
        let grants = ours.is_ok_and(|ours| would_vote(last, ours)) && !self.waits_for_disk();
        if grants {
            // Two simultaneous candidates would split the votes.
            let random = self.env.random_u64();
            self.election.lock().sought(self.env.now(), random);
        }
        grants
    }

    /// Records that this node has voted for another one.
    pub(super) fn voted(&self) {
        let random = self.env.random_u64();
        self.election.lock().voted(self.env.now(), random);
    }

    /// Returns whether this node is not the leader, and has heard no leader within the lease.
    pub(super) fn is_overdue(&self) -> bool {
        self.raft.metrics().borrow().state != ServerState::Leader
            && !self.election.lock().hears(self.env.now())
    }

    /// Records that a leader of the newest known term was heard.
    pub(super) fn hear(&self) {
        let random = self.env.random_u64();
        self.election.lock().hear(self.env.now(), random);
    }
}

fn may_seek_votes(metrics: &Metrics, node: NodeId) -> bool {
    let mut voters = metrics.membership_config.voter_ids();
    metrics.state != ServerState::Leader && voters.any(|id| id == node)
}

/// Returns whether this node is the only member, counting learners too.
pub(super) fn is_alone(metrics: &Metrics, node: NodeId) -> bool {
    metrics
        .membership_config
        .nodes()
        .map(|(id, _)| *id)
        .eq([node])
}
