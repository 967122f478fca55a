//! Reads an internal topic, either once to rebuild a coordinator's state, or continuously.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use mainstem_log::{Partition, Read, ReadError};
use mainstem_metadata::PartitionRecord;
use mainstem_record::{
    BatchError, BatchHeader, Batches, ControlType, LeaderEpoch, Offset, PartitionIndex, ProducerId,
    TimestampMs, control_type, records,
};
use mainstem_replication::NotLed;
use tokio::sync::Notify;

use super::InternalTopic;
use crate::{core::BrokerError, error_code::ErrorCode, routing::Reader};

/// The size of one read from the log during replay.
const REPLAY_READ_BYTES: usize = 1 << 20;

/// The time that a load waits for the records of earlier leaders to be committed, before the load
/// starts again.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

/// The pause before another attempt to follow a partition.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);

/// The reason why a partition was not replayed to the end.
#[derive(Debug, thiserror::Error)]
pub enum NotReplayed {
    /// The partition is not open, not led by this node, or not yet complete here. A retry may
    /// succeed.
    #[error("{0}")]
    NotYet(ErrorCode),
    /// The partition cannot be read on this node.
    #[error("{0}")]
    Broken(BrokerError),
}

/// The progress of a partition's replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Position {
    /// The offset after the last replayed record.
    pub(crate) next: i64,
    /// The partition's leader epoch and the end of the compacted segments, at the last check.
    seen: Option<(LeaderEpoch, Offset)>,
}

/// A record during replay.
pub struct ReplayRecord<'a> {
    pub offset: Offset,
    pub timestamp: TimestampMs,
    pub key: &'a [u8],
    /// `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The kind of the batch that holds the record.
    pub batch: BatchKind,
}

/// The relation of a record's batch to transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchKind {
    /// The batch is not part of a transaction.
    Plain,
    /// The batch is pending until the next marker of this producer.
    Transactional(ProducerId),
    /// A control batch. The key and value are not in a coordinator's format.
    Marker(ProducerId, ControlType),
}

/// Returns the end of a partition's compacted segments.
pub(super) fn compacted_end(record: &PartitionRecord) -> Offset {
    record
        .segments
        .iter()
        .rfind(|segment| segment.compaction.is_some())
        .and_then(|segment| segment.end)
        .unwrap_or(Offset::ZERO)
}

// === impl Position ===

impl Position {
    /// Whether the replayed records are still a prefix of the partition. An unclean recovery may
    /// have truncated replayed records, and a compaction that has passed the position may have
    /// dropped tombstones for replayed keys.
    pub(super) fn holds_in(&mut self, record: &PartitionRecord) -> bool {
        let compacted = compacted_end(record);
        let next = Offset(self.next);
        let holds = self.seen.is_none_or(|(epoch, compacted_before)| {
            record
                .end_of_epoch(epoch)
                .is_none_or(|(_, end)| end >= next)
                && (compacted == compacted_before || compacted <= next)
        });
        self.seen = Some((record.epoch(), compacted));
        holds
    }
}

// === impl BatchKind ===

impl BatchKind {
    fn of(batch: &[u8], decompressed_bytes_max: usize) -> Result<Self, BatchError> {
        let header = BatchHeader::parse(batch)?;
        if header.attributes.is_control() {
            let control =
                control_type(batch, decompressed_bytes_max)?.unwrap_or(ControlType::Other(-1));
            return Ok(Self::Marker(header.producer_id, control));
        }
        Ok(if header.attributes.is_transactional() {
            Self::Transactional(header.producer_id)
        } else {
            Self::Plain
        })
    }
}

// === impl InternalTopic ===

impl InternalTopic {
    /// Whether the whole partition is stored on this node alone, so that no other node can help to
    /// read the partition.
    pub fn can_load(&self, index: PartitionIndex) -> bool {
        let id = self.partition_id(index);
        let image = self.core.image();
        let is_whole = image.partition(id).is_some_and(|record| {
            record
                .segments
                .iter()
                .all(|segment| segment.replicas == [self.core.node_id()])
        });
        let is_decided = matches!(self.core.partitions.led(id), Ok(_) | Err(NotLed::Failed(_)));
        is_whole && is_decided && self.is_only_here(index)
    }

    /// Passes every committed record of a partition to `each`, in order, and returns the end
    /// offset.
    ///
    /// If the partition cannot be read to the end, marks the partition as failed and returns
    /// `None`. The partition's keys are then not served, so that unread state is not mistaken for
    /// deleted state. The rest of the node keeps serving.
    pub async fn load(
        &self,
        index: PartitionIndex,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Option<Offset> {
        let error = match self.replay_partition(index, each).await {
            Ok(end) => return Some(end),
            Err(error) => error,
        };
        tracing::error!(
            partition = %self.partition_name(index),
            %error,
            "failed to load coordinator state; the coordinator is unavailable for this partition"
        );
        self.broken.write().insert(index);
        self.core
            .partitions
            .mark_failed(self.partition_id(index), error.to_string());
        None
    }

    /// Passes the records of a led partition to `each`, from `position` on. The replay covers all
    /// records that were in the log when this node became the leader, so the call waits until those
    /// records are committed. A partition that cannot be read to the end is marked as failed.
    pub async fn replay_led(
        &self,
        index: PartitionIndex,
        position: &mut Position,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Result<(), NotReplayed> {
        let partition = self.partition(index).map_err(NotReplayed::NotYet)?;
        let end = partition.ends().log_end;
        if !self.is_committed(&partition, end).await {
            return Err(NotReplayed::NotYet(ErrorCode::NotEnoughReplicas));
        }
        let replayed = self.replay_to(&partition, end, position, each);
        let Err(error) = replayed.await else {
            return Ok(());
        };
        if self.core.partitions.leads(partition.id()) && !error.is_transient() {
            self.core
                .partitions
                .mark_failed(partition.id(), error.to_string());
            return Err(NotReplayed::Broken(error));
        }
        Err(NotReplayed::NotYet(ErrorCode::NotLeaderOrFollower))
    }

    /// Passes the committed records of this node's replica to `each`, from `position` on.
    /// Unreadable records are left to a later call, or to the load, which reports the error.
    pub(super) async fn replay_followed(
        &self,
        index: PartitionIndex,
        position: &mut Position,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) {
        let Some(partition) = self.core.replication.held(self.partition_id(index)) else {
            return;
        };
        let end = partition.ends().committed_end;
        if let Err(error) = self.replay_to(&partition, end, position, each).await {
            let partition = self.partition_name(index);
            tracing::debug!(%partition, %error, "failed to replay a followed partition; retrying");
        }
    }

    /// Waits up to [`COMMIT_WAIT`] for all records below `end` to be committed. Returns false on a
    /// timeout.
    async fn is_committed(&self, partition: &Partition, end: Offset) -> bool {
        let moved = Arc::new(Notify::new());
        let _subscription = partition.subscribe(&moved);
        let committed = async {
            while partition.ends().committed_end < end {
                moved.notified().await;
            }
        };
        self.core.env.timeout(COMMIT_WAIT, committed).await.is_ok()
    }

    async fn replay_partition(
        &self,
        index: PartitionIndex,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Result<Offset, BrokerError> {
        let partition = self
            .partition(index)
            .map_err(|code| self.broken(index, &code))?;
        let end = partition.ends().committed_end;
        let position = &mut Position::default();
        self.replay_to(&partition, end, position, each).await?;
        Ok(end)
    }

    async fn replay_to(
        &self,
        partition: &Partition,
        end: Offset,
        position: &mut Position,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Result<(), BrokerError> {
        let index = partition.id().index;
        let mut from = partition.ends().log_start.max(Offset(position.next));

        while from < end {
            let read = Read {
                from,
                bytes_max: REPLAY_READ_BYTES,
                at_least_one_batch: true,
                end,
            };
            let chunk = match self.core.routing.read_replica(partition, read).await {
                Ok(chunk) => chunk,
                // Retention or a deletion has removed these records meanwhile.
                Err(ReadError::OutOfRange { .. }) if from < partition.ends().log_start => {
                    from = partition.ends().log_start;
                    continue;
                }
                Err(ReadError::NotHeld { .. }) => {
                    return Err(BrokerError::NotHeld {
                        topic: self.name.to_owned(),
                        partition: index,
                    });
                }
                Err(error) => return Err(self.broken(index, &error)),
            };

            for run in chunk.batches {
                for batch in Batches::new(run) {
                    let (_, bytes) = batch.map_err(|error| self.broken(index, &error))?;
                    self.replay_batch(index, &bytes, from, &mut |record| {
                        position.next = record.offset.0 + 1;
                        each(record);
                    })?;
                }
            }

            from = chunk.next;
            position.next = from.0;
        }
        Ok(())
    }

    /// Passes every committed record of a partition to `each`, in order, whichever node leads the
    /// partition. Continues with new records until this node stops, and reports the progress to
    /// `reached`.
    pub async fn follow(
        &self,
        index: PartitionIndex,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
        reached: &(dyn Fn(Offset) + Sync),
    ) {
        self.follow_from((index, Offset::ZERO), each, reached).await;
    }

    /// Like [`InternalTopic::follow`], but starts at a given offset.
    pub async fn follow_from(
        &self,
        (index, from): (PartitionIndex, Offset),
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
        reached: &(dyn Fn(Offset) + Sync),
    ) {
        let position = Arc::new(AtomicI64::new(from.0));
        let following = self.core.stop.child_token();
        let _ends_watch = following.clone().drop_guard();
        if self.core.routing.access().is_some() {
            let topic = self.clone();
            let position = position.clone();
            self.core.spawn("absence watch", async move {
                let watching = topic.watch_absence(index, &position);
                following.run_until_cancelled(watching).await;
            });
        }

        let reached = |end: Offset| {
            position.store(end.0, Ordering::Relaxed);
            reached(end);
        };
        self.follow_until_stopped(index, from, each, &reached).await;
    }

    async fn follow_until_stopped(
        &self,
        index: PartitionIndex,
        mut from: Offset,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
        reached: &(dyn Fn(Offset) + Sync),
    ) {
        while !self.core.stop.is_cancelled() {
            if let Ok(reader) = self
                .core
                .routing
                .reader_when_open(self.partition_id(index))
                .await
                && let Err(error) = self
                    .follow_by(&reader, index, &mut from, each, reached)
                    .await
            {
                let name = self.partition_name(index);
                tracing::warn!(
                    partition = %name,
                    %error,
                    "failed to read internal topic; retrying"
                );
            }
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => {}
                () = self.core.env.sleep(FOLLOW_PAUSE) => {}
            }
        }
    }

    /// Passes the committed records of one read to `each`, whichever node leads the partition.
    /// Returns the offset at which the next read begins, or `None` if this read has reached the
    /// leader's end.
    pub async fn read_page(
        &self,
        (index, from): (PartitionIndex, Offset),
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Result<Option<Offset>, BrokerError> {
        let id = self.partition_id(index);
        let failed = |code| self.broken(index, &code);
        let ends = self.core.routing.leader_ends(id).await.map_err(failed)?;
        let from = from.max(ends.log_start);
        let end = ends.committed_end;
        if from >= end {
            return Ok(None);
        }

        let reader = self
            .core
            .routing
            .reader_when_open(id)
            .await
            .map_err(failed)?;
        let notify = Arc::new(Notify::new());
        let _subscription = reader.subscribe(&notify);
        while reader.ends().committed_end < end {
            if !reader.more(&notify).await {
                return Ok(Some(from));
            }
        }

        let read = Read {
            from,
            bytes_max: REPLAY_READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        let chunk = reader
            .read(read)
            .await
            .map_err(|error| self.broken(index, &error))?;
        for batch in chunk.batches.into_iter().flat_map(Batches::new) {
            let (_, bytes) = batch.map_err(|error| self.broken(index, &error))?;
            self.replay_batch(index, &bytes, from, each)?;
        }
        Ok((chunk.next < end).then_some(chunk.next))
    }

    /// Follows a partition through `reader`, until the partition must be read from another source.
    async fn follow_by(
        &self,
        reader: &Reader,
        index: PartitionIndex,
        from: &mut Offset,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
        reached: &(dyn Fn(Offset) + Sync),
    ) -> Result<(), BrokerError> {
        let notify = Arc::new(Notify::new());
        let _subscription = reader.subscribe(&notify);

        loop {
            let end = reader.ends().committed_end;
            if *from >= end {
                reached(end);
                let is_more = tokio::select! {
                    biased;
                    () = self.core.stop.cancelled() => false,
                    is_more = reader.more(&notify) => is_more,
                };
                if is_more {
                    continue;
                } else {
                    return Ok(());
                }
            }

            let read = Read {
                from: *from,
                bytes_max: REPLAY_READ_BYTES,
                at_least_one_batch: true,
                end,
            };
            let chunk = match reader.read(read).await {
                Ok(chunk) => chunk,
                Err(ReadError::OutOfRange { log_start, .. }) if log_start > *from => {
                    *from = log_start;
                    continue;
                }
                Err(error) => return Err(self.broken(index, &error)),
            };

            for run in chunk.batches {
                for batch in Batches::new(run) {
                    let (_, bytes) = batch.map_err(|error| self.broken(index, &error))?;
                    self.replay_batch(index, &bytes, *from, each)?;
                }
            }

            if chunk.next <= *from {
                return Ok(());
            }
            *from = chunk.next;
            reached(*from);
        }
    }

    fn replay_batch(
        &self,
        index: PartitionIndex,
        batch: &[u8],
        from: Offset,
        each: &mut (dyn FnMut(ReplayRecord<'_>) + Send),
    ) -> Result<(), BrokerError> {
        let limit = self.core.config.storage.decompressed_batch_bytes_max;
        let records = records(batch, limit).map_err(|error| self.broken(index, &error))?;
        let kind = BatchKind::of(batch, limit).map_err(|error| self.broken(index, &error))?;
        for record in records.iter() {
            let record = record.map_err(|error| self.broken(index, &error))?;
            // Records without a key are skipped. The first batch may begin before `from`.
            if let Some(key) = record.key
                && record.offset >= from
            {
                each(ReplayRecord {
                    offset: record.offset,
                    timestamp: record.timestamp,
                    key,
                    value: record.value,
                    batch: kind,
                });
            }
        }
        Ok(())
    }

    fn broken(&self, partition: PartitionIndex, error: &dyn std::error::Error) -> BrokerError {
        BrokerError::Replay {
            topic: self.name.to_owned(),
            partition,
            reason: error.to_string(),
        }
    }
}
