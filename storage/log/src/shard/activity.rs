//! Counts of a shard's I/O, from which the owner of the log can tell a disk that stalls or rejects writes.

use std::sync::atomic::{AtomicU64, Ordering};

/// How many operations of one kind a shard has begun, and how many of them have returned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IoCounts {
    /// Those in flight included.
    pub begun: u64,
    /// With or without an error.
    pub ended: u64,
}

/// The I/O of one shard since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardActivity {
    /// Writes of segments, syncs of segments, and records of the journal. They are counted apart because
    /// the page cache takes writes while syncs hang.
    pub io: [IoCounts; 3],
    /// Writes of segments that have failed since the last one succeeded.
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
