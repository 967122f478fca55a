//! Reads the internal topics page by page for a backup, and keeps the newest record of each key.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use mainstem_admin_types::backup::MissingRange;
use mainstem_broker_core::{
    Caller, Core, TopicError,
    coordinator::{BatchKind, InternalTopic, ReplayRecord},
    share::STATE_TOPIC,
};
use mainstem_broker_groups::groups::{OFFSETS_TOPIC, is_share_group_key};
use mainstem_broker_mqtt::backup as mqtt;
use mainstem_broker_security::{USERS_TOPIC, Users};
use mainstem_record::{ControlType, Offset, PartitionId, PartitionIndex};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    BackupError,
    cut::PartitionCut,
    retry::{READ_WAIT_MAX, Retry},
    source::Source,
    unavailable,
};
use crate::BackupService;

/// The bytes of an internal topic's keys and values at which one line of a backup file is full.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The timeout of one attempt to read a page of an internal topic's records for a backup.
const PAGE_WAIT_MAX: Duration = Duration::from_secs(20);

/// An internal topic that a backup covers. The variants are in the order of the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Store {
    /// The internal topic of users, which is restored first because sessions and retained messages
    /// refer to users.
    Users,
    /// Committed offsets of groups, and the ids of Kafka's share groups.
    Offsets,
    /// MQTT sessions and shared subscriptions.
    Sessions,
    /// Retained messages.
    Retained,
    /// Delayed messages. Only a cluster that has had `mqtt.emqx.topics` has this topic.
    Delayed,
    /// The progress of Kafka's share groups. Only a cluster that has had a share group has this
    /// topic.
    Shares,
    /// The messages that links have set aside. Only a cluster that has set a message aside has this
    /// topic.
    #[serde(rename = "set_aside")]
    SetAside,
}

/// Bytes that are serialised as base64.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Blob(pub(super) Vec<u8>);

/// A page of consecutive records from one partition of an internal topic, read for a backup.
#[derive(Serialize, Deserialize)]
pub struct Page {
    /// The number of partitions of the internal topic that the page was read from, or 0 if the
    /// topic does not exist.
    pub partitions: i32,
    /// The offset of the next page, or `None` at the end of the log.
    pub next: Option<i64>,
    entries: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Entry {
    /// A key, a value (`None` for a tombstone), and the producer id if the record is transactional.
    Record(Blob, Option<Blob>, Option<i64>),
    /// The end of a producer's transaction. The flag is true for a commit.
    Marker(i64, bool),
}

/// Reduces the records of one partition of an internal topic to the newest committed value of each
/// key, for a backup.
#[derive(Default)]
pub struct Newest {
    values: BTreeMap<Blob, Blob>,
    pending: BTreeMap<i64, BTreeMap<Blob, Option<Blob>>>,
}

/// A batch of keys and values from one partition of an internal topic, which forms one line of a
/// backup file and is restored at once.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chunk {
    pub store: Store,
    pub(super) partition: i32,
    pub(super) records: Vec<(Blob, Blob)>,
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decoded = STANDARD.decode(String::deserialize(deserializer)?);
        decoded.map(Self).map_err(serde::de::Error::custom)
    }
}

// === impl Store ===

impl Store {
    /// The internal topics that every backup has, in the order of the restore.
    pub const ALL: [Self; 4] = [Self::Users, Self::Offsets, Self::Sessions, Self::Retained];

    pub(super) fn topic_name(self) -> &'static str {
        match self {
            Self::Users => USERS_TOPIC,
            Self::Offsets => OFFSETS_TOPIC,
            Self::Sessions => mqtt::SESSIONS_TOPIC,
            Self::Retained => mqtt::RETAINED_TOPIC,
            Self::Delayed => mqtt::DELAYED_TOPIC,
            Self::Shares => STATE_TOPIC,
            Self::SetAside => mainstem_broker_mqtt::SET_ASIDE_TOPIC,
        }
    }

    /// Describes a whole partition of this internal topic as a range that is missing from a backup.
    pub(super) fn missing(self, core: &Arc<Core>, partition: i32) -> MissingRange {
        let topic = InternalTopic::find(core, self.topic_name());
        let id = topic.map(|topic| topic.partition_id(PartitionIndex(partition)));
        let replica = id.and_then(|id| core.replication.held(id));
        let image = core.image();
        // Without a replica, this node knows only where the last segment begins.
        let last = id.and_then(|id| image.partition(id)?.segments.last());
        let end = replica
            .map(|replica| replica.ends().log_end)
            .max(last.map(|last| last.base));
        MissingRange {
            topic: self.topic_name().to_owned(),
            partition,
            first_offset: 0,
            last_offset: end.map_or(0, |end| (end.0 - 1).max(0)),
        }
    }

    pub(super) fn partition_count(self, core: &Arc<Core>) -> i32 {
        InternalTopic::find(core, self.topic_name()).map_or(0, |topic| topic.partition_count())
    }

    /// Converts a record to a backup entry. Returns `None` for a key that a backup does not keep.
    pub(super) fn entry(self, record: &ReplayRecord<'_>) -> Option<Entry> {
        let producer = match record.batch {
            BatchKind::Plain => None,
            BatchKind::Transactional(producer) => Some(producer.0),
            BatchKind::Marker(producer, end) => {
                return Some(Entry::Marker(producer.0, end == ControlType::Commit));
            }
        };

        self.is_kept(record.key).then(|| {
            // A user's id may be the offset of the user's record. A backup keeps no offsets, so the
            // id is written into the value.
            let user = match record.value {
                Some(value) if self == Self::Users => Users::record_with_id(value, record.offset),
                _ => None,
            };
            let value = user.or_else(|| record.value.map(<[u8]>::to_vec)).map(Blob);
            Entry::Record(Blob(record.key.to_vec()), value, producer)
        })
    }

    /// Whether a key has a meaning in another cluster. Group members, session owners and the
    /// progress of background work have none.
    fn is_kept(self, key: &[u8]) -> bool {
        match self {
            Self::Users => Users::name_in_record(key).is_some(),
            Self::Retained | Self::Shares => key.first() == Some(&0),
            Self::Offsets => matches!(key, [0, 0 | 1, ..]) || is_share_group_key(key),
            Self::Sessions => mqtt::is_portable(key),
            Self::Delayed => mqtt::is_delayed_message(key),
            Self::SetAside => true,
        }
    }
}

// === impl Newest ===

impl Newest {
    /// Applies the partition's next page of records, keeping the newest committed value of each
    /// key.
    pub fn add(&mut self, page: Page) {
        for entry in page.entries {
            self.apply(entry);
        }
    }

    pub(super) fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Record(key, value, None) => {
                // A plain record overrides earlier writes of the same key by open transactions.
                for pending in self.pending.values_mut() {
                    pending.remove(&key);
                }
                self.set(key, value);
            }
            Entry::Record(key, value, Some(producer)) => {
                self.pending.entry(producer).or_default().insert(key, value);
            }
            Entry::Marker(producer, is_commit) => {
                if let Some(pending) = self.pending.remove(&producer)
                    && is_commit
                {
                    for (key, value) in pending {
                        self.set(key, value);
                    }
                }
            }
        }
    }

    fn set(&mut self, key: Blob, value: Option<Blob>) {
        match value {
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
    }

    /// Splits the newest values of a partition of the internal topic `store` into batches, each of
    /// which becomes one line of a backup file.
    pub fn into_chunks(mut self, store: Store, partition: i32) -> Vec<Chunk> {
        let mut records: Vec<(Blob, Blob)> = Vec::new();
        if store == Store::Sessions {
            let entries = self
                .values
                .iter()
                .map(|(key, value)| (&key.0[..], &value.0[..]));
            let kept = mqtt::persistent(entries).into_iter().map(Blob);
            records.extend(kept.filter_map(|key| self.values.remove_entry(&key)));
        } else {
            records.extend(self.values);
        }

        let mut chunks = Vec::<Chunk>::new();
        let mut bytes = 0;
        for (key, value) in records {
            bytes += key.0.len() + value.0.len();
            match chunks.last_mut() {
                Some(chunk) if bytes < CHUNK_BYTES => chunk.records.push((key, value)),
                _ => {
                    bytes = key.0.len() + value.0.len();
                    let records = vec![(key, value)];
                    chunks.push(Chunk {
                        store,
                        partition,
                        records,
                    });
                }
            }
        }

        chunks
    }
}

// === impl Chunk ===

impl Chunk {
    /// Returns the number of users, offsets, sessions or messages in the chunk.
    pub fn count(&self) -> usize {
        let is_counted = |key: &Blob, value: &Blob| match self.store {
            Store::Users => !Users::is_removal(&value.0),
            Store::Sessions => mqtt::is_session(&key.0),
            Store::Offsets => !is_share_group_key(&key.0),
            _ => true,
        };
        self.records
            .iter()
            .filter(|(key, value)| is_counted(key, value))
            .count()
    }
}

// === impl BackupService ===

impl BackupService {
    /// Reads a page of an internal `partition`, named by its store and index, starting at `from`. The
    /// pages continue to the log end as of each read, so that a concurrent compaction hides no key.
    ///
    /// # Errors
    /// The caller is not a super user, a restore is in progress, or the partition is unavailable.
    pub async fn backup_page(
        &self,
        caller: &Caller,
        partition: (Store, i32),
        from: i64,
    ) -> Result<Page, TopicError> {
        self.check_super_user(caller)?;
        self.image_for_backup().await?;
        let (store, index) = partition;
        Ok(self.page(store, index, from).await?)
    }

    /// Reads a whole internal partition, and returns the chunks for a backup.
    pub(super) async fn chunks(
        &self,
        store: Store,
        partition: i32,
    ) -> Result<Vec<Chunk>, BackupError> {
        let mut newest = Newest::default();
        let mut next = Some(0);
        while let Some(from) = next {
            let page = self.page(store, partition, from).await?;
            next = page.next;
            newest.add(page);
        }
        Ok(newest.into_chunks(store, partition))
    }

    async fn page(&self, store: Store, partition: i32, from: i64) -> Result<Page, BackupError> {
        let mut page = Page {
            partitions: store.partition_count(&self.core),
            next: None,
            entries: Vec::new(),
        };
        let Some(topic) = InternalTopic::find(&self.core, store.topic_name()) else {
            return Ok(page);
        };
        if !(0..page.partitions).contains(&partition) || from < 0 {
            return Err(BackupError::UnknownPage);
        }
        if store == Store::Retained && partition == 0 && from == 0 {
            self.store_retained().await?;
        }
        let mut each = |record: ReplayRecord<'_>| page.entries.extend(store.entry(&record));
        let next = read_page(&topic, PartitionIndex(partition), Offset(from), &mut each).await?;
        page.next = next.map(|next| next.0);
        self.mark_removed_users(store, &mut page).await?;
        Ok(page)
    }

    /// Has the newest retained messages stored. A backup can do without those of QoS 0, which
    /// nobody has acknowledged.
    async fn store_retained(&self) -> Result<(), BackupError> {
        if let Err(id) = self.broker.mqtt().store_acknowledged_retained().await {
            return Err(BackupError::RetainedNotStored(
                self.core.node.partition_name(id),
            ));
        }

        self.broker.mqtt().store_deferred_retained().await;
        Ok(())
    }

    async fn mark_removed_users(&self, store: Store, page: &mut Page) -> Result<(), BackupError> {
        let names_users = !matches!(store, Store::Users | Store::Offsets);
        if !names_users {
            return Ok(());
        }
        let Some(users) = self.broker.security().map(|enabled| enabled.users()) else {
            return Ok(());
        };

        if let Some(topic) = InternalTopic::find(&self.core, USERS_TOPIC) {
            let id = topic.partition_id(PartitionIndex(0));
            let current = self
                .core
                .env
                .timeout(READ_WAIT_MAX, Box::pin(users.catch_up()));
            current
                .await
                .map_err(|late| unavailable(&self.core, id, late))?;
        }

        let topic = store.topic_name();
        let is_removed = |name: &str, id| users.is_removed(name, id);
        for entry in &mut page.entries {
            let Entry::Record(key, Some(value), _) = entry else {
                continue;
            };
            let marked = mqtt::of_departed_user(topic, &value.0, users)
                .or_else(|| mqtt::of_removed_user(topic, &key.0, &value.0, is_removed));
            if let Some(marked) = marked {
                value.0 = marked.into();
            }
        }

        Ok(())
    }
}

/// Whether this node has failed to replay a partition, or the partition has records at or after
/// `from` without any intact replica.
async fn is_corrupt(core: &Arc<Core>, id: PartitionId, from: Offset) -> bool {
    if core.partitions.is_broken(id) {
        return true;
    }
    let probe = async {
        let offsets = from..core.routing.leader_ends(id).await.ok()?.committed_end;
        let probed = Source::probe(core, id, &PartitionCut::EMPTY, offsets).await;
        probed.ok()?.0.pop()
    };
    let found = core.env.timeout(PAGE_WAIT_MAX, Box::pin(probe)).await;
    matches!(found, Ok(Some(_)))
}

/// Passes one page of an internal topic's records to `each`, and returns the next offset, or `None`
/// at the end. Fails if the partition stays unreadable, or is corrupt.
pub(super) async fn read_page(
    topic: &InternalTopic,
    index: PartitionIndex,
    from: Offset,
    each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
) -> Result<Option<Offset>, BackupError> {
    let core = &topic.core;
    let id = topic.partition_id(index);
    let mut retry = Retry::begin(core);
    loop {
        let mut has_passed_records = false;
        let mut pass = |record: ReplayRecord<'_>| {
            has_passed_records = true;
            each(record);
        };
        let read = Box::pin(topic.read_page((index, from), &mut pass));
        let error = match core.env.timeout(PAGE_WAIT_MAX, read).await {
            Ok(Ok(next)) => return Ok(next),
            Ok(Err(error)) => {
                if is_corrupt(core, id, from).await {
                    return Err(BackupError::Corrupt(core.node.partition_name(id)));
                }
                unavailable(core, id, error)
            }
            Err(late) => unavailable(core, id, late),
        };

        // Another attempt would pass the same records twice.
        if has_passed_records || !retry.pause_for(id).await {
            return Err(error);
        }
    }
}
