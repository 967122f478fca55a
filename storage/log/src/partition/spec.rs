//! The descriptions of partitions and segments that the log receives and reports.

use std::time::Duration;

use mainstem_record::{
    Compression, LeaderEpoch, Offset, PartitionId, PartitionName, ProducerEpoch, ProducerId,
    SegmentId, Sequence, TimestampMs, TimestampType,
};

/// A partition as the metadata describes it.
#[derive(Debug, Clone)]
pub struct PartitionSpec {
    pub id: PartitionId,
    /// The partition's name in log messages.
    pub name: PartitionName,
    /// The first offset that may be read.
    pub log_start: Offset,
    /// The offset up to which the object store has the records from the log start on, or 0 if the
    /// store has none.
    pub tier_end: Offset,
    /// The chain, oldest first, without holes. Only the last segment may be active. Without an
    /// active segment, appends wait until [`crate::Partition::seal_commit`] opens one.
    pub segments: Vec<SegmentSpec>,
    pub settings: PartitionSettings,
    /// This node's role in the partition.
    pub role: Role,
}

/// The owner's knowledge about a partition's replicas at the time of opening.
#[derive(Debug, Clone, Copy, Default)]
pub struct OpenOptions {
    /// True if another node or the object store has the last sealed segment. If that segment is
    /// incomplete here, the producer state must come from the other copy.
    pub has_other_copy: bool,
    /// The behaviour if the active segment has lost records.
    pub on_loss: OnLoss,
    /// True if the metadata counts on this replica to have every acknowledged record of the active
    /// segment.
    pub is_in_sync: bool,
    /// True if the page cache has survived since the active segment was written. Then only the last
    /// batch can be torn, and only by being short.
    pub is_intact: bool,
}

/// The behaviour of opening a partition whose active segment has lost records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnLoss {
    /// The partition fails if the lost records were synced. Otherwise a missing file is created.
    #[default]
    Fail,
    /// For one of several replicas: opening fails with [`crate::LogError::ActiveSegmentLost`] if
    /// the file is missing and there is evidence that the file existed. Otherwise like
    /// [`OnLoss::Fail`].
    RejectMissing,
    /// For the only replica: opening fails with the same error also if the file is short or
    /// corrupt, and with [`crate::LogError::JournalDropped`] if the journal may have lost its records.
    Reject,
    /// Every valid batch is kept. The owner has recorded the loss, so no offset will be reused.
    Salvage,
}

/// A node's role in a partition, as far as the log needs to know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// The node appends the clients' records.
    Leader(Commit),
    /// The node appends the leader's batches, byte for byte.
    Follower,
    /// The node appends only batches copied from other replicas
    /// ([`crate::Partition::append_copied`]), while the end of the active segment is being decided
    /// (R22, R24).
    Fenced,
}

/// The authority that decides which records are committed, which means acknowledged and readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Commit {
    /// This log decides, because there is no other replica.
    Own,
    /// The log's owner decides from the other replicas' progress, with
    /// [`crate::Partition::set_high_watermark`].
    External,
}

/// A segment as the metadata describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentSpec {
    pub id: SegmentId,
    /// The offset of the first record.
    pub base: Offset,
    /// The leader epoch of all batches. In a compacted segment, the epoch of the last batches.
    pub epoch: LeaderEpoch,
    /// The offset after the last record. `None` while the segment is active.
    pub end: Option<Offset>,
    /// The lowest leader epoch that a batch may have. `Some` marks a compacted segment, whose
    /// offsets may have gaps.
    pub compacted_from: Option<LeaderEpoch>,
    /// True if this node stores and serves the segment's records. Files of a segment that is not
    /// held may exist, but are not read.
    pub held: bool,
}

/// The flush policy, which defines when an append counts as durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Flush {
    /// Durable once in the page cache. The operating system writes the data back.
    Os,
    /// Durable once in the page cache. A sync begins after `bytes` or `time`, whichever comes
    /// first.
    Interval {
        /// The partition's unsynced bytes that trigger a sync. At least 1.
        bytes: u64,
        /// The longest delay from a write to the start of a sync.
        time: Duration,
    },
    /// Durable once on stable storage.
    Always,
}

/// The settings that control how a partition is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionSettings {
    pub flush: Flush,
    /// The size from which the active segment should be rolled. This is a request, not a hard
    /// limit.
    pub segment_bytes: u64,
    /// The age from which the active segment should be rolled.
    pub segment_ms: i64,
    /// The clock that stamps the records: the producer's or the log's.
    pub timestamp_type: TimestampType,
    /// The codec for the batches that the log builds from MQTT records. Other batches are stored
    /// unchanged.
    pub compression: Compression,
}

/// The offsets of a partition.
///
/// ```text
/// log_start <= stable_end <= committed_end <= log_end        synced_end <= log_end
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ends {
    /// The first offset that may be read.
    pub log_start: Offset,
    /// The offset after the last record written.
    pub log_end: Offset,
    /// The offset after the last record that is known to be on stable storage.
    pub synced_end: Offset,
    /// The offset after the last record that counts as acknowledged and may be read. With
    /// [`Commit::Own`], this is the synced end under [`Flush::Always`], and otherwise the log end.
    /// Records with a [deferred sync](crate::Partition::defer_syncs) count as synced here.
    /// With external commits, the high watermark is a further upper bound. Never decreases.
    pub committed_end: Offset,
    /// The last stable offset: the first offset of the earliest transaction that is open or whose
    /// marker is not committed, or else the committed end. Never decreases, and does not advance
    /// while the replica [needs producer state](crate::Partition::needs_producer_state).
    pub stable_end: Offset,
}

/// The log's description of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentInfo {
    pub id: SegmentId,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record. `None` while the segment is active.
    pub end: Option<Offset>,
    /// The leader epoch of all batches. In a compacted segment, the epoch of the last batches.
    pub epoch: LeaderEpoch,
    /// The lowest leader epoch of the batches. `None` unless the segment is compacted.
    pub compacted_from: Option<LeaderEpoch>,
    /// The number of bytes written.
    pub bytes: u64,
    /// The highest batch timestamp, or [`TimestampMs::NONE`].
    pub max_timestamp: TimestampMs,
    /// True if this node stores and serves the segment's records.
    pub held: bool,
    /// The creation time, in milliseconds since the Unix epoch. For a segment without timestamps
    /// that was reopened, copied or compacted, the time of the last write.
    pub created_wall_ms: i64,
    /// The time from which the records age: the highest timestamp, or the last write if no record
    /// has a timestamp (Kafka's `largestTimestamp`). `None` if the segment is empty, or is not held
    /// and neither time is known.
    pub newest_ms: Option<i64>,
}

/// A frozen, synced segment that is about to be sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SealInfo {
    pub segment: SegmentId,
    /// The offset after the last record, which is the base for an empty segment.
    pub end: Offset,
    /// The size of the segment file.
    pub bytes: u64,
    /// The highest batch timestamp, or [`TimestampMs::NONE`].
    pub max_timestamp: TimestampMs,
    /// XXH3-128 of the little-endian XXH3-128s of the file's chunks of 1 MiB.
    pub digest: u128,
}

/// A partition's state for one idempotent producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSnapshot {
    pub id: ProducerId,
    /// The producer's newest epoch.
    pub epoch: ProducerEpoch,
    /// The last sequence of the producer's newest batch. [`Sequence::NONE`] without a batch.
    pub last_sequence: Sequence,
    /// The last offset of the producer's newest batch. -1 without a batch.
    pub last_offset: Offset,
    /// The time of the producer's last write, in milliseconds since the Unix epoch.
    pub last_seen_ms: i64,
    /// The highest timestamp of the producer's newest batch. [`TimestampMs::NONE`] without a batch.
    pub last_timestamp: TimestampMs,
    /// The coordinator epoch of the producer's newest marker. -1 without a marker.
    pub coordinator_epoch: i32,
    /// The first offset of the producer's open transaction. `None` if no transaction is open.
    pub transaction_start: Option<Offset>,
}

// === impl PartitionSpec ===

impl PartitionSpec {
    /// Returns true if the object store has readable records.
    pub(crate) fn has_tiered(&self) -> bool {
        self.log_start < self.tier_end
    }
}
