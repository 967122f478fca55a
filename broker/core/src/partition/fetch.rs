//! Serves Fetch: reads the part of a partition that a consumer may see.

use std::sync::Arc;

use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Ends, Partition, Read, ReadError};
use mainstem_metadata::{PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use tokio::sync::Notify;

use super::Partitions;
use crate::{
    TopicRef,
    error_code::ErrorCode,
    gateway::{Gateway, fetch::Followed},
    node::LocalNode,
    partition::{
        gap::with_gap_marker,
        late_reads::{LateReads, ReadKey},
        leading::check_epoch,
        source::{FetchSource, FetchSubscription},
    },
    rights::{Permit, op},
    routing::{Routing, is_missing_locally},
    tier::{Tiering, stored::is_only_stored},
};

/// Serves the fetches and offset requests of Kafka clients, at a leader, a follower or a gateway.
pub struct FetchPath {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) tiering: Arc<Tiering>,
    pub(crate) routing: Arc<Routing>,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) late_reads: LateReads,
}

/// A reader's isolation level (`isolation.level`), which decides whether open transactions are
/// visible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Isolation {
    /// The reader sees all records below the high watermark.
    ReadUncommitted,
    /// The reader sees the records below the last stable offset.
    ReadCommitted,
}

/// The reason why a read was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{code}")]
pub struct FetchError {
    /// Kafka's error code. The code is [`ErrorCode::None`] if `diverging` is set.
    pub code: ErrorCode,
    /// The largest epoch at or below the reader's last fetched epoch, and the offset at which that
    /// epoch was truncated. The reader must go back to that offset (KIP-320).
    pub diverging: Option<(LeaderEpoch, Offset)>,
}

/// A partition that a caller may read.
#[derive(Clone)]
pub struct FetchPartition {
    fetch_path: Arc<FetchPath>,
    partition: FetchSource,
    record: Arc<PartitionRecord>,
    isolation: Isolation,
}

// === impl Isolation ===

impl Isolation {
    /// Returns the end offset of the records that are visible at this level.
    pub fn end_of(self, ends: &Ends) -> Offset {
        match self {
            Self::ReadUncommitted => ends.committed_end,
            Self::ReadCommitted => ends.stable_end,
        }
    }

    /// Returns `chunk`, without the list of aborted transactions if this level shows aborted
    /// records.
    pub(crate) fn restrict(self, mut chunk: Chunk) -> Chunk {
        if self == Self::ReadUncommitted {
            chunk.aborted.clear();
        }
        chunk
    }

    /// Reads a local replica at this level.
    pub(crate) async fn read(self, partition: &Partition, read: Read) -> Result<Chunk, ReadError> {
        match self {
            Self::ReadUncommitted => partition.read(read).await,
            Self::ReadCommitted => partition.read_committed(read).await,
        }
    }
}

// === impl FetchError ===

impl From<ErrorCode> for FetchError {
    fn from(code: ErrorCode) -> Self {
        Self {
            code,
            diverging: None,
        }
    }
}

impl From<ReadError> for FetchError {
    fn from(error: ReadError) -> Self {
        Self::from(read_code(&error))
    }
}

/// Returns the Kafka error code for a failed read.
pub(crate) fn read_code(error: &ReadError) -> ErrorCode {
    match error {
        ReadError::OutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Removed => ErrorCode::UnknownTopicOrPartition,
        // Other brokers hold the records, and do not answer now. On this code, all clients of all
        // versions look up the leader and retry from the same position. OFFSET_NOT_AVAILABLE or
        // KAFKA_STORAGE_ERROR would be more precise, but some clients pass those to the
        // application.
        ReadError::NotHeld { .. } => ErrorCode::NotLeaderOrFollower,
        // CORRUPT_MESSAGE would be fatal to the Java consumer.
        _ => ErrorCode::KafkaStorageError,
    }
}

// === impl FetchPath ===

impl FetchPath {
    /// Returns a led partition and the partition's metadata record, after checking the caller's
    /// leader epoch.
    pub(crate) fn led_partition(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
    ) -> Result<(Partition, Arc<PartitionRecord>), ErrorCode> {
        let image = self.node.image();
        let topic = topic.resolve(&image)?;
        let id = PartitionId {
            topic: topic.id,
            index,
        };
        let record = image
            .partition(id)
            .cloned()
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let partition = self.partitions.partition(id)?;
        let replication = &self.node.replication;
        if record
            .active()
            .is_some_and(|open| replication.may_be_replaced_in(open))
        {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        check_epoch(&record, self.node.me(), current_leader_epoch)?;
        Ok((partition, record))
    }

    /// Returns a partition for reading. A broker must lead the partition, and a gateway reads
    /// through the partition's tail.
    pub fn fetch_partition(
        self: &Arc<Self>,
        topic: Permit<op::Read, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        let topic = topic.get();
        let epoch = current_leader_epoch;
        let (partition, record) = if self.node.is_gateway() {
            let (followed, record) = self.gateway.followed_partition(topic, index, epoch)?;
            (FetchSource::Followed(Arc::new(followed)), record)
        } else {
            let (led, record) = self.led_partition(topic, index, epoch)?;
            (FetchSource::Local(led), record)
        };
        Ok(FetchPartition {
            fetch_path: self.clone(),
            partition,
            record,
            isolation,
        })
    }

    /// Returns this node's replica of a followed partition, if a consumer in `rack` may read the
    /// replica from the offset `from`.
    pub fn fetch_follower(
        self: &Arc<Self>,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        rack: &str,
        from: Offset,
    ) -> Option<FetchPartition> {
        let (local, record) =
            self.follower_partition(topic, index, current_leader_epoch, rack, from)?;
        Some(FetchPartition {
            fetch_path: self.clone(),
            partition: FetchSource::Local(local),
            record,
            isolation,
        })
    }
}

// === impl FetchPartition ===

impl FetchPartition {
    /// The partition's id.
    pub fn id(&self) -> PartitionId {
        self.partition.id()
    }

    /// The end offset of the replicated, readable records.
    pub fn high_watermark(&self) -> Offset {
        self.record.shown_end(self.partition.ends().committed_end)
    }

    /// The end offset of the records that a `read_committed` reader may see.
    pub fn last_stable_offset(&self) -> Offset {
        self.record.shown_end(self.partition.ends().stable_end)
    }

    /// The first offset that has not been deleted.
    pub fn log_start(&self) -> Offset {
        let log_start = self.record.shown_start(self.partition.log_start());
        let mut gaps = self.record.hideable_gaps();
        let hidden = gaps.find(|gap| gap.start == self.high_watermark());
        hidden.map_or(log_start, |gap| log_start.min(gap.start))
    }

    /// The epoch of the active segment.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.record.epoch()
    }

    /// The follower that a consumer in `rack` should read from instead, at the offset `from`.
    pub fn preferred_replica(&self, rack: &str, from: Offset) -> Option<mainstem_record::BrokerId> {
        let is_local = matches!(self.partition, FetchSource::Local(_));
        (is_local && from <= self.high_watermark()).then(|| {
            self.fetch_path
                .preferred_replica(self.id(), &self.record, rack, from)
        })?
    }

    /// Wakes `notify` whenever there may be more to read. Subscribe before checking for records.
    pub fn subscribe(&self, notify: &Arc<Notify>) -> FetchSubscription {
        self.partition.subscribe(notify)
    }

    /// The end offset of the records that are visible at this reader's isolation level.
    pub fn readable_end(&self) -> Offset {
        self.record
            .shown_end(self.isolation.end_of(&self.partition.ends()))
    }

    /// Whether `from` lies in a hidden gap behind the readable `end`, where a reader waits.
    fn is_in_hidden_gap(&self, from: Offset, end: Offset) -> bool {
        let mut gaps = self.record.hideable_gaps();
        // A gateway's end is negative until the leader has answered.
        end >= Offset::ZERO && gaps.any(|gap| (end..=gap.end).contains(&from))
    }

    /// See [`mainstem_log::Partition::prefetch_ends`].
    #[inline]
    pub fn prefetch_ends(&self) {
        if let FetchSource::Local(partition) = &self.partition {
            partition.prefetch_ends();
        }
    }

    /// Returns the partition's end offsets if a read from `from` is known to find neither records
    /// nor an error.
    pub fn ends_if_caught_up(&self, from: Offset, last_fetched_epoch: LeaderEpoch) -> Option<Ends> {
        let FetchSource::Local(partition) = &self.partition else {
            return None;
        };
        let ends = partition.ends_if_readable(from)?;
        let is_caught_up = from == self.isolation.end_of(&ends)
            && self.record.shown_end(ends.stable_end) == ends.stable_end
            && self.record.shown_end(ends.committed_end) == ends.committed_end
            && (last_fetched_epoch == LeaderEpoch::NONE
                || self.check_divergence(from, last_fetched_epoch).is_ok());
        let log_start = self.record.shown_start(ends.log_start);
        is_caught_up.then_some(Ends { log_start, ..ends })
    }

    /// Whether `from` lies before the open segment, according to the current image.
    pub fn is_before_open_segment(&self, from: Offset) -> bool {
        let image = self.fetch_path.node.image();
        let open = image.partition(self.id()).and_then(|r| r.segments.last());
        open.is_some_and(|open| from < open.base)
            && !self.is_in_hidden_gap(from, self.readable_end())
    }

    /// Whether the segment that was open at the look-up still accepts appends, according to the
    /// current image. If so, no other leader has had the partition since.
    pub fn has_same_open_segment(&self) -> bool {
        let image = self.fetch_path.node.image();
        let open = image
            .partition(self.id())
            .and_then(|record| record.active());
        open.is_some_and(|open| {
            open.state == SegmentState::Active && open.epoch == self.leader_epoch()
        })
    }

    /// Estimates the readable bytes from `from` on. Returns 0 only if there are none.
    pub fn available_bytes(&self, from: Offset) -> u64 {
        let end = self.readable_end();
        if self.is_in_hidden_gap(from, end) {
            return 0;
        }

        let here = self.partition.estimate_bytes(from, end);
        if let Some(tier) = &self.record.tier
            && is_only_stored(&self.record, from)
        {
            return here.saturating_add(tier.bytes);
        }

        if here == 0 {
            return 0;
        }

        // The log does not know the size of a segment that is missing locally.
        let segments = &self.record.segments;
        let found = segments.binary_search_by(|segment| segment.base.cmp(&from));
        let at = found.unwrap_or_else(|next| next.saturating_sub(1));
        let sealed = segments.get(at);
        here.max(sealed.map_or(0, |segment| bytes_left(segment, from)))
    }

    /// Like [`FetchPartition::available_bytes`], but includes records that are written and not yet
    /// readable.
    pub fn written_bytes(&self, from: Offset) -> u64 {
        let log_end = self.partition.ends().log_end;
        let written = self.partition.estimate_bytes(from, log_end);
        written.max(self.available_bytes(from))
    }

    /// Reads whole batches, starting with the batch that holds `from`. For offsets without records,
    /// returns a control batch that leads past the gap. At the readable end, returns an empty
    /// chunk. For `read_committed`, the chunk lists the aborted transactions.
    ///
    /// Returns `None` if the records are missing locally. [`FetchPartition::read_remote`] may find
    /// the records, but takes longer than the request's other partitions should wait.
    pub async fn read(
        &self,
        from: Offset,
        last_fetched_epoch: LeaderEpoch,
        bytes_max: usize,
        at_least_one: bool,
    ) -> Result<Option<Chunk>, FetchError> {
        if last_fetched_epoch != LeaderEpoch::NONE {
            self.check_divergence(from, last_fetched_epoch)?;
        }

        let partition = match &self.partition {
            FetchSource::Local(partition) => partition,
            FetchSource::Followed(followed) => {
                return Box::pin(self.read_tail(followed, from, bytes_max, at_least_one)).await;
            }
        };

        let end = self.readable_end();
        if from == end && partition.has_failed() {
            // A failed partition gets no more records, so a waiting consumer gets an error.
            return Err(ErrorCode::KafkaStorageError.into());
        }

        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: at_least_one,
            end,
        };
        if let Some(chunk) = self.read_in_gap(&read) {
            return Ok(Some(chunk));
        }

        let read = self.past_deleted_gap(read);
        match self.isolation.read(partition, read).await {
            Ok(chunk) if chunk.next < end && chunk.is_without_records() => Ok(None),
            Err(local_error) if is_missing_locally(&local_error) => Ok(None),
            found => Ok(Some(with_gap_marker(found?, &read))),
        }
    }

    /// Answers a read inside a hidden gap, or inside a deleted gap that no record follows. Such a
    /// reader has missed no record, and a reset could make it skip new ones.
    fn read_in_gap(&self, read: &Read) -> Option<Chunk> {
        if self.is_in_hidden_gap(read.from, read.end) {
            return Some(Chunk::empty(read.from));
        }
        let next = self.past_deleted_gap(*read).from;
        (next > read.from && next >= read.end).then(|| with_gap_marker(Chunk::empty(next), read))
    }

    /// Moves a read that begins in a gap that was deleted with its segment to the end of that gap.
    fn past_deleted_gap(&self, read: Read) -> Read {
        let deleted = self
            .record
            .restore_gaps
            .iter()
            .find(|gap| gap.contains(&read.from))
            .filter(|gap| (read.from.next()..=gap.end).contains(&self.partition.log_start()));
        let from = deleted.map_or(read.from, |gap| gap.end);
        Read { from, ..read }
    }

    /// Implements [`FetchPartition::read`] at a gateway.
    async fn read_tail(
        &self,
        followed: &Followed,
        from: Offset,
        bytes_max: usize,
        at_least_one_batch: bool,
    ) -> Result<Option<Chunk>, FetchError> {
        followed.opened().await?;
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch,
            end: self.readable_end(),
        };
        if let Some(chunk) = self.read_in_gap(&read) {
            followed.check_attached()?;
            return Ok(Some(chunk));
        }
        let read = self.past_deleted_gap(read);
        Ok(followed.read(read, self.isolation).await?)
    }

    /// Like [`FetchPartition::read`], but also reads locally missing records from other brokers or
    /// from the store. Returns at least one batch, and otherwise at most about `bytes_max` bytes.
    /// Waits a few seconds at most. The chunk is empty if the store has not answered within
    /// `remote.fetch.max.wait.ms`.
    ///
    /// # Errors
    /// [`ErrorCode::NotLeaderOrFollower`] if no broker with the records answers.
    pub fn read_remote(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Chunk, FetchError>> {
        Box::pin(async move {
            let read = self.past_deleted_gap(Read {
                from,
                bytes_max,
                at_least_one_batch: true,
                end: self.readable_end(),
            });
            let node = &self.fetch_path.node;
            let source = self.clone();
            let reading = Box::pin(async move { source.read_anywhere(read).await });

            if self
                .fetch_path
                .tiering
                .is_left_to_store(self.id(), read.from)
            {
                // The read continues after the timeout, so that the next Fetch finds the records
                // cached.
                let reading = node.env.start("tiered read", reading);
                let limit = self.fetch_path.tiering.store_wait();
                let found = node.env.timeout(limit, reading).await;
                return found
                    .ok()
                    .and_then(Result::ok)
                    .unwrap_or(Ok(Chunk::empty(from)));
            }

            let key = ReadKey {
                partition: self.id(),
                from,
                bytes_max,
                isolation: self.isolation,
            };
            let late_reads = &self.fetch_path.late_reads;
            late_reads.join_or_run(node, key, reading).await
        })
    }

    async fn read_anywhere(&self, read: Read) -> Result<Chunk, FetchError> {
        let reading = self
            .partition
            .read_remote(&self.fetch_path, read, self.isolation);
        Ok(with_gap_marker(reading.await?, &read))
    }

    fn check_divergence(&self, from: Offset, last: LeaderEpoch) -> Result<(), FetchError> {
        let Some((epoch, end)) = self.record.end_of_epoch(last) else {
            return Ok(());
        };
        if end < from {
            return Err(FetchError {
                code: ErrorCode::None,
                diverging: Some((epoch, end)),
            });
        }
        Ok(())
    }
}

/// Estimates the bytes of a sealed segment from `from` on. Returns 0 for an open segment.
fn bytes_left(segment: &SegmentRecord, from: Offset) -> u64 {
    let Some(end) = segment.end.filter(|end| *end > from) else {
        return 0;
    };
    let left = u128::from(end.0.abs_diff(from.max(segment.base).0));
    let all = u128::from(end.0.abs_diff(segment.base.0).max(1));
    u64::try_from(u128::from(segment.bytes) * left / all).unwrap_or(u64::MAX)
}
