//! Serves the Raft requests of other nodes, and validates each request before openraft sees it.

use std::io::Cursor;

use bytes::Bytes;
use mainstem_record::BrokerId;
use openraft::{
    LogIdOptionExt, Snapshot,
    error::InstallSnapshotError,
    raft::{AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotResponse, VoteRequest},
};

use super::{
    LogId, NodeId, RaftLog, Types, Vote,
    driver::PreVote,
    network::{SnapshotHead, broker, is_credible},
    node::{PROPOSE_MAX, Proposed},
    wire::{self, Kind, Request, WireError},
};
use crate::{command::Envelope, error::StoreError, snapshot};

/// The maximum size of a snapshot that is accepted from another node.
const SNAPSHOT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// The highest accepted log index. No real log comes near the limit, and higher indexes could
/// overflow.
const INDEX_MAX: u64 = 1 << 62;

/// The reason why a request is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(
        "cluster id mismatch: a node of cluster {ours} received a request from cluster {theirs:?}"
    )]
    OtherCluster { ours: String, theirs: String },
    #[error("snapshot exceeds the maximum of {SNAPSHOT_BYTES_MAX} bytes")]
    SnapshotTooLarge,
    #[error("invalid vote from node {from}: candidate {candidate}, term {term}, local term {ours}")]
    NoSuchVote {
        from: BrokerId,
        candidate: NodeId,
        term: u64,
        ours: u64,
    },
    #[error(
        "invalid raft log entry {0}: out of order or inconsistent with the log or the leader's term"
    )]
    NoSuchEntry(LogId),
    #[error("node {0} sent a leader request but was not elected: its vote is not committed")]
    NotElected(BrokerId),
    #[error("failed to read snapshot: {0}")]
    Snapshot(StoreError),
    #[error("raft: {0}")]
    Raft(String),
    #[error("not a raft request")]
    NotRaft,
}

// === impl RaftLog ===

impl RaftLog {
    /// Answers a request of another node of the same cluster.
    pub(crate) async fn serve(
        &self,
        from: BrokerId,
        request: Request,
    ) -> Result<Bytes, ServeError> {
        let ours = self.links.cluster_id();
        if ours.is_empty() || request.cluster_id != ours {
            let theirs = request.cluster_id;
            return Err(ServeError::OtherCluster { ours, theirs });
        }

        let answer = match request.kind {
            Kind::Vote => {
                let asked: VoteRequest<NodeId> = request.value()?;
                self.check_vote(from, &asked.vote)?;
                let answer = self
                    .raft()
                    .call(|raft| raft.vote(asked))
                    .await
                    .map_err(raft)?;
                if answer.vote_granted {
                    self.voted();
                }
                wire::answer(&answer)
            }
            Kind::Append => wire::answer(&self.append(from, request.value()?).await?),
            Kind::Snapshot => wire::answer(&self.install(from, &request).await?),
            Kind::Heartbeat => {
                let vote = request.value()?;
                self.check_vote(from, &vote)?;
                self.hear_from(vote);
                wire::answer(&())
            }
            Kind::PreVote => {
                let PreVote { last } = request.value()?;
                let asker = NodeId::try_from(from.0).map_err(raft)?;
                wire::answer(&self.grants(asker, last).await)
            }
            Kind::Propose => wire::answer(&self.propose_for(request.value()?).await),
            Kind::ReadIndex => wire::answer(&self.read_index().await),
            Kind::Remove => {
                let removed = self.remove_here(request.value()?).await;
                wire::answer(&removed.map_err(|error| error.to_string()))
            }
            Kind::Hello | Kind::Found | Kind::Join => return Err(ServeError::NotRaft),
        };
        Ok(answer?)
    }

    /// Checks that the sender's vote is for the sender itself, and has a plausible term.
    fn check_vote(&self, from: BrokerId, vote: &Vote) -> Result<(), ServeError> {
        let candidate = vote.leader_id.node_id;
        let term = vote.leader_id.term;
        let ours = self.raft().metrics().borrow().vote.leader_id.term;
        if broker(candidate) == from && is_credible(vote, ours) {
            return Ok(());
        }
        Err(ServeError::NoSuchVote {
            from,
            candidate,
            term,
            ours,
        })
    }

    /// Checks that a leader has no entries of later leaders, and none that contradict the entries
    /// applied here. openraft assumes both without checking.
    async fn check_leader(
        &self,
        from: BrokerId,
        vote: &Vote,
        named: &[LogId],
    ) -> Result<(), ServeError> {
        self.check_vote(from, vote)?;
        if !vote.committed {
            return Err(ServeError::NotElected(from));
        }

        let (ours, applied) = {
            let metrics_watch = self.raft().metrics();
            let metrics = metrics_watch.borrow();
            (metrics.vote, metrics.last_applied)
        };
        let mut last_known = None;
        for &id in named {
            if id.leader_id > vote.leader_id || id.index > INDEX_MAX {
                return Err(ServeError::NoSuchEntry(id));
            }
            if applied.is_some_and(|applied| id.index <= applied.index) {
                last_known = last_known.max(Some(id));
            }
        }

        let Some(id) = last_known.filter(|id| Some(*id) != applied) else {
            return Ok(());
        };

        // A former leader may have entries that were replaced. openraft responds to such a leader
        // with the current vote.
        let is_present = *vote >= ours;
        if Some(id) < applied && !(is_present && self.log.has_other(id).await.map_err(raft)?) {
            return Ok(());
        }

        if is_present && std::mem::replace(&mut *self.diverged_at.lock(), applied) != applied {
            tracing::error!(
                leader = %from,
                index = id.index,
                "the metadata leader lacks changes that this node has applied, as after other voters \
                 returned on volume snapshots; see \"A data directory that is put back\" in the manual"
            );
        }
        Err(ServeError::NoSuchEntry(id))
    }

    async fn append(
        &self,
        from: BrokerId,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<NodeId>, ServeError> {
        let ids = request.entries.iter().map(|entry| entry.log_id);
        let named: Vec<LogId> = request.prev_log_id.into_iter().chain(ids.clone()).collect();
        self.check_leader(from, &request.vote, &named).await?;
        check_order(request.prev_log_id, ids)?;

        let catches_up = named.last().copied() >= request.leader_commit;
        self.hear_from(request.vote);
        let answer = self
            .raft()
            .call(|raft| raft.append_entries(request))
            .await
            .map_err(raft)?;

        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.hear();
        }
        if catches_up && matches!(answer, AppendEntriesResponse::Success) {
            *self.doubt.lock() = None;
        }
        Ok(answer)
    }

    /// Renews the leader's lease as soon as a heartbeat or request arrives, without waiting until
    /// the entries are on disk.
    fn hear_from(&self, vote: Vote) {
        if vote.committed && vote >= self.raft().metrics().borrow().vote {
            self.hear();
        }
    }

    async fn install(
        &self,
        from: BrokerId,
        request: &Request,
    ) -> Result<Result<InstallSnapshotResponse<NodeId>, InstallSnapshotError>, ServeError> {
        let head: SnapshotHead = request.value()?;
        let named = head.meta.last_log_id.as_slice();
        self.check_leader(from, &head.vote, named).await?;
        let len = u64::try_from(request.raw.len()).unwrap_or(u64::MAX);
        if head.offset.saturating_add(len) > SNAPSHOT_BYTES_MAX {
            return Err(ServeError::SnapshotTooLarge);
        }

        let vote = self.raft().metrics().borrow().vote;
        // The chunks of a former leader must not be mixed with the chunks of the current one.
        if head.vote < vote {
            return Ok(Ok(InstallSnapshotResponse { vote }));
        }

        self.hear_from(head.vote);
        let data = match self.incoming.lock().push(&head, &request.raw) {
            Ok(Some(data)) => data,
            Ok(None) => return Ok(Ok(InstallSnapshotResponse { vote })),
            Err(mismatch) => return Ok(Err(mismatch.into())),
        };

        let read = move || snapshot::decode(&data).map(|_| data);
        let read = self.env.blocking("metadata-snapshot", read).await;
        let data = read.unwrap_or(Err(StoreError::ShuttingDown));
        let whole = Snapshot {
            meta: head.meta,
            snapshot: Box::new(Cursor::new(data.map_err(ServeError::Snapshot)?)),
        };

        let installed = self
            .raft()
            .call(|raft| raft.install_full_snapshot(head.vote, whole));
        Ok(Ok(installed.await.map_err(raft)?.into()))
    }

    /// Proposes a command that another node has forwarded. The command is not forwarded again.
    async fn propose_for(&self, envelope: Envelope) -> Proposed {
        let heard = {
            let metrics_watch = self.raft().metrics();
            let metrics = metrics_watch.borrow();
            if self.is_heard(&metrics) {
                Ok(())
            } else {
                Err(metrics.current_leader.filter(|id| *id != self.node))
            }
        };
        match heard {
            Ok(()) if !self.is_closing() => self.write_here(envelope, PROPOSE_MAX).await,
            Ok(()) => Proposed::NotLeader(None),
            Err(leader) => Proposed::NotLeader(leader),
        }
    }
}

/// Checks that the entries have consecutive indexes and non-decreasing leader ids, because a node
/// cannot start on any other log.
fn check_order(
    mut before: Option<LogId>,
    ids: impl Iterator<Item = LogId>,
) -> Result<(), ServeError> {
    for id in ids {
        if id.index != before.next_index() || Some(id) < before {
            return Err(ServeError::NoSuchEntry(id));
        }
        before = Some(id);
    }
    Ok(())
}

fn raft<E: std::fmt::Display>(error: E) -> ServeError {
    ServeError::Raft(error.to_string())
}
