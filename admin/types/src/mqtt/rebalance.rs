//! The request and the response of one step of a rebalance of MQTT clients.

use serde::{Deserialize, Serialize};

use crate::common::Unreachable;

/// The maximum length of [`MoveClients::to`].
pub const MOVED_CLIENTS_MAX: usize = 10_000;

/// One step of a rebalance. Every step counts the nodes' clients at its end.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceStep {
    /// A random number that all steps of one rebalance share. Steps with another number are rejected
    /// for a few seconds. `None` if the step only counts.
    pub run: Option<u32>,
    /// The clients to disconnect. Needs `run`.
    pub disconnect: Option<MoveClients>,
}

/// Selects the clients that one node disconnects in a step of a rebalance.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveClients {
    pub node: i32,
    /// Clients that have connected after this time stay, so that no client is moved twice.
    pub connected_by_ms: i64,
    /// For each client to disconnect, the node that its Server Reference names. A step takes only as
    /// many from the start of this list as the node's rate allows in half a second.
    pub to: Vec<i32>,
}

/// The result of a step of a rebalance.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientCounts {
    /// The cluster's time at the end of the step.
    pub time_ms: i64,
    /// The number of clients that the step has disconnected.
    pub moved: usize,
    /// The nodes that accept MQTT clients, ordered by id.
    pub nodes: Vec<NodeClients>,
    /// The nodes that do not answer or are not ready.
    pub unreachable: Vec<Unreachable>,
}

/// The number of MQTT clients that are connected to one node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct NodeClients {
    pub node: i32,
    pub gateway: bool,
    pub clients: usize,
}
