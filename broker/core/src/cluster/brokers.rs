//! The cluster as clients see it: the brokers, their endpoints, and the leaders of partitions.

use mainstem_metadata::{Image, PartitionRecord, SegmentState};
use mainstem_record::{BrokerId, LeaderEpoch, PartitionId, PartitionIndex};

use crate::{TopicRef, node::LocalNode};

/// The name of the listener for Kafka clients that every broker has.
pub const KAFKA_LISTENER: &str = "kafka";

/// A broker's address and state, as advertised to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerEndpoint {
    pub id: BrokerId,
    pub host: String,
    pub port: u16,
    /// The value of `broker.rack`.
    pub rack: Option<String>,
    /// True if the broker has no heartbeat session. A fenced broker leads no partition, and clients
    /// are not sent there.
    pub fenced: bool,
}

/// The cluster's id and brokers, as advertised to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Kafka's cluster id: 22 characters of base64url.
    pub cluster_id: String,
    /// The broker that clients should send administrative requests to. Any broker accepts such
    /// requests, but the metadata leader is the shortest path.
    pub controller: BrokerId,
    /// All registered brokers that have the listener, ordered by id.
    pub brokers: Vec<BrokerEndpoint>,
}

/// A partition's leader, for a client that has asked another broker (KIP-951).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderHint {
    /// `None` if the partition has no leader at the moment.
    pub leader: Option<BrokerId>,
    /// The newest leader epoch.
    pub epoch: LeaderEpoch,
}

/// Returns the broker that leads a partition according to `image`. Returns `None` unless the open
/// segment is active, and the segment's leader is unfenced and still in the same incarnation.
pub fn leader_of(image: &Image, record: &PartitionRecord) -> Option<BrokerId> {
    let open = record
        .active()
        .filter(|open| open.state == SegmentState::Active)?;
    let broker = image.brokers.get(&open.leader)?;
    (!broker.fenced && image.is_current(open.leader_member())).then_some(open.leader)
}

/// The brokers that may hold segments, whether online or fenced.
pub(crate) fn data_brokers(image: &Image) -> impl Iterator<Item = &mainstem_metadata::Broker> {
    image.brokers.values().filter(|broker| holds_data(broker))
}

/// Whether `broker` may hold segments, now or after a restart.
pub(crate) fn holds_data(broker: &mainstem_metadata::Broker) -> bool {
    broker.roles.broker && !broker.lost
}

/// The brokers that can take new segments now, ordered by id.
pub(crate) fn live_brokers(image: &Image) -> impl Iterator<Item = BrokerId> {
    image
        .brokers
        .iter()
        .filter(|(_, broker)| broker.is_available())
        .map(|(id, _)| *id)
}

/// Returns a broker's endpoint for `listener`. Returns `None` for a gateway, or if the broker has
/// no such listener.
fn endpoint_of(image: &Image, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
    let broker = image
        .brokers
        .get(&id)
        .filter(|broker| !broker.roles.gateway)?;
    advertised(broker, listener)
}

/// Returns the endpoint of a broker or a gateway for `listener`, or `None` if the node has no such
/// listener.
fn advertised(broker: &mainstem_metadata::Broker, listener: &str) -> Option<BrokerEndpoint> {
    let endpoint = broker.listeners.get(listener)?;
    Some(BrokerEndpoint {
        id: broker.id,
        host: endpoint.host.clone(),
        port: endpoint.port,
        rack: broker.attributes.rack.clone(),
        fenced: broker.fenced,
    })
}

/// Whether `broker` is registered and not fenced.
pub(crate) fn is_reachable(image: &Image, broker: BrokerId) -> bool {
    image
        .brokers
        .get(&broker)
        .is_some_and(|broker| !broker.fenced)
}

// === impl LocalNode ===

impl LocalNode {
    /// Returns a broker's endpoint for `listener`. Returns `None` for a gateway, or if the broker
    /// has no such listener.
    pub fn endpoint(&self, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
        endpoint_of(&self.image(), listener, id)
    }

    /// Returns the gateways that clients of `listener` may be sent to, ordered by id.
    pub fn live_gateways(&self, listener: &str) -> Vec<BrokerEndpoint> {
        let image = self.image();
        let live = image.live_gateways();
        live.filter_map(|gateway| advertised(gateway, listener))
            .collect()
    }

    /// Describes the cluster for the clients of `listener`.
    pub fn cluster(&self, listener: &str) -> ClusterInfo {
        let image = self.image();
        let brokers: Vec<BrokerEndpoint> = image
            .brokers
            .keys()
            .filter_map(|id| endpoint_of(&image, listener, *id))
            .collect();
        let is_alive = |id: &BrokerId| {
            brokers
                .iter()
                .any(|broker| broker.id == *id && !broker.fenced)
        };
        let leader = self.metadata.leader().filter(is_alive);
        ClusterInfo {
            cluster_id: image.cluster_id.clone(),
            controller: leader.unwrap_or_else(|| self.node_id()),
            brokers,
        }
    }

    /// Returns a partition's leader and leader epoch, or `None` if there is no such partition.
    pub fn leader_hint(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint> {
        let image = self.image();
        let topic = topic.resolve(&image).ok()?;
        let record = image.partition(PartitionId {
            topic: topic.id,
            index,
        })?;
        Some(LeaderHint {
            leader: leader_of(&image, record),
            epoch: record.epoch(),
        })
    }
}
