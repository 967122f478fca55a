//! Applies the commands of tiered storage, and the effects of topic commands on tiered data (R39 to
//! R42).

use std::sync::Arc;

use imbl::OrdMap;
use mainstem_record::{Offset, PartitionId, SegmentId, TopicId};

use super::{
    find_partition, partition_mut,
    segments::{check_sealed_run, stale},
};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError, CommitTier, TierChange},
    image::{
        Hole, Image, PartitionRecord, SegmentRecord, SegmentState, TierRecord, Topic,
        tier::{enables_tiering, is_set},
    },
};

/// The maximum length of a manifest's key in bytes.
pub const MANIFEST_KEY_BYTES_MAX: usize = 256;
/// The maximum number of deleted topics whose objects are not yet deleted. Such topics accumulate
/// only while the store is down.
pub const DELETED_TIERED_TOPICS_MAX: usize = 100_000;

/// Applies [`Command::CommitTier`](crate::Command::CommitTier).
pub(super) fn commit(image: &mut Image, commit: &CommitTier) -> Result<Applied, ApplyError> {
    let partition = find_partition(image, commit.partition)?;
    let topic = image.topic_by_id(commit.partition.topic);
    if !topic.is_some_and(|topic| topic.is_tiered()) {
        return Err(ApplyError::TieringDisabled);
    }

    let current = partition.tier_seq();
    if current.checked_add(1) != Some(commit.seq) {
        return Err(ApplyError::StaleTierSeq { current });
    }

    let member = commit.leader;
    let leads =
        |open: &SegmentRecord| open.state == SegmentState::Active && open.leader_member() == member;
    if !partition.active().is_some_and(leads) || !image.is_current(member) {
        return Err(ApplyError::NotLeader { member });
    }
    if !(1..=MANIFEST_KEY_BYTES_MAX).contains(&commit.manifest.key.len()) {
        return Err(ApplyError::InvalidEntries);
    }

    let end = match &commit.change {
        TierChange::Keep => partition.tier_end(),
        TierChange::Append(segments) => check_append(partition, segments)?,
        TierChange::Rewind(end) => check_rewind(partition, *end)?,
    };
    let holes = if image.feature_level >= FeatureLevel::V3 {
        holes_after_commit(partition)
    } else {
        partition.tiered_holes().copied().collect()
    };

    let partition = partition_mut(image, commit.partition)?;
    partition.tier = Some(TierRecord {
        seq: commit.seq,
        manifest: Some(commit.manifest.clone()),
        end,
        bytes: commit.bytes,
        max_timestamp: commit.max_timestamp,
        holes,
    });
    Ok(Applied::TierChanged)
}

/// Returns the holes that end above the log start. A gap before the chain's first segment becomes a
/// hole, because the chain no longer shows the gap once that segment is tiered.
fn holes_after_commit(partition: &PartitionRecord) -> Vec<Hole> {
    let start = partition.log_start;
    match &partition.tier {
        Some(tier) if start < tier.end => {
            let holes = tier.holes.iter().copied();
            holes.filter(|hole| start < hole.next_base).collect()
        }
        _ => {
            let first = partition
                .segments
                .front()
                .filter(|segment| start < segment.base);
            let hole = first.map(|first| Hole {
                start,
                next_base: first.base,
                next_epoch: first.epoch,
            });
            hole.into_iter().collect()
        }
    }
}

/// Returns the tier end after `segments` are appended, or an error if a readable record would be
/// skipped. The log start may have passed some of the segments since the upload began.
fn check_append(partition: &PartitionRecord, segments: &[SegmentId]) -> Result<Offset, ApplyError> {
    let first = segments.first().ok_or(ApplyError::InvalidCount)?;
    let mut chain = partition.segments.iter().enumerate();
    let found = chain.find(|(_, segment)| segment.id == *first);
    let (begins, first) = found.ok_or_else(|| stale(partition))?;
    let end = check_sealed_run(partition, begins, segments)?;
    let mut untiered = partition.untiered();
    if partition.is_tiered(first) || untiered.next().is_some_and(|next| next.base < first.base) {
        return Err(ApplyError::InvalidRange);
    }
    Ok(end)
}

/// Returns the tier end after the store drops the segments from `base` on. Fails unless brokers
/// hold all of these segments.
fn check_rewind(partition: &PartitionRecord, base: Offset) -> Result<Offset, ApplyError> {
    if base >= partition.tier_end() {
        return Err(ApplyError::InvalidRange);
    }

    let chain = &partition.segments;
    let begins = chain
        .binary_search_by(|segment| segment.base.cmp(&base))
        .map_err(|later| match later {
            0 => ApplyError::NotLocal { offset: base },
            _ => ApplyError::InvalidRange,
        })?;
    let mut given_up = chain.iter().skip(begins);
    if let Some(segment) = given_up.find(|segment| is_only_in_store(partition, segment)) {
        let offset = segment.base;
        return Err(ApplyError::NotLocal { offset });
    }

    // The tier never ends after a hole.
    let before = begins.checked_sub(1).and_then(|before| chain.get(before));
    let hole = partition.tiered_holes().find(|hole| hole.next_base == base);
    let end = before.and_then(|before| before.end);
    Ok(end.or_else(|| Some(hole?.start)).unwrap_or(base))
}

impl PartitionRecord {
    /// Returns the tier end after a [`TierChange::Rewind`] to `base`, or `None` if the rewind would
    /// be rejected.
    pub fn tier_end_after_rewind(&self, base: Offset) -> Option<Offset> {
        check_rewind(self, base).ok()
    }
}

/// Returns whether a segment of the chain has readable records and has lost all replicas since it
/// was tiered. Repair does not replace the replicas of a tiered segment.
fn is_only_in_store(partition: &PartitionRecord, segment: &SegmentRecord) -> bool {
    partition.is_tiered(segment)
        && segment.end > Some(partition.log_start)
        && segment.complete.is_empty()
}

/// Applies [`Command::DropLocal`](crate::Command::DropLocal).
pub(super) fn drop_local(
    image: &mut Image,
    id: PartitionId,
    segments: &[SegmentId],
) -> Result<Applied, ApplyError> {
    let partition = find_partition(image, id)?;
    check_sealed_run(partition, 0, segments)?;
    if let Some(id) = segments.get(partition.droppable().count()) {
        return Err(ApplyError::NotTiered { id: *id });
    }
    let partition = partition_mut(image, id)?;
    let chain = partition.segments.clone();
    for (one, next) in chain.iter().zip(chain.iter().skip(1)).take(segments.len()) {
        if let Some(end) = one.end.filter(|end| *end != next.base) {
            partition.record_hole(end, next);
        }
    }
    partition.segments = partition.segments.split_off(segments.len());
    Ok(Applied::TierChanged)
}

/// Applies [`Command::MarkTierStore`](crate::Command::MarkTierStore).
pub(super) fn mark_store(image: &mut Image) -> Applied {
    image.tier.store_marked = true;
    Applied::TierChanged
}

/// Applies [`Command::ForgetTieredTopic`](crate::Command::ForgetTieredTopic).
pub(super) fn forget_topic(image: &mut Image, id: TopicId) -> Applied {
    image.tier.deleted_topics.remove(&id);
    Applied::TierChanged
}

/// Records the id of a topic that is about to be deleted, if the topic may have objects in the
/// store.
pub(super) fn remember_deleted(image: &mut Image, id: TopicId) -> Result<(), ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    if image.feature_level < FeatureLevel::V2 || !topic.may_have_objects() {
        return Ok(());
    }
    let limit = DELETED_TIERED_TOPICS_MAX;
    if image.tier.deleted_topics.len() >= limit {
        return Err(ApplyError::TooManyDeletedTopics { limit });
    }
    image.tier.deleted_topics.insert(id);
    Ok(())
}

/// Checks a change of a topic's configs, and returns whether the change turns tiering off. The
/// proposer made the same check, but against configs that another command may have replaced since.
pub(super) fn check_configs(
    image: &Image,
    old: &OrdMap<String, String>,
    new: &OrdMap<String, String>,
) -> Result<bool, ApplyError> {
    if image.feature_level < FeatureLevel::V2 {
        return Ok(false);
    }
    let mut policies = new
        .get("cleanup.policy")
        .into_iter()
        .flat_map(|policies| policies.split(','));
    let is_compacted = policies.any(|policy| policy.trim().eq_ignore_ascii_case("compact"));
    if enables_tiering(new) && is_compacted {
        return Err(ApplyError::TieredAndCompacted);
    }
    let turns_off = enables_tiering(old) && !enables_tiering(new);
    if turns_off && !is_set(new, "remote.log.delete.on.disable") {
        return Err(ApplyError::TierDeletionNotAllowed);
    }
    Ok(turns_off)
}

/// Drops the records that only the store has (R42). The change takes a sequence number, so an
/// upload in flight is rejected and its objects are swept with all the others.
pub(super) fn turn_off(topic: &mut Topic, level: FeatureLevel) {
    for partition in topic.partitions.iter_mut() {
        let partition = Arc::make_mut(partition);
        // A segment that no broker holds would block every reader permanently.
        let last_remote = partition
            .segments
            .iter()
            .rposition(|segment| is_only_in_store(partition, segment));
        if let Some(last) = last_remote {
            partition.segments = partition.segments.split_off(last + 1);
        }
        partition.log_start = partition.local_start();
        partition.prune_gaps(level);
        partition.tier = Some(TierRecord::empty(partition.tier_seq().saturating_add(1)));
    }
}
