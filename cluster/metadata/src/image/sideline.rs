//! Nodes that the controller has sidelined because they half work, from feature level 5.

use std::{collections::BTreeSet, fmt};

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::{Broker, Image};

/// The reason why a node is sidelined, with the evidence. A sidelined node hands over what it leads
/// and gets no new segments, like a broker with a disk fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Sideline {
    /// No work passes between the node and these nodes, although all of them run.
    Cut { peers: BTreeSet<BrokerId> },
    /// A synced write takes many times longer on the node's disk than on those of its peers.
    SlowDisk { sync_ms: u32, peers_sync_ms: u32 },
}

// === impl Sideline ===

impl Sideline {
    /// Returns the reason's name for metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Cut { .. } => "cut",
            Self::SlowDisk { .. } => "slow_disk",
        }
    }

    /// Whether the node cannot reach some of its peers.
    pub fn is_cut(&self) -> bool {
        matches!(self, Self::Cut { .. })
    }
}

/// Writes the evidence as a clause about the node.
impl fmt::Display for Sideline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cut { peers } => {
                let plural = if peers.len() == 1 { "" } else { "s" };
                let ids: Vec<String> = peers.iter().map(BrokerId::to_string).collect();
                let ids = ids.join(", ");
                write!(f, "work is stuck between it and node{plural} {ids}")
            }
            Self::SlowDisk {
                sync_ms,
                peers_sync_ms,
            } => write!(
                f,
                "its synced writes take {sync_ms} ms, and those of its peers {peers_sync_ms} ms"
            ),
        }
    }
}

// === impl Broker ===

impl Broker {
    /// Whether the broker has a disk fault or is sidelined, so that other brokers should take over.
    pub fn has_fault(&self) -> bool {
        self.disk.fault.is_some() || self.sideline.is_some()
    }

    /// Whether the broker could take over the segments of a sidelined one, provided that it runs.
    pub fn can_take_over(&self) -> bool {
        self.stays() && !self.draining && self.disk.fault.is_none()
    }
}

// === impl Image ===

impl Image {
    /// Returns the reason why a node is sidelined, if it is.
    pub fn sidelined(&self, node: BrokerId) -> Option<&Sideline> {
        self.brokers.get(&node)?.sideline.as_ref()
    }

    /// Returns the least number of brokers that a sidelining must leave in service. That is two,
    /// unless some replicated partition can do with one.
    pub fn brokers_needed(&self) -> usize {
        let one_suffices = self.partitions().any(|(_, topic, record)| {
            let min_insync = record.active().map(|open| open.min_insync_count());
            record.replication_factor(topic) > 1 && min_insync == Some(1)
        });
        if one_suffices { 1 } else { 2 }
    }

    /// Returns whether a broker has a disk fault or is sidelined.
    pub fn has_fault(&self, broker: BrokerId) -> bool {
        self.brokers.get(&broker).is_some_and(Broker::has_fault)
    }
}
