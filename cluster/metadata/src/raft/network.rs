//! openraft's network over our transport.

use std::{sync::Arc, time::Duration};

use mainstem_record::BrokerId;
use openraft::{
    AsyncRuntime, Instant as _, RaftNetwork, RaftNetworkFactory,
    error::{
        InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, RaftError, RemoteError,
    },
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
};
use parking_lot::Mutex;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use super::{
    NodeId, QuorumNode, SnapshotMeta, Types, Vote,
    election::VOTE_MAX,
    runtime::{EnvInstant, EnvRuntime, lift_timeout},
    wire::{self, Kind, WireError},
};
use crate::{
    Rule,
    transport::{CallError, Transport},
};

/// The timeout of a snapshot chunk, which the receiver writes to disk.
pub(super) const SNAPSHOT_CHUNK_MS: u64 = 10_000;
/// The pause before an unreachable node is tried again. The pause is shorter than openraft's
/// timeouts for a call.
const BACKOFF: Duration = Duration::from_millis(50);
/// The limit up to which the pause doubles for a gateway. There may be many gateways, and none is
/// needed for a commit.
const GATEWAY_BACKOFF_MAX: Duration = Duration::from_millis(800);
/// The time for which one failed append probes an unreachable node. Until the append returns, openraft
/// neither purges its entries nor notices that the leadership has ended.
const PROBING_MAX: Duration = Duration::from_secs(2);

/// The connections to the other nodes, and this node's cluster id. A quorum of one has no
/// connections.
#[derive(Clone)]
pub(crate) struct QuorumConnections {
    transport: Option<Arc<dyn Transport>>,
    cluster_id: Arc<Mutex<String>>,
}

/// The Raft client for one other node.
pub(crate) struct RaftClient {
    links: QuorumConnections,
    target: NodeId,
    /// The pause after the next append that fails.
    backoff: Duration,
    backoff_max: Duration,
}

/// The fields of a snapshot chunk other than the data.
#[derive(Serialize, Deserialize)]
pub(super) struct SnapshotHead {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) offset: u64,
    pub(super) done: bool,
}

/// The reason why a request to another node has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuorumCallError {
    #[error("cluster networking is not enabled on this node")]
    Alone,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Wire(#[from] WireError),
}

type RpcError<E = openraft::error::Infallible> = RPCError<NodeId, QuorumNode, RaftError<NodeId, E>>;

// === impl QuorumCallError ===

impl QuorumCallError {
    fn is_unreachable(&self) -> bool {
        matches!(self, Self::Call(CallError::Unreachable(_)))
    }
}

// === impl QuorumConnections ===

impl QuorumConnections {
    pub(crate) fn new(transport: Option<Arc<dyn Transport>>) -> Self {
        Self {
            transport,
            cluster_id: Arc::default(),
        }
    }

    pub(crate) fn transport(&self) -> Option<&Arc<dyn Transport>> {
        self.transport.as_ref()
    }

    pub(crate) fn cluster_id(&self) -> String {
        self.cluster_id.lock().clone()
    }

    pub(crate) fn set_cluster_id(&self, cluster_id: &str) {
        cluster_id.clone_into(&mut self.cluster_id.lock());
        if let Some(transport) = &self.transport {
            transport.set_cluster_id(cluster_id);
        }
    }

    /// Sends a request to a node by id, and returns the response.
    pub(crate) async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: NodeId,
        kind: Kind,
        question: &Q,
        limit: Duration,
    ) -> Result<A, QuorumCallError> {
        self.call_with(to, kind, question, &[], limit).await
    }

    async fn call_with<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: NodeId,
        kind: Kind,
        question: &Q,
        raw: &[u8],
        limit: Duration,
    ) -> Result<A, QuorumCallError> {
        let transport = self.transport.as_ref().ok_or(QuorumCallError::Alone)?;
        let body = wire::request(kind, &self.cluster_id(), question, raw)?;
        let answer = transport
            .call(broker(to), kind.purpose(), body, limit)
            .await?;
        Ok(wire::read_answer(&answer)?)
    }

    /// Sends a request to whichever node listens at `address`, and returns the response.
    pub(crate) async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        address: &str,
        kind: Kind,
        question: &Q,
        limit: Duration,
    ) -> Result<A, QuorumCallError> {
        let transport = self.transport.as_ref().ok_or(QuorumCallError::Alone)?;
        let body = wire::request(kind, &self.cluster_id(), question, &[])?;
        let answer = transport.ask(address, kind.purpose(), body, limit).await?;
        Ok(wire::read_answer(&answer)?)
    }
}

/// The maximum distance by which another node's term may be ahead of the local one. One election a
/// second takes a century to cover the distance. A node that had adopted the highest possible term
/// could never be elected again, even after a restart.
const TERM_LEAP_MAX: u64 = 1 << 32;

/// Returns whether the term of `vote` is plausible for a peer of a node in the term `ours`.
pub(super) fn is_credible(vote: &Vote, ours: u64) -> bool {
    vote.leader_id.term <= ours.saturating_add(TERM_LEAP_MAX)
}

/// Returns the response to a request that carried the vote `asked`, or an error if the response has
/// an implausible term.
fn checked<A>(
    answer: Result<A, QuorumCallError>,
    asked: &Vote,
    vote: impl FnOnce(&A) -> Option<Vote>,
) -> Result<A, QuorumCallError> {
    let answer = answer?;
    let ours = asked.leader_id.term;
    match vote(&answer).filter(|vote| !is_credible(vote, ours)) {
        Some(vote) => Err(WireError::Term(vote.leader_id.term).into()),
        None => Ok(answer),
    }
}

/// Converts a node id to the transport's id. Node ids are validated where they enter the process.
pub(crate) fn broker(node: NodeId) -> BrokerId {
    BrokerId(i32::try_from(node).unwrap_or(i32::MAX))
}

impl RaftNetworkFactory<Types> for QuorumConnections {
    type Network = RaftClient;

    async fn new_client(&mut self, target: NodeId, node: &QuorumNode) -> RaftClient {
        RaftClient {
            links: self.clone(),
            target,
            backoff: BACKOFF,
            backoff_max: if node.gateway {
                GATEWAY_BACKOFF_MAX
            } else {
                BACKOFF
            },
        }
    }
}

// === impl RaftClient ===

impl RaftClient {
    fn next_pause(&mut self) -> Duration {
        let pause = self.backoff;
        self.backoff = (pause * 2).min(self.backoff_max);
        pause
    }

    /// Probes the node with requests that change nothing, until one can be sent or [`PROBING_MAX`]
    /// has passed. Appends would be costly probes, because openraft reads and decodes the entries
    /// for each attempt.
    async fn wait_until_reachable(&mut self, limit: Duration) {
        let deadline = EnvInstant::now() + PROBING_MAX;
        loop {
            EnvRuntime::sleep(self.next_pause()).await;
            if EnvInstant::now() >= deadline {
                return;
            }
            let answer: Result<IgnoredAny, QuorumCallError> =
                self.links.call(self.target, Kind::Hello, &(), limit).await;
            if !answer.is_err_and(|error| error.is_unreachable()) {
                return;
            }
        }
    }
}

impl RaftNetwork<Types> for RaftClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let entries = request.entries.len();
        lift_timeout();
        let limit = option.hard_ttl();
        let sent = self.links.call(self.target, Kind::Append, &request, limit);

        let higher = |answer: &AppendEntriesResponse<NodeId>| match answer {
            AppendEntriesResponse::HigherVote(vote) => Some(*vote),
            _ => None,
        };
        match checked(sent.await, &request.vote, higher) {
            Ok(answer) => {
                self.backoff = BACKOFF;
                Ok(answer)
            }
            Err(QuorumCallError::Wire(WireError::Large(_))) if entries > 1 => {
                let half = u64::try_from(entries / 2).unwrap_or(1);
                let hint = PayloadTooLarge::new_entries_hint(half);
                Err(RPCError::PayloadTooLarge(hint))
            }
            Err(error) if error.is_unreachable() && entries > 0 => {
                self.wait_until_reachable(limit).await;
                Err(NetworkError::new(&error).into())
            }
            Err(error) => Err(failed(&error, self.next_pause()).await),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, RpcError<InstallSnapshotError>> {
        let head = SnapshotHead {
            vote: request.vote,
            meta: request.meta,
            offset: request.offset,
            done: request.done,
        };

        let target = self.target;
        lift_timeout();
        let limit = option.hard_ttl();
        let sent = self
            .links
            .call_with(target, Kind::Snapshot, &head, &request.data, limit);

        let vote = |answer: &Result<InstallSnapshotResponse<NodeId>, InstallSnapshotError>| {
            answer.as_ref().ok().map(|installed| installed.vote)
        };
        let answer = match checked(sent.await, &request.vote, vote) {
            Ok(answer) => answer,
            Err(error) => return Err(failed(&error, self.backoff_max).await),
        };
        answer.map_err(|error| {
            let remote = RemoteError::new(target, RaftError::APIError(error));
            RPCError::RemoteError(remote)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError> {
        // openraft's timeout is its lease, which is shorter than a slow disk's write.
        let limit = if Rule::ELECTION_AWAITS_DISKS.holds() {
            lift_timeout();
            VOTE_MAX
        } else {
            option.hard_ttl()
        };

        let sent = self.links.call(self.target, Kind::Vote, &request, limit);
        let vote = |answer: &VoteResponse<NodeId>| Some(answer.vote);
        match checked(sent.await, &request.vote, vote) {
            Ok(answer) => Ok(answer),
            Err(error) => Err(failed(&error, BACKOFF).await),
        }
    }
}

/// Converts a failure into the error that makes openraft retry, and pauses first unless a
/// connection broke. The pause is taken here because openraft's own pause, for `Unreachable`,
/// chooses between events and its timer with randomness from outside the environment, which would
/// make a simulation irreproducible.
async fn failed<E: std::error::Error>(
    error: &QuorumCallError,
    pause: Duration,
) -> RPCError<NodeId, QuorumNode, E> {
    if !matches!(error, QuorumCallError::Call(CallError::OutcomeUnknown)) {
        EnvRuntime::sleep(pause).await;
    }
    NetworkError::new(error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It would be stored, and end all elections.
    #[test]
    fn term_that_no_election_can_have_reached_is_no_answer() {
        let asked = Vote::new(7, 1);
        let answered = |term| checked(Ok(()), &asked, |()| Some(Vote::new(term, 2)));
        assert!(answered(8).is_ok() && answered(1 << 31).is_ok());
        assert!(answered(u64::MAX).is_err() && answered(1 << 40).is_err());
    }
}
