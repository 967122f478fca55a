//! Checks that a partition's segments follow each other without a hole, and that every segment
//! recorded as synced exists.
//!
//! A segment that has a successor is sealed, with or without an index file. The segment must end at
//! or after the successor's base, since compaction keeps old and new files side by side during a
//! replacement. The files of a running node change during the check, so a fault counts only if
//! visible in the listings from both before and after the check.

use std::{collections::BTreeSet, path::Path};

use mainstem_record::{Offset, SegmentId, UNCLEAN_GAP};

use super::{
    Checker, Finding, Problem,
    layout::{self, PartitionDir, SegmentFiles},
    segment::{self, Torn},
};
use crate::{
    directory::paths,
    recovery::{base_state, checkpoint::SyncedPoint},
};

/// The result of checking one segment's files.
pub(super) struct ChainSegment {
    pub(super) files: SegmentFiles,
    /// The offset after the last record. `None` if that could not be determined.
    pub(super) end: Option<Offset>,
    /// True if the segment has the compacted format, as segments from a backup also do.
    pub(super) is_compacted: bool,
    /// The trailing bytes after the last valid batch, if any.
    pub(super) torn: Option<Torn>,
}

/// The listings of a partition's files from before and after the segments were checked.
struct ListingPair {
    before: Vec<SegmentFiles>,
    after: Vec<SegmentFiles>,
}

// === impl ListingPair ===

impl ListingPair {
    /// Returns true if both listings have the same segments with a base from `from` to `to`.
    fn agree(&self, from: Offset, to: Offset) -> bool {
        let between = |files: &[SegmentFiles]| -> BTreeSet<(Offset, SegmentId)> {
            let there = files
                .iter()
                .filter(|f| f.log && from <= f.base && f.base <= to);
            there.map(|f| (f.base, f.id)).collect()
        };
        between(&self.before) == between(&self.after)
    }

    /// Returns true if the segment at `from` was being deleted. When several segments are deleted,
    /// a power cut may leave the earlier ones.
    fn retire(&self, from: Offset) -> bool {
        self.before.iter().any(|f| f.retired && f.base == from)
    }

    /// Returns true if both listings lack the segment's `.log` file, and any segment at or above
    /// `end`. A legitimate deletion happens only after a later segment has become active.
    fn lack(&self, segment: SegmentId, end: Offset) -> bool {
        let lacks = |files: &[SegmentFiles]| {
            let mut there = files.iter().filter(|f| f.log);
            !there.any(|f| f.id == segment || f.base >= end)
        };
        lacks(&self.before) && lacks(&self.after)
    }
}

// === impl Checker ===

impl Checker<'_> {
    /// Checks a partition's segments, in order of base offset, for holes, overlaps and missing
    /// segments.
    pub(super) fn chain(
        &mut self,
        partition: &PartitionDir,
        before: Vec<SegmentFiles>,
        links: Vec<ChainSegment>,
        synced: Option<SyncedPoint>,
    ) {
        let after = match layout::list(self.fs, &partition.path) {
            Ok(listing) => listing.segments,
            // The partition was removed meanwhile or cannot be listed, so nothing can be judged.
            Err(error) => {
                self.found(Finding::unread(self.fs, &partition.path, &error));
                return;
            }
        };
        let looks = ListingPair { before, after };
        self.holes(&partition.path, &links, &looks);
        // A journal keeps naming a segment that compaction has replaced.
        let is_replaced = |point: &SyncedPoint| {
            let mut sealed = links.iter().filter(|link| link.files.index);
            sealed.any(|link| link.files.id != point.segment && link.end >= Some(point.offset))
        };
        let synced = synced.filter(|point| !is_replaced(point));
        self.synced_segments(partition, synced, &looks);
    }

    fn holes(&mut self, dir: &Path, links: &[ChainSegment], looks: &ListingPair) {
        // A replica of a tiered partition does not copy missed segments.
        let resumed_at = base_state::saved_offset(self.fs, dir);
        // This is the segment with the highest end so far, and that end.
        let mut furthest: Option<(SegmentFiles, Offset)> = None;
        for (number, link) in links.iter().enumerate() {
            let base = link.files.base;
            let path = segment::log_path(dir, &link.files);
            if let Some((before, end)) = furthest
                && end > base
                && link.files.log
            {
                let problem = Problem::Overlap { other: before.id };
                self.found(Finding::new(&path, problem).of(base, end));
            }

            let next = links
                .iter()
                .skip(number + 1)
                .map(|next| next.files)
                .find(|next| next.base > base);
            // An unreadable segment is already reported, and may reach up to the next segment.
            let own_end = link.end.or(next.map(|next| next.base));
            let own = (link.files, own_end.unwrap_or(base));
            let (before, end) = furthest.filter(|(_, end)| *end > own.1).unwrap_or(own);
            furthest = Some((before, end));

            // Among segments with the same base, the check runs on the last one.
            let follower = links.get(number + 1).filter(|next| next.files.base > base);
            let hole = follower
                .map(|next| next.files)
                .filter(|next| end < next.base && looks.agree(before.base, next.base))
                .filter(|next| !looks.retire(end) && Some(next.base) > resumed_at)
                .filter(|next| !is_step(before.base, end, next.base))
                // After a segment from a backup, only the gap's size identifies an unclean
                // recovery.
                .filter(|next| !link.is_compacted || next.base < end.plus(UNCLEAN_GAP / 2));
            let Some(next) = hole else {
                self.torn_tail(&path, link);
                continue;
            };

            match &link.torn {
                Some(torn) if before == link.files => {
                    let problem = Problem::Batch {
                        reason: torn.reason.clone(),
                    };
                    let finding = Finding::new(&path, problem).at(torn.position);
                    self.found(finding.of(end, next.base));
                }
                _ => {
                    self.torn_tail(&path, link);
                    let before = name(&before);
                    let after = name(&next);
                    let problem = if self.is_in_cluster {
                        Problem::NotHeld { before, after }
                    } else {
                        Problem::Hole { before, after }
                    };
                    self.found(Finding::new(dir, problem).of(end, next.base));
                }
            }
        }
    }

    fn torn_tail(&mut self, path: &Path, link: &ChainSegment) {
        if let Some(Torn {
            position, bytes, ..
        }) = link.torn
        {
            self.found(Finding::new(path, Problem::TornTail { bytes }).at(position));
        }
    }

    /// Checks that the segments exist that the checkpoint, the journal or a recovery point records
    /// as synced.
    fn synced_segments(
        &mut self,
        partition: &PartitionDir,
        synced: Option<SyncedPoint>,
        looks: &ListingPair,
    ) {
        let missing = synced.filter(|point| {
            // The next segment begins below the point if the records up to there were not committed.
            let from = self.bases.get(&point.segment).unwrap_or(&point.offset);
            point.position > 0 && looks.lack(point.segment, *from)
        });

        let mut is_named = false;
        for files in looks.before.iter().filter(|f| !f.log) {
            let is_missing = missing.is_some_and(|point| point.segment == files.id);
            is_named |= is_missing;
            // A segment with an index file has been checked already.
            if files.snapshot && !files.index {
                let path = segment::log_path(&partition.path, files);
                let problem = if is_missing || self.snapshot_lacks(&path, files, looks) {
                    self.without_batches(&path, paths::SNAPSHOT)
                } else {
                    Problem::Leftover
                };
                self.found(Finding::new(path, problem));
            }
        }

        if let Some(point) = missing
            && !is_named
        {
            self.missing
                .push((partition.id, partition.path.clone(), point));
        }
    }

    /// Returns true if the recovery point covers batches that are missing.
    fn snapshot_lacks(&self, log: &Path, files: &SegmentFiles, looks: &ListingPair) -> bool {
        let snapshot = log.with_extension(paths::SNAPSHOT);
        segment::index_file(self.fs, &snapshot).is_ok_and(|contents| {
            let header = &contents.header;
            let is_this = header.segment == files.id && header.base == files.base;
            is_this && header.bytes > 0 && looks.lack(files.id, header.end)
        })
    }
}

/// Returns true if an unclean recovery skipped the offsets up to `next`. The last segment before
/// the gap may since have been compacted into a segment that begins earlier.
fn is_step(base: Offset, end: Offset, next: Offset) -> bool {
    let distance = next.0.saturating_sub(base.0);
    distance >= UNCLEAN_GAP && base.plus(distance % UNCLEAN_GAP) <= end
}

fn name(files: &SegmentFiles) -> String {
    let path = segment::log_path(Path::new(""), files);
    path.display().to_string()
}
