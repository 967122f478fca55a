//! Restores records into a topic whose partition count differs from the backup's.
//!
//! A new cluster creates the internal topics before any backup is known. So a restore hashes each
//! record again, by the name under which the record's coordinator looks the record up.
//!
//! Each partition of `mqtt.presence` is fed by the partition of `__mqtt_sessions` with the same
//! index, so the two topics must have the same count. The backup's presence records then cannot
//! keep their partitions and offsets, and are appended again. The consumer groups and share groups of
//! that topic get a position in every partition, so that no reset policy skips those records.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker_core::{
    Caller,
    coordinator::{InternalTopic, KeyValue, wire},
};
use mainstem_broker_groups::restart_share_states;
use mainstem_broker_mqtt::backup as mqtt;
use mainstem_log::{Ack, Append, AppendError};
use mainstem_metadata::PRESENCE_TOPIC;
use mainstem_record::{
    BatchError, Batches, EncodedRecord, Offset, PartitionId, PartitionIndex, TimestampMs,
    check_stored, partition_for_key, records,
};
use mainstem_tier::ObjectError;
use uuid::Uuid;

use super::{
    Archive, BackupError, Catalog, Chunk, Descriptor, Store,
    archive::Partitions,
    jobs::Job,
    records::{Blob, CHUNK_BYTES},
    unavailable,
};
use crate::BackupService;

/// Records that wait to be appended, in order, by partition.
type Pending = BTreeMap<PartitionId, Vec<(EncodedRecord, TimestampMs)>>;

/// Returns the partition of `topic` for a key of a store with a configurable partition count.
/// Returns `None` for a record that belongs to its partition as a whole.
fn partition_of(topic: &InternalTopic, store: Store, key: &[u8]) -> Option<PartitionIndex> {
    match store {
        Store::Offsets => {
            let mut key = wire::Reader::new(key);
            let group = key.i16().and_then(|_| key.string()).ok()?;
            Some(topic.partition_of(group.as_bytes()))
        }
        Store::Sessions => Some(topic.partition_of(mqtt::hashed_name(key)?.as_bytes())),
        // The key is one byte and the MQTT topic.
        Store::Retained => Some(topic.partition_of(key.get(1..)?)),
        Store::Users | Store::Delayed | Store::Shares | Store::SetAside => None,
    }
}

/// Returns a key of `__consumer_offsets` without its partition index, if the key is that of a
/// committed offset in `mqtt.presence`.
fn presence_commit_prefix(key: &[u8]) -> Option<&[u8]> {
    let (prefix, _index) = key.split_last_chunk::<4>()?;
    let mut reader = wire::Reader::new(prefix);
    let _group = reader.i16().and_then(|_| reader.string()).ok()?;
    let topic = reader.string().ok()?;
    (topic == PRESENCE_TOPIC).then_some(prefix)
}

impl BackupService {
    /// Appends the `records` of the backup's partition `source` to the internal topic of `store`.
    pub(super) async fn restore_records(
        &self,
        run: Uuid,
        store: Store,
        source: PartitionIndex,
        records: Vec<KeyValue>,
    ) -> Result<(), BackupError> {
        let topic = InternalTopic::find(&self.core, store.topic_name())
            .ok_or(BackupError::InvalidRecords)?;

        // The home partition gets the offset vectors of `source`, to which later chunks refer.
        let home = match store {
            _ if source.0 < 0 => return Err(BackupError::InvalidRecords),
            Store::Sessions => PartitionIndex(source.0 % topic.partition_count()),
            _ => source,
        };

        let mut by_partition: BTreeMap<PartitionIndex, Vec<KeyValue>> = BTreeMap::new();
        for record in records {
            let index = partition_of(&topic, store, &record.key).unwrap_or(home);
            by_partition.entry(index).or_default().push(record);
        }

        let now = TimestampMs(self.core.env.wall_ms());
        let encode = |records: Vec<KeyValue>| {
            let encoded = records
                .iter()
                .map(|record| EncodedRecord::new(Some(&record.key), record.value.as_deref(), []));
            encoded.map(|record| (record, now)).collect()
        };

        let home_id = topic.partition_id(home);
        if let Some(records) = by_partition.remove(&home) {
            let pending = Pending::from([(home_id, encode(records))]);
            self.append_pending(run, pending).await?;
        }

        let mut pending = Pending::new();
        for (index, mut records) in by_partition {
            if store == Store::Sessions {
                let added = mqtt::prepend_vectors(self.broker.mqtt(), home, &mut records).await;
                added.map_err(|code| unavailable(&self.core, home_id, code))?;
            }
            pending.insert(topic.partition_id(index), encode(records));
        }
        self.append_pending(run, pending).await
    }

    /// Removes the records of `mqtt.presence` from `partitions` and returns them, if the backup's
    /// topic has another partition count than the restored topic gets. Returns `None` otherwise.
    pub(super) fn take_moved_presence(
        &self,
        catalog: &Catalog,
        partitions: &mut Partitions,
    ) -> Option<Partitions> {
        let moved = catalog
            .topics
            .iter()
            .find(|topic| self.restored_partitions(topic) != topic.ends.len())?;
        let ids = moved.partitions();
        Some(ids.filter_map(|id| partitions.remove_entry(&id)).collect())
    }

    /// Appends the backup's presence records to the partitions of their client ids. All records of
    /// a client come from one partition, and so keep their order.
    pub(super) async fn restore_moved_presence(
        &self,
        caller: &Caller,
        run: Uuid,
        archive: &Archive,
        backup: &Descriptor,
        moved: &Partitions,
        job: &Job,
    ) -> Result<(), BackupError> {
        let data = archive.data(&backup.info.cluster_id);
        for (id, stored) in moved {
            for entry in &stored.entries {
                let key = entry.pack.to_string();
                let batches = mainstem_tier::Store::get(&data, &key, entry.log_range())
                    .await
                    .map_err(|error| backup.failed(ObjectError::of_request(entry.pack, error)))?;
                let pending = self
                    .split_presence(*id, batches, stored.log_start)
                    .map_err(|_| BackupError::InvalidRecords)?;

                self.check_run(caller, run).await?;
                self.append_pending(run, pending).await?;
                job.update(|status| status.bytes += entry.bytes);
            }
        }
        Ok(())
    }

    /// Gives each group that has a position in `mqtt.presence` a position in every partition of the
    /// restored topic. The topic's partition count differs from the backup's.
    pub(super) fn spread_presence_positions(&self, chunk: &mut Chunk) {
        match chunk.store {
            Store::Offsets => self.spread_presence_commits(chunk),
            Store::Shares => self.spread_presence_shares(chunk),
            _ => {}
        }
    }

    fn spread_presence_shares(&self, chunk: &mut Chunk) {
        let image = self.core.image();
        let Some(topic) = image.presence_topic() else {
            return;
        };

        let records = chunk
            .records
            .drain(..)
            .map(|(key, value)| (key.0, value.0))
            .collect();
        let count = Store::Sessions.partition_count(&self.core);
        let restarted = restart_share_states(records, topic.id, count)
            .into_iter()
            .map(|(key, value)| (Blob(key), Blob(value)));
        chunk.records.extend(restarted);
    }

    /// Copies one committed offset of each group to every partition. Any old offset serves, because
    /// all old offsets lie below the records that [`Self::restore_moved_presence`] appends.
    fn spread_presence_commits(&self, chunk: &mut Chunk) {
        let mut commits = BTreeMap::new();
        for (key, value) in std::mem::take(&mut chunk.records) {
            if let Some(prefix) = presence_commit_prefix(&key.0) {
                commits.insert(prefix.to_vec(), value);
            } else {
                chunk.records.push((key, value));
            }
        }
        let count: i32 = Store::Sessions.partition_count(&self.core);
        for (prefix, value) in commits {
            for index in 0..count {
                let mut key = prefix.clone();
                key.extend(index.to_be_bytes());
                chunk.records.push((Blob(key), value.clone()));
            }
        }
    }

    /// Divides the records of the backup's presence partition `source` among the partitions of the
    /// restored topic. Records below `log_start` are deleted, and are left out.
    fn split_presence(
        &self,
        source: PartitionId,
        batches: Bytes,
        log_start: Offset,
    ) -> Result<Pending, BatchError> {
        let count = Store::Sessions.partition_count(&self.core);
        let limit = self.core.config.storage.decompressed_batch_bytes_max;

        let mut pending = Pending::new();
        for batch in Batches::new(batches) {
            let (_, batch) = batch?;
            check_stored(&batch)?;
            for record in records(&batch, limit)?.iter() {
                let record = record?;
                if record.offset < log_start {
                    continue;
                }
                let Some(client) = record.key else {
                    continue;
                };

                let index = partition_for_key(client, count);
                let encoded = EncodedRecord::new(record.key, record.value, record.headers.iter());
                let target = pending.entry(PartitionId { index, ..source }).or_default();
                target.push((encoded, record.timestamp));
            }
        }
        Ok(pending)
    }

    /// Appends records in batches of about [`CHUNK_BYTES`], and waits until all are durable. The
    /// appends follow a leader that moves, because a new cluster may still be balancing.
    /// A leader rejects a forwarded append once another run has taken over.
    async fn append_pending(&self, run: Uuid, pending: Pending) -> Result<(), BackupError> {
        let core = &self.core;
        let failed = |id: PartitionId, error: AppendError| match error {
            AppendError::InvalidProducerEpoch => BackupError::TakenOver,
            error => unavailable(core, id, error),
        };

        let mut tickets = Vec::new();
        for (id, records) in pending {
            // The restore may have just created the partition.
            let opened = core.routing.reader_when_open(id).await;
            let writer = opened
                .and_then(|_| core.routing.queued_writer(id))
                .map_err(|code| unavailable(core, id, code))?;
            for records in into_batches(records) {
                let ack = Ack::Durable;
                let append = Append::Records { records, ack };
                let guard = || Some(mqtt::restore_guard(run));
                let ticket = writer.append_guarded(append, guard).await;
                tickets.push((id, ticket.map_err(|error| failed(id, error))?));
            }
        }

        for (id, ticket) in tickets {
            ticket.await.map_err(|error| failed(id, error))?;
        }
        Ok(())
    }
}

/// Splits records into batches of at most [`CHUNK_BYTES`]. A larger record is a batch of its own.
fn into_batches(
    records: Vec<(EncodedRecord, TimestampMs)>,
) -> Vec<Vec<(EncodedRecord, TimestampMs)>> {
    let mut batches: Vec<Vec<_>> = Vec::new();
    let mut bytes = 0;
    for (record, timestamp) in records {
        bytes += record.size_bytes();
        if bytes <= CHUNK_BYTES
            && let Some(batch) = batches.last_mut()
        {
            batch.push((record, timestamp));
        } else {
            bytes = record.size_bytes();
            batches.push(vec![(record, timestamp)]);
        }
    }
    batches
}
