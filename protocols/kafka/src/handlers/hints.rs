//! Leader hints (KIP-951). A client that asked the wrong broker gets the leader's id and address in
//! the same response.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_kafka::{BrokerEndpoint, ErrorCode, KafkaBroker, TopicRef};
use mainstem_record::PartitionIndex;

/// The leaders that a response names, with their addresses.
#[derive(Debug)]
pub(crate) struct Hints {
    listener: Arc<str>,
    nodes: BTreeMap<i32, BrokerEndpoint>,
}

/// A leader, as partitions of a response name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CurrentLeader {
    pub(crate) id: i32,
    pub(crate) epoch: i32,
}

/// A broker that a response names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: i32,
    pub(crate) host: String,
    pub(crate) port: i32,
}

// === impl Hints ===

impl Hints {
    /// Creates an empty set of hints for clients of `listener`.
    pub(crate) fn new(listener: Arc<str>) -> Self {
        Self {
            listener,
            nodes: BTreeMap::new(),
        }
    }

    /// Returns the leader hint for a partition that failed with `code`. `None` unless the code
    /// redirects the client and a leader is known.
    pub(crate) fn leader(
        &mut self,
        broker: &KafkaBroker,
        topic: &TopicRef<'_>,
        index: i32,
        code: i16,
    ) -> Option<CurrentLeader> {
        let leader_moved = [ErrorCode::NotLeaderOrFollower, ErrorCode::FencedLeaderEpoch];
        // A gateway's clients must stay with gateways.
        if !leader_moved.iter().any(|one| one.code() == code) || broker.is_gateway() {
            return None;
        }
        let hint = broker.leader_hint(topic, PartitionIndex(index))?;
        // A leader that has lost contact with the cluster still finds itself in its image.
        let elsewhere = |id: &_| code != leader_moved[0].code() || *id != broker.node_id();
        let leader = broker.endpoint(&self.listener, hint.leader.filter(elsewhere)?)?;
        let id = leader.id.0;
        self.nodes.insert(id, leader);
        Some(CurrentLeader {
            id,
            epoch: hint.epoch.0,
        })
    }

    /// The brokers that were named, by id.
    pub(crate) fn into_nodes(self) -> Vec<Node> {
        let nodes = self.nodes.into_values().map(|node| Node {
            id: node.id.0,
            host: node.host,
            port: i32::from(node.port),
        });
        nodes.collect()
    }
}
