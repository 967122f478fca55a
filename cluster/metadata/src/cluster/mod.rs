//! Cluster membership: bootstrapping a cluster from seeds, joining one, and changing a node's
//! address.
//!
//! ```text
//!  blank, no seeds ────────────────────────────> a cluster of one
//!  blank, seeds: a seed is a member ──> Join ──> follows the log (a learner, perhaps a voter later)
//!               all seeds are blank ──> the lowest id makes a promise of a cluster id and its founders,
//!                                       every founder stores it, and then the quorum is made
//!  a gateway: a seed is a member ──> Join ──> follows the log (always a learner)
//! ```
//! A node stores at most one promise in its lifetime, and does so before it stores any Raft state.
//! So no two clusters can share a founder, despite crashes and races. [`founding`] makes the
//! decisions, and [`Hub`] does the I/O.

mod care;
mod founding;
mod gateway;
mod hub;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::gateway::GatewayOptions;
pub(crate) use self::{
    care::care,
    hub::{Hub, HubOptions},
};
use crate::{
    FeatureLevel,
    apply::is_cluster_id,
    error::StoreError,
    raft::{NodeId, QuorumNode},
    store::{Durability, Key, Store},
    transport::Transport,
};

/// The number of voters that a cluster grows to automatically.
const VOTERS_WANTED: usize = 3;
/// The maximum number of seeds, and therefore of initial voters.
const FOUNDERS_MAX: usize = 15;

/// The settings with which a node takes part in a cluster.
#[derive(Clone)]
pub struct ClusterOptions {
    /// The connections to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The addresses (`host:port`) of the cluster's first nodes, which may include this node. Every
    /// node gets the same list. If the list is empty, this node starts as a single-node cluster.
    pub seeds: Vec<String>,
    /// The address at which other nodes reach this node.
    pub address: String,
    /// The id of this node's data directory.
    pub directory_id: Uuid,
    /// True if this node may vote on metadata (`process.roles`).
    pub controller: bool,
    pub gateways: GatewayOptions,
}

/// A node's durable commitment to the cluster that it is bootstrapping or has joined. The promise
/// is stored before any Raft state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Promise {
    /// The format version of the other fields.
    format: u16,
    pub(crate) cluster_id: String,
    /// The initial voters. Empty on a node that has joined an existing cluster.
    pub(crate) founders: BTreeMap<NodeId, QuorumNode>,
}

/// The only format of a promise that this build writes and reads.
const PROMISE_FORMAT: u16 = 1;

/// The message with which a node introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) node: NodeId,
    pub(crate) me: QuorumNode,
    /// The node's seeds, sorted and without duplicates.
    seeds: Vec<String>,
    standing: Standing,
    /// The highest level that the node supports and allows.
    #[serde(default)]
    pub(crate) feature_level: FeatureLevel,
    /// The feature level of the node's cluster.
    #[serde(default)]
    cluster_level: FeatureLevel,
}

/// The state of a node's cluster membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// The node belongs to no cluster, and may become a founder.
    Blank,
    /// The node is starting, or its cluster is being bootstrapped. The sender should ask again.
    Starting,
    /// The node belongs to a cluster that has committed its id.
    Member { cluster_id: String },
}

/// A founder's response to a request to store a promise.
#[derive(Debug, Serialize, Deserialize)]
enum FoundAnswer {
    /// The promise is stored.
    Promised,
    /// The promise is not stored yet, and the sender should retry.
    Later(String),
    /// The promise is rejected permanently.
    Refused(String),
}

/// The reason why a [`Promise`] cannot be used.
#[derive(Debug, thiserror::Error)]
enum InvalidPromise {
    #[error("unsupported format {0}; this build supports format {PROMISE_FORMAT}")]
    Format(u16),
    #[error("invalid cluster id, or too many initial voters")]
    Content,
}

// === impl Promise ===

impl Promise {
    fn new(cluster_id: String, founders: BTreeMap<NodeId, QuorumNode>) -> Self {
        Self {
            format: PROMISE_FORMAT,
            cluster_id,
            founders,
        }
    }

    /// Loads the stored promise, or returns `None` if there is none.
    pub(crate) fn load(store: &dyn Store) -> Result<Option<Self>, StoreError> {
        let what = "cluster bootstrap record";
        let Some(bytes) = store.get(Key::Promise)? else {
            return Ok(None);
        };
        let promise: Self =
            serde_json::from_slice(&bytes).map_err(|error| StoreError::Decode { what, error })?;
        match promise.check() {
            Ok(()) => Ok(Some(promise)),
            Err(why) => Err(StoreError::Engine(format!("{what}: {why}"))),
        }
    }

    fn store(&self, store: &dyn Store) -> Result<(), StoreError> {
        let what = "cluster bootstrap record";
        let bytes = serde_json::to_vec(self).map_err(|error| StoreError::Decode { what, error })?;
        store.put(Key::Promise, &bytes, Durability::Synced)
    }

    /// Checks that this build supports the promise's format and that the content is valid.
    fn check(&self) -> Result<(), InvalidPromise> {
        if self.format != PROMISE_FORMAT {
            return Err(InvalidPromise::Format(self.format));
        }
        if !is_cluster_id(&self.cluster_id) || self.founders.len() > FOUNDERS_MAX {
            return Err(InvalidPromise::Content);
        }
        Ok(())
    }

    /// Returns the founder with the lowest id, which initialises the quorum.
    pub(crate) fn founder(&self) -> Option<NodeId> {
        self.founders.first_key_value().map(|(id, _)| *id)
    }
}

// === impl ClusterOptions ===

impl ClusterOptions {
    pub(crate) fn voters_wanted(&self) -> usize {
        VOTERS_WANTED.max(self.seeds.len())
    }

    pub(crate) fn me(&self) -> QuorumNode {
        QuorumNode {
            addr: self.address.clone(),
            directory_id: self.directory_id,
            controller: self.controller,
            gateway: self.gateways.is_gateway,
        }
    }
}

impl std::fmt::Debug for ClusterOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterOptions")
            .field("seeds", &self.seeds)
            .field("address", &self.address)
            .field("directory_id", &self.directory_id)
            .field("controller", &self.controller)
            .field("gateways", &self.gateways)
            .finish_non_exhaustive()
    }
}
