//! The methods of [`KafkaBroker`] that delegate to the core or to a coordinator.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_core::partition::maintenance::disk_share;
use mainstem_record::{
    BrokerId, LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, TopicId,
};

use crate::*;

/// Defines methods that call the method of the same name on a part of [`Core`].
macro_rules! delegate {
    ($(fn $part:ident.$name:ident($($arg:ident: $type:ty),*) -> $out:ty;)+) => {$(
        #[doc = concat!("See the method of [`Core::", stringify!($part), "`].")]
        #[inline]
        pub fn $name(&self, $($arg: $type),*) -> $out {
            self.core.$part.$name($($arg),*)
        }
    )+};
    ($(async fn $part:ident.$name:ident($($arg:ident: $type:ty),*) -> $out:ty;)+) => {$(
        #[doc = concat!("See the method of [`Core::", stringify!($part), "`].")]
        pub async fn $name(&self, $($arg: $type),*) -> $out {
            self.core.$part.$name($($arg),*).await
        }
    )+};
}

// === impl KafkaBroker ===

impl KafkaBroker {
    delegate! {
        fn authorization.allows_unsecured(operation: Operation, resource: Resource<'_>) -> bool;
        fn node.is_gateway() -> bool;
        fn replication.has_lost_controller() -> bool;
        fn replication.is_isolated() -> bool;
        fn node.endpoint(listener: &str, id: BrokerId) -> Option<BrokerEndpoint>;
        fn node.live_gateways(listener: &str) -> Vec<BrokerEndpoint>;
        fn node.cluster(listener: &str) -> ClusterInfo;
        fn node.leader_hint(topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint>;
        fn gateway.gateway_view(listener: &str) -> Option<GatewayView>;
        fn gateway.placement(topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement>;
        fn gateway.unfenced_brokers() -> Vec<BrokerId>;
        fn fetch_path.fetch_follower(
            topic: &TopicRef<'_>,
            index: PartitionIndex,
            current_leader_epoch: LeaderEpoch,
            isolation: Isolation,
            rack: &str,
            from: Offset
        ) -> Option<FetchPartition>;
    }

    delegate! {
        async fn cluster_admin.newest_image() -> Result<Arc<Image>, TopicError>;
        async fn cluster_admin.elect_leaders(
            election: Election,
            partitions: &[PartitionId],
            give_up: impl Future<Output = ()>
        ) -> BTreeMap<PartitionId, Result<(), TopicError>>;
        async fn routing.leader_end(id: PartitionId) -> Result<Offset, ErrorCode>;
        async fn cluster_admin.log_dir() -> LogDir;
        async fn cluster_admin.quorum() -> Result<Quorum, TopicError>;
        async fn cluster_admin.reassign(
            targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>
        ) -> Result<Vec<Result<(), TopicError>>, TopicError>;
        async fn gateway.placement_to_produce(
            topic: &TopicRef<'_>,
            index: PartitionIndex
        ) -> Option<Placement>;
        async fn produce_path.init_producer_id() -> Result<(ProducerId, ProducerEpoch), ErrorCode>;
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.core.image()
    }

    /// This node's id.
    #[inline]
    pub fn node_id(&self) -> BrokerId {
        self.core.node_id()
    }

    /// Like [`Self::newest_image`], but shares the round trip with other callers, and returns false
    /// after two seconds. A client may be told that an offset or an epoch does not exist only after
    /// this check, because a replaced leader does not know those of its successor.
    pub async fn has_current_metadata(&self) -> bool {
        Box::pin(self.core.node.has_current_metadata()).await
    }

    /// Returns the topic in the current image, or Kafka's code for an unknown name or id.
    #[inline]
    pub fn find_topic(&self, topic: &TopicRef<'_>) -> Result<Arc<Topic>, ErrorCode> {
        topic.resolve(&self.core.image())
    }

    /// Returns a count that grows whenever a partition becomes readable on this node.
    #[inline]
    pub fn opened_partitions_count(&self) -> u64 {
        *self.core.routing.opened_partitions().borrow()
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
        self.core
            .gateway
            .serve_tunnels(self.security.is_some(), accept);
    }

    /// Resolves the topic that a Produce names by id. An unknown id is looked up again in the
    /// newest metadata, so that a later batch cannot overtake a rejected first batch.
    pub async fn topic_to_produce(&self, id: TopicId) -> Result<Arc<Topic>, ErrorCode> {
        let topic = TopicRef::Id(id);
        self.core
            .partitions
            .topic_to_produce(&topic, PartitionIndex(0))
            .await
    }

    /// See `ClusterAdmin::unregister`.
    pub async fn unregister(&self, caller: &Caller, id: BrokerId) -> Result<(), TopicError> {
        let permit = self.core.rights(caller).cluster(op::Alter)?;
        self.core.cluster_admin.unregister(permit, id).await
    }

    /// Serves `OffsetFetch`: like [`Groups::fetch_offsets`], but with `FetchPath::moved_commits`.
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
        let moving = Box::pin(self.core.fetch_path.moved_commits(offsets.collect()));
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

    /// See `ConfigAdmin::alter_configs`.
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
        self.core
            .config_admin
            .alter_configs(permit, ops, validate_only)
            .await
    }

    /// See `ConfigAdmin::replace_configs`.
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
            .config_admin
            .replace_configs(permit, configs, validate_only)
            .await
    }

    /// See `ConfigAdmin::describe_configs` and [`disk_share::show_in_configs`].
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
        let mut entries = self.core.config_admin.describe_configs(permit, keys)?;
        if let ConfigResource::Topic(name) = resource
            && let Some(topic) = self.core.image().topic(name)
        {
            disk_share::show_in_configs(&self.core, topic, &mut entries);
        }
        Ok(entries)
    }

    /// See `TopicAdmin::create_partitions`.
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
            .topic_admin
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

    /// See `TopicAdmin::create_topics`.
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
            .topic_admin
            .create_topics(requests, validate_only, quota)
            .await
    }

    /// See `TopicAdmin::auto_create_topics`.
    pub async fn auto_create_topics(
        &self,
        caller: &Caller,
        names: &[String],
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        let check = |name| self.core.rights(caller).topic(op::CreateTopic, name);
        let names = names.iter().map(String::as_str).map(check).collect();
        self.core.topic_admin.auto_create_topics(names).await
    }

    /// See `TopicAdmin::delete_topics`.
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
        self.core.topic_admin.delete_topics(topics, quota).await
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
