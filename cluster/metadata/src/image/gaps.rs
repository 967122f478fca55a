//! Ranges of offsets that hold no record, and therefore do not count as lag.

use std::ops::Range;

use mainstem_record::{Offset, PartitionId, UNCLEAN_GAP};

use super::{Image, PartitionRecord};

/// The length from which a range below the log start is assumed to be a gap. The metadata does not
/// record gaps below the log start.
const DELETED_MAX: i64 = UNCLEAN_GAP / 2;

/// The offsets of a partition that a recovery or a restore has skipped, and its lost segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps {
    log_start: i64,
    ranges: Vec<Range<Offset>>,
}

// === impl Gaps ===

impl Gaps {
    /// Returns the number of offsets in `range` that lie outside all gaps.
    pub fn count(&self, range: Range<Offset>) -> i64 {
        let length = |from: i64, to: i64| to.saturating_sub(from).max(0);
        let from = range.start.0.max(0);
        let to = range.end.0;
        let deleted =
            Some(length(from, to.min(self.log_start))).filter(|count| *count < DELETED_MAX);
        let from = from.max(self.log_start);
        let skipped = |gap: &Range<Offset>| length(gap.start.0.max(from), gap.end.0.min(to));
        length(from, to) - self.ranges.iter().map(skipped).sum::<i64>() + deleted.unwrap_or(0)
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// Returns the partition's gaps from the offset `from` on.
    pub fn gaps(&self, from: Offset) -> Gaps {
        let mut ranges = Vec::new();
        let mut next_base = None;
        // The search runs backwards, because most readers are near the end.
        for segment in self.segments.iter().rev() {
            if let (Some(end), Some(next)) = (segment.end, next_base) {
                let start = if self.is_lost(segment) {
                    segment.base
                } else {
                    end
                };
                ranges.extend((start < next).then_some(start..next));
            }
            next_base = Some(segment.base);
            if segment.base <= from {
                break;
            }
        }
        match &self.tier {
            Some(tier) if self.tiered_range().is_some() => {
                ranges.extend(tier.holes.iter().map(|hole| hole.start..hole.next_base));
            }
            _ if self.log_start < self.local_start() => {
                ranges.push(self.log_start..self.local_start());
            }
            _ => {}
        }
        // A lost segment may contain a gap of a restore, which must not count twice.
        let is_covered =
            |gap: &&Range<Offset>| ranges.iter().any(|range| range.contains(&gap.start));
        let restore_gaps = self.restore_gaps.iter().filter(|gap| !is_covered(gap));
        let restore_gaps: Vec<_> = restore_gaps.cloned().collect();
        ranges.extend(restore_gaps);
        let log_start = self.log_start.0;
        Gaps { log_start, ranges }
    }

    /// Forgets the gaps of a restore that lie below the log start, and so affect no count.
    pub(crate) fn prune_restore_gaps(&mut self) {
        self.restore_gaps.retain(|gap| gap.end > self.log_start);
    }
}

// === impl Image ===

impl Image {
    /// Returns the number of offsets in `range` that lie outside all gaps of the partition.
    pub fn count_offsets(&self, id: PartitionId, range: Range<Offset>) -> i64 {
        let gaps = self.partition(id).map(|record| record.gaps(range.start));
        gaps.unwrap_or_default().count(range)
    }
}
