//! The methods of [`KafkaBroker`] that delegate to the core or to a coordinator.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_core::partition::maintenance::disk_share;
use mainstem_record::{
    BrokerId, LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId,
};

use crate::*;

/// Defines methods that call the method of [`Core`] with the same name.
macro_rules! delegate {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $out:ty;)+) => {$(
        #[doc = concat!("See [`Core::", stringify!($name), "`].")]
        #[inline]
        pub fn $name(&self, $($arg: $type),*) -> $out {
            self.core.$name($($arg),*)
        }
    )+};
    ($(async fn $name:ident($($arg:ident: $type:ty),*) -> $out:ty;)+) => {$(
        #[doc = concat!("See [`Core::", stringify!($name), "`].")]
        pub async fn $name(&self, $($arg: $type),*) -> $out {
            self.core.$name($($arg),*).await
        }
    )+};
}

// === impl KafkaBroker ===

impl KafkaBroker {
    delegate! {
        fn allows_unsecured(operation: Operation, resource: Resource<'_>) -> bool;
        fn image() -> Arc<Image>;
        fn node_id() -> BrokerId;
        fn is_gateway() -> bool;
        fn has_lost_controller() -> bool;
        fn is_isolated() -> bool;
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
    }

    delegate! {
        async fn newest_image() -> Result<Arc<Image>, TopicError>;
        async fn has_current_metadata() -> bool;
        async fn elect_leaders(
            election: Election,
            partitions: &[PartitionId],
            give_up: impl Future<Output = ()>
        ) -> Result<BTreeMap<PartitionId, Result<(), TopicError>>, TopicError>;
        async fn leader_end(id: PartitionId) -> Result<Offset, ErrorCode>;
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
    }

    /// Returns the topic in the current image, or Kafka's code for an unknown name or id.
    #[inline]
    pub fn find_topic(&self, topic: &TopicRef<'_>) -> Result<Arc<Topic>, ErrorCode> {
        self.core.find_topic(&self.core.image(), topic)
    }

    /// Returns a count that grows whenever a partition becomes readable on this node.
    #[inline]
    pub fn opened_partitions_count(&self) -> u64 {
        *self.core.opened_partitions().borrow()
    }

    /// Adds records that are sent to a client to the traffic of `topic`.
    #[inline]
    pub fn count_sent(&self, topic: TopicId, records: u64, bytes: u64) {
        self.core.traffic.sent(topic, records, bytes);
    }

    /// Returns a gateway's tunnels to the brokers. Each tunnel is opened on first use.
    pub fn tunnels(&self) -> Tunnels {
        Tunnels::new(self.core.clone(), self.security.is_some())
    }

    /// Starts accepting the channels of gateways.
    pub fn serve_tunnels(&self, accept: Acceptor) {
        self.core.serve_tunnels(self.security.is_some(), accept);
    }

    /// Resolves the topic that a Produce names by id. An unknown id is looked up again in the
    /// newest metadata, so that a later batch cannot overtake a rejected first batch.
    pub async fn topic_to_produce(&self, id: TopicId) -> Result<Arc<Topic>, ErrorCode> {
        let topic = TopicRef::Id(id);
        self.core.topic_to_produce(&topic, PartitionIndex(0)).await
    }

    /// See [`Core::unregister`].
    pub async fn unregister(&self, caller: &Caller, id: BrokerId) -> Result<(), TopicError> {
        let permit = self.core.rights(caller).cluster(op::Alter)?;
        self.core.unregister(permit, id).await
    }

    /// Serves `OffsetFetch`: like [`Groups::fetch_offsets`], but with [`Core::moved_commits`].
    pub async fn fetch_shown_offsets(
        &self,
        caller: &Caller,
        group: &str,
        member: Option<(&str, i32)>,
        topics: Option<Vec<(String, Vec<PartitionIndex>)>>,
        require_stable: bool,
    ) -> Result<Vec<OffsetTopic>, ErrorCode> {
        let groups = self.groups();
        let fetched = groups.fetch_offsets(caller, group, member, topics, require_stable);
        let mut topics = fetched.await?;

        let image = self.core.image();
        let mut commits = Vec::new();
        for OffsetTopic { name, partitions } in &mut topics {
            let Some(topic) = image.topic(name).map(|topic| topic.id) else {
                continue;
            };
            for partition in partitions {
                if partition.offset >= Offset::ZERO {
                    let index = partition.index;
                    commits.push((PartitionId { topic, index }, partition));
                }
            }
        }

        let offsets = commits.iter().map(|(id, commit)| (*id, commit.offset));
        let moving = self.core.moved_commits(offsets.collect());
        let moved = moving.await;
        for (id, commit) in commits {
            if let Some(offset) = moved.get(&id) {
                // The epoch belongs to the committed offset, and could fail a client's validation.
                commit.leader_epoch = LeaderEpoch::NONE;
                commit.offset = *offset;
            }
        }

        Ok(topics)
    }

    /// See [`Core::alter_configs`].
    pub async fn alter_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        ops: Vec<(String, AlterOp, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        let permit = self
            .core
            .rights(caller)
            .configs(op::AlterConfigs, resource)?;
        self.core.alter_configs(permit, ops, validate_only).await
    }

    /// See [`Core::replace_configs`].
    pub async fn replace_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        configs: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        let permit = self
            .core
            .rights(caller)
            .configs(op::AlterConfigs, resource)?;
        self.core
            .replace_configs(permit, configs, validate_only)
            .await
    }

    /// See [`Core::describe_configs`] and [`disk_share::show_in_configs`].
    pub fn describe_configs(
        &self,
        caller: &Caller,
        resource: &ConfigResource,
        keys: Option<&[String]>,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        let permit = self
            .core
            .rights(caller)
            .configs(op::DescribeConfigs, resource)?;
        let mut entries = self.core.describe_configs(permit, keys)?;
        if let ConfigResource::Topic(name) = resource
            && let Some(topic) = self.core.image().topic(name)
        {
            disk_share::show_in_configs(&self.core, topic, &mut entries);
        }
        Ok(entries)
    }

    /// See [`Core::create_partitions`].
    pub async fn create_partitions(
        &self,
        caller: &Caller,
        requests: Vec<NewPartitionsRequest>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<(), TopicError>> {
        let check = |request| self.core.rights(caller).topic(op::Alter, request);
        let requests = requests.into_iter().map(check).collect();
        self.core
            .create_partitions(requests, validate_only, quota)
            .await
    }

    /// As [`KafkaBroker::create_topics_within`], without a quota.
    pub async fn create_topics(
        &self,
        caller: &Caller,
        requests: Vec<NewTopicRequest>,
        validate_only: bool,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        self.create_topics_within(caller, requests, validate_only, &())
            .await
    }

    /// See [`Core::create_topics`].
    pub async fn create_topics_within(
        &self,
        caller: &Caller,
        requests: Vec<NewTopicRequest>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        let check = |request| self.core.rights(caller).topic(op::CreateTopic, request);
        let requests = requests.into_iter().map(check).collect();
        self.core
            .create_topics(requests, validate_only, quota)
            .await
    }

    /// See [`Core::auto_create_topics`].
    pub async fn auto_create_topics(
        &self,
        caller: &Caller,
        names: &[String],
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        let check = |name| self.core.rights(caller).topic(op::CreateTopic, name);
        let names = names.iter().map(String::as_str).map(check).collect();
        self.core.auto_create_topics(names).await
    }

    /// See [`Core::delete_topics`].
    pub async fn delete_topics(
        &self,
        caller: &Caller,
        topics: Vec<Result<TopicRef<'_>, TopicError>>,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        let check = |topic| Ok(self.core.rights(caller).topic(op::DeleteTopic, topic)?);
        let topics = topics
            .into_iter()
            .map(|topic| topic.and_then(check))
            .collect();
        self.core.delete_topics(topics, quota).await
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
