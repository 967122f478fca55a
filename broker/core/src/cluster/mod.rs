//! Operating the cluster: drains, reassignments, leader elections, the state of the metadata quorum, and disk usage.

pub(crate) mod brokers;
pub(crate) mod decommission;
pub mod election;
pub(crate) mod log_dir;
pub(crate) mod quorum;
pub(crate) mod reassign;
pub(crate) mod rpc;
mod unclean;
pub(crate) mod unverified;

use std::sync::{Arc, atomic::AtomicU64};

use crate::node::LocalNode;

/// Carries out an operator's requests about brokers, leaders and replicas.
pub struct ClusterAdmin {
    node: Arc<LocalNode>,
    /// The number of this node's MQTT connections, as the listeners last counted them.
    mqtt_clients: AtomicU64,
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self {
            node,
            mqtt_clients: AtomicU64::new(0),
        }
    }
}
