//! The calls of [`Broker`] that its parts carry out.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::gateway::tunnel;
use mainstem_record::{
    BrokerId, LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId,
};

use crate::*;

/// A gateway's links to the brokers.
pub struct Tunnels(tunnel::Tunnels);

// === impl Tunnels ===

impl Tunnels {
    /// Links are opened when they are first needed.
    pub fn new(broker: Broker) -> Self {
        Self(tunnel::Tunnels::new(broker.core, broker.security.is_some()))
    }

    /// A new channel, on which `to` serves `caller`. `None` if that broker is unreachable.
    pub async fn open(&self, to: BrokerId, traffic: Traffic, caller: &Caller) -> Option<Channel> {
        self.0.open(to, traffic, caller).await
    }
}

// === impl Broker ===

impl Broker {
    /// Accepts the channels of gateways from now on.
    pub fn serve_tunnels(&self, accept: Acceptor) {
        self.core.serve_tunnels(self.security.is_some(), accept);
    }

    /// The topic that a produce names by id. An unknown one is looked up again in the newest metadata,
    /// so that a later batch cannot overtake a rejected first one.
    pub async fn topic_to_produce(&self, id: TopicId) -> Result<Arc<Topic>, ErrorCode> {
        let topic = TopicRef::Id(id);
        self.core.topic_to_produce(&topic, PartitionIndex(0)).await
    }

    /// See [`Core::image`].
    pub fn image(&self) -> Arc<Image> {
        self.core.image()
    }

    /// See [`Core::is_gateway`].
    pub fn is_gateway(&self) -> bool {
        self.core.is_gateway()
    }

    /// See [`Core::newest_image`].
    pub async fn newest_image(&self) -> Result<Arc<Image>, TopicError> {
        self.core.newest_image().await
    }

    /// See [`Core::elect_leaders`].
    pub async fn elect_leaders(
        &self,
        election: Election,
        partitions: &[PartitionId],
        give_up: impl Future<Output = ()>,
    ) -> Result<BTreeMap<PartitionId, Result<(), TopicError>>, TopicError> {
        self.core.elect_leaders(election, partitions, give_up).await
    }

    /// See [`Core::log_dir`].
    pub async fn log_dir(&self) -> LogDir {
        self.core.log_dir().await
    }

    /// See [`Core::quorum`].
    pub async fn quorum(&self) -> Result<Quorum, TopicError> {
        self.core.quorum().await
    }

    /// See [`Core::reassign`].
    pub async fn reassign(
        &self,
        targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>,
    ) -> Result<Vec<Result<(), TopicError>>, TopicError> {
        self.core.reassign(targets).await
    }

    /// See [`Core::endpoint`].
    pub fn endpoint(&self, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
        self.core.endpoint(listener, id)
    }

    /// See [`Core::live_gateways`].
    pub fn live_gateways(&self, listener: &str) -> Vec<BrokerEndpoint> {
        self.core.live_gateways(listener)
    }

    /// See [`Core::cluster`].
    pub fn cluster(&self, listener: &str) -> ClusterInfo {
        self.core.cluster(listener)
    }

    /// See [`Core::unregister`].
    pub async fn unregister(&self, caller: &Caller, id: BrokerId) -> Result<(), TopicError> {
        self.core.unregister(caller, id).await
    }

    /// See [`Core::leader_hint`].
    pub fn leader_hint(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint> {
        self.core.leader_hint(topic, index)
    }

    /// See [`Core::gateway_view`].
    pub fn gateway_view(&self, listener: &str) -> Option<GatewayView> {
        self.core.gateway_view(listener)
    }

    /// See [`Core::placement`].
    pub fn placement(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement> {
        self.core.placement(topic, index)
    }

    /// See [`Core::placement_to_produce`].
    pub async fn placement_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Option<Placement> {
        self.core.placement_to_produce(topic, index).await
    }

    /// See [`Core::unfenced_brokers`].
    pub fn unfenced_brokers(&self) -> Vec<BrokerId> {
        self.core.unfenced_brokers()
    }

    /// See [`Core::fetch_partition`].
    pub fn fetch_partition(
        &self,
        caller: &Caller,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        self.core
            .fetch_partition(caller, topic, index, current_leader_epoch, isolation)
    }

    /// See [`Core::fetch_follower`].
    pub fn fetch_follower(
        &self,
        partition: (&TopicRef<'_>, PartitionIndex),
        request: (LeaderEpoch, Isolation),
        consumer: (&str, Offset),
    ) -> Option<FetchPartition> {
        self.core.fetch_follower(partition, request, consumer)
    }

    /// See [`Core::list_offset`].
    pub async fn list_offset(
        &self,
        caller: &Caller,
        partition: (&TopicRef<'_>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        query: OffsetQuery,
    ) -> Result<FoundOffset, ErrorCode> {
        self.core
            .list_offset(caller, partition, current_leader_epoch, isolation, query)
            .await
    }

    /// See [`Core::epoch_end`].
    pub fn epoch_end(
        &self,
        caller: &Caller,
        partition: (&TopicRef<'_>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<(LeaderEpoch, Offset), ErrorCode> {
        self.core
            .epoch_end(caller, partition, current_leader_epoch, asked)
    }

    /// See [`Core::delete_records`].
    pub async fn delete_records(
        &self,
        caller: &Caller,
        partition: (&TopicRef<'_>, PartitionIndex),
        before: Offset,
    ) -> Result<Offset, ErrorCode> {
        self.core.delete_records(caller, partition, before).await
    }

    /// See [`Core::init_producer_id`].
    pub async fn init_producer_id(&self) -> Result<(ProducerId, ProducerEpoch), ErrorCode> {
        self.core.init_producer_id().await
    }

    /// See [`Core::produce`].
    pub async fn produce(
        &self,
        caller: &Caller,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        self.core.produce(caller, topic, index, batch, acks).await
    }

    /// See [`Core::produce_in`].
    pub async fn produce_in(
        &self,
        caller: &Caller,
        verified: Option<&Verified>,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        self.core
            .produce_in(caller, verified, topic, index, batch, acks)
            .await
    }

    /// See [`Core::alter_configs`].
    pub async fn alter_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        ops: Vec<(String, AlterOp, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.core
            .alter_configs(caller, resource, ops, validate_only)
            .await
    }

    /// See [`Core::replace_configs`].
    pub async fn replace_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        configs: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.core
            .replace_configs(caller, resource, configs, validate_only)
            .await
    }

    /// See [`Core::describe_configs`].
    pub fn describe_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        keys: Option<&[String]>,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        self.core.describe_configs(caller, resource, keys)
    }

    /// See [`Core::create_partitions`].
    pub async fn create_partitions(
        &self,
        caller: &Caller,
        requests: Vec<NewPartitionsRequest>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<(), TopicError>> {
        self.core
            .create_partitions(caller, requests, validate_only, quota)
            .await
    }

    /// See [`Core::create_topics`].
    pub async fn create_topics(
        &self,
        caller: &Caller,
        requests: Vec<NewTopicRequest>,
        validate_only: bool,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        self.core
            .create_topics(caller, requests, validate_only)
            .await
    }

    /// See [`Core::create_topics_within`].
    pub async fn create_topics_within(
        &self,
        caller: &Caller,
        requests: Vec<NewTopicRequest>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        self.core
            .create_topics_within(caller, requests, validate_only, quota)
            .await
    }

    /// See [`Core::auto_create_topics`].
    pub async fn auto_create_topics(
        &self,
        caller: &Caller,
        names: &[String],
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.core.auto_create_topics(caller, names).await
    }

    /// See [`Core::delete_topics`].
    pub async fn delete_topics(
        &self,
        caller: &Caller,
        topics: Vec<Result<TopicRef<'_>, TopicError>>,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.core.delete_topics(caller, topics, quota).await
    }

    /// See [`Transactions::verify_transaction`].
    pub async fn verify_transaction(
        &self,
        transaction: TransactionRef<'_>,
        targets: &[(TopicRef<'_>, PartitionIndex)],
    ) -> Verified {
        self.transactions
            .verify_transaction(transaction, targets)
            .await
    }

    /// See [`Transactions::commit_offsets_in`].
    pub async fn commit_offsets_in(
        &self,
        caller: &Caller,
        transaction: TransactionRef<'_>,
        request: CommitRequest,
    ) -> Vec<CommitTopicAnswer> {
        self.transactions
            .commit_offsets_in(caller, transaction, request)
            .await
    }
}
