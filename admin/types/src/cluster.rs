//! The requests and responses for draining and removing nodes.

use serde::{Deserialize, Serialize};

/// The progress of a node's drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    pub node: i32,
    pub state: DrainState,
    /// Whether the node has the broker role. A node without that role has nothing to drain.
    pub broker: bool,
    /// Whether the node is offline.
    pub fenced: bool,
    /// The number of partitions that the node leads.
    pub leaders: u64,
    /// The number of open segments with a replica on the node.
    pub open_segments: u64,
    /// The number of sealed segments with a replica on the node.
    pub sealed_segments: u64,
    /// The total size of the node's sealed segments.
    pub sealed_bytes: u64,
    /// The number of the node's MQTT connections. `None` if the node does not answer, or was not
    /// asked because it is not draining.
    pub mqtt_clients: Option<u64>,
    /// The other brokers that are offline, which a drain may have to wait for.
    pub offline: Vec<i32>,
    /// The number of partitions that will have too few replicas once the node is drained.
    pub under_replicated: u64,
}

/// The stage of a node's drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DrainState {
    /// The node accepts segments and clients.
    Active,
    /// The node's segments and clients are moving to other brokers.
    Draining,
    /// The node has no segments or clients left.
    Drained,
    /// The node is no longer part of the cluster.
    Removed,
}

/// The query of `GET /cluster/drain/status`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeQuery {
    pub node: String,
}

/// The body of `POST /cluster/drain`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    pub node: i32,
    #[serde(default)]
    pub cancel: bool,
}

/// The body of `POST /cluster/remove`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    pub node: i32,
    /// Whether to give up the records that only an offline node has.
    #[serde(default)]
    pub force: bool,
    /// Checks that the quorum can do without the node, and changes nothing.
    #[serde(default)]
    pub validate_only: bool,
}
