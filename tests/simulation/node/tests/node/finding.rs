//! How a Kafka client finds whom to ask: any node of a cluster tells it.

use std::net::{IpAddr, SocketAddr};

use kafka_protocol::messages::{
    FindCoordinatorRequest, MetadataRequest, metadata_request::MetadataRequestTopic,
};

use crate::{
    kafka::{Gone, Kafka, NONE, TOPIC_ALREADY_EXISTS, is_retriable, text, topic_name},
    node::Door,
};

const INVALID_REPLICATION_FACTOR: i16 = 38;
/// Key types of FindCoordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;

// === impl Kafka ===

impl Kafka {
    /// A connection to who leads partition 0 of a topic, which is made with these configs if it is not
    /// there.
    pub(crate) async fn leading(
        door: &Door,
        topic: &str,
        configs: &[(&str, &str)],
    ) -> Result<Self, Gone> {
        let mut any = Self::connect(door).await?;
        let created = any.create(topic, configs).await?;
        if ![NONE, TOPIC_ALREADY_EXISTS].contains(&created) {
            // As in Kafka, a new cluster rejects three replicas until three brokers have registered.
            let is_forming = door.is_cluster() && created == INVALID_REPLICATION_FACTOR;
            assert!(
                is_retriable(created) || is_forming,
                "{topic}: error {created}"
            );
            return Err(Gone);
        }
        if !door.is_cluster() {
            return Ok(any);
        }
        let topic = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let response = any.call(9, &request).await?;
        // The node may not have heard of it yet, and nobody may lead at the moment.
        let partition = response.topics[0].partitions.first().ok_or(Gone)?;
        let leader = partition.leader_id;
        let mut brokers = response.brokers.iter();
        let leader = brokers
            .find(|broker| broker.node_id == leader)
            .ok_or(Gone)?;
        let mut found = Self::at(door, &leader.host, leader.port).await?;
        found.epoch = partition.leader_epoch;
        Ok(found)
    }

    /// A connection to who coordinates a group.
    pub(crate) async fn coordinating(door: &Door, group: &str) -> Result<Self, Gone> {
        Self::coordinator(door, GROUP_KEY, group).await
    }

    /// A connection to who coordinates a transactional id.
    pub(crate) async fn coordinating_transaction(door: &Door, id: &str) -> Result<Self, Gone> {
        Self::coordinator(door, TRANSACTION_KEY, id).await
    }

    async fn coordinator(door: &Door, key_type: i8, key: &str) -> Result<Self, Gone> {
        let mut any = Self::connect(door).await?;
        if !door.is_cluster() {
            return Ok(any);
        }
        let request = FindCoordinatorRequest::default()
            .with_key_type(key_type)
            .with_key(text(key));
        let response = any.call(3, &request).await?;
        if response.error_code != NONE {
            let error = response.error_code;
            assert!(is_retriable(error), "{key}: error {error}");
            return Err(Gone);
        }
        Self::at(door, &response.host, response.port).await
    }

    async fn at(door: &Door, host: &str, port: i32) -> Result<Self, Gone> {
        let host: IpAddr = host.parse().expect("an address");
        let address = SocketAddr::new(host, u16::try_from(port).expect("a port"));
        Ok(Self::over(door.dial(address).await.ok_or(Gone)?))
    }
}
