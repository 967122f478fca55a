//! The released methods of [`Core`], through which the broker's other crates reach the parts.
//!
//! Each method is one call of the part that owns the state. The part's method of the same name has
//! the full contract.

use std::{
    collections::BTreeMap,
    ops::Range,
    str::FromStr,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_config::TopicConfig;
use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Ends, Partition, Read, ReadError, VerificationGuard};
use mainstem_metadata::{Image, RestoredTopic, Topic, security::Operation};
use mainstem_record::{
    BrokerId, LeaderEpoch, Member, Offset, PartitionId, PartitionIndex, PartitionName,
    ProducerEpoch, ProducerId, SegmentId, TimestampMs, TopicId,
};
use mainstem_replication::NotLed;
use tokio::sync::watch;

use super::{Core, PartitionChanges, StoredSizes};
use crate::{
    Acceptor, Acks, AlterOp, BrokerEndpoint, Caller, ClusterInfo, ConfigEntry, ConfigResource,
    CreatedTopic, DrainStatus, Election, ErrorCode, FetchPartition, FoundOffset, GatewayView,
    Isolation, LeaderHint, LogDir, MutationQuota, NewPartitionsRequest, NewTopicRequest,
    OffsetQuery, Placement, ProduceError, ProduceTicket, Quorum, TopicError, TopicRef,
    TransactionRef, Verified,
    rights::{Checked, Cluster, Permit, Resource, Rights, op},
    routing::{Access, Appender, Leader, Omitted, PartitionAccess, Reader},
    schemas::CompiledSchema,
    tier::{Tier, upload::LocalReader},
    topics::{History, NewTopic},
};

// === LocalNode ===

impl Core {
    /// Returns a broker's endpoint for `listener`.
    pub fn endpoint(&self, listener: &str, id: BrokerId) -> Option<BrokerEndpoint> {
        self.node.endpoint(listener, id)
    }

    /// Returns the gateways that clients of `listener` may be sent to, ordered by id.
    pub fn live_gateways(&self, listener: &str) -> Vec<BrokerEndpoint> {
        self.node.live_gateways(listener)
    }

    /// Describes the cluster for the clients of `listener`.
    pub fn cluster(&self, listener: &str) -> ClusterInfo {
        self.node.cluster(listener)
    }

    /// Returns a partition's leader and leader epoch, or `None` if there is no such partition.
    pub fn leader_hint(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<LeaderHint> {
        self.node.leader_hint(topic, index)
    }

    /// This broker's id and incarnation.
    pub fn me(&self) -> Member {
        self.node.me()
    }

    /// Waits up to `limit` for this node's image to reach `version`.
    pub async fn has_applied(&self, version: u64, limit: Duration) -> bool {
        self.node.has_applied(version, limit).await
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.node.image()
    }

    /// Returns a partition's name for messages.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.node.partition_name(id)
    }

    /// Whether this node is a gateway.
    pub fn is_gateway(&self) -> bool {
        self.node.is_gateway()
    }

    /// This node's id.
    pub fn node_id(&self) -> BrokerId {
        self.node.node_id()
    }

    /// Spawns a task that [`Core::close`] waits for.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.node.spawn(name, future)
    }

    /// Runs a change to completion even if the caller is cancelled, because a change of the
    /// metadata must also reach the log.
    pub async fn to_the_end<T: Send + 'static>(
        &self,
        name: &'static str,
        change: impl Future<Output = Result<T, TopicError>> + Send + 'static,
    ) -> Result<T, TopicError> {
        self.node.to_the_end(name, change).await
    }

    /// Returns the effective value of one of `RUN_TIME_KEYS` at this node.
    pub fn in_force<T: FromStr>(&self, name: &str, configured: T) -> T {
        self.node.in_force(name, configured)
    }
}

// === Authorization ===

impl Core {
    /// Returns the rights of `caller`.
    #[inline]
    pub fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.authorization.rights(caller)
    }

    /// Whether an operation is allowed without security.
    pub fn allows_unsecured(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.authorization.allows_unsecured(operation, resource)
    }
}

// === Partitions ===

impl Core {
    /// Returns a partition that this node leads and has open.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        self.partitions.led(id)
    }

    /// Whether this node leads the partition, according to the newest image.
    pub fn leads(&self, id: PartitionId) -> bool {
        self.partitions.leads(id)
    }

    /// Like [`Core::led`], but fails with the error code for a client.
    pub fn partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        self.partitions.partition(id)
    }

    /// Like [`Core::partition`], but rejects a failed partition, on which appends would wait.
    pub fn writable_partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        self.partitions.writable_partition(id)
    }

    /// Looks up the topic of a produce request.
    pub async fn topic_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Result<Arc<Topic>, ErrorCode> {
        self.partitions.topic_to_produce(topic, index).await
    }

    /// Returns the partitions that this node leads, ordered by id.
    pub fn led_partitions(&self) -> Vec<Partition> {
        self.partitions.led_partitions()
    }

    /// Returns the number of the partition's in-sync replicas, and the number that the high
    /// watermark needs.
    pub fn in_sync(&self, id: PartitionId) -> (usize, usize) {
        self.partitions.in_sync(id)
    }

    /// Returns the number of replicas of a partition's open segment.
    pub fn replica_count(&self, id: PartitionId) -> usize {
        self.partitions.replica_count(id)
    }

    /// Returns a channel that changes whenever this node gains or loses a leadership.
    pub fn led_changes(&self) -> watch::Receiver<u64> {
        self.partitions.led_changes()
    }

    /// Returns a topic's enforced configs: the topic's overrides applied to the broker's defaults.
    #[inline]
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.partitions.topic_config(topic)
    }

    /// Returns the configs that DescribeConfigs reports for a topic with these overrides.
    pub fn resolve_topic_config(
        &self,
        overrides: &BTreeMap<String, String>,
        is_internal: bool,
    ) -> TopicConfig {
        self.partitions.resolve_topic_config(overrides, is_internal)
    }

    /// Seals the active segment of a partition and opens the next one.
    pub async fn roll(&self, id: PartitionId, segment: SegmentId) -> Result<(), ErrorCode> {
        self.partitions.roll(id, segment).await
    }

    /// Whether `id` is a partition of an internal topic that could not be replayed.
    pub fn is_broken(&self, id: PartitionId) -> bool {
        self.partitions.is_broken(id)
    }

    /// Returns the totals over the open partitions. Measures only the partitions that have changed.
    pub fn stored_sizes(&self) -> StoredSizes {
        self.partitions.stored_sizes()
    }

    /// Creates a change feed for a task that runs as long as the node does.
    pub fn partition_changes(&self) -> PartitionChanges {
        self.partitions.partition_changes()
    }
}

// === ClusterAdmin ===

impl Core {
    /// Serves `UnregisterBroker`: removes a broker that is permanently gone.
    pub async fn unregister(
        &self,
        permit: Permit<op::Alter, Cluster>,
        id: BrokerId,
    ) -> Result<(), TopicError> {
        self.cluster_admin.unregister(permit, id).await
    }

    /// Whether an operator has started a drain of this node.
    pub fn is_decommissioning(&self) -> bool {
        self.cluster_admin.is_decommissioning()
    }

    /// Records how many MQTT clients this node has, for the progress of a drain.
    pub fn set_mqtt_clients(&self, count: u64) {
        self.cluster_admin.set_mqtt_clients(count)
    }

    /// Waits until an operator has removed this node.
    pub async fn removed(&self) {
        self.cluster_admin.removed().await
    }

    /// Starts or cancels the drain of a broker.
    pub fn set_draining(
        &self,
        broker: BrokerId,
        on: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        self.cluster_admin.set_draining(broker, on)
    }

    /// Returns the progress of a node's drain.
    pub fn drain_status(&self, node: BrokerId) -> BoxFuture<'_, Result<DrainStatus, TopicError>> {
        self.cluster_admin.drain_status(node)
    }

    /// Checks the preconditions of [`Core::remove_node`], except that the node is drained.
    pub fn check_removal(&self, node: BrokerId) -> BoxFuture<'_, Result<Member, TopicError>> {
        self.cluster_admin.check_removal(node)
    }

    /// Removes a drained or offline node from the metadata and from the quorum.
    pub fn remove_node(
        &self,
        node: BrokerId,
        force: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        self.cluster_admin.remove_node(node, force)
    }

    /// Returns the address that MQTT clients of `listener` should connect to instead of this node.
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        self.cluster_admin.server_reference(listener, turn)
    }

    /// Waits until this node's image holds all committed metadata, and returns the image.
    pub async fn newest_image(self: &Arc<Self>) -> Result<Arc<Image>, TopicError> {
        self.cluster_admin.newest_image().await
    }

    /// Like [`Self::newest_image`], but shares the round trip with other callers, and returns false
    /// after two seconds. A client may be told that an offset or an epoch does not exist only after
    /// this check, because a replaced leader does not know those of its successor.
    pub fn has_current_metadata(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.node.has_current_metadata())
    }

    /// Elects leaders, and waits for the results until `give_up` completes.
    pub async fn elect_leaders(
        self: &Arc<Self>,
        election: Election,
        partitions: &[PartitionId],
        give_up: impl Future<Output = ()>,
    ) -> Result<BTreeMap<PartitionId, Result<(), TopicError>>, TopicError> {
        self.cluster_admin
            .elect_leaders(election, partitions, give_up)
            .await
    }

    /// Describes the data directory (`DescribeLogDirs`).
    pub async fn log_dir(&self) -> LogDir {
        self.cluster_admin.log_dir().await
    }

    /// Asks the metadata leader for the state of the quorum (`DescribeQuorum`).
    pub fn quorum(&self) -> BoxFuture<'_, Result<Quorum, TopicError>> {
        self.cluster_admin.quorum()
    }

    /// Starts a reassignment of each partition to the given replicas.
    pub fn reassign(
        &self,
        targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>,
    ) -> BoxFuture<'_, Result<Vec<Result<(), TopicError>>, TopicError>> {
        self.cluster_admin.reassign(targets)
    }
}

// === ConfigAdmin ===

impl Core {
    /// Changes some configs of a resource and leaves the others.
    pub async fn alter_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        ops: Vec<(String, AlterOp, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.config_admin
            .alter_configs(permit, ops, validate_only)
            .await
    }

    /// Replaces all configs of a resource.
    pub async fn replace_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        configs: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.config_admin
            .replace_configs(permit, configs, validate_only)
            .await
    }

    /// Describes all configs of a resource, or only the existing configs among `keys`.
    pub fn describe_configs(
        &self,
        permit: Permit<op::DescribeConfigs, &ConfigResource>,
        keys: Option<&[String]>,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        self.config_admin.describe_configs(permit, keys)
    }

    /// Whether `mqtt.presence.enable` is in force at this node.
    pub fn wants_presence(&self) -> bool {
        self.config_admin.wants_presence()
    }
}

// === TopicAdmin ===

impl Core {
    /// Returns the topic with the name of `new`, and creates the topic if necessary.
    pub fn ensure_topic(
        self: &Arc<Self>,
        new: NewTopic,
    ) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        self.topic_admin.ensure_topic(self.clone(), new)
    }

    /// Grows each topic independently, for as long as `quota` allows.
    pub async fn create_partitions(
        self: &Arc<Self>,
        requests: Vec<Checked<op::Alter, NewPartitionsRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<(), TopicError>> {
        self.topic_admin
            .create_partitions(self.clone(), requests, validate_only, quota)
            .await
    }

    /// Rejects `added` more partitions if the cluster would exceed `mainstem.partitions.max`.
    pub fn check_cluster_partitions(&self, image: &Image, added: usize) -> Result<(), TopicError> {
        self.topic_admin.check_cluster_partitions(image, added)
    }

    /// Looks up a topic in `image`, or returns Kafka's error code for an unknown name or id.
    pub fn find_topic(&self, image: &Image, topic: &TopicRef<'_>) -> Result<Arc<Topic>, ErrorCode> {
        topic.resolve(image)
    }

    /// Creates each topic independently, for as long as `quota` allows.
    pub async fn create_topics(
        self: &Arc<Self>,
        requests: Vec<Checked<op::CreateTopic, NewTopicRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<CreatedTopic, TopicError>> {
        self.topic_admin
            .create_topics(self.clone(), requests, validate_only, quota)
            .await
    }

    /// Creates the topics whose metadata a client has requested (`auto.create.topics.enable`).
    pub async fn auto_create_topics(
        self: &Arc<Self>,
        names: Vec<Checked<op::CreateTopic, &str>>,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.topic_admin
            .auto_create_topics(self.clone(), names)
            .await
    }

    /// Deletes each topic and all records independently, for as long as `quota` allows.
    pub async fn delete_topics(
        self: &Arc<Self>,
        topics: Vec<Result<Permit<op::DeleteTopic, TopicRef<'_>>, TopicError>>,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<Arc<Topic>, TopicError>> {
        self.topic_admin
            .delete_topics(self.clone(), topics, quota)
            .await
    }

    /// Creates `topic` with a partition for each of `histories`.
    pub fn restore_topic(
        self: &Arc<Self>,
        topic: RestoredTopic,
        histories: Vec<History>,
    ) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        self.topic_admin
            .restore_topic(self.clone(), topic, histories)
    }
}

// === Tiering ===

impl Core {
    /// Returns the tiered storage, or `None` if tiered storage is disabled.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tiering.tier()
    }

    /// Whether a read from `from` on is expected to go to the store, and so may have to wait.
    pub fn needs_store(&self, id: PartitionId, from: Offset) -> bool {
        self.tiering.needs_store(id, from)
    }
}

// === Maintenance ===

impl Core {
    /// Keeps compaction away from the records that `reader` has not read yet.
    pub fn hold_compaction_for(&self, reader: Weak<dyn LocalReader>) {
        self.maintenance.hold_compaction_for(reader)
    }

    /// Makes retention, compaction, the disk share and DeleteRecords wait for `reader`.
    pub fn hold_deletion_for(&self, reader: Weak<dyn LocalReader>) {
        self.partitions.deletion_hold.serve(reader);
    }

    /// Names the records that stay even if a full disk overrides [`Core::hold_deletion_for`].
    pub fn hold_deletion_on_full_disk_for(&self, reader: Weak<dyn LocalReader>) {
        self.partitions.full_disk_hold.serve(reader);
    }
}

// === Routing ===

impl Core {
    /// Returns the access to partitions of other nodes, or `None` in a cluster that accepts no
    /// other nodes.
    #[inline]
    pub fn access(&self) -> Option<&Access> {
        self.routing.access()
    }

    /// Returns a channel that changes whenever a partition has become readable.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.routing.opened_partitions()
    }

    /// Returns the offsets that may hold the QoS 2 publishes from `since` on whose identities the
    /// partition has evicted.
    pub fn evicted_qos2(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Range<Offset>>> {
        self.routing.evicted_qos2(id, since)
    }

    /// Returns the current leader of a partition.
    pub fn leader(&self, id: PartitionId) -> Leader {
        self.routing.leader(id)
    }

    /// Returns the destination of appends that are retried until stored.
    pub fn queued_writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        self.routing.queued_writer(id)
    }

    /// Waits up to `limit` until the appends that this node is forwarding to non-internal topics
    /// are answered.
    pub async fn drain_forwarded(&self, only: Option<&[TopicId]>, limit: Duration) {
        self.routing.drain_forwarded(only, limit).await
    }

    /// Whether every node can decode a forwarded `Append::Burst`.
    pub fn forwards_bursts(&self) -> bool {
        self.routing.forwards_bursts()
    }

    /// Returns a reader for a partition of this or another node.
    pub fn reader(self: &Arc<Self>, id: PartitionId) -> Result<Reader, ErrorCode> {
        self.routing.reader(id)
    }

    /// Asks the leaders of partitions without a local replica for the records that an MQTT filter
    /// matches.
    pub fn add_tail_filter(&self, filter: &str) {
        self.routing.add_tail_filter(filter);
    }

    /// Reverts one [`Core::add_tail_filter`].
    pub fn remove_tail_filter(&self, filter: &str) {
        self.routing.remove_tail_filter(filter);
    }

    /// Whether no filter of [`Core::add_tail_filter`] matches a record that a partial chunk lacks.
    pub fn wants_none_of(&self, id: PartitionId, omitted: &Omitted) -> bool {
        self.routing.wants_none_of(id, omitted)
    }

    /// Returns the topics in which [`Core::reader`] has found an unopened partition since the last
    /// call. Only one caller may use this function.
    pub fn take_awaited_topics(&self) -> std::collections::BTreeSet<mainstem_record::TopicId> {
        self.routing.take_awaited_topics()
    }

    /// Like [`Core::reader`], but waits a few seconds for the leader's first answer.
    pub fn reader_when_open(
        self: &Arc<Self>,
        id: PartitionId,
    ) -> BoxFuture<'_, Result<Reader, ErrorCode>> {
        self.routing.reader_when_open(id)
    }

    /// Whether the local replica can serve all reads of the partition: this node is a replica of
    /// the open segment, and the log is open.
    pub fn reads_here(&self, id: PartitionId) -> bool {
        self.routing.reads_here(id)
    }

    /// Returns the leader's current committed end.
    pub async fn leader_end(&self, id: PartitionId) -> Result<Offset, ErrorCode> {
        self.routing.leader_end(id).await
    }

    /// Returns the offset of the first record with a timestamp of `at_least` or later, or the
    /// committed end if there is none.
    pub fn offset_at(
        self: &Arc<Self>,
        id: PartitionId,
        at_least: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.routing.offset_at(id, at_least)
    }

    /// Like [`Core::offset_at`], but always asks the leader.
    pub fn leader_offset_at(
        &self,
        id: PartitionId,
        at_least: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.routing.leader_offset_at(id, at_least)
    }

    /// Returns the leader's current end offsets.
    pub fn leader_ends(&self, id: PartitionId) -> BoxFuture<'_, Result<Ends, ErrorCode>> {
        self.routing.leader_ends(id)
    }

    /// Reads a local replica at an isolation level, and gets missing records from other sources.
    pub async fn read_replica_isolated(
        &self,
        here: &Partition,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        self.routing
            .read_replica_isolated(here, read, isolation)
            .await
    }

    /// Installs `appender` for the forwarded appends of this node and of other nodes, and starts
    /// serving them.
    pub fn serve_appends(self: &Arc<Self>, appender: Weak<dyn Appender>) {
        self.routing.serve_appends(appender)
    }

    /// Times the forwarding of quiet clients' publishes by the passes of `pacer`. Only the first
    /// call has an effect.
    pub fn pace_forwarding(&self, pacer: &mainstem_env::Pacer) {
        self.routing.rounds.follow(pacer);
    }
}

// === Gateway ===

impl Core {
    /// Accepts the channels of gateways from now on.
    pub fn serve_tunnels(&self, has_security: bool, accept: Acceptor) {
        self.gateway.serve_tunnels(has_security, accept)
    }

    /// Returns the view for clients of `listener`, or `None` if this node is not a gateway.
    pub fn gateway_view(&self, listener: &str) -> Option<GatewayView> {
        self.gateway.gateway_view(listener)
    }

    /// Returns a partition's id and leader, or `None` if the image has no such partition.
    pub fn placement(&self, topic: &TopicRef<'_>, index: PartitionIndex) -> Option<Placement> {
        self.gateway.placement(topic, index)
    }

    /// Like [`Core::placement`], but looks up an unknown partition in the newest metadata.
    pub async fn placement_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Option<Placement> {
        self.gateway.placement_to_produce(topic, index).await
    }

    /// The brokers that may coordinate groups and transactions.
    pub fn unfenced_brokers(&self) -> Vec<BrokerId> {
        self.gateway.unfenced_brokers()
    }
}

// === ProducePath ===

impl Core {
    /// Allocates a producer id that has never been used in the cluster.
    pub async fn new_producer_id(&self) -> Result<ProducerId, ErrorCode> {
        self.produce_path.new_producer_id().await
    }

    /// Serves `InitProducerId` for an idempotent producer, which always gets a new id, as in Kafka.
    pub async fn init_producer_id(
        self: &Arc<Self>,
    ) -> Result<(ProducerId, ProducerEpoch), ErrorCode> {
        self.produce_path.init_producer_id().await
    }

    /// Appends one batch.
    pub async fn produce(
        self: &Arc<Self>,
        verified: Option<&Verified>,
        topic: Permit<op::Write, TopicRef<'_>>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        self.produce_path
            .produce(verified, topic, index, batch, acks)
            .await
    }

    /// Validates a batch in Kafka's order: size, format and checksum, attributes that a producer
    /// must not set, every record, timestamps, and keys.
    pub async fn checked_batch(
        &self,
        batch: Bytes,
        config: &TopicConfig,
    ) -> Result<Bytes, ProduceError> {
        let (batch, _) = self.produce_path.checked_batch(batch, config).await?;
        Ok(batch)
    }

    /// Returns the schema of a topic, if it has one.
    pub fn compiled_schema(&self, topic: TopicId) -> Option<Arc<CompiledSchema>> {
        self.schemas.get(&self.image(), topic)
    }

    /// Returns the rule that marks producers' records in a topic, or `None` if the topic is not
    /// framed.
    pub fn framing(&self, topic: mainstem_record::TopicId) -> Option<crate::Framing> {
        self.produce_path.framing(topic)
    }

    /// Starts verifying that `targets` are in the transaction.
    pub async fn begin_verification(
        self: &Arc<Self>,
        transaction: TransactionRef<'_>,
        targets: &[(TopicRef<'_>, PartitionIndex)],
    ) -> (Verified, Vec<(PartitionId, VerificationGuard)>) {
        self.produce_path
            .begin_verification(transaction, targets)
            .await
    }
}

// === FetchPath ===

impl Core {
    /// Returns a partition for reading.
    pub fn fetch_partition(
        self: &Arc<Self>,
        topic: Permit<op::Read, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        self.fetch_path
            .fetch_partition(topic, index, current_leader_epoch, isolation)
    }

    /// Returns this node's replica of a followed partition, if a consumer in `rack` may read the
    /// replica from the offset `from`.
    pub fn fetch_follower(
        self: &Arc<Self>,
        (topic, index): (&TopicRef<'_>, PartitionIndex),
        (current_leader_epoch, isolation): (LeaderEpoch, Isolation),
        (rack, from): (&str, Offset),
    ) -> Option<FetchPartition> {
        self.fetch_path
            .fetch_follower(topic, index, current_leader_epoch, isolation, rack, from)
    }

    /// Serves `ListOffsets` for one partition.
    pub async fn list_offset(
        self: &Arc<Self>,
        (topic, index): (Permit<op::Describe, TopicRef<'_>>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        query: OffsetQuery,
    ) -> Result<FoundOffset, ErrorCode> {
        self.fetch_path
            .list_offset(topic, index, current_leader_epoch, isolation, query)
            .await
    }

    /// Returns the offsets that `OffsetFetch` reports in place of those `commits` that lie in a gap
    /// outside the partition's shown offsets. Waits a second at most.
    pub fn moved_commits(
        &self,
        commits: Vec<(PartitionId, Offset)>,
    ) -> BoxFuture<'_, BTreeMap<PartitionId, Offset>> {
        Box::pin(self.fetch_path.moved_commits(commits))
    }

    /// Serves `OffsetForLeaderEpoch` from this node's image. See [`Self::has_current_metadata`].
    pub fn epoch_end(
        &self,
        (topic, index): (Permit<op::DescribeEpochs, TopicRef<'_>>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<(LeaderEpoch, Offset), ErrorCode> {
        self.fetch_path
            .epoch_end(topic, index, current_leader_epoch, asked)
    }

    /// Serves `DeleteRecords`.
    pub async fn delete_records(
        self: &Arc<Self>,
        (topic, index): (Permit<op::Delete, TopicRef<'_>>, PartitionIndex),
        before: Offset,
    ) -> Result<Offset, ErrorCode> {
        self.fetch_path.delete_records(topic, index, before).await
    }
}

// === Replication ===

impl Core {
    /// Waits until the cluster has expelled this process. See `Metadata::expelled`.
    pub async fn expelled(&self) -> mainstem_metadata::MetadataError {
        self.metadata.expelled(self.replication.me()).await
    }

    /// Records that all data is synced, so that the next start can trust the log. Call this after
    /// [`Core::close`], and only if the log has closed without an error.
    pub async fn note_clean_stop(&self) {
        self.replication.note_clean_stop().await;
    }

    /// Durably records a failed sync of the log, if there was one, so that the next start does not
    /// trust the log.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), mainstem_metadata::MetadataError> {
        self.replication.note_disk_failure().await
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.replication.has_lost_controller()
    }

    /// Whether this node is fenced, or may have been fenced unknowingly.
    pub fn may_be_fenced(&self) -> bool {
        self.replication.may_be_fenced()
    }

    /// Whether this node is cut off from the cluster. That is the case if the node reaches neither
    /// a controller nor any other node, and leads no partition that can commit alone. It is also
    /// the case if a stalled or failed disk keeps the node from following the metadata.
    pub fn is_isolated(&self) -> bool {
        self.replication.is_isolated()
    }
}
