//! The methods of [`Broker`] that delegate to [`KafkaBroker`] or to [`Core`].

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::gateway::tunnel;
use mainstem_record::{
    BrokerId, LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId,
};

use crate::*;

/// Defines methods that call the [`KafkaBroker`] method of the same name.
macro_rules! delegate {
    ($(fn $name:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?;)+) => {$(
        #[doc = concat!("See [`KafkaBroker::", stringify!($name), "`].")]
        #[inline]
        pub fn $name(&self, $($arg: $type),*) $(-> $out)? {
            self.kafka.$name($($arg),*)
        }
    )+};
    ($(async fn $name:ident($($arg:ident: $type:ty),*) -> $out:ty;)+) => {$(
        #[doc = concat!("See [`KafkaBroker::", stringify!($name), "`].")]
        pub async fn $name(&self, $($arg: $type),*) -> $out {
            self.kafka.$name($($arg),*).await
        }
    )+};
}

/// A gateway's tunnels to the brokers.
pub struct Tunnels(tunnel::Tunnels);

// === impl Tunnels ===

impl Tunnels {
    /// Creates the tunnels. Each connection is opened on first use.
    pub fn new(broker: Broker) -> Self {
        Self(broker.kafka.tunnels())
    }

    /// Opens a channel on which the broker `to` serves `caller`. Returns `None` if the broker is
    /// unreachable.
    pub async fn open(&self, to: BrokerId, traffic: Traffic, caller: &Caller) -> Option<Channel> {
        self.0.open(to, traffic, caller, None).await
    }

    /// Like [`Self::open`], for a client of `listener` whose batches the broker keeps in order
    /// across gateways. `generation` is the [`Image::gateway_generation`] in which the client
    /// connected.
    pub async fn open_from(
        &self,
        to: BrokerId,
        traffic: Traffic,
        caller: &Caller,
        listener: &Arc<str>,
        generation: u64,
    ) -> Option<Channel> {
        self.0
            .open(to, traffic, caller, Some((listener, generation)))
            .await
    }
}

// === impl Broker ===

impl Broker {
    delegate! {
        fn allows_unsecured(operation: Operation, resource: Resource<'_>) -> bool;
        fn image() -> Arc<Image>;
        fn is_gateway() -> bool;
        fn has_lost_controller() -> bool;
        fn endpoint(listener: &str, id: BrokerId) -> Option<BrokerEndpoint>;
        fn live_gateways(listener: &str) -> Vec<BrokerEndpoint>;
        fn cluster(listener: &str) -> ClusterInfo;
        fn leader_hint(topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint>;
        fn gateway_view(listener: &str) -> Option<GatewayView>;
        fn placement(topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement>;
        fn unfenced_brokers() -> Vec<BrokerId>;
        fn fetch_follower(
            partition: (&TopicRef<'_>, PartitionIndex),
            request: (LeaderEpoch, Isolation),
            consumer: (&str, Offset)
        ) -> Option<FetchPartition>;
        fn serve_tunnels(accept: Acceptor);
        fn fetch_partition(
            caller: &Caller,
            topic: &TopicRef<'_>,
            index: PartitionIndex,
            current_leader_epoch: LeaderEpoch,
            isolation: Isolation
        ) -> Result<FetchPartition, ErrorCode>;
        fn epoch_end(
            caller: &Caller,
            partition: (&TopicRef<'_>, PartitionIndex),
            current_leader_epoch: LeaderEpoch,
            asked: LeaderEpoch
        ) -> Result<(LeaderEpoch, Offset), ErrorCode>;
        fn describe_configs(
            caller: &Caller,
            resource: &ConfigResource,
            keys: Option<&[String]>
        ) -> Result<Vec<ConfigEntry>, TopicError>;
    }

    delegate! {
        async fn newest_image() -> Result<Arc<Image>, TopicError>;
        async fn elect_leaders(
            election: Election,
            partitions: &[PartitionId],
            give_up: impl Future<Output = ()>
        ) -> Result<BTreeMap<PartitionId, Result<(), TopicError>>, TopicError>;
        async fn log_dir() -> LogDir;
        async fn quorum() -> Result<Quorum, TopicError>;
        async fn reassign(
            targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>
        ) -> Result<Vec<Result<(), TopicError>>, TopicError>;
        async fn placement_to_produce(
            topic: &TopicRef<'_>,
            index: PartitionIndex
        ) -> Option<Placement>;
        async fn init_producer_id() -> Result<(ProducerId, ProducerEpoch), ErrorCode>;
        async fn topic_to_produce(id: TopicId) -> Result<Arc<Topic>, ErrorCode>;
        async fn unregister(caller: &Caller, id: BrokerId) -> Result<(), TopicError>;
        async fn list_offset(
            caller: &Caller,
            partition: (&TopicRef<'_>, PartitionIndex),
            current_leader_epoch: LeaderEpoch,
            isolation: Isolation,
            query: OffsetQuery
        ) -> Result<FoundOffset, ErrorCode>;
        async fn delete_records(
            caller: &Caller,
            partition: (&TopicRef<'_>, PartitionIndex),
            before: Offset
        ) -> Result<Offset, ErrorCode>;
        async fn produce(
            caller: &Caller,
            topic: &TopicRef<'_>,
            index: PartitionIndex,
            batch: Bytes,
            acks: Acks
        ) -> Result<ProduceTicket, ProduceError>;
        async fn produce_in(
            caller: &Caller,
            verified: Option<&Verified>,
            topic: &TopicRef<'_>,
            index: PartitionIndex,
            batch: Bytes,
            acks: Acks
        ) -> Result<ProduceTicket, ProduceError>;
        async fn alter_configs(
            caller: &Caller,
            resource: &ConfigResource,
            ops: Vec<(String, AlterOp, Option<String>)>,
            validate_only: bool
        ) -> Result<(), TopicError>;
        async fn replace_configs(
            caller: &Caller,
            resource: &ConfigResource,
            configs: Vec<(String, Option<String>)>,
            validate_only: bool
        ) -> Result<(), TopicError>;
        async fn create_partitions(
            caller: &Caller,
            requests: Vec<NewPartitionsRequest>,
            validate_only: bool,
            quota: &dyn MutationQuota
        ) -> Vec<Result<(), TopicError>>;
        async fn create_topics(
            caller: &Caller,
            requests: Vec<NewTopicRequest>,
            validate_only: bool
        ) -> Vec<Result<CreatedTopic, TopicError>>;
        async fn create_topics_within(
            caller: &Caller,
            requests: Vec<NewTopicRequest>,
            validate_only: bool,
            quota: &dyn MutationQuota
        ) -> Vec<Result<CreatedTopic, TopicError>>;
        async fn auto_create_topics(
            caller: &Caller,
            names: &[String]
        ) -> Vec<Result<Arc<Topic>, TopicError>>;
        async fn delete_topics(
            caller: &Caller,
            topics: Vec<Result<TopicRef<'_>, TopicError>>,
            quota: &dyn MutationQuota
        ) -> Vec<Result<Arc<Topic>, TopicError>>;
        async fn verify_transaction(
            transaction: TransactionRef<'_>,
            targets: &[(TopicRef<'_>, PartitionIndex)]
        ) -> Verified;
        async fn commit_offsets_in(
            caller: &Caller,
            transaction: TransactionRef<'_>,
            request: CommitRequest
        ) -> Vec<CommitTopicAnswer>;
    }

    /// Whether this node has lost contact with the rest of the cluster. See [`Core::is_isolated`].
    pub fn is_isolated(&self) -> bool {
        self.core.is_isolated()
    }

    /// Whether an operator has started a drain of this node. See [`Core::is_decommissioning`].
    pub fn is_decommissioning(&self) -> bool {
        self.core.is_decommissioning()
    }

    /// Returns the address of another node to which an MQTT client of `listener` can be redirected.
    /// See [`Core::server_reference`].
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        self.core.server_reference(listener, turn)
    }

    /// Whether `mqtt.presence.enable` is on for this node. See [`Core::wants_presence`].
    pub fn wants_presence(&self) -> bool {
        self.core.wants_presence()
    }
}
