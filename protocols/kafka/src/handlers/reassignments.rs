//! AlterPartitionReassignments and ListPartitionReassignments (KIP-455).

use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, BrokerId as WireId,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse, TopicName,
    alter_partition_reassignments_request::ReassignablePartition,
    alter_partition_reassignments_response::{
        ReassignablePartitionResponse, ReassignableTopicResponse,
    },
    list_partition_reassignments_response::{
        OngoingPartitionReassignment, OngoingTopicReassignment,
    },
};
use mainstem_broker_kafka::{
    ErrorCode, Image, Reassignment, Topic, TopicError, replication_factor_of, security::Resource,
};
use mainstem_record::{BrokerId, PartitionId, PartitionIndex};

use super::{elections::NAMED_PARTITIONS_MAX, error_fields, invalid, text};
use crate::context::Call;

/// The most replicas of a partition.
const REPLICAS_MAX: usize = 64;

/// Starts or cancels reassignments.
pub(crate) async fn alter(
    call: &Call<'_>,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let response = AlterPartitionReassignmentsResponse::default()
        .with_allow_replication_factor_change(request.allow_replication_factor_change);
    let altered = altered(call, &request).await;
    let (code, message) = error_fields(call, altered.as_ref().err());
    response
        .with_error_code(code)
        .with_error_message(message)
        .with_responses(altered.unwrap_or_default())
}

async fn altered(
    call: &Call<'_>,
    request: &AlterPartitionReassignmentsRequest,
) -> Result<Vec<ReassignableTopicResponse>, TopicError> {
    call.authorize(Resource::Cluster)?;
    check_count(
        request
            .topics
            .iter()
            .map(|topic| topic.partitions.len())
            .sum(),
    )?;

    let image = call.broker().newest_image().await?;
    let may_resize = request.allow_replication_factor_change;
    let mut checked = Vec::new();
    let mut targets = Vec::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            let target = target(&image, topic.name.as_str(), partition, may_resize);
            checked.push(target.map(|target| targets.push(target)));
        }
    }

    let mut applied = call.broker().reassign(targets).await?.into_iter();
    let mut outcomes = checked
        .into_iter()
        .map(|checked| checked.and_then(|()| applied.next().unwrap_or(Ok(()))));

    let topics = request.topics.iter().map(|topic| {
        let partitions = topic
            .partitions
            .iter()
            .zip(outcomes.by_ref())
            .map(|(partition, outcome)| partition_response(call, partition, &outcome));
        ReassignableTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    Ok(topics.collect())
}

fn partition_response(
    call: &Call<'_>,
    partition: &ReassignablePartition,
    outcome: &Result<(), TopicError>,
) -> ReassignablePartitionResponse {
    let (code, message) = error_fields(call, outcome.as_ref().err());
    ReassignablePartitionResponse::default()
        .with_partition_index(partition.partition_index)
        .with_error_code(code)
        .with_error_message(message)
}

fn check_count(named: usize) -> Result<(), TopicError> {
    if named <= NAMED_PARTITIONS_MAX {
        Ok(())
    } else {
        Err(invalid(format!(
            "a request may name at most {NAMED_PARTITIONS_MAX} partitions"
        )))
    }
}

/// Resolves a partition and its target replicas. `None` cancels the reassignment.
fn target(
    image: &Image,
    topic: &str,
    partition: &ReassignablePartition,
    may_resize: bool,
) -> Result<(PartitionId, Option<Vec<BrokerId>>), TopicError> {
    let index = PartitionIndex(partition.partition_index);
    let id = image
        .topics
        .get(topic)
        .map(|&topic| PartitionId { topic, index })
        .filter(|id| image.partition(*id).is_some())
        .ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let Some(replicas) = &partition.replicas else {
        return Ok((id, None));
    };

    let asked = replicas.len();
    let present = replication_factor_of(image, id);
    if !(1..=REPLICAS_MAX).contains(&asked) {
        let message = format!("a partition has 1 to {REPLICAS_MAX} replicas, not {asked}");
        return Err(TopicError::new(
            ErrorCode::InvalidReplicaAssignment,
            message,
        ));
    }
    if !may_resize && asked != present {
        let message = format!("the replication factor would change from {present} to {asked}");
        return Err(TopicError::new(
            ErrorCode::InvalidReplicationFactor,
            message,
        ));
    }

    let replicas = replicas.iter().map(|replica| BrokerId(replica.0));
    Ok((id, Some(replicas.collect())))
}

/// Lists the reassignments in progress, of the named partitions or of all partitions.
pub(crate) async fn list(
    call: &Call<'_>,
    request: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let listed = listed(call, &request).await;
    let (code, message) = error_fields(call, listed.as_ref().err());
    ListPartitionReassignmentsResponse::default()
        .with_error_code(code)
        .with_error_message(message)
        .with_topics(listed.unwrap_or_default())
}

async fn listed(
    call: &Call<'_>,
    request: &ListPartitionReassignmentsRequest,
) -> Result<Vec<OngoingTopicReassignment>, TopicError> {
    call.authorize(Resource::Cluster)?;
    let named = request.topics.iter().flatten();
    check_count(named.map(|topic| topic.partition_indexes.len()).sum())?;
    let image = call.broker().newest_image().await?;
    Ok(match &request.topics {
        Some(named) => named
            .iter()
            .filter_map(|asked| {
                let indexes = asked.partition_indexes.iter().copied();
                ongoing(image.topic(asked.name.as_str())?, indexes)
            })
            .collect(),
        None => image
            .topics
            .keys()
            .filter_map(|name| image.topic(name))
            .filter_map(|topic| ongoing(topic, (0..).take(topic.partitions.len())))
            .collect(),
    })
}

fn ongoing(topic: &Topic, indexes: impl Iterator<Item = i32>) -> Option<OngoingTopicReassignment> {
    let ids = |brokers: &[BrokerId]| brokers.iter().map(|broker| WireId(broker.0)).collect();
    let partitions = indexes.filter_map(|index| {
        let found = Reassignment::of(topic.partitions.get(usize::try_from(index).ok()?)?)?;
        let partition = OngoingPartitionReassignment::default()
            .with_partition_index(index)
            .with_replicas(ids(&found.replicas))
            .with_adding_replicas(ids(&found.adding))
            .with_removing_replicas(ids(&found.removing));
        Some(partition)
    });
    let partitions: Vec<_> = partitions.collect();
    (!partitions.is_empty()).then(|| {
        OngoingTopicReassignment::default()
            .with_name(TopicName(text(topic.name.as_str())))
            .with_partitions(partitions)
    })
}
