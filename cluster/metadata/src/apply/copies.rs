//! Applies the commands that change the complete copies of sealed segments (R32, R34, R35, R44).

use mainstem_record::{Member, PartitionId, SegmentId};

use super::{
    find_partition,
    isr::{bump, current_incarnation},
    partition_mut,
};
use crate::{
    FeatureLevel,
    command::{ApplyError, RemoveCopy, SegmentCopy, SurplusCopy},
    image::{Complete, Image, PartitionRecord, SegmentRecord},
    rules::Rule,
};

/// Applies one entry of [`Command::AddComplete`](crate::Command::AddComplete).
pub(super) fn add(image: &mut Image, copy: &SegmentCopy) -> Result<(), ApplyError> {
    let segment = check(image, copy)?;
    let member = current_incarnation(image, copy.member, Rule::STALE_ADDS_NO_COPY)?;
    if find(segment, member).is_some() {
        return Ok(());
    }
    check_not_late(find_partition(image, copy.partition)?, segment, copy)?;
    let segment = sealed_mut(image, copy.partition, copy.segment)?;
    if !segment.replicas.contains(&member.broker) {
        segment.replicas.push(member.broker);
    }
    segment
        .complete
        .retain(|other| other.broker != member.broker);
    segment.complete.push(Complete {
        broker: member.broker,
        incarnation: member.incarnation,
        durable: false,
        corrupt: false,
    });
    Ok(())
}

/// Rejects a copy that the broker may have deleted since the proposal (R34). A deletion is possible
/// if a copy of the segment was removed meanwhile, or if at some time no segment of the partition
/// named the broker.
fn check_not_late(
    partition: &PartitionRecord,
    segment: &SegmentRecord,
    copy: &SegmentCopy,
) -> Result<(), ApplyError> {
    let Some(observed) = copy.observed else {
        return Ok(());
    };
    if observed.version != segment.version {
        let current = segment.version;
        return Err(ApplyError::StaleVersion { current });
    }
    let broker = copy.member.broker;
    let mut known = partition
        .segments
        .iter()
        .take_while(|segment| segment.epoch <= observed.epoch);
    if known.any(|segment| segment.replicas.contains(&broker)) {
        Ok(())
    } else {
        Err(ApplyError::NotReplica { broker })
    }
}

/// Applies one entry of [`Command::MarkDurable`](crate::Command::MarkDurable).
pub(super) fn mark_durable(image: &mut Image, copy: &SegmentCopy) -> Result<(), ApplyError> {
    mark(image, copy, |complete| {
        (complete.durable, complete.corrupt) = (true, false)
    })
}

/// Applies one entry of [`Command::MarkCorrupt`](crate::Command::MarkCorrupt).
pub(super) fn mark_corrupt(image: &mut Image, copy: &SegmentCopy) -> Result<(), ApplyError> {
    mark(image, copy, |complete| complete.corrupt = true)
}

fn mark(
    image: &mut Image,
    copy: &SegmentCopy,
    change: fn(&mut Complete),
) -> Result<(), ApplyError> {
    let segment = check(image, copy)?;
    let member = current_incarnation(image, copy.member, Rule::STALE_ADDS_NO_COPY)?;
    let index = find(segment, member).ok_or(ApplyError::NotComplete { member })?;
    let segment = sealed_mut(image, copy.partition, copy.segment)?;
    if let Some(copy) = segment.complete.get_mut(index) {
        change(copy);
    }
    Ok(())
}

/// Applies one entry of [`Command::RemoveComplete`](crate::Command::RemoveComplete).
pub(super) fn remove(image: &mut Image, copy: &RemoveCopy) -> Result<(), ApplyError> {
    let partition = find_partition(image, copy.partition)?;
    let segment = find_sealed(partition, copy.segment)?;
    let member = copy.member;
    let ends_late_adds = image.feature_level >= FeatureLevel::V2;
    let index = find(segment, member);
    if index.is_none() && !(ends_late_adds && copy.corrupt && image.is_current(member)) {
        return Err(ApplyError::NotComplete { member });
    }

    let have = segment.complete.len().saturating_sub(1);
    let need = segment.min_insync_count();
    let is_needed = !copy.corrupt && !partition.is_tiered(segment);
    if is_needed && have < need && Rule::KEEP_ENOUGH_COPIES.holds() {
        return Err(ApplyError::TooFewMembers { have, need });
    }

    let segment = sealed_mut(image, copy.partition, copy.segment)?;
    segment
        .complete
        .retain(|complete| complete.member() != member);
    if ends_late_adds {
        bump(segment);
    }
    Ok(())
}

/// Applies one entry of [`Command::ReleaseCopies`](crate::Command::ReleaseCopies).
pub(super) fn release(image: &mut Image, copy: &SurplusCopy) -> Result<(), ApplyError> {
    let partition = find_partition(image, copy.partition)?;
    let segment = find_sealed(partition, copy.segment)?;
    let topic = image.topic_by_id(copy.partition.topic);
    let broker = copy.broker;
    if !topic.is_some_and(|topic| image.is_surplus((topic, partition), segment, broker)) {
        return Err(ApplyError::NotSurplus { broker });
    }
    let min_insync = partition.active().map_or(1, |open| open.min_insync);
    let segment = sealed_mut(image, copy.partition, copy.segment)?;
    segment.replicas.retain(|replica| *replica != broker);
    segment
        .complete
        .retain(|complete| complete.broker != broker);
    // After a reassignment to fewer replicas, compaction must not wait for more copies than remain.
    segment.min_insync = segment.min_insync.min(min_insync);
    bump(segment);
    Ok(())
}

/// Returns the sealed segment that `copy` names, or an error if the digests differ.
fn check<'a>(image: &'a Image, copy: &SegmentCopy) -> Result<&'a SegmentRecord, ApplyError> {
    let segment = find_sealed(find_partition(image, copy.partition)?, copy.segment)?;
    if segment.digest.is_some() && copy.digest != segment.digest {
        return Err(ApplyError::DigestMismatch);
    }
    Ok(segment)
}

/// Returns the index of `member` among the segment's complete copies.
fn find(segment: &SegmentRecord, member: Member) -> Option<usize> {
    segment
        .complete
        .iter()
        .position(|copy| copy.member() == member)
}

fn find_sealed(partition: &PartitionRecord, id: SegmentId) -> Result<&SegmentRecord, ApplyError> {
    let segment = partition.segments.iter().find(|segment| segment.id == id);
    let current = partition.active().map(|open| open.id);
    let segment = segment.ok_or(ApplyError::StaleSegment { current })?;
    if segment.state.is_open() {
        return Err(ApplyError::NotSealed { id });
    }
    Ok(segment)
}

fn sealed_mut(
    image: &mut Image,
    partition: PartitionId,
    id: SegmentId,
) -> Result<&mut SegmentRecord, ApplyError> {
    let chain = &mut partition_mut(image, partition)?.segments;
    let place = chain.iter().position(|segment| segment.id == id);
    let segment = place.and_then(|place| chain.get_mut(place));
    segment.ok_or(ApplyError::StaleSegment { current: None })
}
