//! Counts a shard's I/O, so that the log's owner can detect a disk that stalls or rejects writes.

use std::sync::atomic::{AtomicU64, Ordering};

/// The number of operations of one kind that a shard has begun and finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoCounts {
    /// The operations begun, including operations in flight.
    pub begun: u64,
    /// The operations that have returned, with or without an error.
    pub ended: u64,
}

/// The I/O of one shard since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardActivity {
    /// The counts of segment writes, segment syncs and journal records. The kinds are counted
    /// separately, because the page cache accepts writes while syncs hang.
    pub io: [IoCounts; 3],
    /// The number of segment writes that have failed since the last success.
    pub failed_writes: u64,
}

#[derive(Default)]
pub(crate) struct Activity {
    pub(crate) writes: IoCounter,
    pub(crate) syncs: IoCounter,
    pub(crate) journal: IoCounter,
    failed_writes: AtomicU64,
}

#[derive(Default)]
pub(crate) struct IoCounter {
    begun: AtomicU64,
    ended: AtomicU64,
}

// === impl Activity ===

impl Activity {
    pub(crate) fn end_write(&self, has_succeeded: bool) {
        self.writes.end();
        if has_succeeded {
            self.failed_writes.store(0, Ordering::Relaxed);
        } else {
            self.failed_writes.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn report(&self) -> ShardActivity {
        ShardActivity {
            io: [&self.writes, &self.syncs, &self.journal].map(|counter| IoCounts {
                begun: counter.begun.load(Ordering::Relaxed),
                ended: counter.ended.load(Ordering::Relaxed),
            }),
            failed_writes: self.failed_writes.load(Ordering::Relaxed),
        }
    }
}

// === impl IoCounter ===

impl IoCounter {
    pub(crate) fn begin(&self, count: usize) {
        self.begun.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn end(&self) {
        self.ended.fetch_add(1, Ordering::Relaxed);
    }
}
