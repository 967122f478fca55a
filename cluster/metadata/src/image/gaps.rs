//! Ranges of offsets that hold no record, and therefore do not count as lag.

use std::ops::Range;

use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex, UNCLEAN_GAP};
use serde::{Deserialize, Serialize};

use super::{Image, PartitionRecord, Topic};
use crate::FeatureLevel;

/// The length from which a range below the log start is assumed to be a gap. The metadata does not
/// record such gaps below the log start.
const DELETED_MAX: i64 = UNCLEAN_GAP / 2;
/// The number of small gaps that are remembered below the log start, for readers that lag there.
const DELETED_GAPS_MAX: usize = 8;

/// The offsets of a partition that a recovery or a restore has skipped, and its lost segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gaps {
    log_start: i64,
    ranges: Vec<Range<Offset>>,
    thinned: Vec<ThinnedRange>,
}

/// Offsets from which the disk share has removed the records of QoS 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThinnedRange {
    pub offsets: Range<Offset>,
    /// The number of records that are left.
    pub records: i64,
}

/// The offsets without records inside a partition's segments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InnerGaps {
    pub skipped: Vec<Range<Offset>>,
    pub thinned: Vec<ThinnedRange>,
}

/// The place at which a restore has continued a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoint {
    /// The end of the restored records, which clients see as the partition's end until a new record
    /// follows.
    pub records_end: Offset,
    /// The offset of the first new record.
    pub base: Offset,
    /// The first leader epoch of this cluster.
    pub epoch: LeaderEpoch,
    /// The value that `base` takes at the next seal, unless the partition has a new record by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raised_base: Option<Offset>,
    /// The cluster's time of the restore. For the restored records, `retention.ms` counts from no
    /// earlier time. From feature level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_ms: Option<i64>,
}

// === impl RestorePoint ===

impl RestorePoint {
    /// Returns the offset from which a reader in the epoch `asked` may have read other records than
    /// the partition has now. That needs a small gap, which an operator has chosen.
    pub(super) fn reused_from(self, asked: LeaderEpoch) -> Option<Offset> {
        (asked < self.epoch && self.base < self.records_end.plus(UNCLEAN_GAP)).then_some(self.base)
    }
}

// === impl Gaps ===

impl Gaps {
    /// Returns the most records that `range` can hold, given the gaps and what the disk share has
    /// removed. The result is never too low, because callers skip a range that counts as empty.
    pub fn count(&self, range: Range<Offset>) -> i64 {
        let from = range.start.0.max(self.log_start);
        // All records that a thinned range has kept may lie in the part that `range` covers.
        let surely_removed = |ThinnedRange { offsets, records }: &ThinnedRange| {
            let covered = self.used(from.max(offsets.start.0), range.end.0.min(offsets.end.0));
            (covered - records).max(0)
        };
        let removed: i64 = self.thinned.iter().map(surely_removed).sum();
        self.outside(range) - removed
    }

    /// Returns the number of offsets in `range` that lie outside all gaps.
    fn outside(&self, range: Range<Offset>) -> i64 {
        let from = range.start.0.max(0);
        let to = range.end.0;
        let deleted_to = to.min(self.log_start);
        let deleted =
            (deleted_to.saturating_sub(from) < DELETED_MAX).then(|| self.used(from, deleted_to));
        self.used(from.max(self.log_start), to) + deleted.unwrap_or(0)
    }

    /// Returns the number of records in `range` that the disk share has removed above the log start.
    /// A part of a thinned range gets its share, and the shares of all parts add up.
    pub fn removed(&self, range: Range<Offset>) -> i64 {
        let removed = |ThinnedRange { offsets, records }: &ThinnedRange| {
            let used_below =
                |end: i64| i128::from(self.used(offsets.start.0, end.min(offsets.end.0)));
            let all = used_below(offsets.end.0).max(1);
            let below = |end| (all - i128::from(*records)).max(0) * used_below(end) / all;
            (below(range.end.0) - below(range.start.0.max(self.log_start))).max(0) as i64
        };
        self.thinned.iter().map(removed).sum()
    }

    /// Returns the number of offsets between `from` and `to` that lie outside all gaps.
    fn used(&self, from: i64, to: i64) -> i64 {
        let length = |from: i64, to: i64| to.saturating_sub(from).max(0);
        let skipped = |gap: &Range<Offset>| length(gap.start.0.max(from), gap.end.0.min(to));
        (length(from, to) - self.ranges.iter().map(skipped).sum::<i64>()).max(0)
    }
}

// === impl PartitionRecord ===

impl PartitionRecord {
    /// Returns the gaps that are hidden from clients until a record follows: that of a restore, and
    /// that of the last power cut. A record always lies between the two.
    #[inline]
    pub fn hideable_gaps(&self) -> impl Iterator<Item = Range<Offset>> {
        let restored = self.restored.map(|point| point.records_end..point.base);
        restored.into_iter().chain(self.power_cut_gap.clone())
    }

    /// Returns the offset that clients see in place of the high watermark or last stable offset
    /// `end`. That offset is the start of the gap if a hidden gap ends at `end`.
    #[inline]
    pub fn shown_end(&self, end: Offset) -> Offset {
        let hidden = self.hideable_gaps().find(|gap| gap.end == end);
        hidden.map_or(end, |gap| gap.start.min(end))
    }

    /// Returns the offset that a consumer is given in place of its group's `commit`, while the high
    /// watermark is `committed_end`. No record lies between the two offsets.
    ///
    /// Some clients, such as Sarama, reset a commit that lies outside the offsets that ListOffsets
    /// reports. So a commit in a hidden gap moves back to the shown end, and a commit in a gap
    /// before the first record moves on to that record.
    pub fn shown_commit(&self, commit: Offset, committed_end: Offset) -> Offset {
        let end = self.shown_end(committed_end);
        if (end..=committed_end).contains(&commit) {
            return end;
        }
        let start = self.shown_start(self.log_start);
        if start < end && self.precedes_first_record(commit) {
            return start;
        }
        commit
    }

    /// Whether [`Self::shown_commit`] can differ from `commit` at any high watermark.
    pub fn may_move_commit(&self, commit: Offset) -> bool {
        let is_inside = |gap: Range<Offset>| gap.start < commit && commit <= gap.end;
        self.hideable_gaps().any(is_inside) || self.precedes_first_record(commit)
    }

    /// Whether a reader at `offset` is below the shown start, but has missed no deleted record.
    fn precedes_first_record(&self, offset: Offset) -> bool {
        let start = self.shown_start(self.log_start);
        let mut gaps = self
            .restore_gaps
            .iter()
            .cloned()
            .chain(self.hideable_gaps());
        let reaches_start = |gap: Range<Offset>| gap.start <= offset && start <= gap.end;
        offset < start && (offset >= self.log_start || gaps.any(reaches_start))
    }

    /// Returns the offset that consumers see in place of `log_start`. A partition that was restored
    /// without records can be read from offset 0, so that no consumer is reset, but begins later.
    #[inline]
    pub fn shown_start(&self, log_start: Offset) -> Offset {
        if self.restored.is_some() && self.tiered_range().is_none() {
            log_start.max(self.local_start())
        } else {
            log_start
        }
    }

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
        let restore_gaps: Vec<_> = self
            .restore_gaps
            .iter()
            .filter(|gap| !is_covered(gap))
            .cloned()
            .collect();
        ranges.extend(restore_gaps);

        let log_start = self.log_start.0;
        let thinned = self
            .thinned
            .iter()
            .rev()
            .take_while(|thinned| thinned.offsets.end > from)
            .cloned()
            .collect();
        Gaps {
            log_start,
            ranges,
            thinned,
        }
    }

    /// Whether the disk share may have removed a record from the offset `from` on.
    pub fn is_thinned_from(&self, from: Offset) -> bool {
        self.thinned
            .last()
            .is_some_and(|last| last.offsets.end > from)
    }

    /// Returns the gaps that restored segments would not show, if there are any.
    fn inner_gaps(&self) -> Option<InnerGaps> {
        // A restore joins the segments around a small gap.
        let mut skipped = self.gaps(Offset::ZERO).ranges;
        skipped.retain(|gap| (1..DELETED_MAX).contains(&(gap.end.0 - gap.start.0)));
        let gaps = InnerGaps {
            skipped,
            thinned: self.thinned.clone(),
        };
        Some(gaps).filter(|gaps| *gaps != InnerGaps::default())
    }

    /// Applies [`Command::NoteGaps`](crate::Command::NoteGaps).
    pub(crate) fn note_gaps(&mut self, gaps: &InnerGaps) {
        let overlap = |one: &Range<Offset>, other: &Range<Offset>| {
            one.start < other.end && other.start < one.end
        };
        let sealed_end = self.segments.last().map_or(Offset::ZERO, |open| open.base);
        for gap in gaps.skipped.iter().filter(|gap| gap.end <= sealed_end) {
            if !self.restore_gaps.iter().any(|known| overlap(known, gap)) {
                self.restore_gaps.push(gap.clone());
            }
        }
        self.restore_gaps.sort_unstable_by_key(|gap| gap.start);
        for range in gaps
            .thinned
            .iter()
            .filter(|range| range.offsets.end <= sealed_end)
        {
            self.thinned
                .retain(|known| !overlap(&known.offsets, &range.offsets));
            self.thinned.push(range.clone());
        }
        self.thinned
            .sort_unstable_by_key(|range| range.offsets.start);
    }

    /// Forgets the gaps that lie below the log start, but from level 5 not the last few.
    pub(crate) fn prune_gaps(&mut self, level: FeatureLevel) {
        let kept = if level >= FeatureLevel::V5 {
            DELETED_GAPS_MAX
        } else {
            0
        };
        let deleted = self
            .restore_gaps
            .partition_point(|gap| gap.end <= self.log_start);
        self.restore_gaps.drain(..deleted.saturating_sub(kept));
        self.thinned
            .retain(|range| range.offsets.end > self.log_start);
    }
}

// === impl Image ===

impl Image {
    /// Returns the inner gaps of a topic's partitions, from feature level 5.
    pub fn inner_gaps(&self, topic: &Topic) -> Vec<(PartitionId, InnerGaps)> {
        if self.feature_level < FeatureLevel::V5 {
            return Vec::new();
        }

        let ids = (0..).map(PartitionIndex).map(|index| PartitionId {
            topic: topic.id,
            index,
        });
        ids.zip(&topic.partitions)
            .filter_map(|(id, record)| Some((id, record.inner_gaps()?)))
            .collect()
    }

    /// Returns the number of offsets in `range` that lie outside all gaps of the partition, whether
    /// or not the disk share has removed their records.
    pub fn count_outside_gaps(&self, id: PartitionId, range: Range<Offset>) -> i64 {
        let gaps = self.partition(id).map(|record| record.gaps(range.start));
        gaps.unwrap_or_default().outside(range)
    }

    /// Returns the most records that `range` of the partition can hold. See [`Gaps::count`].
    pub fn count_offsets(&self, id: PartitionId, range: Range<Offset>) -> i64 {
        let gaps = self.partition(id).map(|record| record.gaps(range.start));
        gaps.unwrap_or_default().count(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_of_a_thinned_range_counts_every_record_that_it_may_hold() {
        let thinned = ThinnedRange {
            offsets: Offset(0)..Offset(100),
            records: 3,
        };
        let gaps = Gaps {
            thinned: vec![thinned],
            ..Gaps::default()
        };
        let ranges = [0..100, 90..100, 50..51, 99..105];
        let counts = ranges.map(|range| gaps.count(Offset(range.start)..Offset(range.end)));
        assert_eq!(counts, [3, 3, 1, 6]);
        assert_eq!(gaps.outside(Offset(90)..Offset(100)), 10);
    }
}
