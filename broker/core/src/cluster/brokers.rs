//! The cluster as clients see it: its brokers, and who leads and coordinates what.

use mainstem_metadata::{Command, Image, PartitionRecord, ProposeError, SegmentState};
use mainstem_record::{BrokerId, LeaderEpoch, Member, PartitionId, PartitionIndex};

use crate::{
    Core, TopicError, TopicRef,
    error_code::ErrorCode,
    rights::{Cluster, Permit, op},
};

/// The name of the listener for Kafka clients that every broker has.
pub const KAFKA_LISTENER: &str = "kafka";

/// What a client is told of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerEndpoint {
    /// The broker's id.
    pub id: BrokerId,
    /// Host to connect to.
    pub host: String,
    /// Port to connect to.
    pub port: u16,
    /// Its `broker.rack`.
    pub rack: Option<String>,
    /// It has no session: it leads nothing and clients are not sent to it.
    pub fenced: bool,
}

/// What a client is told of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterInfo {
    /// Kafka's cluster id: 22 characters of base64url.
    pub cluster_id: String,
    /// Where administrative requests go: any broker takes them, the leader of the metadata is
    /// nearest.
    pub controller: BrokerId,
    /// All registered brokers that have the listener, by id.
    pub brokers: Vec<BrokerEndpoint>,
}

/// Who leads a partition, for a client that asked another broker (KIP-951).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderHint {
    /// The leader; `None` if nobody leads at the moment.
    pub leader: Option<BrokerId>,
    /// The newest leader epoch.
    pub epoch: LeaderEpoch,
}

/// The broker that leads a partition by this image: its open segment is written, and the leader is in
/// the incarnation that writes it and has a session.
pub fn leader_of(image: &Image, record: &PartitionRecord) -> Option<BrokerId> {
    let open = record
        .active()
        .filter(|open| open.state == SegmentState::Active)?;
    let broker = image.brokers.get(&open.leader)?;
    (!broker.fenced && image.is_current(open.leader_member())).then_some(open.leader)
}

/// The brokers that may hold segments: those with a session and those that are away.
pub(crate) fn data_brokers(image: &Image) -> impl Iterator<Item = &mainstem_metadata::Broker> {
    image.brokers.values().filter(|broker| holds_data(broker))
}

/// Whether it may hold segments, now or when it is back.
pub(crate) fn holds_data(broker: &mainstem_metadata::Broker) -> bool {
    broker.roles.broker && !broker.lost
}

/// The brokers that can take new segments now, by id.
pub(crate) fn live_brokers(image: &Image) -> impl Iterator<Item = BrokerId> {
    image
        .brokers
        .iter()
        .filter(|(_, broker)| broker.is_available())
        .map(|(id, _)| *id)
}

/// Where clients of a listener reach a broker, if it has that listener.
fn endpoint_of(image: &Image, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
    let broker = image.brokers.get(&id).filter(|it| !it.roles.gateway)?;
    advertised(broker, listener)
}

/// Where clients of a listener reach a broker or a gateway, if it has that listener.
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

// === impl Core ===

impl Core {
    /// Where clients of a listener reach a broker, if it has that listener.
    pub fn endpoint(&self, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
        endpoint_of(&self.image(), listener, id)
    }

    /// The gateways that clients of a listener may be sent to, by id.
    pub fn live_gateways(&self, listener: &str) -> Vec<BrokerEndpoint> {
        let image = self.image();
        let live = image.live_gateways();
        live.filter_map(|it| advertised(it, listener)).collect()
    }

    /// The cluster as clients of a listener see it.
    pub fn cluster(&self, listener: &str) -> ClusterInfo {
        let image = self.image();
        let endpoints = image.brokers.keys();
        let brokers: Vec<BrokerEndpoint> = endpoints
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

    /// `UnregisterBroker`: gives up a broker that is gone for good. What only it held is lost (R38), and
    /// another node can vote on metadata in its place. Asked again, it does what is left to do.
    ///
    /// # Errors
    /// BROKER_ID_NOT_REGISTERED; INVALID_REQUEST while the broker is alive; a retriable code if that is
    /// not known to be done.
    pub async fn unregister(
        &self,
        _: Permit<op::Alter, Cluster>,
        id: BrokerId,
    ) -> Result<(), TopicError> {
        let metadata = &self.metadata;
        let image = self.image();
        let broker = image.brokers.get(&id).ok_or_else(|| {
            let message = format!("broker {id} is not registered");
            TopicError::new(ErrorCode::BrokerIdNotRegistered, message)
        })?;
        if !broker.fenced {
            let message = format!("broker {id} is alive: stop it first");
            return Err(TopicError::new(ErrorCode::InvalidRequest, message));
        }
        let later = |error: ProposeError| match &error {
            // What Kafka's clients take for a reason to try again here.
            ProposeError::Unavailable(_) => {
                TopicError::new(ErrorCode::RequestTimedOut, error.to_string())
            }
            _ => error.into(),
        };
        let member = Member::new(id, broker.incarnation);
        if broker.roles.gateway {
            let command = Command::RemoveGateway { member };
            metadata.propose(command).await.map_err(later)?;
        } else if !(broker.lost && broker.listeners.is_empty()) {
            let command = Command::UnregisterBroker { member };
            metadata.propose(command).await.map_err(later)?;
            tracing::warn!(broker = %id, "broker unregistered; data with no other replica is lost");
        }
        metadata.remove_node(id).await.map_err(later)
    }

    /// Who leads a partition; `None` if there is no such partition.
    pub fn leader_hint(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint> {
        let image = self.image();
        let topic = self.find_topic(&image, topic).ok()?;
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
