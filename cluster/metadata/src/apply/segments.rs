//! Applies the commands that change chains of segments.
//!
//! Each command preserves the invariants of [`PartitionRecord`]: the chain has no gaps, epochs
//! increase strictly, and only the last segment is open.

use mainstem_record::{Member, Offset, PartitionId, SegmentId};

use super::{find_partition, isr::check_distinct, partition_mut};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError, ReplacementSegment},
    image::{Compaction, Complete, EpochEnd, Image, PartitionRecord, SegmentRecord},
    rules::Rule,
};

/// The number of earlier epochs that a compacted segment of an internal topic keeps from feature
/// level 7. Those topics roll often, and their log start never moves.
const INTERNAL_EPOCHS_MAX: usize = 256;

/// Applies [`Command::DeleteSegments`](crate::Command::DeleteSegments).
pub(super) fn delete(
    image: &mut Image,
    id: PartitionId,
    segments: &[SegmentId],
    log_start: Offset,
) -> Result<Applied, ApplyError> {
    let partition = find_partition(image, id)?;
    let ends = check_sealed_run(partition, 0, segments)?;

    let level = image.feature_level;
    let records_hole = level >= FeatureLevel::V3;
    let partition = partition_mut(image, id)?;
    partition.segments = partition.segments.split_off(segments.len());
    partition.log_start = partition.log_start.max(log_start).max(ends);
    partition.prune_gaps(level);

    // Without a recorded hole, a gap before the chain would look like records that only the store
    // has.
    if records_hole
        && let Some(front) = partition.segments.front()
        && partition.log_start < front.base
    {
        let after_hole = front.clone();
        partition.record_hole(ends, &after_hole);
    }

    Ok(Applied::SegmentsDeleted {
        log_start: partition.log_start,
    })
}

/// Applies [`Command::SetLogStart`](crate::Command::SetLogStart).
pub(super) fn set_log_start(
    image: &mut Image,
    id: PartitionId,
    log_start: Offset,
) -> Result<Applied, ApplyError> {
    let now = find_partition(image, id)?.log_start;
    if log_start <= now {
        return Ok(Applied::LogStartSet { log_start: now });
    }
    let level = image.feature_level;
    let partition = partition_mut(image, id)?;
    partition.log_start = log_start;
    partition.prune_gaps(level);
    Ok(Applied::LogStartSet { log_start })
}

/// Applies [`Command::ReplaceSegments`](crate::Command::ReplaceSegments).
pub(super) fn replace(
    image: &mut Image,
    id: PartitionId,
    old: &[SegmentId],
    new: &ReplacementSegment,
) -> Result<Applied, ApplyError> {
    let partition = find_partition(image, id)?;
    check_tiering(image, id, new)?;

    let begins = old
        .first()
        .and_then(|first| {
            partition
                .segments
                .iter()
                .position(|segment| segment.id == *first)
        })
        .ok_or_else(|| stale(partition))?;
    let end = check_sealed_run(partition, begins, old)?;

    let replaced = partition.segments.iter().skip(begins).take(old.len());
    let first = replaced.clone().next().ok_or(ApplyError::InvalidCount)?;
    let last = replaced.clone().last().ok_or(ApplyError::InvalidCount)?;
    // Relative offsets of one file do not reach across the gap of an unclean recovery.
    let mut neighbours = replaced.clone().zip(replaced.clone().skip(1));
    let has_gap = neighbours.any(|(one, next)| one.end != Some(next.base));
    let fits = !has_gap
        && new.base == first.base
        && new.end == end
        && new.epoch == last.epoch
        && new.clean_end <= new.end;
    if !fits {
        return Err(ApplyError::InvalidRange);
    }

    if partition
        .segments
        .iter()
        .any(|segment| segment.id == new.id)
    {
        return Err(ApplyError::SegmentIdTaken { id: new.id });
    }
    let versions = ReplacementSegment::versions_of(replaced.clone());
    if new.observed.is_some_and(|observed| observed != versions) {
        let current = last.version;
        return Err(ApplyError::StaleVersion { current });
    }

    let complete = merged_copies(replaced.clone(), last, &new.complete)?;
    let mut earlier_epochs = earlier_epochs(replaced.clone(), partition.log_start);
    let is_internal = image
        .topic_by_id(id.topic)
        .is_some_and(|topic| topic.internal);
    if is_internal && image.feature_level >= FeatureLevel::V7 {
        earlier_epochs.drain(..earlier_epochs.len().saturating_sub(INTERNAL_EPOCHS_MAX));
    }

    let compaction = Compaction {
        clean_end: new.clean_end,
        first_epoch: first.first_epoch(),
        earlier_epochs,
    };
    let stored_ms = replaced
        .clone()
        .filter_map(|segment| segment.stored_ms)
        .max();
    let version = replaced
        .map(|segment| segment.version)
        .max()
        .unwrap_or(0)
        .saturating_add(1);
    let merged = SegmentRecord {
        id: new.id,
        base: new.base,
        end: Some(new.end),
        epoch: new.epoch,
        version,
        bytes: new.bytes,
        max_timestamp: new.max_timestamp,
        stored_ms,
        digest: new.digest,
        complete,
        compaction: Some(compaction),
        ..last.clone()
    };

    let partition = partition_mut(image, id)?;
    let rest = partition.segments.split_off(begins).split_off(old.len());
    partition.segments.push_back(merged);
    partition.segments.append(rest);
    Ok(Applied::SegmentsReplaced)
}

/// Checks that a tiered topic replaces only segments that are not yet in the store, and not by
/// compaction (R42).
fn check_tiering(
    image: &Image,
    id: PartitionId,
    new: &ReplacementSegment,
) -> Result<(), ApplyError> {
    let topic = image.topic_by_id(id.topic);
    if image.feature_level < FeatureLevel::V2 || !topic.is_some_and(|topic| topic.is_tiered()) {
        return Ok(());
    }
    if image.feature_level < FeatureLevel::V3 || new.clean_end > new.base {
        return Err(ApplyError::TieredAndCompacted);
    }
    if new.base < find_partition(image, id)?.tier_end() {
        Err(ApplyError::InvalidRange)
    } else {
        Ok(())
    }
}

/// Returns the complete copies of the segment that replaces the run `replaced`, which ends with
/// `last`.
fn merged_copies<'a>(
    mut replaced: impl Iterator<Item = &'a SegmentRecord>,
    last: &SegmentRecord,
    named: &[Member],
) -> Result<Vec<Complete>, ApplyError> {
    let members: Vec<Member> = match named {
        [] => last.complete.iter().map(Complete::member).collect(),
        named => named.to_vec(),
    };
    check_distinct(&members)?;
    // A command that names no brokers stands for one written file, which only one broker can hold.
    if named.is_empty() && members.len() > 1 {
        return Err(ApplyError::InvalidMembers);
    }

    let have = members.len();
    let need = last.min_insync_count();
    if have < need && Rule::KEEP_ENOUGH_COPIES.holds() {
        return Err(ApplyError::TooFewMembers { have, need });
    }

    let is_missing = |segment: &SegmentRecord, member: &Member| {
        segment.complete.iter().all(|copy| copy.member() != *member)
    };
    let missing = replaced.find_map(|segment| {
        members
            .iter()
            .find(|member| is_missing(segment, member))
            .copied()
    });
    if let Some(member) = missing {
        return Err(ApplyError::NotComplete { member });
    }

    let complete = members.iter().map(|member| Complete {
        broker: member.broker,
        incarnation: member.incarnation,
        durable: true,
        corrupt: false,
    });
    Ok(complete.collect())
}

/// Returns the epochs of the replaced segments that end above the log start, except the last epoch.
fn earlier_epochs<'a>(
    replaced: impl Iterator<Item = &'a SegmentRecord>,
    log_start: Offset,
) -> Vec<EpochEnd> {
    let mut epochs: Vec<EpochEnd> = Vec::new();
    for segment in replaced {
        let merged = segment.compaction.as_ref();
        epochs.extend(merged.iter().flat_map(|merged| &merged.earlier_epochs));
        epochs.extend(segment.end.map(|end| EpochEnd {
            epoch: segment.epoch,
            end,
        }));
    }
    epochs.pop();
    epochs.retain(|earlier| earlier.end > log_start);
    epochs
}

/// Returns the end offset of the last of `segments`. Fails unless the segments are sealed and
/// follow each other in the chain from index `begins`.
pub(super) fn check_sealed_run(
    partition: &PartitionRecord,
    begins: usize,
    segments: &[SegmentId],
) -> Result<Offset, ApplyError> {
    let mut end = None;
    let mut chain = partition.segments.iter().skip(begins);
    for id in segments {
        let segment = chain
            .next()
            .filter(|segment| segment.id == *id)
            .ok_or_else(|| stale(partition))?;
        if segment.state.is_open() {
            return Err(ApplyError::NotSealed { id: *id });
        }
        end = segment.end;
    }
    end.ok_or(ApplyError::InvalidCount)
}

pub(super) fn stale(partition: &PartitionRecord) -> ApplyError {
    ApplyError::StaleSegment {
        current: partition.active().map(|open| open.id),
    }
}
