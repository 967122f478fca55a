//! A stored position that leaves out an open record loses that record at the next failover. The
//! ledger counts records as they are acquired and finished, apart from the maps from which it
//! builds a position. So a position that names each counted record once upholds I-SHARE-1.
//!
//! The check does not compare offsets with the log, because restores, retention and resets can
//! leave a valid position outside it.

use mainstem_record::{Offset, PartitionId};

use super::{Ledger, Progress, Snapshot, count};

/// The reason why a position must not be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LedgerViolation {
    #[error("the position accounts for {found} unacknowledged records, expected {expected}")]
    Miscounted { expected: usize, found: usize },
    #[error("pending offset {0} is repeated, out of order or not below the next offset")]
    Misplaced(Offset),
    #[error("the next offset {next} is above offset {limit}, which is as far as the log was read")]
    Unread { next: Offset, limit: Offset },
}

/// Checks that the `pending` ranges ascend without overlap and end by `next`, and counts their
/// offsets.
fn count_pending(
    pending: impl DoubleEndedIterator<Item = std::ops::Range<Offset>>,
    next: Offset,
) -> Result<usize, LedgerViolation> {
    let mut limit = next;
    let mut found = 0;
    for offsets in pending.rev() {
        if offsets.end > limit {
            return Err(LedgerViolation::Misplaced(offsets.start));
        }
        limit = offsets.start;
        found += count(&offsets);
    }
    Ok(found)
}

impl Ledger {
    /// Checks the result of [`Ledger::progress`] before it is stored.
    pub fn check_progress(&self, all: &[Progress]) -> Result<(), LedgerViolation> {
        let mut found = 0;
        for progress in all {
            let pending = progress.pending.iter().copied().map(super::single);
            found += count_pending(pending, progress.next)?;
            found += self.count_open_from(progress.partition, progress.next)?;
        }
        self.check_count(found)
    }

    /// Checks the result of [`Ledger::snapshot`] before it is stored. The ledger must have no other
    /// partition.
    pub fn check_snapshot(
        &self,
        id: PartitionId,
        snapshot: &Snapshot,
    ) -> Result<(), LedgerViolation> {
        let pending = snapshot.pending.iter().map(|run| run.offsets.clone());
        let found = count_pending(pending, snapshot.next)?;
        self.check_count(found + self.count_open_from(id, snapshot.next)?)
    }

    /// Counts the records in flight at or above a position's `next`, which need no pending entry.
    fn count_open_from(&self, id: PartitionId, next: Offset) -> Result<usize, LedgerViolation> {
        let Some(partition) = self.partitions.get(&id) else {
            return Ok(0);
        };
        let limit = partition.next;
        if next > limit {
            return Err(LedgerViolation::Unread { next, limit });
        }
        let runs = partition.runs();
        let in_runs: usize = runs.map(|run| count(&(run.start.max(next)..run.end))).sum();
        Ok(in_runs + partition.kept.range(next..).count())
    }

    fn check_count(&self, found: usize) -> Result<(), LedgerViolation> {
        let expected = self.in_flight;
        if found != expected {
            return Err(LedgerViolation::Miscounted { expected, found });
        }
        Ok(())
    }
}
