//! The broker: the facade that the MQTT protocol, the links and the admin API call.
//!
//! [`Broker`] is a cheap handle on one node: the Kafka side ([`KafkaBroker`]), consumer groups
//! ([`Groups`]), [`Transactions`] and the MQTT side ([`Mqtt`]). The Kafka and MQTT layers do not
//! know each other, and meet only in the records of a partition.
//!
//! A method that takes a [`Caller`] checks the caller's [`Rights`], and denies with Kafka's error
//! code. The underlying methods of [`Core`]'s parts take a `Permit`, which only a check creates. A
//! method that takes neither relies on the protocol's check. `MqttAdmin` and [`Routes`] also rely
//! on the protocol to check the right to the cluster, as do parts of [`security`].
//!
//! This crate is a facade that starts and stops the layers and re-exports their names. The crate
//! also holds the node's gauges, which need several layers. No layer contains client wire formats,
//! sockets or files.
//!
//! ```text
//! mqtt  -> security -> mapping -> core
//! kafka -> security, groups ----> core
//! ```

mod links;
mod metrics;
mod topic_traffic;

use std::{collections::BTreeSet, sync::Arc};

use mainstem_admin_types::{tier::RestoreStatus, topic_text::TopicText};
pub use mainstem_broker_core::{
    Acks, AlterOp, BrokerDeps, BrokerError, Caller, ConfigResource, Core, ErrorCode,
    FetchPartition, FoundOffset, Isolation, KAFKA_LISTENER, NewPartitionsRequest, NewTopicRequest,
    OffsetQuery, Principal, ProduceError, ProduceTicket, Produced, Producer, Protocol, TopicError,
    TopicRef, TransactionRef,
    core::is_legal_topic_name,
    leader_of, open_store, restore_status,
    rights::{Rights, op},
    tier_status,
};
use mainstem_broker_groups::Transactions;
pub use mainstem_broker_groups::{
    CommitPartition, CommitRequest, CommitTopic, CommitTopicAnswer, ConsumerHeartbeat,
    DeleteOffsetsTopic, Groups, JoinRequest, Shares, SyncRequest,
};
use mainstem_broker_kafka::KafkaBroker;
pub use mainstem_broker_mapping::{
    Message, MessageProperties, QoS, USER_PROPERTIES_MAX,
    filter::{covers as filter_covers, overlaps as filter_overlaps},
    topic::has_control_character,
};
pub use mainstem_broker_mqtt::{
    AppendOrder, Arrival, BurstPublish, ConnectError, ConnectRequest, Connected, ConnectionInfo,
    Delivery, Disconnect, ImportedSession, LINK_CLIENT_PREFIX, LinkStore, LinkView, Location,
    MountError, MountPoint, Mqtt, MqttStats, MqttTotals, NewRoute, OutboundPhase, PayloadCharge,
    Publish, PublishError, PublishTicket, QOS2_UNANSWERED_MAX, Queued, Rejection, Resume,
    RetainedRecord, RouteInfo, RouteRule, Routes, SET_ASIDE_TOPIC, STORED_PACKET_BYTES_MAX, Sender,
    Session, SessionEvent, SubscribeFilter, TopicRates, Traced, Tracer, Will,
};
pub use mainstem_broker_security as security;
use mainstem_broker_security::{LoginSecrets, Quotas, Security};
pub use mainstem_log::Chunk;
pub use mainstem_metadata::{Image, Topic};
pub use mainstem_sparkplug::route_may_split as sparkplug_route_may_split;

pub use crate::links::{LinkCalls, LinkNode, LinkResponder};

/// Starts a node that only votes on metadata. Such a node may lead the cluster, but holds no
/// partition and has no clients.
///
/// # Errors
/// As [`Broker::start`].
pub async fn start_controller(
    deps: BrokerDeps,
    secrets: Option<LoginSecrets>,
) -> Result<(Arc<Core>, Option<Security>), BrokerError> {
    let core = Core::start(deps).await?;
    let security = Security::start(&core, secrets).await?;
    mainstem_broker_core::partition::maintenance::start(&core)?;
    metrics::start(&core, None)?;
    Ok((core, security))
}

/// Starts restoring the named topics from the object store, or all topics if `names` is empty.
/// Without `force`, the restore fails if the store belongs to another cluster that is still
/// running. `offset_gap` is the gap that an operator may have chosen.
///
/// # Errors
/// The caller may not alter the cluster, the gap is not possible, tiered storage is off, or a
/// restore is running here.
pub fn start_restore(
    core: &Arc<Core>,
    security: Option<Security>,
    caller: &Caller,
    names: BTreeSet<String>,
    force: bool,
    offset_gap: Option<u64>,
) -> Result<RestoreStatus, TopicError> {
    let permit = core.rights(caller).cluster(op::Alter)?;
    let caller = caller.clone();
    let audit = move |operation, resource: &str| {
        if let Some(security) = &security {
            security.audit().changed(&caller, operation, &resource);
        }
    };
    let loses = mainstem_broker_mapping::loses_topics;
    mainstem_broker_core::tier::start_restore(
        core,
        permit,
        Box::new(audit),
        names,
        force,
        loses,
        offset_gap,
    )
}

/// One node's broker. Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    core: Arc<Core>,
    kafka: KafkaBroker,
    mqtt: Mqtt,
}

// === impl Broker ===

impl Broker {
    /// Opens every partition that the metadata names, rebuilds the coordinators by replay and
    /// starts the background work. `secrets` is `None` without security.
    pub async fn start(
        deps: BrokerDeps,
        secrets: Option<LoginSecrets>,
    ) -> Result<Self, BrokerError> {
        let core = Core::start(deps).await?;
        let kafka = KafkaBroker::start(core.clone(), secrets).await?;
        let mqtt = Mqtt::start(&core, kafka.security().cloned()).await?;
        mainstem_broker_core::partition::maintenance::start(&core)?;
        metrics::start(&core, Some(kafka.groups()))?;
        Ok(Self { core, kafka, mqtt })
    }

    /// Returns the reasons why the node is not ready to serve. Empty if the node is ready.
    pub fn readiness(&self) -> Vec<String> {
        self.core.readiness()
    }

    /// Describes the faults of a node that is otherwise serving: failed partitions, and lost or
    /// corrupt segments.
    pub fn degraded(&self) -> Vec<TopicText> {
        self.core.degraded()
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.core.image()
    }

    /// Waits until this node's image holds all committed metadata, and returns the image.
    pub async fn newest_image(&self) -> Result<Arc<Image>, TopicError> {
        self.kafka.newest_image().await
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    #[inline]
    pub fn has_lost_controller(&self) -> bool {
        self.core.replication.has_lost_controller()
    }

    /// Whether this node has lost contact with the rest of the cluster.
    pub fn is_isolated(&self) -> bool {
        self.core.replication.is_isolated()
    }

    /// Whether an operator has started a drain of this node.
    pub fn is_decommissioning(&self) -> bool {
        self.core.cluster_admin.is_decommissioning()
    }

    /// Returns the address of another node to which an MQTT client of `listener` can be redirected.
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        self.core.cluster_admin.server_reference(listener, turn)
    }

    /// Whether `mqtt.presence.enable` is on for this node.
    pub fn wants_presence(&self) -> bool {
        self.core.config_admin.wants_presence()
    }

    /// Stops the coordinators and the background work. The caller closes the log and the metadata
    /// afterwards.
    pub async fn close(&self) {
        self.mqtt.close().await;
        self.kafka.close().await;
        self.core.close().await;
    }

    /// The services that every node has regardless of roles, on which groups and MQTT are built.
    #[inline]
    pub fn core(&self) -> &Arc<Core> {
        &self.core
    }

    /// The consumer groups that this node coordinates.
    pub fn groups(&self) -> &Groups {
        self.kafka.groups()
    }

    /// The transactions that this node coordinates.
    pub fn transactions(&self) -> &Transactions {
        self.kafka.transactions()
    }

    /// The share sessions of this node, and access to the state of share groups.
    pub fn shares(&self) -> &Shares {
        self.kafka.shares()
    }

    /// The parts that serve Kafka's requests.
    pub fn kafka(&self) -> &KafkaBroker {
        &self.kafka
    }

    /// Returns the node's MQTT engine: sessions, publishing, delivery and retained messages.
    pub fn mqtt(&self) -> &Mqtt {
        &self.mqtt
    }

    /// Returns the services of this node that links to other brokers need.
    pub fn link_node(&self) -> LinkNode {
        LinkNode(self.core.clone())
    }

    /// Authentication and authorization; `None` while `mainstem.security.enable` is false.
    pub fn security(&self) -> Option<&Security> {
        self.kafka.security()
    }

    /// Client quotas, which apply with or without security.
    pub fn quotas(&self) -> &Quotas {
        self.kafka.quotas()
    }
}
