//! Creates internal, compacted topics and appends to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_log::{Ack, Append, AppendError, AppendTicket, Partition};
use mainstem_metadata::{Topic, TopicOrigin};
use mainstem_record::{
    EncodedRecord, LeaderEpoch, PartitionId, PartitionIndex, PartitionName, TimestampMs, TopicId,
    partition_for_key,
};
use parking_lot::RwLock;

use crate::{
    cluster::brokers::live_brokers,
    core::{BrokerError, Core, leads_since},
    error_code::ErrorCode,
    routing::{AccessTicket, PartitionAccess},
    topics::{NewTopic, REPLICAS_USUAL, Replicas, TopicError},
};

/// The largest segment size of internal topics, in bytes (Kafka: 100 MiB). The cleaner rolls a
/// partition with less live state earlier.
const SEGMENT_BYTES: u64 = 32 << 20;

/// The time that the creation of an internal topic waits for the cluster's initial brokers.
const BROKERS_WAIT: Duration = Duration::from_secs(20);
/// The time that a start waits for a metadata leader.
const METADATA_WAIT: Duration = Duration::from_secs(60);
/// The pause between two attempts to create or find an internal topic.
const ENSURE_PAUSE: Duration = Duration::from_millis(100);

/// A record of an internal topic. A record without a value deletes the key.
#[derive(Debug, Clone)]
pub struct KeyValue {
    /// Compaction keeps the last record of each key.
    pub key: Bytes,
    /// `None` for a tombstone.
    pub value: Option<Bytes>,
}

/// A handle on one internal topic. Cheap to clone.
#[derive(Clone)]
pub struct InternalTopic {
    /// The node that has opened the topic.
    pub core: Arc<Core>,
    pub(super) name: &'static str,
    id: TopicId,
    partitions: i32,
    /// The partitions that could not be replayed. The state of every key in these partitions is
    /// unknown.
    pub(super) broken: Arc<RwLock<BTreeSet<PartitionIndex>>>,
}

// === impl InternalTopic ===

impl InternalTopic {
    /// Opens the topic. The first start creates the topic with `partitions` partitions, and that
    /// number never changes.
    pub async fn open(
        core: &Arc<Core>,
        name: &'static str,
        partitions: i32,
    ) -> Result<Self, BrokerError> {
        Self::open_with(core, name, partitions, &[]).await
    }

    /// Like [`InternalTopic::open`], but a newly created topic also gets the configs `own`.
    pub fn open_with<'a>(
        core: &'a Arc<Core>,
        name: &'static str,
        partitions: i32,
        own: &'a [(&'a str, &'a str)],
    ) -> BoxFuture<'a, Result<Self, BrokerError>> {
        Box::pin(async move {
            let topic = ensure(core, || new_topic(name, partitions, own))
                .await
                .map_err(|error| BrokerError::Internal {
                    topic: name.to_owned(),
                    code: error.code,
                })?;
            Ok(Self::of(core, name, &topic))
        })
    }

    /// Creates the topic in a running cluster, unless one of that name exists.
    pub fn create<'a>(
        core: &'a Arc<Core>,
        name: &'static str,
        partitions: i32,
    ) -> BoxFuture<'a, Result<Arc<Topic>, TopicError>> {
        Box::pin(async move {
            core.topic_admin
                .ensure_topic(new_topic(name, partitions, &[]))
                .await
        })
    }

    /// Returns the internal topic `name`, or `None` if there is no such topic.
    pub fn find(core: &Arc<Core>, name: &'static str) -> Option<Self> {
        let image = core.image();
        let topic = image.topic(name).filter(|topic| topic.internal)?;
        Some(Self::of(core, name, topic))
    }

    fn of(core: &Arc<Core>, name: &'static str, topic: &Topic) -> Self {
        Self {
            core: core.clone(),
            name,
            id: topic.id,
            partitions: i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX),
            broken: Arc::default(),
        }
    }

    /// Returns the partition that holds a key's records.
    pub fn partition_of(&self, hash_key: &[u8]) -> PartitionIndex {
        partition_for_key(hash_key, self.partitions)
    }

    /// The number of partitions.
    pub fn partition_count(&self) -> i32 {
        self.partitions
    }

    /// Whether the state of a key is known, which is false if the key's partition could not be
    /// replayed.
    pub fn serves(&self, hash_key: &[u8]) -> bool {
        let broken = self.broken.read();
        broken.is_empty() || !broken.contains(&self.partition_of(hash_key))
    }

    /// Whether the replication factor is 1 and this node is the only replica of the partition's
    /// last segment.
    pub fn is_only_here(&self, index: PartitionIndex) -> bool {
        let image = self.core.image();
        let is_single = |topic: &Arc<Topic>| topic.replication_factor == 1;
        let record = image.partition(self.partition_id(index));
        let last = record.and_then(|record| record.segments.last());
        image.topic_by_id(self.id).is_some_and(is_single)
            && last.is_some_and(|last| last.replicas == [self.core.node_id()])
    }

    /// The id of the partition at `index`.
    pub fn partition_id(&self, index: PartitionIndex) -> PartitionId {
        PartitionId {
            topic: self.id,
            index,
        }
    }

    /// A partition's name for messages.
    pub fn partition_name(&self, index: PartitionIndex) -> PartitionName {
        PartitionName::new(self.name, index)
    }

    pub(super) fn partition(&self, index: PartitionIndex) -> Result<Partition, ErrorCode> {
        self.core.partitions.partition(self.partition_id(index))
    }

    /// The partitions that this node leads, with their leader epochs.
    pub fn led(&self) -> Vec<(PartitionIndex, LeaderEpoch)> {
        let image = self.core.image();
        let me = self.core.me();
        let indexes = (0..self.partitions).map(PartitionIndex);
        let led = indexes.filter_map(|index| {
            let record = image.partition(self.partition_id(index))?;
            let epoch = record.epoch();
            leads_since(record, me, epoch).then_some((index, epoch))
        });
        led.collect()
    }

    /// Enqueues the records in the partition. The ticket completes when the records are durable.
    /// The records form one batch, so either all survive a crash, or none.
    pub async fn append(
        &self,
        index: PartitionIndex,
        records: Vec<KeyValue>,
    ) -> Result<AppendTicket, ErrorCode> {
        let partition = self
            .core
            .partitions
            .writable_partition(self.partition_id(index))?;
        let append = self.append_of(&records, Ack::Durable);
        partition
            .append(append)
            .await
            .map_err(|error| code_of(&error))
    }

    /// Like [`InternalTopic::append`], but works whichever node leads the partition.
    pub fn append_anywhere(
        &self,
        index: PartitionIndex,
        records: Vec<KeyValue>,
    ) -> BoxFuture<'_, Result<AccessTicket, ErrorCode>> {
        Box::pin(async move {
            let access = self.writer(index)?;
            let append = self.append_of(&records, Ack::Durable);
            access.append(append).await.map_err(|error| code_of(&error))
        })
    }

    /// Returns the handle for appends to a partition.
    pub fn writer(&self, index: PartitionIndex) -> Result<PartitionAccess, ErrorCode> {
        self.core.routing.writer(self.partition_id(index))
    }

    /// Builds an append that holds `records` in one batch.
    pub fn append_of(&self, records: &[KeyValue], ack: Ack) -> Append {
        let records = self.encode(records);
        Append::Records { records, ack }
    }

    pub(super) fn encode(&self, records: &[KeyValue]) -> Vec<(EncodedRecord, TimestampMs)> {
        let now = TimestampMs(self.core.env.wall_ms());
        let encode = |record: &KeyValue| {
            let encoded = EncodedRecord::new(Some(&record.key), record.value.as_deref(), []);
            (encoded, now)
        };
        records.iter().map(encode).collect()
    }
}

fn new_topic(name: &str, partitions: i32, own: &[(&str, &str)]) -> NewTopic {
    let mut configs = BTreeMap::from([
        ("cleanup.policy".to_owned(), "compact".to_owned()),
        ("segment.bytes".to_owned(), SEGMENT_BYTES.to_string()),
        // If there is a second replica, a coordinator's acknowledged writes survive the loss of one
        // node.
        ("min.insync.replicas".to_owned(), "2".to_owned()),
    ]);
    configs.extend(own.iter().map(|&(key, value)| (key.into(), value.into())));
    NewTopic {
        name: name.to_owned(),
        partitions,
        replicas: Replicas::Default,
        origin: TopicOrigin::Internal,
        configs,
    }
}

/// Returns an internal topic, and creates the topic if necessary. In a new cluster, the call first
/// waits for the other initial brokers and for a metadata leader.
async fn ensure(core: &Arc<Core>, new: impl Fn() -> NewTopic) -> Result<Arc<Topic>, TopicError> {
    let began = core.env.now();
    let name = new().name;
    if core.node.is_gateway() {
        return Ok(wait_for(core, &name).await);
    }

    let seeds = core.config.cluster.seeds.len();
    loop {
        let waited = core.env.now().saturating_sub(began);
        let image = core.image();
        let is_there = image.topic(&name).is_some();

        // Seeds that only vote on metadata hold no replicas.
        let voters = image
            .brokers
            .values()
            .filter(|node| !node.roles.serves_clients());
        let expected = seeds.saturating_sub(voters.count()).min(REPLICAS_USUAL);
        let is_complete = live_brokers(&image).count() >= expected;

        if is_there || is_complete || waited >= BROKERS_WAIT {
            match core.topic_admin.ensure_topic(new()).await {
                Err(error) if error.code == ErrorCode::NotController && waited < METADATA_WAIT => {
                    tracing::info!(
                        topic = %name,
                        reason = %error,
                        "failed to create internal topic; retrying"
                    );
                }
                made => return made,
            }
        }

        core.env.sleep(ENSURE_PAUSE).await;
    }
}

/// Waits until a starting broker has created the internal topic `name`. A gateway's configuration
/// must not decide the topic's partitions and replicas.
async fn wait_for(core: &Core, name: &str) -> Arc<Topic> {
    let mut is_logged = false;
    loop {
        if let Some(topic) = core.image().topic(name) {
            return topic.clone();
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::info!(topic = %name, "waiting for a broker to create an internal topic");
        }
        core.env.sleep(ENSURE_PAUSE).await;
    }
}

/// Returns the Kafka error code for a failed append.
pub fn code_of(error: &AppendError) -> ErrorCode {
    match error {
        AppendError::OutOfOrderSequence { .. } => ErrorCode::OutOfOrderSequenceNumber,
        // With this code, clients abort the transaction and continue in a new epoch (KIP-360). An
        // out-of-order error would be fatal to a librdkafka producer.
        AppendError::SequenceReused { .. } => ErrorCode::UnknownProducerId,
        AppendError::InvalidProducerEpoch => ErrorCode::InvalidProducerEpoch,
        AppendError::InvalidTransactionState => ErrorCode::InvalidTxnState,
        AppendError::CoordinatorFenced => ErrorCode::TransactionCoordinatorFenced,
        AppendError::BatchTooLarge => ErrorCode::RecordListTooLarge,
        AppendError::InvalidBatch => ErrorCode::CorruptMessage,
        AppendError::Removed => ErrorCode::UnknownTopicOrPartition,
        AppendError::Closed | AppendError::NotLeader | AppendError::NotLeaderUnwritten => {
            ErrorCode::NotLeaderOrFollower
        }
        // Every client treats this code as "not stored, send again". Kafka uses the code in the
        // same way (KIP-890).
        AppendError::EarlierMissing | AppendError::TooManyTransactions => {
            ErrorCode::NotEnoughReplicas
        }
        AppendError::RollStalled => ErrorCode::RequestTimedOut,
        // This code is retriable: the disk may get space again, or another node may become the
        // leader.
        _ => ErrorCode::KafkaStorageError,
    }
}
