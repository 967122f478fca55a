//! The metadata log on openraft: the type configuration, the storage over [`crate::store`], and the
//! state machine over [`crate::apply`].
//!
//! No code outside this directory names openraft, because the service uses
//! [`MetadataLog`](crate::log::MetadataLog). openraft's tasks, timers, randomness ([`runtime`]) and
//! storage go through the injected environment.

mod check;
mod doubt;
mod driver;
mod election;
mod gateways;
mod heartbeat;
mod log_sizes;
mod log_store;
mod members;
mod network;
mod node;
mod recover;
mod runtime;
mod server;
mod snapshots;
mod state_machine;
mod trimming;
mod upgrade;
pub(crate) mod wire;

#[cfg(test)]
mod tests;

use std::io::Cursor;

use openraft::{AnyError, StorageError, StorageIOError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(crate) use self::{
    check::{CheckedContent, check, check_again},
    election::is_majority,
    gateways::GatewayAbsences,
    members::{JoinAnswer, JoinRequest},
    network::{QuorumCallError, QuorumConnections, broker},
    node::{RaftBootstrap, RaftLog, RaftOptions},
    recover::Replayed,
    server::ServeError,
    state_machine::PublishedImage,
};
use crate::{
    command::{Applied, ApplyError, Envelope},
    error::StoreError,
};

/// The id of a node of the metadata quorum.
pub(crate) type NodeId = u64;

/// A node's entry in the quorum's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuorumNode {
    /// The address for other nodes (`host:port`). Empty if the node has none.
    pub(crate) addr: String,
    /// The id of the node's data directory. Nil if the node never reported one.
    #[serde(default, skip_serializing_if = "Uuid::is_nil")]
    pub(crate) directory_id: Uuid,
    /// True if the node may become a voter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) controller: bool,
    /// True if the node is a gateway: a learner that keeps its log in memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) gateway: bool,
}

type Metrics = openraft::RaftMetrics<NodeId, QuorumNode>;
type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<NodeId>;
type Vote = openraft::Vote<NodeId>;
type SnapshotMeta = openraft::SnapshotMeta<NodeId, QuorumNode>;
type StoredMembership = openraft::StoredMembership<NodeId, QuorumNode>;
type StorageResult<T> = Result<T, StorageError<NodeId>>;

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub(crate) Types:
        D = Envelope,
        R = Outcome,
        NodeId = NodeId,
        Node = QuorumNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = runtime::EnvRuntime,
);

/// The result of applying an entry. `None` for Raft's own entries.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Outcome(pub(crate) Option<Result<Applied, ApplyError>>);

/// The store operation that failed.
#[derive(Clone, Copy, Debug)]
enum StoreOperation {
    ReadLog,
    WriteLog,
    ReadVote,
    WriteVote,
    ReadSnapshot,
    WriteSnapshot,
}

impl StoreOperation {
    /// Converts a failure for openraft, which then stops permanently, because the state of the disk
    /// is unknown after a failed write.
    fn failed(self, error: StoreError) -> StorageError<NodeId> {
        // Some of openraft's tasks outlive a planned stop, and then find the store closed.
        if !matches!(error, StoreError::Closed | StoreError::ShuttingDown) {
            tracing::error!(doing = ?self, %error, "metadata store failed");
        }

        let error = AnyError::new(&error);
        let error = match self {
            Self::ReadLog => StorageIOError::read_logs(error),
            Self::WriteLog => StorageIOError::write_logs(error),
            Self::ReadVote => StorageIOError::read_vote(error),
            Self::WriteVote => StorageIOError::write_vote(error),
            Self::ReadSnapshot => StorageIOError::read_snapshot(None, error),
            Self::WriteSnapshot => StorageIOError::write_snapshot(None, error),
        };
        error.into()
    }
}

/// Encodes one of openraft's values for the store.
fn to_bytes<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, StoreError> {
    serde_json::to_vec(value).map_err(|error| StoreError::Decode { what, error })
}

fn from_bytes<'a, T: Deserialize<'a>>(
    what: &'static str,
    bytes: &'a [u8],
) -> Result<T, StoreError> {
    serde_json::from_slice(bytes).map_err(|error| StoreError::Decode { what, error })
}

/// Returns the command of a stored log entry, or `None` for Raft's own entries.
pub(crate) fn command_of(entry: &[u8]) -> Option<crate::Command> {
    match from_bytes::<Entry>("log entry", entry).ok()?.payload {
        openraft::EntryPayload::Normal(envelope) => Some(envelope.command),
        _ => None,
    }
}
