//! Access to `__mqtt_retained`: appends, reads, and waits until this node has applied the topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
};

use futures_util::future::join_all;
use mainstem_broker_core::{
    Core,
    coordinator::{InternalTopic, KeyValue},
};
use mainstem_broker_mqtt_base::{
    PublishError, advanced,
    limits::{APPLY_WAIT, RETRY_PAUSE},
};
use mainstem_log::{Chunk, Read};
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::limits::{RETAINED_BATCH_BYTES, RETAINED_WAIT_MAX};

/// The topic `__mqtt_retained`, and the offsets up to which this node has applied each partition.
pub(super) struct RetainedStore {
    pub(super) topic: InternalTopic,
    applied: Vec<watch::Sender<Offset>>,
    /// The end of this node's own writes in each partition.
    written: Mutex<Written>,
    /// The partitions for which a wait has timed out, and which have not advanced since.
    silent: Mutex<BTreeSet<PartitionIndex>>,
    /// Held while the silent partitions are tried again.
    probing: tokio::sync::Mutex<()>,
}

/// Records to append, in batches by partition.
#[derive(Default)]
pub(super) struct Writes(BTreeMap<PartitionIndex, Vec<EntryBatch>>);

#[derive(Default)]
struct EntryBatch {
    records: Vec<KeyValue>,
    bytes: usize,
}

/// The offset after the appended records, by partition.
pub(super) type Written = BTreeMap<PartitionIndex, Offset>;

/// Raises each offset in `ends` to at least the offset in `other`.
pub(super) fn raise(ends: &mut Written, other: &Written) {
    for (index, end) in other {
        let known = ends.entry(*index).or_insert(*end);
        *known = (*known).max(*end);
    }
}

/// A transient failure whose reason names the partition.
pub(super) fn unavailable(core: &Core, id: PartitionId, reason: &dyn Display) -> PublishError {
    let name = core.node.partition_name(id);
    PublishError::Transient(format!("partition {name}: {reason}"))
}

/// The bytes of keys and values.
pub(super) fn bytes_of(records: &[KeyValue]) -> usize {
    let size =
        |record: &KeyValue| record.key.len() + record.value.as_ref().map_or(0, |value| value.len());
    records.iter().map(size).sum()
}

/// Waits until a watched value satisfies `is_reached`. Returns `false` if the value stops changing,
/// the wait times out or the node stops.
pub(super) async fn wait_while_moving<T>(
    core: &Core,
    mut value: watch::Receiver<T>,
    is_reached: impl Fn(&T) -> bool,
) -> bool {
    let began = core.env.now();
    while !is_reached(&value.borrow_and_update()) {
        let changed = core.env.timeout(APPLY_WAIT, value.changed());
        let has_moved = matches!(
            core.stop.run_until_cancelled(changed).await,
            Some(Ok(Ok(())))
        );
        if !has_moved || core.env.now().saturating_sub(began) > RETAINED_WAIT_MAX {
            return false;
        }
    }
    true
}

// === impl Writes ===

impl Writes {
    /// Adds records that belong in one batch.
    pub(super) fn push(&mut self, index: PartitionIndex, records: Vec<KeyValue>) {
        let bytes = bytes_of(&records);
        let batches = self.0.entry(index).or_default();
        match batches.last_mut() {
            Some(last) if last.bytes + bytes <= RETAINED_BATCH_BYTES => {
                last.records.extend(records);
                last.bytes += bytes;
            }
            _ => batches.push(EntryBatch { records, bytes }),
        }
    }
}

// === impl RetainedStore ===

impl RetainedStore {
    pub(super) fn new(topic: InternalTopic) -> Self {
        let applied = (0..topic.partition_count()).map(|_| watch::channel(Offset::ZERO).0);
        Self {
            applied: applied.collect(),
            written: Mutex::default(),
            silent: Mutex::default(),
            probing: tokio::sync::Mutex::default(),
            topic,
        }
    }

    fn core(&self) -> &Arc<Core> {
        &self.topic.core
    }

    pub(super) fn indexes(&self) -> impl Iterator<Item = PartitionIndex> + use<> {
        (0..self.topic.partition_count()).map(PartitionIndex)
    }

    /// The partition that has the entries of an MQTT topic.
    pub(super) fn index_of(&self, topic: &str) -> PartitionIndex {
        self.topic.partition_of(topic.as_bytes())
    }

    pub(super) fn leads(&self, index: PartitionIndex) -> bool {
        self.core().partitions.leads(self.topic.partition_id(index)) && self.check(index).is_ok()
    }

    pub(super) fn led(&self) -> Vec<PartitionIndex> {
        self.indexes().filter(|index| self.leads(*index)).collect()
    }

    pub(super) fn unavailable(&self, index: PartitionIndex, reason: &dyn Display) -> PublishError {
        unavailable(self.core(), self.topic.partition_id(index), reason)
    }

    /// Returns the size of the replicas on this node, including records that compaction has yet to
    /// remove.
    pub(super) fn local_bytes(&self) -> u64 {
        let replica = |index| self.core().log.partition(self.topic.partition_id(index));
        let replicas = self.indexes().filter_map(replica);
        replicas.map(|replica| replica.size_bytes()).sum()
    }

    /// Appends the records, and waits until the records are durable.
    pub(super) async fn write(&self, writes: Writes) -> Result<Written, PublishError> {
        let mut tickets = Vec::new();
        for (index, batches) in writes.0 {
            for batch in batches {
                let ticket = self.topic.append_anywhere(index, batch.records).await;
                tickets.push((
                    index,
                    ticket.map_err(|error| self.unavailable(index, &error))?,
                ));
            }
        }
        let mut written = Written::new();
        for (index, ticket) in tickets {
            let appended = ticket
                .await
                .map_err(|error| self.unavailable(index, &error))?;
            written.insert(index, appended.last_offset.next());
        }
        raise(&mut self.written.lock(), &written);
        Ok(written)
    }

    /// Returns, for every partition, the offset after all records that this node has written or
    /// applied.
    pub(super) fn known_ends(&self) -> Written {
        let applied = self.indexes().map(|index| (index, self.applied(index)));
        let mut ends = applied.collect();
        raise(&mut ends, &self.written.lock());
        ends
    }

    /// As [`RetainedStore::write`], for one batch.
    pub(super) async fn write_batch(
        &self,
        index: PartitionIndex,
        records: Vec<KeyValue>,
    ) -> Result<Written, PublishError> {
        let mut writes = Writes::default();
        writes.push(index, records);
        self.write(writes).await
    }

    /// Reads at least one batch from `from` on, on this node or another; see [`advanced`].
    pub(super) async fn read(
        &self,
        index: PartitionIndex,
        from: Offset,
        bytes_max: usize,
    ) -> Result<(Chunk, bool), PublishError> {
        let id = self.topic.partition_id(index);
        let reader = self
            .core()
            .routing
            .reader_when_open(id)
            .await
            .map_err(|code| self.unavailable(index, &code))?;
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end: reader.ends().committed_end.max(self.applied(index)),
        };
        let found = advanced(reader.read(read).await, from);
        found.ok_or_else(|| self.unavailable(index, &"failed to read the log"))
    }

    fn watch(&self, index: PartitionIndex) -> &watch::Sender<Offset> {
        &self.applied[index.0.unsigned_abs() as usize]
    }

    /// The offset below which a partition is applied.
    pub(super) fn applied(&self, index: PartitionIndex) -> Offset {
        *self.watch(index).borrow()
    }

    pub(super) fn set_applied(&self, index: PartitionIndex, end: Offset) {
        self.silent.lock().remove(&index);
        self.watch(index).send_if_modified(|applied| {
            let is_further = end > *applied;
            *applied = end.max(*applied);
            is_further
        });
    }

    pub(super) fn is_any_silent(&self) -> bool {
        !self.silent.lock().is_empty()
    }

    pub(super) fn is_silent(&self, index: PartitionIndex) -> bool {
        self.silent.lock().contains(&index)
    }

    /// Waits until the writes up to `written` are applied. Returns `false` if a wait has timed out
    /// with records still to come.
    pub(super) async fn wait_for(&self, written: Written) -> bool {
        let mut is_complete = true;
        for (index, end) in written {
            if !self.is_silent(index) && !self.wait_until(index, end).await {
                self.note_silent(index);
            }
            is_complete &= self.applied(index) >= end || self.check(index).is_err();
        }
        is_complete
    }

    async fn wait_until(&self, index: PartitionIndex, end: Offset) -> bool {
        let applied = self.watch(index).subscribe();
        wait_while_moving(self.core(), applied, |applied| *applied >= end).await
    }

    /// Waits until this node has applied every record that the partition's leader has acknowledged.
    pub(super) async fn reach(&self, index: PartitionIndex) -> Result<(), PublishError> {
        self.check(index)?;
        let core = self.core();
        let id = self.topic.partition_id(index);
        if core
            .partitions
            .led(id)
            .is_ok_and(|led| self.applied(index) >= led.ends().committed_end)
        {
            return Ok(());
        }
        let asking = async {
            loop {
                match core.routing.leader_end(id).await {
                    Ok(end) => return end,
                    Err(_) => core.env.sleep(RETRY_PAUSE).await,
                }
            }
        };
        match core.env.timeout(APPLY_WAIT, asking).await {
            Ok(end) if self.wait_until(index, end).await => Ok(()),
            _ => Err(self.unavailable(index, &"timed out waiting for retained messages to load")),
        }
    }

    /// Calls [`RetainedStore::reach`] for several partitions at the same time. Once a wait for a
    /// partition has timed out, no caller waits for that partition until it advances again. Returns
    /// `false` if records are still to come.
    pub(super) async fn reach_all(
        &self,
        indexes: impl IntoIterator<Item = PartitionIndex>,
    ) -> bool {
        let reaching = indexes.into_iter().map(|index| async move {
            if self.is_silent(index) {
                return self.check(index).is_err();
            }
            let reached = self.reach(index).await;
            reached.inspect_err(|_| self.note_silent(index)).is_ok()
        });
        !join_all(reaching).await.contains(&false)
    }

    /// Tries the silent partitions again, because a partition may be back without having advanced.
    /// Does nothing while another caller is probing.
    pub(super) async fn probe_silent(&self) {
        let Ok(_turn) = self.probing.try_lock() else {
            return;
        };
        let silent = self.silent.lock().clone();
        for index in silent {
            if self.reach(index).await.is_ok() {
                self.silent.lock().remove(&index);
            }
        }
    }

    /// Stops all waits for a partition that has failed to load.
    pub(super) fn mark_failed(&self, index: PartitionIndex) {
        self.silent.lock().insert(index);
    }

    /// Fails if a partition has failed to load. Such a partition accepts no records.
    pub(super) fn check(&self, index: PartitionIndex) -> Result<(), PublishError> {
        if self
            .core()
            .partitions
            .is_broken(self.topic.partition_id(index))
        {
            Err(self.unavailable(index, &"failed to load retained messages"))
        } else {
            Ok(())
        }
    }

    pub(super) fn note_silent(&self, index: PartitionIndex) {
        if self.core().stop.is_cancelled() {
            return;
        }
        // The fields `client_id` and `reason` make the log limit the rate of this warning.
        tracing::warn!(
            client_id = "",
            reason = "timeout",
            partition = %self.topic.partition_name(index),
            "timed out waiting for retained messages to load; a new subscription may get some late"
        );
        self.silent.lock().insert(index);
    }
}
