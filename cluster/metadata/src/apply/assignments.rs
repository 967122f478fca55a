//! Applies the commands that assign operator-chosen replicas to partitions.

use std::collections::BTreeSet;

use mainstem_record::{BrokerId, PartitionId, TopicId};

use super::{each, find_partition, partition_mut, seals::check_replicas, topic_mut};
use crate::{
    command::{Applied, ApplyError, AssignmentAction, AssignmentChange},
    image::{Assignment, Image, PartitionRecord},
};

/// Applies [`Command::AlterAssignments`](crate::Command::AlterAssignments).
pub(super) fn alter(image: &mut Image, changes: &[AssignmentChange]) -> Applied {
    let results = each(image, changes, change);
    let topics: BTreeSet<TopicId> = changes
        .iter()
        .map(|change| change.partition.topic)
        .collect();
    for topic in topics {
        adopt_replication_factor(image, topic);
    }
    Applied::AssignmentsAltered { results }
}

fn change(image: &mut Image, change: &AssignmentChange) -> Result<(), ApplyError> {
    let id = change.partition;
    let record = find_partition(image, id)?;
    let original = record.reassigned_from().map(<[BrokerId]>::to_vec);
    let (replicas, original) = match &change.action {
        AssignmentAction::Assign(replicas) => {
            check_assignment(image, id, replicas)?;
            let present = present_replicas(image, id, record);
            let is_same = present.len() == replicas.len()
                && replicas.iter().all(|broker| present.contains(broker));
            (replicas.clone(), original.or((!is_same).then_some(present)))
        }
        AssignmentAction::Cancel => (original.ok_or(ApplyError::NoReassignment)?, None),
        AssignmentAction::Finish if original.is_some() && image.is_as_assigned(record) => {
            (record.assigned().to_vec(), None)
        }
        AssignmentAction::Prefer(broker) if record.assignment.is_none() => {
            partition_mut(image, id)?.preferred_leader = Some(*broker);
            return Ok(());
        }
        AssignmentAction::Finish | AssignmentAction::Prefer(_) => {
            return Err(ApplyError::AssignmentChanged);
        }
    };

    let record = partition_mut(image, id)?;
    record.preferred_leader = replicas.first().copied();
    record.assignment = Some(Assignment { replicas, original });
    Ok(())
}

/// Returns the replicas that a cancellation restores, with the preferred leader first. An open
/// segment lacks the brokers that were offline when the segment was opened, so the list is filled
/// with the brokers that hold the partition's history, and then with other brokers.
fn present_replicas(image: &Image, id: PartitionId, record: &PartitionRecord) -> Vec<BrokerId> {
    if record.assignment.is_some() {
        return record.assigned().to_vec();
    }
    let topic = image.topic_by_id(id.topic);
    let wanted = topic.map_or(1, |topic| record.replication_factor(topic));
    let holders = record
        .segments
        .iter()
        .rev()
        .flat_map(|segment| &segment.replicas);
    let mut present = Vec::new();
    for broker in holders.chain(image.brokers.keys()) {
        let stays = image.brokers.get(broker).is_some_and(|known| known.stays());
        if present.len() < wanted && stays && !present.contains(broker) {
            present.push(*broker);
        }
    }
    present.sort_by_key(|broker| Some(*broker) != record.preferred_leader);
    present
}

fn check_assignment(
    image: &Image,
    id: PartitionId,
    replicas: &[BrokerId],
) -> Result<(), ApplyError> {
    check_replicas(image, replicas)?;
    for broker in replicas.iter().filter_map(|id| image.brokers.get(id)) {
        if broker.decommissioning {
            return Err(ApplyError::Decommissioning { broker: broker.id });
        }
        if !broker.roles.broker {
            return Err(ApplyError::NotBroker { node: broker.id });
        }
    }

    let topic = image
        .topic_by_id(id.topic)
        .ok_or(ApplyError::UnknownTopic)?;
    let need = usize::try_from(topic.min_insync(&image.broker_configs)).unwrap_or(1);
    if replicas.len() < need {
        return Err(ApplyError::BreaksMinInsync {
            topic: topic.name.clone(),
            have: replicas.len(),
            need,
        });
    }
    Ok(())
}

/// Updates a topic's replication factor once all partitions have moved to the same number of
/// replicas. New partitions get that factor, and the factor bounds `min.insync.replicas`.
fn adopt_replication_factor(image: &mut Image, id: TopicId) {
    let Some(topic) = image.topic_by_id(id) else {
        return;
    };
    let mut counts = topic.partitions.iter().map(|record| {
        let is_settled = record.assignment.is_some() && record.reassigned_from().is_none();
        if !is_settled {
            return None;
        }
        i16::try_from(record.assigned().len()).ok()
    });

    if let Some(Some(factor)) = counts.next()
        && factor > 0
        && factor != topic.replication_factor
        && counts.all(|count| count == Some(factor))
        && let Ok(topic) = topic_mut(image, id)
    {
        topic.replication_factor = factor;
    }
}
