//! Retained messages: a view of the log, by MQTT topic (decision 0062).
//!
//! A new subscription at any node needs the last retained message of each matching topic, even
//! after retention has deleted the record. There may be more retained messages than fit in memory.
//!
//! A retained message is an ordinary record. Once the record is committed, the partition's leader
//! derives an *entry* and appends the entry to the compacted topic `__mqtt_retained`. An entry has
//! the message and the *place* of the record. The later place wins, in whatever order entries
//! arrive.
//!
//! Every node applies `__mqtt_retained` to an index of topics, and reads messages from the log on
//! demand. A new subscription waits until the node has applied every entry that was committed
//! before.
//!
//! ```text
//!   admit.rs     the limits, checked before a publish is appended
//!   source.rs    a partition that has retained records: its mark, and the publishes that wait
//!   turns.rs     keeps the retained publishes of one topic waiting while a will reads its value
//!   derive.rs    from such a partition to entries
//!   deferred.rs  the entries of QoS 0 messages, which wait in memory for their replacements
//!   early_ack.rs  a single node's acknowledgements, which do not wait for their entries
//!   unstored.rs  the acknowledged messages whose entries cannot be stored, and the values that they replace
//!   certificates.rs  the entries of Sparkplug births
//!   store.rs     `__mqtt_retained`; records.rs has its formats
//!   apply.rs     from there to the index, and waiting for that
//!   join.rs      waiting for the entries of records that are committed already
//!   index/       topic -> location of the entry, and the search by filter; packed.rs is its map
//!   read.rs      from the index to messages, through cache.rs
//!   walk.rs      all messages of a filter, for a subscription
//!   authors.rs   the messages of a user that is being removed
//!   sweep.rs     expired messages, deleted Kafka topics, and entries that came out of order
//! ```

mod admit;
mod apply;
mod authors;
mod burst;
mod cache;
mod certificates;
mod deferred;
mod derive;
mod early_ack;
mod index;
mod join;
mod limits;
mod packed;
mod read;
mod records;
mod source;
mod store;
mod sweep;
mod turns;
mod unstored;
mod walk;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_broker_core::{BrokerError, Core, coordinator::InternalTopic};
use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::drops::DropMetrics;
use mainstem_env::{MemoryKind, MemoryLease};
use mainstem_record::{Offset, PartitionId, TimestampMs};
use parking_lot::{Mutex, RwLock};
use prometheus::IntGauge;
use tokio::sync::{Notify, Semaphore};

use self::{
    admit::Admitted,
    apply::{DeletedTopics, MetadataCheck},
    cache::Cache,
    certificates::NewCertificates,
    deferred::UnmarkedRecords,
    derive::LastValueTopics,
    early_ack::{EarlyAcks, UnscannedRecords},
    index::Index,
    limits::RETAINED_LOADS_AT_ONCE,
    source::Source,
    store::RetainedStore,
    unstored::Outdated,
};
pub use self::{
    admit::Candidate,
    burst::JoinedPublish,
    early_ack::EarlyAck,
    read::{Page, Position},
    records::{kafka_topic_of, with_roles_for_id, with_user},
    source::Pending,
    walk::{Cut, Stride, Walk},
};

/// The internal topic of retained messages.
pub const RETAINED_TOPIC: &str = mainstem_broker_core::internal_topics::RETAINED;

/// The retained messages of the cluster, as this node sees them.
pub struct Retained {
    core: Arc<Core>,
    drops: Arc<DropMetrics>,
    /// The gauge `mainstem_mqtt_retained_messages`.
    messages: IntGauge,
    store: RetainedStore,
    index: RwLock<Index>,
    cache: Mutex<Cache>,
    /// The turns of the loads for which the node has no memory free.
    load_turns: Semaphore,
    admitted: Admitted,
    new_certificates: NewCertificates,
    sources: RwLock<BTreeMap<PartitionId, Arc<Source>>>,
    /// The memory that the deferred entries of all sources take.
    deferred_bytes: AtomicUsize,
    /// The charge of the deferred entries to the node's share for caches.
    deferred_lease: Mutex<MemoryLease>,
    unmarked: Arc<UnmarkedRecords>,
    early_acks: EarlyAcks,
    outdated: Outdated,
    unscanned: Arc<UnscannedRecords>,
    last_value_topics: Mutex<LastValueTopics>,
    deleted_topics: Mutex<DeletedTopics>,
    /// The partitions for which no leader has answered a join. No subscription waits for these
    /// partitions.
    unanswered: Mutex<BTreeSet<PartitionId>>,
    /// Locked during a check.
    metadata_check: tokio::sync::Mutex<MetadataCheck>,
    /// Wakes the sweep.
    sweep: Notify,
}

/// One retained message.
#[derive(Debug, Clone)]
pub struct RetainedEntry {
    /// The MQTT topic.
    pub topic: Arc<str>,
    pub message: Arc<Message>,
    /// The publisher's client id. Empty for a Kafka producer.
    pub publisher: Arc<str>,
    /// The partition of the message's record.
    pub partition: PartitionId,
    /// The offset of the message's record.
    pub offset: Offset,
    /// The time of arrival of the message's record.
    pub timestamp: TimestampMs,
    /// The offset of the message's entry in `__mqtt_retained`.
    location: Offset,
}

/// The position and the arrival of a record, which decide the winner among retained messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    partition: PartitionId,
    offset: Offset,
    timestamp: TimestampMs,
    /// True if the record is a Sparkplug birth, and the entry is its certificate.
    is_certificate: bool,
}

// === impl RetainedEntry ===

impl RetainedEntry {
    fn place(&self) -> Place {
        Place {
            partition: self.partition,
            offset: self.offset,
            timestamp: self.timestamp,
            is_certificate: self.message.is_certificate,
        }
    }
}

// === impl Place ===

impl Place {
    const REMOVAL: TimestampMs = TimestampMs(i64::MIN);

    /// Whether this record is later than `other`. Records of different partitions are compared by time.
    fn is_after(&self, other: &Self) -> bool {
        if self.partition == other.partition {
            self.offset > other.offset
        } else {
            self.timestamp >= other.timestamp
        }
    }

    fn is_of_same_record(&self, other: &Self) -> bool {
        (self.partition, self.offset) == (other.partition, other.offset)
    }

    /// Returns the place of a deletion that removes this record's message but no replacement. Every
    /// record of another partition is later than the returned place.
    fn removal(self) -> Self {
        let timestamp = Self::REMOVAL;
        Self { timestamp, ..self }
    }

    fn is_removal(&self) -> bool {
        self.timestamp == Self::REMOVAL
    }
}

// === impl Retained ===

impl Retained {
    /// Opens `__mqtt_retained`.
    pub async fn open(core: &Arc<Core>, drops: Arc<DropMetrics>) -> Result<Arc<Self>, BrokerError> {
        let messages = mainstem_env::metric!(core.registry,
            IntGauge "mainstem_mqtt_retained_messages", "Retained MQTT messages.")?;
        let config = &core.config.mqtt;
        let topic = InternalTopic::open(core, RETAINED_TOPIC, config.retained_partitions).await?;
        let caches = core.env.memory().share(MemoryKind::Cache);
        Ok(Arc::new_cyclic(|retained| Self {
            core: core.clone(),
            drops,
            messages,
            store: RetainedStore::new(topic),
            index: RwLock::default(),
            cache: Mutex::new(Cache::new(config.retained_cache_bytes, &caches)),
            load_turns: Semaphore::new(RETAINED_LOADS_AT_ONCE),
            admitted: Admitted::new(core.env.memory()),
            new_certificates: NewCertificates::default(),
            sources: RwLock::default(),
            deferred_bytes: AtomicUsize::new(0),
            deferred_lease: Mutex::new(caches.lease()),
            unmarked: Arc::new(UnmarkedRecords(retained.clone())),
            early_acks: EarlyAcks::default(),
            outdated: Outdated::default(),
            unscanned: Arc::new(UnscannedRecords(retained.clone())),
            last_value_topics: Mutex::default(),
            deleted_topics: Mutex::default(),
            unanswered: Mutex::default(),
            metadata_check: tokio::sync::Mutex::default(),
            sweep: Notify::new(),
        }))
    }

    /// Loads the index and starts the background work.
    pub async fn start(self: &Arc<Self>) {
        self.start_applying().await;
        self.serve_joins();
        self.recovered().await;
        let unmarked = Arc::downgrade(&self.unmarked);
        self.core.partitions.hold_deletion_for(unmarked);
        let unscanned = Arc::downgrade(&self.unscanned);
        self.core
            .partitions
            .hold_deletion_on_full_disk_for(unscanned);
        if let Some(tier) = self.core.tiering.tier() {
            let reader = Arc::downgrade(self);
            tier.uploads.set_local_reader(reader);
        }
        self.spawn_until_stop(self.clone().watch_metadata());
        self.spawn_until_stop(self.clone().keep_sweeping());
    }

    /// Charges the deferred entries to the node's share for caches, and evicts the cached messages
    /// that exceed this share. Call this periodically.
    pub fn trim_cache(&self) {
        let deferred = self.deferred_bytes.load(Ordering::Relaxed);
        self.deferred_lease.lock().set(deferred);
        self.cache.lock().trim();
    }

    fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = self.core.stop.clone().run_until_cancelled_owned(task);
        self.core.spawn("mqtt retained", async {
            task.await;
        });
    }

    /// The number of retained messages, without Sparkplug certificates.
    pub fn count(&self) -> usize {
        let index = self.index.read();
        index.len() - index.certificates()
    }

    /// Whether a wait for `__mqtt_retained` has timed out, and nothing has come since.
    pub fn is_any_silent(&self) -> bool {
        self.store.is_any_silent()
    }

    /// Returns the offset below which all of a partition's retained records that this node knows
    /// lie.
    pub fn passed(&self, partition: PartitionId) -> Offset {
        self.index.read().passed(partition)
    }
}
