//! Fetch: reading a partition as a consumer may see it.

use std::{sync::Arc, time::Duration};

use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Ends, Partition, Read, ReadError};
use mainstem_metadata::{PartitionRecord, SegmentRecord};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use tokio::sync::Notify;

use crate::{
    Core, TopicRef,
    core::check_epoch,
    error_code::ErrorCode,
    gateway::fetch::Followed,
    partition::{
        gap::bridged,
        source::{FetchSubscription, Source},
    },
    rights::{Permit, op},
    routing::{is_missing_locally, is_only_stored},
};

/// How long records of other brokers may take: less than clients wait for an answer (10 s and more).
const REMOTE_READ_LIMIT: Duration = Duration::from_secs(3);

/// What a reader may see of transactions (`isolation.level`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Everything below the high watermark.
    ReadUncommitted,
    /// Everything below the last stable offset.
    ReadCommitted,
}

/// Why a read was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{code}")]
pub struct FetchError {
    /// Kafka's code; [`ErrorCode::None`] with `diverging` set.
    pub code: ErrorCode,
    /// The largest epoch not above the one that the reader last saw, and where what was read of it was
    /// taken back: the reader has to go back to it (KIP-320).
    pub diverging: Option<(LeaderEpoch, Offset)>,
}

/// A partition that a caller may read.
#[derive(Clone)]
pub struct FetchPartition {
    core: Arc<Core>,
    partition: Source,
    record: Arc<PartitionRecord>,
    isolation: Isolation,
}

// === impl Isolation ===

impl Isolation {
    /// The end of what a reader at this level may see.
    pub fn end_of(self, ends: &Ends) -> Offset {
        match self {
            Self::ReadUncommitted => ends.committed_end,
            Self::ReadCommitted => ends.stable_end,
        }
    }

    /// `chunk`, with its aborted transactions only if this level hides them.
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

/// What an error of a read is on the wire.
pub(crate) fn read_code(error: &ReadError) -> ErrorCode {
    match error {
        ReadError::OutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Removed => ErrorCode::UnknownTopicOrPartition,
        // Other brokers have it, and do not answer now. All clients, of all versions, take this for a
        // reason to look for the leader and to ask again from the same position. What would say it
        // better, OFFSET_NOT_AVAILABLE or KAFKA_STORAGE_ERROR, some hand to the application.
        ReadError::NotHeld { .. } => ErrorCode::NotLeaderOrFollower,
        // Not CORRUPT_MESSAGE, which is fatal to the Java consumer.
        _ => ErrorCode::KafkaStorageError,
    }
}

// === impl Core ===

impl Core {
    /// A led partition with its chain, after the caller's idea of the leader epoch was checked.
    pub(crate) fn led_partition(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
    ) -> Result<(Partition, Arc<PartitionRecord>), ErrorCode> {
        let image = self.image();
        let topic = self.find_topic(&image, topic)?;
        let id = PartitionId {
            topic: topic.id,
            index,
        };
        let record = image
            .partition(id)
            .cloned()
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let partition = self.partition(id)?;
        check_epoch(&record, self.me(), current_leader_epoch)?;
        Ok((partition, record))
    }

    /// A partition for reading.
    pub fn fetch_partition(
        self: &Arc<Self>,
        topic: Permit<op::Read, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        let (topic, epoch) = (topic.get(), current_leader_epoch);
        let (partition, record) = if self.is_gateway() {
            let (followed, record) = self.followed_partition(topic, index, epoch)?;
            (Source::Followed(Arc::new(followed)), record)
        } else {
            let (led, record) = self.led_partition(topic, index, epoch)?;
            (Source::Local(led), record)
        };
        Ok(FetchPartition {
            core: self.clone(),
            partition,
            record,
            isolation,
        })
    }

    /// This node's replica of a partition that it follows, if a consumer in `rack` may read it from the
    /// offset `from`.
    pub fn fetch_follower(
        self: &Arc<Self>,
        partition: (&TopicRef<'_>, PartitionIndex),
        (current_leader_epoch, isolation): (LeaderEpoch, Isolation),
        (rack, from): (&str, Offset),
    ) -> Option<FetchPartition> {
        let (local, record) =
            self.follower_partition(partition, current_leader_epoch, (rack, from))?;
        Some(FetchPartition {
            core: self.clone(),
            partition: Source::Local(local),
            record,
            isolation,
        })
    }
}

// === impl FetchPartition ===

impl FetchPartition {
    /// The partition.
    pub fn id(&self) -> PartitionId {
        self.partition.id()
    }

    /// The end of what is replicated and may be read.
    pub fn high_watermark(&self) -> Offset {
        self.partition.ends().committed_end
    }

    /// The end of what a `read_committed` reader may see.
    pub fn last_stable_offset(&self) -> Offset {
        self.partition.ends().stable_end
    }

    /// The first offset that is still there.
    pub fn log_start(&self) -> Offset {
        self.partition.log_start()
    }

    /// The epoch of the active segment.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.record.epoch()
    }

    /// The follower that a consumer in `rack` should read from instead, at the offset `from`.
    pub fn preferred_replica(&self, rack: &str, from: Offset) -> Option<mainstem_record::BrokerId> {
        let is_local = matches!(self.partition, Source::Local(_));
        let partition = (self.id(), &*self.record);
        (is_local && from <= self.high_watermark())
            .then(|| self.core.preferred_replica(partition, (rack, from)))?
    }

    /// Wakes `notify` whenever there may be more to read. Subscribe first, then look.
    pub fn subscribe(&self, notify: &Arc<Notify>) -> FetchSubscription {
        self.partition.subscribe(notify)
    }

    /// The end of what its isolation level may see.
    pub fn readable_end(&self) -> Offset {
        self.isolation.end_of(&self.partition.ends())
    }

    /// As [`mainstem_log::Partition::prefetch_ends`].
    #[inline]
    pub fn prefetch_ends(&self) {
        if let Source::Local(partition) = &self.partition {
            partition.prefetch_ends();
        }
    }

    /// Its ends, if a read from `from` is known to find neither records nor an error.
    pub fn ends_if_caught_up(&self, from: Offset, last_fetched_epoch: LeaderEpoch) -> Option<Ends> {
        let Source::Local(partition) = &self.partition else {
            return None;
        };
        let ends = partition.ends_if_readable(from)?;
        let is_caught_up = from == self.isolation.end_of(&ends)
            && (last_fetched_epoch == LeaderEpoch::NONE
                || self.check_divergence(from, last_fetched_epoch).is_ok());
        is_caught_up.then_some(ends)
    }

    /// Whether `from` lies before the open segment, as that is now.
    pub fn is_before_open_segment(&self, from: Offset) -> bool {
        let image = self.core.image();
        let open = image.partition(self.id()).and_then(|r| r.segments.last());
        open.is_some_and(|open| from < open.base)
    }

    /// An estimate of the bytes from `from` on; 0 only if there are none.
    pub fn available_bytes(&self, from: Offset) -> u64 {
        let here = self.partition.estimate_bytes(from, self.readable_end());
        if let Some(tier) = &self.record.tier
            && is_only_stored(&self.record, from)
        {
            return here.saturating_add(tier.bytes);
        }
        // Of a segment that is not here the log knows no size.
        let segments = &self.record.segments;
        let found = segments.binary_search_by(|segment| segment.base.cmp(&from));
        let at = found.unwrap_or_else(|next| next.saturating_sub(1));
        let sealed = segments.get(at).filter(|_| here > 0);
        here.max(sealed.map_or(0, |segment| bytes_left(segment, from)))
    }

    /// As [`FetchPartition::available_bytes`], with what is written and not readable yet.
    pub fn written_bytes(&self, from: Offset) -> u64 {
        let log_end = self.partition.ends().log_end;
        let written = self.partition.estimate_bytes(from, log_end);
        written.max(self.available_bytes(from))
    }

    /// Whole batches from the one that holds `from`, or a control batch that leads past offsets without
    /// records. An empty chunk at the end of what may be read. For `read_committed` the chunk lists
    /// its aborted transactions.
    /// `None` if they are not all here: [`FetchPartition::read_remote`] may have them, later than
    /// other partitions of the same request should wait.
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
            Source::Local(partition) => partition,
            Source::Followed(followed) => {
                return Box::pin(self.read_tail(followed, from, bytes_max, at_least_one)).await;
            }
        };
        let end = self.readable_end();
        if from == end && partition.has_failed() {
            // More will never come from here: who waits for it is told.
            return Err(ErrorCode::KafkaStorageError.into());
        }
        let read = Read {
            from,
            bytes_max,
            at_least_one_batch: at_least_one,
            end,
        };
        match self.isolation.read(partition, read).await {
            Ok(chunk) if chunk.next < end && chunk.is_without_records() => Ok(None),
            Err(local_error) if is_missing_locally(&local_error) => Ok(None),
            found => Ok(Some(bridged(found?, &read))),
        }
    }

    /// [`FetchPartition::read`] at a gateway.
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
        Ok(followed.read(read, self.isolation).await?)
    }

    /// As [`FetchPartition::read`], also from brokers that have what this one lacks, or from the store:
    /// at least one batch, and else at most about `bytes_max` bytes. Takes some seconds at most. The
    /// chunk is empty if the store has not answered within `remote.fetch.max.wait.ms`.
    ///
    /// # Errors
    /// [`ErrorCode::NotLeaderOrFollower`] if none of those answers.
    pub fn read_remote(
        &self,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<Chunk, FetchError>> {
        Box::pin(async move {
            let read = Read {
                from,
                bytes_max,
                at_least_one_batch: true,
                end: self.readable_end(),
            };
            let env = &self.core.env;
            if self.core.is_left_to_store(self.id(), from) {
                // It goes on when the wait is over, so that the next Fetch finds the records cached.
                let source = self.clone();
                let reading = env.start(
                    "tiered read",
                    async move { source.read_anywhere(read).await },
                );
                let found = env.timeout(self.core.store_wait(), reading).await;
                return found
                    .ok()
                    .and_then(Result::ok)
                    .unwrap_or(Ok(Chunk::empty(from)));
            }
            let found = env
                .timeout(REMOTE_READ_LIMIT, self.read_anywhere(read))
                .await;
            found.unwrap_or(Err(FetchError::from(ErrorCode::NotLeaderOrFollower)))
        })
    }

    async fn read_anywhere(&self, read: Read) -> Result<Chunk, FetchError> {
        let reading = self.partition.read_remote(&self.core, read, self.isolation);
        Ok(bridged(reading.await?, &read))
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

/// About how many bytes of a sealed segment lie from `from` on; 0 of an open one.
fn bytes_left(segment: &SegmentRecord, from: Offset) -> u64 {
    let Some(end) = segment.end.filter(|end| *end > from) else {
        return 0;
    };
    let left = u128::from(end.0.abs_diff(from.max(segment.base).0));
    let all = u128::from(end.0.abs_diff(segment.base.0).max(1));
    u64::try_from(u128::from(segment.bytes) * left / all).unwrap_or(u64::MAX)
}
