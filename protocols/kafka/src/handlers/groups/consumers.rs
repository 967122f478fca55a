//! ConsumerGroupHeartbeat and ConsumerGroupDescribe (KIP-848).

use std::{collections::BTreeSet, sync::Arc};

use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, ConsumerGroupHeartbeatRequest,
    ConsumerGroupHeartbeatResponse, TopicName, consumer_group_describe_response as described,
    consumer_group_heartbeat_response as answered,
};
use mainstem_broker_kafka::{
    ConsumerHeartbeat, ConsumerHeartbeatAnswer, DescribedConsumer, ErrorCode, GroupError,
    ResolvedRegex, TopicAssignment,
    security::{Operation, Resource, is_protected_topic},
};
use mainstem_net::Pattern;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use crate::{
    context::Call,
    handlers::{message, owned, text},
};

/// The first version of ConsumerGroupHeartbeat in which the client chooses its member id (KIP-1082).
const CLIENT_MEMBER_ID_FROM: i16 = 1;

/// The value with which a heartbeat leaves the rebalance timeout unchanged.
const UNCHANGED: i32 = -1;

/// The most partitions that a heartbeat may report as owned.
const OWNED_MAX: usize = 1_000_000;

/// The number of topic names that a regular expression is matched against in one turn, so that a
/// costly expression delays others only briefly.
const NAMES_PER_TURN: usize = 128;

/// Handles ConsumerGroupHeartbeat, by which a member joins, stays in or leaves a group.
pub(crate) async fn heartbeat(
    call: &Call<'_>,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let response = ConsumerGroupHeartbeatResponse::default();
    let answer = match answer(call, &request).await {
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

async fn answer(
    call: &Call<'_>,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerHeartbeatAnswer, GroupError> {
    let groups = call.broker().groups();
    call.authorize(Resource::Group(&request.group_id))?;
    for topic in request.subscribed_topic_names.iter().flatten() {
        call.authorize_as(Operation::Describe, Resource::Topic(topic))?;
    }
    if call.version >= CLIENT_MEMBER_ID_FROM && request.member_id.is_empty() {
        let message = "the member id must not be empty";
        return Err(GroupError::new(ErrorCode::InvalidRequest, message));
    }
    let topics = request.topic_partitions.iter().flatten();
    if topics.map(|topic| topic.partitions.len()).sum::<usize>() > OWNED_MAX {
        let message = format!("a member may own at most {OWNED_MAX} partitions");
        return Err(GroupError::new(ErrorCode::InvalidRequest, message));
    }
    let mut heartbeat = translated(call, request);
    heartbeat.check(&call.context.config.group.consumer_assignors)?;
    if let Some(regex) = groups.unresolved_regex(&heartbeat, || stamp(call)) {
        heartbeat.resolved = Some(resolve(call, regex).await?);
    }
    groups.consumer_heartbeat(call.caller, heartbeat).await
}

fn translated(call: &Call<'_>, request: &ConsumerGroupHeartbeatRequest) -> ConsumerHeartbeat {
    let names = request.subscribed_topic_names.as_ref();
    let partitions = request.topic_partitions.as_ref().map(|topics| {
        let partitions = topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|index| PartitionId {
                topic: TopicId(topic.topic_id),
                index: PartitionIndex(*index),
            })
        });
        partitions.collect()
    });
    ConsumerHeartbeat {
        group: owned(&request.group_id),
        member_id: owned(&request.member_id),
        epoch: request.member_epoch,
        instance_id: request.instance_id.as_ref().map(owned),
        rack_id: request.rack_id.as_ref().map(owned),
        rebalance_timeout_ms: Some(request.rebalance_timeout_ms).filter(|ms| *ms != UNCHANGED),
        topics: names.map(|names| names.iter().map(|name| owned(name)).collect()),
        regex: request.subscribed_topic_regex.as_ref().map(owned),
        assignor: request.server_assignor.as_ref().map(owned),
        owned: partitions,
        resolved: None,
        client_id: call.caller.client_id.to_string(),
        client_host: format!("/{}", call.caller.address.ip()),
    }
}

/// Returns a number that changes when a topic is created or deleted, or an ACL changes. A sum
/// suffices, because topic ids are random.
fn stamp(call: &Call<'_>) -> u64 {
    let acls = call.authorizer().map_or(0, |acls| acls.version());
    let image = call.broker().image();
    let halves = image.topics.values().map(|id| id.0.as_u64_pair());
    halves.fold(acls, |stamp, (high, low)| {
        stamp.wrapping_add(high ^ low.rotate_left(32))
    })
}

/// Finds the topics that match `regex` and that the caller may describe, without the protected
/// topics of MQTT and of the users.
async fn resolve(call: &Call<'_>, regex: String) -> Result<ResolvedRegex, GroupError> {
    // The stamp is taken first, so that the next heartbeat resolves again if the topics change
    // meanwhile.
    let stamp = stamp(call);
    let source = regex.clone();
    let compiled = in_turn(call, move || Pattern::new(&source)).await?;
    let pattern = compiled.map_err(|why| {
        let message = format!("the regular expression is invalid: {why}");
        GroupError::new(ErrorCode::InvalidRegularExpression, message)
    })?;
    let pattern = Arc::new(pattern);

    let image = call.broker().image();
    let names: Vec<&String> = image.topics.keys().collect();
    let mut topics = Vec::new();
    for names in names.chunks(NAMES_PER_TURN) {
        let mut names: Vec<String> = names.iter().copied().cloned().collect();
        let pattern = pattern.clone();
        let matching = move || {
            names.retain(|name| pattern.matches(name));
            names
        };
        topics.extend(in_turn(call, matching).await?);
    }

    topics.retain(|name| {
        !is_protected_topic(name) && call.allows(Operation::Describe, Resource::Topic(name))
    });
    Ok(ResolvedRegex {
        regex,
        topics,
        stamp,
    })
}

/// Runs work on a client's regular expression off the async workers, one at a time.
async fn in_turn<T: Send + 'static>(
    call: &Call<'_>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ErrorCode> {
    let turn = call.context.matching.clone().lock_owned().await;
    let work = move || {
        // The work holds the lock, because the work continues if the client leaves.
        let _turn = turn;
        work()
    };
    let done = call.context.env.blocking("match topics", work).await;
    done.ok_or(ErrorCode::CoordinatorNotAvailable)
}

/// Describes consumer groups and their members, each once.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::new();
    let mut seen = BTreeSet::new();
    for id in request.group_ids {
        if !seen.insert(id.clone()) {
            continue;
        }
        let mut group = described::DescribedGroup::default();
        let coordinator = call.broker().groups();
        match coordinator.describe_consumer_group(call.caller, &id).await {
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
    ConsumerGroupDescribeResponse::default().with_groups(groups)
}

fn member(member: DescribedConsumer) -> described::Member {
    let topics = member.topics.into_iter().map(|name| TopicName(text(name)));
    described::Member::default()
        .with_member_id(text(member.member_id))
        .with_instance_id(member.instance_id.map(text))
        .with_rack_id(member.rack_id.map(text))
        .with_member_epoch(member.epoch)
        .with_client_id(text(member.client_id))
        .with_client_host(text(member.client_host))
        .with_subscribed_topic_names(topics.collect())
        .with_subscribed_topic_regex(Some(text(member.regex)))
        .with_assignment(assignment(member.assignment))
        .with_target_assignment(assignment(member.target))
        .with_member_type(i8::from(!member.is_classic))
}

fn assignment(topics: Vec<TopicAssignment>) -> described::Assignment {
    let topics = topics.into_iter().map(|topic| {
        described::TopicPartitions::default()
            .with_topic_id(topic.id.0)
            .with_topic_name(TopicName(text(topic.name)))
            .with_partitions(topic.partitions.iter().map(|index| index.0).collect())
    });
    described::Assignment::default().with_topic_partitions(topics.collect())
}
