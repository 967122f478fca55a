//! Bugs that this crate's tests plant, to show that the tests would find such bugs.
//!
//! The bugs exist only with debug assertions. In the release profile every check is a constant
//! `false`, and no code remains.

/// A bug that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Appends are acknowledged as durable before their sync.
    EarlyAck,
    /// Under `always` records are readable before their sync.
    EarlyRead,
    /// The sync of segment files is left out.
    NoSegmentSync,
    /// The sync of the journal is left out.
    NoJournalSync,
    /// The start empties the journals without replaying them.
    NoReplay,
    /// The journal is emptied before the replayed data is synced in the segments.
    NoSyncOfReplay,
    /// Torn journal payloads are accepted as valid.
    UncheckedJournal,
    /// Replay applies the journal records that follow a missing one.
    ReplayPastGap,
    /// The journal frees records whose segments have not been synced.
    TrimAhead,
    /// A segment is sealed without waiting for its sync.
    NoSyncBeforeSeal,
    /// The directory of a new segment is not synced.
    NoDirectorySync,
    /// A failed sync is retried, and the retry's success is trusted.
    RetriedSync,
    /// The written end is recorded as the synced point.
    SyncedPointAhead,
    /// A failed write leaves the producers' sequences recorded.
    NoUnwind,
    /// Recovery accepts batches without verifying checksums.
    UncheckedCrc,
    /// Recovery truncates corrupt data even below the synced point.
    CutBelowSynced,
    /// Recovery assumes that a sync writes the data that an earlier, failed sync has lost.
    NoRewrite,
    /// Recovery does not rebuild the producer state from the batches.
    ProducersNotRebuilt,
    /// Index entries point behind their batch.
    IndexOffByOne,
    /// Compaction drops the newest record of a key.
    NewestDropped,
    /// Compaction drops tombstones before their horizon.
    TombstoneEarly,
    /// Compaction drops the newest batch of a producer.
    SequenceDropped,
    /// A compacted segment gets its name before its bytes are synced.
    RenameBeforeSync,
    /// The directory of a compacted segment is not synced.
    NoSyncOfCompactedName,
    /// A leader acknowledges before the high watermark has passed.
    AckBeforeCommit,
    /// A follower accepts batches without verifying checksums.
    UncheckedReplica,
    /// A follower accepts batches at any offset and from any leader.
    UnfencedReplica,
    /// A follower does not update the producer state from replicated batches.
    ReplicaForgetsProducers,
    /// Records above the high watermark are readable.
    ReadAboveHighWatermark,
    /// A truncation is not recorded in the journal.
    UnnotedCut,
    /// A truncation does not lower the synced point.
    SyncedPointAboveCut,
    /// A truncation does not roll back the producer state.
    CutKeepsProducers,
    /// A recovery point covers records that may still be truncated.
    PointAboveCommitted,
    /// Copied chunks and batches are accepted without verification.
    UncheckedCopy,
    /// A copy gets its name before its bytes are synced.
    NoSyncOfCopy,
    /// The last stable offset ignores open transactions.
    StableEndAhead,
    /// An abort marker is acknowledged, and not written.
    MissingMarker,
}

#[cfg(debug_assertions)]
mod choice {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Plants this bug, and no other, in every log of this thread.
    #[inline(never)] // `scripts/check-test-switches` looks for the symbol.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.with(|planted| planted.set(bug));
    }

    pub(crate) fn planted(bug: Bug) -> bool {
        PLANTED.with(|planted| planted.get() == Some(bug))
    }
}

#[cfg(debug_assertions)]
pub use choice::plant;
#[cfg(debug_assertions)]
pub(crate) use choice::planted;

/// Always returns false, since release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(crate) const fn planted(_: Bug) -> bool {
    false
}

#[cfg(debug_assertions)]
impl Bug {
    /// Every bug that can be planted.
    pub const ALL: [Self; 37] = [
        Self::EarlyAck,
        Self::EarlyRead,
        Self::NoSegmentSync,
        Self::NoJournalSync,
        Self::NoReplay,
        Self::NoSyncOfReplay,
        Self::UncheckedJournal,
        Self::ReplayPastGap,
        Self::TrimAhead,
        Self::NoSyncBeforeSeal,
        Self::NoDirectorySync,
        Self::RetriedSync,
        Self::SyncedPointAhead,
        Self::NoUnwind,
        Self::UncheckedCrc,
        Self::CutBelowSynced,
        Self::NoRewrite,
        Self::ProducersNotRebuilt,
        Self::IndexOffByOne,
        Self::NewestDropped,
        Self::TombstoneEarly,
        Self::SequenceDropped,
        Self::RenameBeforeSync,
        Self::NoSyncOfCompactedName,
        Self::AckBeforeCommit,
        Self::UncheckedReplica,
        Self::UnfencedReplica,
        Self::ReplicaForgetsProducers,
        Self::ReadAboveHighWatermark,
        Self::UnnotedCut,
        Self::SyncedPointAboveCut,
        Self::CutKeepsProducers,
        Self::PointAboveCommitted,
        Self::UncheckedCopy,
        Self::NoSyncOfCopy,
        Self::StableEndAhead,
        Self::MissingMarker,
    ];
}
