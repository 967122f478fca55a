//! Applies [`Command::RestoreTopic`], [`Command::RaiseRestoredBases`] and [`Command::SetRestore`].

use std::sync::Arc;

use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionId};

use super::{MANIFEST_KEY_BYTES_MAX, decide_route, partition_mut, topic_mut, topics};
use crate::{
    FeatureLevel, PRESENCE_TOPIC, RestorePoint,
    command::{Applied, ApplyError, Command, RestoredPartition, RestoredTopic},
    image::{
        Compaction, Image, PartitionRecord, RouteTarget, SegmentRecord, SegmentState, TopicOrigin,
        tier::enables_tiering,
    },
    invariants::check_tier,
};

pub(super) fn topic(image: &mut Image, topic: &RestoredTopic) -> Result<Applied, ApplyError> {
    let id = topic.id;
    // The controller is still deleting the objects under this topic id's prefix.
    if image.tier.deleted_topics.contains(&id) {
        return Err(ApplyError::TopicIdTaken { id });
    }

    let configs = topic.configs.clone().into_iter().collect();
    let has_history = topic
        .partitions
        .iter()
        .any(|partition| partition.tier.is_some());
    let is_presence = topic.name == PRESENCE_TOPIC && image.feature_level >= FeatureLevel::V3;
    let is_internal = topic.origin == TopicOrigin::Internal && !is_presence;
    if (has_history && !enables_tiering(&configs)) || is_internal {
        return Err(ApplyError::TieringDisabled);
    }

    let create = Command::CreateTopic {
        id,
        name: topic.name.clone(),
        internal: false,
        origin: topic.origin,
        replication_factor: topic.replication_factor,
        configs: topic.configs.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|partition| partition.segment.clone())
            .collect(),
        // No broker has this id, so a segment that names no replicas is rejected.
        leader: BrokerId(-1),
    };

    // The checks run on a cheap copy, so that the image is unchanged if a later check fails.
    let mut next = image.clone();
    topics::insert(&mut next, &create)?;

    let created = topic_mut(&mut next, id)?;
    created.layers = topic
        .layers
        .as_ref()
        .map(|layers| Arc::new(layers.fitted_to(&topic.configs)));
    for (record, restored) in created.partitions.iter_mut().zip(&topic.partitions) {
        add_history(Arc::make_mut(record), restored, image.feature_level)?;
    }

    if topic.has_sparkplug_metrics {
        next.sparkplug_metrics.insert(id);
    }
    for level in &topic.overflow_levels {
        // A level that exceeds the route limit gets no decision, like any other level beyond the
        // limit.
        let _ = decide_route(&mut next, level, RouteTarget::Overflow);
    }

    next.next_producer_id = next.next_producer_id.max(topic.first_producer_id);
    if has_history {
        next.tier.first_producer_id = next.tier.first_producer_id.max(topic.first_producer_id);
    }
    if image.feature_level >= FeatureLevel::V3 {
        // The old cluster may have had partitions that are not restored (R45).
        let base = topic
            .partitions
            .iter()
            .map(|partition| partition.base)
            .max();
        next.offset_floor = next.offset_floor.max(topic.offset_floor.or(base));
        for partition in &topic.partitions {
            next.epoch_floors.raise(partition.epoch);
        }
    }

    *image = next;
    Ok(Applied::TopicCreated)
}

/// Moves the empty chain of a new partition above the restored history, and attaches that history.
fn add_history(
    record: &mut PartitionRecord,
    restored: &RestoredPartition,
    level: FeatureLevel,
) -> Result<(), ApplyError> {
    let base = restored.base;
    let is_possible = match &restored.tier {
        Some(tier) => {
            let key_bytes = tier
                .manifest
                .as_ref()
                .map_or(0, |manifest| manifest.key.len());
            (Offset::ZERO..=base).contains(&tier.end)
                && (tier.end < base || restored.records_end.is_some())
                && (Offset::ZERO..=base).contains(&restored.log_start)
                && (1..=MANIFEST_KEY_BYTES_MAX).contains(&key_bytes)
        }
        None if level >= FeatureLevel::V3 => (Offset::ZERO..=base).contains(&restored.log_start),
        None => base >= Offset::ZERO && restored.log_start == base,
    };
    if !is_possible {
        return Err(ApplyError::InvalidRange);
    }

    let active = record.segments.back_mut().ok_or(ApplyError::InvalidRange)?;
    // A deleted topic of the same name may have raised the first epoch of new topics.
    active.epoch = active.epoch.max(restored.epoch);
    active.base = base;
    let active = active.clone();

    record.first_epoch = LeaderEpoch(0);
    record.log_start = restored.log_start;
    record.tier.clone_from(&restored.tier);
    record.restored = restored.records_end.map(|records_end| RestorePoint {
        records_end,
        base,
        epoch: active.epoch,
        raised_base: None,
        restored_ms: restored.restored_ms,
    });
    if let Some(tier) = restored.tier.as_ref().filter(|tier| tier.end < base) {
        record.record_hole(tier.end, &active);
    }

    let sealed = sealed_before(&active, restored).ok_or(ApplyError::InvalidRange)?;
    record.restore_gaps = restored
        .sealed
        .iter()
        .filter_map(|segment| Some(segment.base..segment.gap_end?))
        .collect();
    record.segments = sealed.into_iter().chain([active]).collect();
    check_tier(record).map_err(|_| ApplyError::InvalidRange)
}

/// Builds the sealed segments of a backup. Returns `None` unless offsets and epochs increase up to
/// the base and epoch of `active`.
fn sealed_before(
    active: &SegmentRecord,
    restored: &RestoredPartition,
) -> Option<Vec<SegmentRecord>> {
    let mut sealed = Vec::new();
    let mut next = (active.base, active.epoch);
    for segment in restored.sealed.iter().rev() {
        let is_in_order = (Offset::ZERO..segment.end).contains(&segment.base)
            && segment.end <= next.0
            && (LeaderEpoch(0)..next.1).contains(&segment.epoch);
        if !is_in_order || restored.tier.is_some() {
            return None;
        }

        let mut replicas = active.replicas.clone();
        if !replicas.contains(&segment.by) {
            replicas.push(segment.by);
        }
        sealed.push(SegmentRecord {
            id: segment.id,
            base: segment.base,
            end: Some(segment.end),
            epoch: segment.epoch,
            state: SegmentState::Sealed,
            replicas,
            isr: Vec::new(),
            lossy: segment.end < next.0,
            bytes: segment.bytes,
            max_timestamp: segment.newest,
            digest: Some(segment.digest),
            compaction: Some(Compaction {
                clean_end: segment.base,
                first_epoch: segment.epoch,
                earlier_epochs: Vec::new(),
            }),
            ..active.clone()
        });
        next = (segment.base, segment.epoch);
    }

    sealed.reverse();
    Some(sealed)
}

/// Applies [`Command::RaiseRestoredBases`]. The proposer checks the result after the seals.
pub(super) fn raise_bases(image: &mut Image, bases: &[(PartitionId, Offset)]) -> Applied {
    for &(id, base) in bases {
        // No log could tell a small gap after a sealed segment from a lost file.
        if let Ok(record) = partition_mut(image, id)
            && record.segments.len() == 1
            && let Some(restored) = record
                .restored
                .as_mut()
                .filter(|restored| restored.base < base)
        {
            restored.raised_base = Some(base);
        }
    }
    Applied::BrokerChanged
}

/// Applies [`Command::SetRestore`].
pub(super) fn set(
    image: &mut Image,
    expected: Option<crate::RestoreState>,
    state: crate::RestoreState,
    offset_floor: Option<Offset>,
) -> Result<Applied, ApplyError> {
    if image.restore != expected && image.restore != Some(state) {
        return Err(ApplyError::RestoreChanged);
    }
    image.restore = Some(state);
    image.offset_floor = image.offset_floor.max(offset_floor);
    Ok(Applied::ConfigsAltered)
}
