//! The events that the log reports to its owner.

use std::{path::PathBuf, sync::Arc};

use mainstem_record::{Offset, PartitionId, SegmentId};

/// The capacity of the event queue. Events that do not fit are dropped. A roll request is repeated
/// at the next append, and a failure is also reported by [`crate::Log::health`].
pub const EVENTS_MAX: usize = 4096;

/// An event on which the log's owner should act.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEvent {
    /// The active segment should be sealed and the next one opened.
    RollWanted {
        partition: PartitionId,
        /// The active segment.
        segment: SegmentId,
        reason: RollReason,
    },
    /// A shard no longer acknowledges appends.
    ShardFailed { shard: usize, failure: ShardFailure },
    /// The scrub has found corruption in a sealed segment. The rest of the segment is still served.
    SegmentDamaged {
        partition: PartitionId,
        segment: SegmentId,
        path: PathBuf,
        /// The byte position at which the corrupt chunk begins.
        position: u64,
        /// The corrupt offsets: the first, and the one after the last.
        offsets: (Offset, Offset),
    },
    /// A partition can no longer be written.
    PartitionFailed {
        partition: PartitionId,
        failure: PartitionFailure,
    },
    /// A partition that [defers syncs](crate::Partition::defer_syncs) needs more reserved offsets.
    OffsetsWanted {
        partition: PartitionId,
        /// The active segment.
        segment: SegmentId,
        /// The offset after the last one to reserve.
        end: Offset,
    },
}

/// The reason why the active segment should be rolled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RollReason {
    /// The segment has reached `segment_bytes`.
    Size,
    /// The segment has reached `segment_ms`.
    Age,
    /// The segment's positions or offsets will soon no longer fit the index.
    IndexFull,
}

/// The failed sync that stopped a shard from acknowledging appends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("fsync of {path} failed: {error}", path = path.display())]
pub struct ShardFailure {
    /// The file whose sync failed.
    pub path: PathBuf,
    /// The operating system's error message.
    pub error: Arc<str>,
}

/// The reason why a partition can no longer be written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PartitionFailure {
    /// The file is corrupt below the synced position, so acknowledged records may be lost. Nothing
    /// was truncated.
    #[error("{path} is corrupt at byte {position}, below the synced position {synced}", path = path.display())]
    Damaged {
        path: PathBuf,
        /// The byte position at which the corruption begins.
        position: u64,
        /// The byte position up to which the file had been synced.
        synced: u64,
    },
    /// The file could not be truncated after a failed write.
    #[error("failed to truncate {path} to byte {position}: {error}", path = path.display())]
    Truncate {
        path: PathBuf,
        /// The length in bytes to which the file had to be truncated.
        position: u64,
        /// The operating system's error message.
        error: Arc<str>,
    },
}

/// The health of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardHealth {
    /// The shard's number, counted from 0.
    pub shard: usize,
    /// The failure that stopped the shard from acknowledging. `None` if the shard is healthy.
    pub failure: Option<ShardFailure>,
}
