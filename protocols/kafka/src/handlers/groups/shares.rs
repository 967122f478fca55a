//! ShareGroupHeartbeat, ShareGroupDescribe, AlterShareGroupOffsets and DeleteShareGroupOffsets (KIP-932).

use std::collections::BTreeSet;

use kafka_protocol::{
    messages as m,
    messages::{
        TopicName, alter_share_group_offsets_response as altered,
        delete_share_group_offsets_response as deleted, share_group_describe_response as described,
        share_group_heartbeat_response as answered,
    },
};
use mainstem_broker_kafka::{
    CommitPartition, CommitTopic, DescribedConsumer, ErrorCode, ShareHeartbeat, security::Resource,
};
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};
use uuid::Uuid;

use crate::{
    context::Call,
    handlers::{message, owned, text},
};

/// Handles ShareGroupHeartbeat, by which a member joins, stays in or leaves a group.
pub(crate) async fn heartbeat(
    call: &Call<'_>,
    request: m::ShareGroupHeartbeatRequest,
) -> m::ShareGroupHeartbeatResponse {
    let names = request.subscribed_topic_names.as_ref();
    let heartbeat = ShareHeartbeat {
        group: owned(&request.group_id),
        member_id: owned(&request.member_id),
        epoch: request.member_epoch,
        rack_id: request.rack_id.as_ref().map(owned),
        topics: names.map(|names| names.iter().map(|name| owned(name)).collect()),
        client_id: call.caller.client_id.to_string(),
        client_host: format!("/{}", call.caller.address.ip()),
    };

    let groups = call.broker().groups();
    let response = m::ShareGroupHeartbeatResponse::default();
    let answer = match groups.share_heartbeat(call.caller, heartbeat).await {
        Ok(answer) => answer,
        Err(error) => {
            return response
                .with_error_code(call.code_of_group(&request.group_id, &error))
                .with_error_message(Some(message(error.message)));
        }
    };

    let assignment = answer.assignment.map(|partitions| {
        let topics = partitions
            .chunk_by(|one, other| one.topic == other.topic)
            .map(|partitions| {
                answered::TopicPartitions::default()
                    .with_topic_id(partitions[0].topic.0)
                    .with_partitions(partitions.iter().map(|id| id.index.0).collect())
            });
        answered::Assignment::default().with_topic_partitions(topics.collect())
    });
    response
        .with_member_id(Some(text(answer.member_id)))
        .with_member_epoch(answer.epoch)
        .with_heartbeat_interval_ms(answer.heartbeat_interval_ms)
        .with_assignment(assignment)
}

/// Describes share groups and their members, each once.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: m::ShareGroupDescribeRequest,
) -> m::ShareGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut seen = BTreeSet::new();
    for id in request.group_ids {
        if !seen.insert(id.clone()) {
            continue;
        }
        let mut group = described::DescribedGroup::default();
        let coordinator = call.broker().groups();
        match coordinator.describe_share_group(call.caller, &id).await {
            Ok(found) => {
                group.group_state = text(found.state);
                group.group_epoch = found.epoch;
                group.assignment_epoch = found.assignment_epoch;
                group.assignor_name = text(found.assignor);
                group.members = found.members.into_iter().map(member).collect();
                if request.include_authorized_operations {
                    group.authorized_operations = call.authorized_operations(Resource::Group(&id));
                }
            }
            Err(error) => {
                group.error_code = call.code_of_group(&id, &error);
                group.error_message = Some(message(error.message));
            }
        }
        groups.push(group.with_group_id(id));
    }
    m::ShareGroupDescribeResponse::default().with_groups(groups)
}

fn member(member: DescribedConsumer) -> described::Member {
    let topics = member.topics.into_iter().map(|name| TopicName(text(name)));
    let assigned = member.assignment.into_iter().map(|topic| {
        described::TopicPartitions::default()
            .with_topic_id(topic.id.0)
            .with_topic_name(TopicName(text(topic.name)))
            .with_partitions(topic.partitions.iter().map(|index| index.0).collect())
    });
    described::Member::default()
        .with_member_id(text(member.member_id))
        .with_rack_id(member.rack_id.map(text))
        .with_member_epoch(member.epoch)
        .with_client_id(text(member.client_id))
        .with_client_host(text(member.client_host))
        .with_subscribed_topic_names(topics.collect())
        .with_assignment(described::Assignment::default().with_topic_partitions(assigned.collect()))
}

/// The id of a topic, or nil if the topic does not exist.
fn topic_id(call: &Call<'_>, name: &str) -> Uuid {
    let image = call.broker().image();
    image.topic(name).map_or(Uuid::nil(), |topic| topic.id.0)
}

/// Sets start offsets of a share group without members.
pub(crate) async fn alter_offsets(
    call: &Call<'_>,
    request: m::AlterShareGroupOffsetsRequest,
) -> m::AlterShareGroupOffsetsResponse {
    let topics = request.topics.iter().map(|topic| CommitTopic {
        name: owned(&topic.topic_name),
        partitions: topic
            .partitions
            .iter()
            .map(|partition| CommitPartition {
                index: PartitionIndex(partition.partition_index),
                offset: Offset(partition.start_offset),
                leader_epoch: LeaderEpoch::NONE,
                metadata: None,
            })
            .collect(),
    });
    let id = &request.group_id;
    let topics = topics.collect();

    let groups = call.broker().groups();
    let response = m::AlterShareGroupOffsetsResponse::default();
    let answers = match groups.alter_share_offsets(call.caller, id, topics).await {
        Ok(answers) => answers,
        Err(error) => {
            return response
                .with_error_code(call.code_of_group(id, &error))
                .with_error_message(Some(message(error.message)));
        }
    };

    let topics = answers.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|(index, code)| {
            altered::AlterShareGroupOffsetsResponsePartition::default()
                .with_partition_index(index.0)
                .with_error_code(call.code_for(&topic.name, *code))
                .with_error_message((!code.is_ok()).then(|| text(code.text())))
        });
        // The topic id is revealed only if a partition passed authorization.
        let is_allowed = topic
            .partitions
            .iter()
            .any(|result| result.1 != ErrorCode::TopicAuthorizationFailed);
        let id = is_allowed.then(|| topic_id(call, &topic.name));
        altered::AlterShareGroupOffsetsResponseTopic::default()
            .with_partitions(partitions.collect())
            .with_topic_id(id.unwrap_or_default())
            .with_topic_name(TopicName(text(topic.name)))
    });
    response.with_responses(topics.collect())
}

/// Deletes the state of a share group without members in some topics.
pub(crate) async fn delete_offsets(
    call: &Call<'_>,
    request: m::DeleteShareGroupOffsetsRequest,
) -> m::DeleteShareGroupOffsetsResponse {
    let id = &request.group_id;
    let names: Vec<_> = request
        .topics
        .iter()
        .map(|topic| owned(&topic.topic_name))
        .collect();

    let groups = call.broker().groups();
    let response = m::DeleteShareGroupOffsetsResponse::default();
    let results = match groups.delete_share_offsets(call.caller, id, &names).await {
        Ok(results) => results,
        Err(error) => {
            return response
                .with_error_code(call.code_of_group(id, &error))
                .with_error_message(Some(message(error.message)));
        }
    };

    let topics = names.iter().zip(results).map(|(name, result)| {
        let topic = deleted::DeleteShareGroupOffsetsResponseTopic::default()
            .with_topic_name(TopicName(text(name)));
        match result {
            Ok(()) => topic.with_topic_id(topic_id(call, name)),
            Err(error) => topic
                .with_error_code(call.code_because(name, error.code, &error.message))
                .with_error_message(Some(message(error.message))),
        }
    });
    response.with_responses(topics.collect())
}
