//! The error types of the log.

use std::{io, path::PathBuf};

use mainstem_record::{Offset, PartitionId, PartitionName, ProducerId, SegmentId, Sequence};

/// The reason why an append failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The append would wait for a roll that has made no progress for [`crate::ROLL_STALL_MAX`].
    /// Nothing was written.
    #[error("the segment roll has stalled and its append queue is full")]
    RollStalled,
    /// The log was closed before or during the append, which may or may not have been written.
    #[error("the log is closed")]
    Closed,
    #[error("the partition was deleted from this node")]
    Removed,
    /// The partition can no longer be written, but can still be read.
    #[error("the partition has failed and is read-only")]
    PartitionFailed,
    /// A sync failed, so the shard acknowledges nothing more. The append may or may not be stored.
    #[error("the I/O shard has failed and no longer acknowledges appends")]
    ShardFailed,
    /// The disk is full, or nearly so. Nothing was written.
    #[error("not enough disk space for appends")]
    NoSpace,
    /// The write failed. No part of the append is visible.
    #[error("write failed: {0}")]
    Io(io::ErrorKind),
    /// The active segment is full and must be rolled first.
    #[error("the active segment is full")]
    SegmentFull,
    /// This node does not lead the partition. If the node still led when the append arrived, the
    /// append may or may not be stored.
    #[error("not the leader of the partition")]
    NotLeader,
    /// This node does not lead the partition, and has given the append no offset. Nothing was
    /// written, so the next leader may get the append without a risk of a duplicate.
    #[error("not the leader of the partition, and nothing was written")]
    NotLeaderUnwritten,
    /// This node is not a follower of the partition. If the node still followed when the append
    /// arrived, the append may or may not be stored.
    #[error("not a follower of the partition")]
    NotFollower,
    /// The leader's batches do not begin at this log's end, or the key that an
    /// [`crate::Append::Pair`] watches has a newer record. Nothing was written.
    #[error("replicated batches do not start at the log end offset {end}")]
    NotAtEnd {
        /// The offset at which the batches must begin.
        end: Offset,
    },
    /// The leader's batches are not for the active segment, or have another leader epoch. Nothing
    /// was written.
    #[error("replicated batches belong to another segment or leader epoch than the active one")]
    WrongSegment,
    /// The producer state at the base of the active segment must be installed first
    /// ([`crate::Partition::install_producer_state`]).
    #[error("producer state is not available on this replica")]
    NoProducerState,
    /// An idempotent producer skipped or repeated a sequence number.
    #[error(
        "out of order sequence number for producer {producer}: expected {expected}, found {got}"
    )]
    OutOfOrderSequence {
        producer: ProducerId,
        expected: Sequence,
        got: Sequence,
    },
    /// A transactional producer repeated a sequence number from before its last marker.
    #[error("producer {producer} has used sequence number {got} in a transaction that has ended")]
    SequenceReused { producer: ProducerId, got: Sequence },
    /// An idempotent producer skipped a sequence number soon after a failed append or a leader
    /// change. The producer will probably retry the missing batch, and then this batch.
    #[error("an earlier batch of this producer is missing and must be retried first")]
    EarlierMissing,
    /// A producer or QoS 2 session with a newer epoch has written.
    #[error("stale producer epoch: a newer epoch has already written")]
    InvalidProducerEpoch,
    /// The batch is non-transactional while the producer has an open transaction, or a marker has
    /// ended the batch's transaction since the batch was verified.
    #[error("the batch does not match the state of its producer's transaction")]
    InvalidTransactionState,
    /// A marker of a newer coordinator has been written for the producer.
    #[error("stale coordinator epoch: a newer transaction coordinator has already written")]
    CoordinatorFenced,
    /// The partition has reached the limit of open transactions, or of aborted transactions that
    /// span segments.
    #[error("the partition has too many open or aborted transactions to begin another")]
    TooManyTransactions,
    /// An MQTT publish was routed before a route change, and must be routed again. Nothing was
    /// written.
    #[error("the MQTT routes have changed since the publish was routed")]
    Rerouted,
    /// An [`crate::Append::Repeat`] may duplicate a record of an evicted session beyond the range
    /// that was searched.
    #[error("the log must be searched again for a repeated QoS 2 publish")]
    Unsearched,
    #[error("the record batch is too large")]
    BatchTooLarge,
    /// The bytes are not a complete v2 batch, or the batch has no record.
    #[error("invalid record batch: incomplete, empty or not format v2")]
    InvalidBatch,
}

/// The reason why an operation on a partition failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PartitionError {
    #[error("the log is closed")]
    Closed,
    #[error("the partition was deleted from this node")]
    Removed,
    /// The partition cannot be written any more.
    #[error("the partition has failed and is read-only")]
    Failed,
    /// A sync failed, so the shard acknowledges nothing more.
    #[error("the I/O shard has failed and no longer acknowledges appends")]
    ShardFailed,
    #[error("the partition has no active segment")]
    NoActiveSegment,
    /// No seal has been begun.
    #[error("no seal is in progress")]
    NotFrozen,
    /// The next segment does not begin where the last one ends, or is sealed already.
    #[error(
        "segments are not contiguous: the next segment must be unsealed and start at offset {end}"
    )]
    NotNext {
        /// The offset at which the next segment must begin.
        end: Offset,
    },
    /// The segment is active, unknown, or reaches above the new log start.
    #[error("cannot delete segment {0}: it is active or extends past the new log start offset")]
    CannotDrop(SegmentId),
    /// The old segments are not adjacent sealed segments of the chain, or the new segment does not
    /// cover exactly the same offsets.
    #[error(
        "segment {0} does not cover exactly the adjacent sealed segments that it would replace"
    )]
    CannotReplace(SegmentId),
    /// The offset is above the committed end.
    #[error("offset {offset} is above the high watermark {committed_end}")]
    AboveCommitted {
        /// The requested offset.
        offset: Offset,
        committed_end: Offset,
    },
    /// This node leads the partition, and a leader never truncates its own segment.
    #[error("this node is the leader of the partition")]
    Leading,
    /// The log cannot be truncated at `end`: no batch ends there, or records above `end` may have
    /// been read.
    #[error(
        "cannot truncate the log to offset {end}: not a batch boundary, or below the high watermark"
    )]
    CannotCut {
        /// The requested log end.
        end: Offset,
    },
    /// The producer state at the base of the active segment is not known on this node.
    #[error("producer state is not available on this replica")]
    NoProducerState,
    /// The given bytes are not the producer state at the base of the active segment.
    #[error("invalid producer state snapshot for the base offset of the active segment")]
    BadProducerState,
    /// The segment cannot be copied to this node: the segment is already stored, active or not in
    /// the chain.
    #[error("cannot copy segment {0} to this node: it is already stored here, active or unknown")]
    CannotCopy(SegmentId),
    /// The copied bytes do not match the segment's digest.
    #[error("the copy of segment {0} does not match its digest")]
    BadCopy(SegmentId),
    /// The file system failed. The state is unchanged, and the operation may be retried.
    #[error("I/O error: {0}")]
    Io(io::ErrorKind),
}

/// The reason why a read failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The offset is below the log start or above the log end.
    #[error("offset out of range: log start offset {log_start}, log end offset {log_end}")]
    OutOfRange {
        /// The first offset that may be read.
        log_start: Offset,
        /// The offset after the last record written.
        log_end: Offset,
    },
    /// The records from `base` to `end` (exclusive) are missing or corrupt on this node.
    #[error("segment {segment} is corrupt or missing from offset {base} to {end}")]
    Damaged {
        segment: SegmentId,
        /// The first corrupt offset.
        base: Offset,
        /// The offset after the last corrupt offset.
        end: Offset,
    },
    /// The records belong to a segment that is not stored on this node.
    #[error("segment {segment} is not stored on this node")]
    NotHeld {
        /// The segment's id. Nil below the local start, where only the object store has records.
        segment: SegmentId,
        /// The segment's end offset. `None` if the segment is not sealed.
        end: Option<Offset>,
    },
    #[error("the partition was deleted from this node")]
    Removed,
    #[error("read failed: {0}")]
    Io(io::ErrorKind),
}

/// The reason why the format file of a log is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FormatDamage {
    /// The file's checksum or magic is wrong.
    #[error(
        "corrupt format file: cannot determine the log format version; in a cluster, replace the node with `mainstem cluster remove`"
    )]
    Bytes,
    /// A newer version of Mainstem wrote the file.
    #[error(
        "unsupported format version {found}: this version of Mainstem supports only version {known}"
    )]
    Version {
        found: u32,
        /// The version that this build can read.
        known: u32,
    },
}

/// The reason why a shard's journal is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JournalDamage {
    /// A header slot, which is needed to identify the records, cannot be read.
    #[error("the journal header is corrupt at byte {position}")]
    Slot {
        /// The byte position in the file.
        position: u64,
    },
    /// The file was truncated or extended.
    #[error("journal size mismatch: expected {expected} bytes, found {found}")]
    Length {
        /// The size in bytes that the file must have.
        expected: u64,
        found: u64,
    },
    /// A newer version of Mainstem wrote the journal.
    #[error("unsupported journal version {found}: written by a newer version of Mainstem")]
    Version { found: u32 },
    /// A durable record cannot be read, and the affected partitions cannot be determined.
    #[error("the journal is corrupt: record {sequence} is unreadable{}", at(*position))]
    Record {
        /// The record's sequence number.
        sequence: u64,
        /// The record's byte position, if known.
        position: Option<u64>,
    },
}

impl JournalDamage {
    /// Returns advice for the operator. Without `life.json` the restart is unclean, so no offset is
    /// reused.
    fn remedy(&self) -> &'static str {
        match self {
            Self::Version { .. } => "start the version that wrote it",
            Self::Slot { .. } | Self::Length { .. } | Self::Record { .. } => {
                "do not put back an older copy: move this file and life.json out of the data \
                 directory and start again. Its records come from other replicas; without any, \
                 each partition continues behind a gap"
            }
        }
    }
}

fn at(position: Option<u64>) -> String {
    position.map_or_else(String::new, |position| format!(" at byte {position}"))
}

/// The reason why an operation on the whole log failed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The log directory, or a part of the directory, is missing. Nothing was recreated.
    #[error(
        "the log directory {dir} has lost this node's data: {missing} is missing; mount it, or delete the whole data directory to start without its records, in a cluster after `mainstem cluster remove`"
    )]
    Lost { dir: PathBuf, missing: PathBuf },
    /// The directory to inspect holds no log.
    #[error("no log in {dir}: {missing} is missing")]
    NoLog {
        dir: PathBuf,
        /// The missing file, which every log has.
        missing: PathBuf,
    },
    /// The log's format file is unusable. Nothing was changed.
    #[error("{path}: {damage}")]
    Format { path: PathBuf, damage: FormatDamage },
    /// A journal is unusable, and may hold the only copy of acknowledged records. Nothing was
    /// changed.
    #[error("{path}: {damage}; {}", damage.remedy())]
    Journal {
        path: PathBuf,
        damage: JournalDamage,
    },
    /// The active segment has lost records (see [`crate::OnLoss`]). No file was changed.
    #[error("the active segment {0} is missing, truncated or corrupt")]
    ActiveSegmentLost(PathBuf),
    /// The active segment is intact up to the synced position, but may have lost acknowledged
    /// records above that. No file was changed. [`crate::OnLoss::Fail`] opens the segment without
    /// the lost records.
    #[error("the active segment {0} has a corrupt end, or its journal is missing")]
    TailLost(PathBuf),
    /// A start has dropped intact journal records, which may have been acknowledged, and may have
    /// belonged to the active segment. [`crate::OnLoss::Fail`] opens the segment without them.
    #[error("the active segment {0} may lack records that followed a corrupt one in its journal")]
    JournalDropped(PathBuf),
    /// A metric with the same name is already registered.
    #[error("failed to register metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// The options are invalid.
    #[error("{0}")]
    Options(&'static str),
    /// Segments overlap or are out of order, or an active one is not the last.
    #[error(
        "partition {partition}: segments are out of order: segment {segment} at base offset {base} overlaps its predecessor, follows the active segment or ends before it starts"
    )]
    Chain {
        partition: PartitionName,
        /// The first segment that is out of order.
        segment: SegmentId,
        /// The base offset of `segment`.
        base: Offset,
    },
    #[error("partition {0} is already open")]
    AlreadyOpen(PartitionName),
    #[error("partition {0} is not open")]
    NotOpen(PartitionId),
    #[error("the log is closed")]
    Closed,
    /// Shards or partitions have failed, so the log could not be closed cleanly.
    #[error("unclean shutdown: not all data could be synced to disk")]
    NotClean,
}

// === impl AppendError ===

impl AppendError {
    /// Returns true if the unchanged append may succeed later, on this node or another.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::RollStalled
            | Self::Closed
            | Self::Removed
            | Self::PartitionFailed
            | Self::ShardFailed
            | Self::NoSpace
            | Self::Io(_)
            | Self::SegmentFull
            | Self::NotLeader
            | Self::NotLeaderUnwritten
            | Self::NotFollower
            | Self::NotAtEnd { .. }
            | Self::WrongSegment
            | Self::EarlierMissing
            | Self::Unsearched
            | Self::TooManyTransactions
            | Self::NoProducerState => true,
            Self::OutOfOrderSequence { .. }
            | Self::SequenceReused { .. }
            | Self::InvalidProducerEpoch
            | Self::BatchTooLarge
            | Self::InvalidTransactionState
            | Self::CoordinatorFenced
            | Self::Rerouted
            | Self::InvalidBatch => false,
        }
    }
}

// === impl LogError ===

impl LogError {
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source }
    }
}

impl From<PartitionError> for AppendError {
    fn from(error: PartitionError) -> Self {
        match error {
            PartitionError::Closed => Self::Closed,
            PartitionError::Removed => Self::Removed,
            PartitionError::ShardFailed => Self::ShardFailed,
            PartitionError::Io(kind) => Self::Io(kind),
            PartitionError::NoProducerState => Self::NoProducerState,
            PartitionError::Failed
            | PartitionError::NoActiveSegment
            | PartitionError::NotFrozen
            | PartitionError::NotNext { .. }
            | PartitionError::CannotDrop(_)
            | PartitionError::CannotReplace(_)
            | PartitionError::Leading
            | PartitionError::CannotCut { .. }
            | PartitionError::BadProducerState
            | PartitionError::CannotCopy(_)
            | PartitionError::BadCopy(_)
            | PartitionError::AboveCommitted { .. } => Self::PartitionFailed,
        }
    }
}
