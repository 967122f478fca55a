//! OffsetCommit, OffsetFetch and OffsetDelete.

use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse, TopicName,
    offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
    offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic},
    offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopic},
    offset_fetch_response::{
        OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
        OffsetFetchResponseTopic, OffsetFetchResponseTopics,
    },
};
use mainstem_broker_kafka::{
    CommitPartition, CommitRequest, CommitTopic, CommitTopicAnswer, DeleteOffsetsTopic, ErrorCode,
    OffsetTopic, security::Resource,
};
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};

use super::{owned, text};
use crate::context::Call;

/// The first version of OffsetFetch that asks for many groups at once (KIP-709).
const FETCH_GROUPS_FROM: i16 = 8;
/// The first version of OffsetFetch with a top-level error code.
const FETCH_ERROR_FROM: i16 = 2;
/// The first version of OffsetFetch that names the requesting member.
const FETCH_MEMBER_FROM: i16 = 9;

/// The first version of OffsetCommit that can say that a group does not exist.
const COMMIT_NOT_FOUND_FROM: i16 = 9;
/// The first version of OffsetCommit that members of the consumer protocol may use.
const COMMIT_EPOCH_FROM: i16 = 9;

/// The requested partitions of one group, by topic. `None` asks for all committed offsets.
type Asked = Option<Vec<(String, Vec<PartitionIndex>)>>;

/// Commits offsets, and responds when the offsets are durable.
pub(crate) async fn commit(call: &Call<'_>, request: OffsetCommitRequest) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| CommitTopic {
        name: owned(&topic.name),
        partitions: topic
            .partitions
            .iter()
            .map(|partition| CommitPartition {
                index: PartitionIndex(partition.partition_index),
                offset: Offset(partition.committed_offset),
                leader_epoch: LeaderEpoch(partition.committed_leader_epoch),
                metadata: partition.committed_metadata.as_ref().map(owned),
            })
            .collect(),
    });
    let commit = CommitRequest {
        group: owned(&request.group_id),
        generation: request.generation_id_or_member_epoch,
        member_id: owned(&request.member_id),
        instance_id: request.group_instance_id.as_ref().map(owned),
        topics: topics.collect(),
    };

    let groups = call.broker().groups();
    let answers = match check_version(call, &request) {
        Ok(()) => groups.commit(call.caller, commit).await,
        Err(code) => commit
            .topics
            .iter()
            .map(|topic| rejected(topic, code))
            .collect(),
    };

    let topics = answers.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(index, code)| {
            let code = match code {
                ErrorCode::GroupIdNotFound if call.version < COMMIT_NOT_FOUND_FROM => {
                    ErrorCode::IllegalGeneration
                }
                // A member whose group is gone, as after a restore, must join again.
                ErrorCode::GroupIdNotFound if !groups.is_share_group(&request.group_id) => {
                    ErrorCode::UnknownMemberId
                }
                code => code,
            };
            OffsetCommitResponsePartition::default()
                .with_partition_index(index.0)
                .with_error_code(call.code_for(&request.group_id, code))
        });
        OffsetCommitResponseTopic::default()
            .with_name(TopicName(text(topic.name)))
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

fn check_version(call: &Call<'_>, request: &OffsetCommitRequest) -> Result<(), ErrorCode> {
    let groups = call.broker().groups();
    if call.version < COMMIT_EPOCH_FROM
        && groups.is_consumer_protocol_member(&request.group_id, &request.member_id)
    {
        // The authorization error comes first, so that the response does not reveal the member.
        call.authorize(Resource::Group(&request.group_id))?;
        return Err(ErrorCode::UnsupportedVersion);
    }
    Ok(())
}

fn rejected(topic: &CommitTopic, code: ErrorCode) -> CommitTopicAnswer {
    CommitTopicAnswer {
        name: topic.name.clone(),
        partitions: topic
            .partitions
            .iter()
            .map(|partition| (partition.index, code))
            .collect(),
    }
}

/// Returns committed offsets. An unknown group has no commits, which is not an error.
pub(crate) async fn fetch_offsets(
    call: &Call<'_>,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    if call.version >= FETCH_GROUPS_FROM {
        let mut groups = Vec::with_capacity(request.groups.len());
        for group in request.groups {
            groups.push(fetch_group(call, group, request.require_stable).await);
        }
        return OffsetFetchResponse::default().with_groups(groups);
    }

    let asked = asked(request.topics);
    let group = &request.group_id;
    let require_stable = request.require_stable;
    let result = call
        .broker()
        .fetch_shown_offsets(call.caller, group, None, asked.clone(), require_stable)
        .await;

    match result {
        Ok(topics) => {
            let topics = topics.into_iter().map(|topic| old_topic(call, topic));
            OffsetFetchResponse::default().with_topics(topics.collect())
        }
        Err(code) if call.version >= FETCH_ERROR_FROM => {
            OffsetFetchResponse::default().with_error_code(call.code(code))
        }
        Err(code) => {
            let topics = asked
                .unwrap_or_default()
                .into_iter()
                .map(|(name, partitions)| {
                    let partitions = partitions.into_iter().map(|index| {
                        OffsetFetchResponsePartition::default()
                            .with_partition_index(index.0)
                            .with_committed_offset(-1)
                            .with_metadata(Some(text("")))
                            .with_error_code(call.code(code))
                    });
                    OffsetFetchResponseTopic::default()
                        .with_name(TopicName(text(name)))
                        .with_partitions(partitions.collect())
                });
            OffsetFetchResponse::default().with_topics(topics.collect())
        }
    }
}

fn asked(topics: Option<Vec<OffsetFetchRequestTopic>>) -> Asked {
    let named = topics?.into_iter().map(|topic| {
        let indexes = topic
            .partition_indexes
            .into_iter()
            .map(PartitionIndex)
            .collect();
        (owned(&topic.name), indexes)
    });
    Some(named.collect())
}

fn old_topic(call: &Call<'_>, topic: OffsetTopic) -> OffsetFetchResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(partition.index.0)
            .with_committed_offset(partition.offset.0)
            .with_committed_leader_epoch(partition.leader_epoch.0)
            .with_metadata(Some(text(partition.metadata)))
            .with_error_code(call.code(partition.error))
    });
    OffsetFetchResponseTopic::default()
        .with_name(TopicName(text(topic.name)))
        .with_partitions(partitions.collect())
}

async fn fetch_group(
    call: &Call<'_>,
    group: OffsetFetchRequestGroup,
    require_stable: bool,
) -> OffsetFetchResponseGroup {
    let asked: Asked = group.topics.map(|topics| {
        let named = topics.into_iter().map(|topic| {
            let indexes = topic
                .partition_indexes
                .into_iter()
                .map(PartitionIndex)
                .collect();
            (owned(&topic.name), indexes)
        });
        named.collect()
    });
    let member = match &group.member_id {
        _ if call.version < FETCH_MEMBER_FROM => None,
        Some(id) => Some((id.as_str(), group.member_epoch)),
        None => (group.member_epoch >= 0).then_some(("", group.member_epoch)),
    };

    let result = call
        .broker()
        .fetch_shown_offsets(call.caller, &group.group_id, member, asked, require_stable)
        .await;
    let response = OffsetFetchResponseGroup::default().with_group_id(group.group_id);
    match result {
        Ok(topics) => {
            let topics = topics.into_iter().map(|topic| new_topic(call, topic));
            response.with_topics(topics.collect())
        }
        Err(code) => response.with_error_code(call.code(code)),
    }
}

fn new_topic(call: &Call<'_>, topic: OffsetTopic) -> OffsetFetchResponseTopics {
    let partitions = topic.partitions.into_iter().map(|partition| {
        OffsetFetchResponsePartitions::default()
            .with_partition_index(partition.index.0)
            .with_committed_offset(partition.offset.0)
            .with_committed_leader_epoch(partition.leader_epoch.0)
            .with_metadata(Some(text(partition.metadata)))
            .with_error_code(call.code(partition.error))
    });
    OffsetFetchResponseTopics::default()
        .with_name(TopicName(text(topic.name)))
        .with_partitions(partitions.collect())
}

/// Deletes the committed offsets of topics that no member subscribes to.
pub(crate) async fn delete_offsets(
    call: &Call<'_>,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let topics = request.topics.iter().map(|topic| DeleteOffsetsTopic {
        name: owned(&topic.name),
        partitions: topic
            .partitions
            .iter()
            .map(|partition| PartitionIndex(partition.partition_index))
            .collect(),
    });

    let groups = call.broker().groups();
    let deleted = groups.delete_offsets(call.caller, &request.group_id, topics.collect());
    match deleted.await {
        Ok(answers) => {
            let topics = answers.into_iter().map(|topic| {
                let partitions = topic.partitions.into_iter().map(|(index, code)| {
                    OffsetDeleteResponsePartition::default()
                        .with_partition_index(index.0)
                        .with_error_code(call.code_for(&request.group_id, code))
                });
                OffsetDeleteResponseTopic::default()
                    .with_name(TopicName(text(topic.name)))
                    .with_partitions(partitions.collect())
            });
            OffsetDeleteResponse::default().with_topics(topics.collect())
        }
        Err(code) => {
            OffsetDeleteResponse::default().with_error_code(call.code_for(&request.group_id, code))
        }
    }
}
