//! Removes a topic's QoS 0 records, oldest first, before the disk share takes any other record.
//!
//! A segment normally loses all its QoS 0 records at once, so only its other records are written
//! again, and only once. A segment without other records becomes an empty one. Deleting it would
//! move the log's start, which resets a consumer, and makes it skip the acknowledged records behind.

use std::collections::BTreeMap;

use mainstem_log::{CompactError, Expendable, Partition, SegmentInfo};
use mainstem_metadata::{Command, InnerGaps, ThinnedRange};
use mainstem_record::{PartitionId, SegmentId, UNCLEAN_GAP};

use super::{
    Maintenance,
    disk_share::{DiskShare, OVERSHOOT_PART, is_tiered_member},
};

/// The remains of the previous segment are merged into a thinned one if they are at most the
/// removed bytes divided by this number, or have at most [`MERGED_BYTES_MIN`]. Otherwise a camera
/// would leave thousands of small segments a day.
const MERGED_PART: u64 = 32;
const MERGED_BYTES_MIN: u64 = 64 << 10;
/// The longest time between the creations of merged segments, by which retention can be late.
const MERGED_MS_MAX: i64 = 3_600_000;
/// An active segment is rolled once it has the topic's allowed size divided by this number, so that
/// it can later lose all its QoS 0 records at once.
const ROLLED_PART: u64 = 8;

/// The thinning of one topic, during one check of the disk share.
pub(super) struct Thinner<'a> {
    pub(super) maintenance: &'a Maintenance,
    pub(super) share: &'a DiskShare,
    /// The records that each sealed segment is known to lack.
    pub(super) thinned: &'a mut BTreeMap<SegmentId, Expendable>,
    pub(super) expendable: Expendable,
    /// The size in bytes to which the topic should shrink.
    pub(super) target: u64,
}

/// The result of an attempt to thin one segment.
enum Outcome {
    /// The segment has lost these bytes, and has no QoS 0 record left.
    Whole(u64),
    /// The segment has lost as many of its QoS 0 records as the topic can spare.
    Partial,
    /// The segment cannot be rewritten now.
    Postponed,
}

impl Thinner<'_> {
    /// Thins the segments of a topic's `partitions` until the topic has the target size. Returns
    /// the segments that have no QoS 0 record left, and those that cannot be thinned now, each as
    /// their total size. Both are 0 if the topic has reached the target, or has left the share.
    pub(super) async fn run(&mut self, partitions: &[Partition]) -> (u64, u64) {
        let mut segments = Vec::new();
        for partition in partitions {
            let filled = partition.segments().into_iter().filter(|one| one.bytes > 0);
            // Producers choose their timestamps, so only the offsets give a partition's order.
            let mut created_ms = i64::MIN;
            for segment in filled {
                created_ms = created_ms.max(segment.created_wall_ms);
                segments.push((created_ms, partition, segment));
            }
        }
        segments.sort_by_key(|(created_ms, ..)| *created_ms);

        let mut size: u64 = segments.iter().map(|(.., segment)| segment.bytes).sum();
        let mut postponed = 0;
        for (_, partition, segment) in segments {
            let is_due = size > self.target && !self.is_thinned(segment.id);
            if is_due && !self.is_member(partition) {
                return (0, 0);
            }

            if segment.end.is_none() && segment.bytes > self.active_bytes_max(is_due, partitions) {
                // A failed roll is logged, and postpones the segment.
                let _ = self
                    .maintenance
                    .partitions
                    .roll(partition.id(), segment.id)
                    .await;
            }
            if !is_due {
                continue;
            }

            let bytes_max = size - self.target + self.target / OVERSHOOT_PART;
            match Box::pin(self.thin(partition, segment.id, bytes_max)).await {
                Ok(Outcome::Whole(bytes)) => size = size.saturating_sub(bytes),
                Ok(Outcome::Partial) => size = self.target,
                Ok(Outcome::Postponed) => postponed += segment.bytes,
                Err(error) => {
                    postponed += segment.bytes;
                    tracing::warn!(
                        partition = %self.maintenance.node.partition_name(partition.id()), %error,
                        "failed to remove the QoS 0 records of a segment; will retry"
                    );
                }
            }
        }

        if size <= self.target {
            return (0, 0);
        }
        (size.saturating_sub(postponed), postponed)
    }

    fn is_thinned(&self, segment: SegmentId) -> bool {
        self.thinned.get(&segment) >= Some(&self.expendable)
    }

    /// Returns the size above which an active segment is rolled. `is_due` is true if the topic cannot
    /// reach its target without thinning that segment.
    fn active_bytes_max(&self, is_due: bool, partitions: &[Partition]) -> u64 {
        let bytes = self.target / ROLLED_PART;
        if !is_due {
            return bytes;
        }
        if self
            .maintenance
            .node
            .config
            .disk_share_deletes_acknowledged()
        {
            return 0;
        }

        // Acknowledged records can keep a topic above its target for days, and a roll at each check
        // would leave thousands of tiny segments.
        bytes / partitions.len() as u64
    }

    async fn thin(
        &mut self,
        partition: &Partition,
        segment: SegmentId,
        bytes_max: u64,
    ) -> Result<Outcome, CompactError> {
        let maintenance = self.maintenance;
        let id = partition.id();
        let _rewriting = maintenance.rewriting.lock().await;

        let chain = partition.segments();
        let index = chain.iter().position(|known| known.id == segment);
        let Some((index, end)) = index.and_then(|index| Some((index, chain[index].end?))) else {
            return Ok(Outcome::Postponed);
        };
        let measured = partition.measure_thinning(segment, self.expendable, bytes_max);
        let Some(measured) = measured.await? else {
            return Ok(Outcome::Postponed);
        };

        let mut result = segment;
        if measured.removed_bytes > 0 {
            let replaceable = maintenance.node.replication.replaceable(id);
            // Half of the room is left for other writers. An empty segment is always worth a try.
            let has_room =
                measured.kept_bytes == 0 || measured.kept_bytes < maintenance.room_for_trim()? / 2;
            if !has_room
                || !replaceable.contains(&segment)
                || !maintenance.partitions.release_below(id, end).await
            {
                return Ok(Outcome::Postponed);
            }

            let merged = chain[..index].last().filter(|previous| {
                replaceable.contains(&previous.id)
                    && self.is_thinned(previous.id)
                    && may_merge(previous, &chain[index], measured.removed_bytes)
            });
            let old: Vec<_> = merged
                .map(|previous| previous.id)
                .into_iter()
                .chain([segment])
                .collect();
            let start = merged.unwrap_or(&chain[index]).base;
            let earlier = maintenance
                .node
                .image()
                .count_offsets(id, start..chain[index].base);

            result = maintenance.node.new_segment_id();
            if !self.replace(partition, &old, result, bytes_max).await? {
                return Ok(Outcome::Postponed);
            }

            let range = ThinnedRange {
                offsets: start..measured.stopped_at.unwrap_or(end),
                records: earlier + measured.kept_records,
            };
            self.correct_counts(id, range).await;
            self.share
                .report_qos_0(maintenance, partition, measured.removed_bytes);
        }

        if measured.stopped_at.is_some() {
            return Ok(Outcome::Partial);
        }
        self.thinned.insert(result, self.expendable);
        Ok(Outcome::Whole(measured.removed_bytes))
    }

    /// Writes and commits the thinned segment. Returns whether it has replaced the old ones.
    async fn replace(
        &self,
        partition: &Partition,
        old: &[SegmentId],
        new: SegmentId,
        bytes_max: u64,
    ) -> Result<bool, CompactError> {
        let before = self.maintenance.node.image();
        let Some(done) = partition.thin(old, new, self.expendable, bytes_max).await? else {
            return Ok(false);
        };
        if !self.is_member(partition) {
            partition.discard_replacement(done.new).await;
            return Ok(false);
        }
        Ok(self
            .maintenance
            .commit_replacement(partition, &done, &before)
            .await)
    }

    /// Takes the removed records out of the partition's size and lag figures.
    async fn correct_counts(&self, partition: PartitionId, range: ThinnedRange) {
        let node = &self.maintenance.node;
        let gaps = InnerGaps {
            skipped: Vec::new(),
            thinned: vec![range],
        };
        let command = Command::NoteGaps { partition, gaps };
        if let Err(error) = node.metadata.propose(command).await {
            let partition = node.partition_name(partition);
            tracing::warn!(%partition, %error, "failed to take removed QoS 0 records out of the lag");
        }
    }

    /// Whether the share may still delete the topic's records. The configs can change at any time.
    fn is_member(&self, partition: &Partition) -> bool {
        is_tiered_member(self.maintenance, partition) == Some(false)
    }
}

fn may_merge(previous: &SegmentInfo, next: &SegmentInfo, removed_bytes: u64) -> bool {
    previous.end == Some(next.base)
        && next.end < Some(previous.base.plus(UNCLEAN_GAP / 2))
        && previous.bytes <= MERGED_BYTES_MIN.max(removed_bytes / MERGED_PART)
        && next.created_wall_ms - previous.created_wall_ms <= MERGED_MS_MAX
}
