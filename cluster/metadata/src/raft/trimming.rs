//! Decides when a snapshot is stored because of the log's size, and how far the log is purged
//! (decision 0131).
//!
//! openraft counts only entries, but one entry may hold hundreds of seals, and a start parses the
//! whole log. So the entries after the snapshot have a budget of bytes, and so have the entries
//! that are kept before it. The budget is the snapshot's size: a longer log costs a start more than
//! the snapshot does, and a shorter one would have a large image written too often.

use super::{Metrics, RaftLog, log_sizes::LogSizes};

/// The budget of a small image.
const BUDGET_BYTES_MIN: u64 = 4 << 20;
/// The maximum number of entries that are kept although a snapshot covers them, for followers that
/// lag slightly.
const ENTRIES_KEPT: u64 = 1_000;

/// The requests that were sent to openraft. None is repeated, because each one wakes the caller.
#[derive(Default)]
pub(super) struct Trimming {
    /// The index after the last entry that was applied when a snapshot was last requested.
    requested_end: u64,
    /// The index after the snapshot for which a purge was last considered.
    purged_for_end: u64,
}

/// The progress of a node's log.
#[derive(Clone, Copy)]
struct LogProgress {
    /// The index after the last entry of the stored snapshot.
    snapshot_end: u64,
    /// The index after the last applied entry.
    applied_end: u64,
    snapshot_bytes: u64,
}

// === impl RaftLog ===

impl RaftLog {
    /// Requests the snapshot and the purge that are due.
    pub(super) async fn trim(&self, metrics: &Metrics, trimming: &mut Trimming) {
        let snapshot_bytes = match self.published.snapshot_bytes() {
            0 => self.first_snapshot_bytes,
            bytes => bytes,
        };
        let progress = LogProgress {
            snapshot_end: metrics.snapshot.map_or(0, |id| id.index + 1),
            applied_end: metrics.last_applied.map_or(0, |id| id.index + 1),
            snapshot_bytes: snapshot_bytes as u64,
        };

        // A request fails only if Raft has stopped, which the caller's loop notices.
        let needs_snapshot = trimming.take_snapshot(progress, &self.log.sizes());
        if needs_snapshot {
            let _ = self.raft.snapshot().await;
        }

        let purge = trimming.take_purge(progress, &self.log.sizes());
        if let Some(index) = purge {
            let _ = self.raft.purge(index).await;
        }
    }
}

// === impl Trimming ===

impl Trimming {
    /// Returns true if a snapshot is due, which the caller must then request.
    fn take_snapshot(&mut self, progress: LogProgress, sizes: &LogSizes) -> bool {
        let uncovered = progress.snapshot_end.max(self.requested_end)..progress.applied_end;
        if sizes.bytes(uncovered) < progress.budget_bytes() {
            return false;
        }

        self.requested_end = progress.applied_end;
        true
    }

    /// Returns the last index to purge, once for each snapshot.
    fn take_purge(&mut self, progress: LogProgress, sizes: &LogSizes) -> Option<u64> {
        let end = progress.snapshot_end;
        if end <= self.purged_for_end {
            return None;
        }
        self.purged_for_end = end;

        let first_kept = (end.saturating_sub(ENTRIES_KEPT)..end)
            .find(|first| sizes.bytes(*first..end) <= progress.budget_bytes())
            .unwrap_or(end);
        first_kept.checked_sub(1)
    }
}

// === impl LogProgress ===

impl LogProgress {
    fn budget_bytes(self) -> u64 {
        self.snapshot_bytes.max(BUDGET_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn log(entries: u64, entry_bytes: usize) -> LogSizes {
        let mut sizes = LogSizes::default();
        for index in 0..entries {
            sizes.append(index, entry_bytes);
        }
        sizes
    }

    fn at(snapshot_end: u64, applied_end: u64, snapshot_mib: u64) -> LogProgress {
        LogProgress {
            snapshot_end,
            applied_end,
            snapshot_bytes: snapshot_mib << 20,
        }
    }

    #[test]
    fn a_snapshot_is_requested_once_for_each_budget_of_applied_bytes() {
        let sizes = log(100, MIB);
        let mut trimming = Trimming::default();
        assert!(!trimming.take_snapshot(at(0, 3, 0), &sizes));
        assert!(trimming.take_snapshot(at(0, 4, 0), &sizes));
        assert!(!trimming.take_snapshot(at(0, 5, 0), &sizes), "in progress");

        assert!(
            !trimming.take_snapshot(at(5, 24, 20), &sizes),
            "large image"
        );
        assert!(trimming.take_snapshot(at(5, 25, 20), &sizes));
    }

    #[test]
    fn the_entries_kept_behind_a_snapshot_are_limited_by_count_and_by_bytes() {
        let purge = |progress, sizes| Trimming::default().take_purge(progress, &sizes);
        assert_eq!(purge(at(5000, 5000, 0), log(5000, 100)), Some(3999));
        assert_eq!(purge(at(900, 900, 0), log(900, 100)), None);
        assert_eq!(purge(at(50, 60, 0), log(60, MIB)), Some(45));
        assert_eq!(purge(at(50, 60, 20), log(60, MIB)), Some(29));
        assert_eq!(purge(at(2, 2, 0), log(2, 8 * MIB)), Some(1));

        let mut trimming = Trimming::default();
        assert!(trimming.take_purge(at(50, 50, 0), &log(60, MIB)).is_some());
        assert!(trimming.take_purge(at(50, 51, 0), &log(60, MIB)).is_none());
    }
}
