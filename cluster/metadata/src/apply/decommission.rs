//! Applies the commands that take a node out of the cluster: an operator's drain and the node's
//! removal.

use mainstem_record::{BrokerId, Member};

use super::{
    brokers::{declare_lost, for_each_segment, set_broker},
    isr::bump,
    segments,
};
use crate::{
    command::{Applied, ApplyError},
    image::{Broker, Image, PartitionRecord, SegmentRecord, SegmentState},
};

/// Applies [`Command::SetDecommissioning`](crate::Command::SetDecommissioning).
pub(super) fn set(image: &mut Image, id: BrokerId, on: bool) -> Result<Applied, ApplyError> {
    let broker = find(image, id)?;
    if broker.lost {
        return Err(ApplyError::DeclaredLost { broker: id });
    }
    if !broker.roles.broker {
        return Err(ApplyError::NotBroker { node: id });
    }
    if on && !broker.decommissioning {
        check_nothing_in_progress(image, id)?;
        check_min_insync(image, id)?;
    }
    set_broker(image, id, |broker| broker.decommissioning = on);
    Ok(Applied::BrokerChanged)
}

fn find(image: &Image, id: BrokerId) -> Result<&Broker, ApplyError> {
    let broker = image.brokers.get(&id);
    broker.ok_or(ApplyError::UnknownBroker { broker: id })
}

fn check_nothing_in_progress(image: &Image, id: BrokerId) -> Result<(), ApplyError> {
    let mut others = image
        .brokers
        .values()
        .filter(|broker| broker.decommissioning);
    if let Some(other) = others.find(|broker| !broker.lost && !image.holdings(broker.id).is_empty())
    {
        return Err(ApplyError::DrainInProgress { broker: other.id });
    }
    check_not_target(image, id)
}

/// Rejects a broker that is the target of a reassignment, because the reassignment would never
/// finish.
fn check_not_target(image: &Image, id: BrokerId) -> Result<(), ApplyError> {
    let is_target = |record: &PartitionRecord| {
        record.reassigned_from().is_some() && record.assigned().contains(&id)
    };
    match image.partitions().find(|(.., record)| is_target(record)) {
        Some((partition, ..)) => Err(ApplyError::ReassignmentInProgress {
            partition: image.partition_name(partition).to_string(),
            broker: id,
        }),
        None => Ok(()),
    }
}

fn check_min_insync(image: &Image, id: BrokerId) -> Result<(), ApplyError> {
    let others = image.brokers.values().filter(|broker| broker.id != id);
    let have = others.filter(|broker| broker.is_available()).count();
    if have == 0 {
        return Err(ApplyError::LastBroker { broker: id });
    }

    let needs = image
        .topics
        .values()
        .filter_map(|id| image.topic_by_id(*id))
        .map(|topic| {
            let need = usize::try_from(topic.min_insync(&image.broker_configs));
            (need.unwrap_or(1), !topic.internal, &topic.name)
        });
    match needs.max().filter(|(need, ..)| *need > have) {
        Some((need, _, topic)) => Err(ApplyError::BreaksMinInsync {
            topic: topic.clone(),
            have,
            need,
        }),
        None => Ok(()),
    }
}

/// Applies [`Command::RemoveBroker`](crate::Command::RemoveBroker).
pub(super) fn remove(
    image: &mut Image,
    member: Member,
    force: bool,
) -> Result<Applied, ApplyError> {
    let id = member.broker;
    let broker = find(image, id)?;
    if broker.removed {
        return Ok(Applied::BrokerChanged);
    }

    if broker.incarnation != member.incarnation {
        let current = Some(broker.incarnation);
        return Err(ApplyError::StaleIncarnation { current });
    }
    if broker.roles.gateway {
        return Err(ApplyError::RoleConflict { node: id });
    }
    if !broker.fenced && broker.roles.broker {
        if !broker.decommissioning || !image.holdings(id).is_empty() {
            return Err(ApplyError::NotDrained { broker: id });
        }
    } else if !force && !broker.lost {
        check_not_last_copy(image, id)?;
        check_not_target(image, id)?;
    }

    set_broker(image, id, |broker| broker.fenced = true);
    declare_lost(image, member, true)?;
    set_broker(image, id, |broker| {
        broker.removed = true;
        broker.decommissioning = false;
        broker.draining = false;
        broker.attributes = Default::default();
    });
    image.per_broker_configs.remove(&id);

    let is_removed = |id| image.brokers.get(&id).is_some_and(|broker| broker.removed);
    let orphans = image
        .partitions()
        .filter_map(|(id, ..)| Some((id, image.orphans(id, is_removed)?)));
    for (partition, (orphans, end)) in orphans.collect::<Vec<_>>() {
        segments::delete(image, partition, &orphans, end)?;
    }
    mark_lost_segments(image);

    Ok(Applied::BrokerChanged)
}

/// Clears the replicas of each sealed segment that only removed brokers held, which marks the
/// segment as [lost](PartitionRecord::is_lost). A new node may reuse the id of a removed broker.
fn mark_lost_segments(image: &mut Image) {
    let removed = image.brokers.values().filter(|broker| broker.removed);
    let removed: Vec<BrokerId> = removed.map(|broker| broker.id).collect();
    for_each_segment(image, |segment| {
        let replicas = &segment.replicas;
        let is_orphan = !replicas.is_empty() && replicas.iter().all(|id| removed.contains(id));
        (is_orphan && segment.state == SegmentState::Sealed).then(|| {
            let mut lost = segment.clone();
            lost.replicas.clear();
            bump(&mut lost);
            lost
        })
    });
}

fn check_not_last_copy(image: &Image, id: BrokerId) -> Result<(), ApplyError> {
    let is_last = |record: &PartitionRecord, segment: &SegmentRecord| {
        let sound = segment.complete.iter().filter(|copy| !copy.corrupt);
        let complete = sound.map(|copy| copy.member());
        let eligible = segment.isr.iter().chain(&segment.elr).copied();
        let mut holders = complete.chain(eligible);
        segment.replicas.contains(&id)
            && !record.is_tiered(segment)
            && !holders.any(|holder| holder.broker != id && image.is_current(holder))
    };
    let mut partitions = image.partitions().filter(|(.., record)| {
        record
            .segments
            .iter()
            .any(|segment| is_last(record, segment))
    });
    match partitions.next() {
        Some((partition, ..)) => Err(ApplyError::LastCopy {
            broker: id,
            partition: image.partition_name(partition).to_string(),
            partitions: 1 + partitions.count(),
        }),
        None => Ok(()),
    }
}
