//! DescribeTopicPartitions: topics in the order of their names, a page of partitions at a time
//! (KIP-966).

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    BrokerId, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, TopicName,
    describe_topic_partitions_response::{
        Cursor, DescribeTopicPartitionsResponsePartition as ResponsePartition,
        DescribeTopicPartitionsResponseTopic as ResponseTopic,
    },
};
use mainstem_broker_kafka::{
    ErrorCode, Image, Topic,
    security::{Operation, Resource},
};

use super::{
    metadata::{ids, is_legal_topic_name, partition_facts},
    text,
};
use crate::context::Call;

/// The most partitions of one response: Kafka's `max.request.partition.size.limit`.
const PARTITIONS_MAX: usize = 2_000;

/// Describes the named topics, or all that the caller may describe, from the cursor on.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let image = call.broker().image();
    let named: BTreeSet<&str> = request
        .topics
        .iter()
        .map(|topic| topic.name.as_str())
        .collect();

    let cursor = request.cursor.as_ref();
    let (first, index) = cursor.map_or(("", 0), |at| (at.topic_name.as_str(), at.partition_index));
    let is_named = cursor.is_none() || named.is_empty() || named.contains(first);
    let index = match usize::try_from(index) {
        Ok(index) if is_named => index,
        _ => {
            let topics = named
                .iter()
                .map(|name| failed(call, name, ErrorCode::InvalidRequest));
            return DescribeTopicPartitionsResponse::default().with_topics(topics.collect());
        }
    };

    let limit = usize::try_from(request.response_partition_limit)
        .unwrap_or(0)
        .clamp(1, PARTITIONS_MAX);
    if named.is_empty() {
        let visible = image
            .topics
            .range(first.to_owned()..)
            .map(|(name, _)| name.as_str())
            .filter(|name| call.allows(Operation::Describe, Resource::Topic(name)));
        return page(call, &image, visible, first, index, limit);
    }

    let mut allowed = Vec::new();
    let mut denied = Vec::new();
    for name in named.range(first..) {
        match call.authorize(Resource::Topic(name)) {
            Ok(()) => allowed.push(*name),
            Err(code) => denied.push(failed(call, name, code)),
        }
    }

    let mut response = page(call, &image, allowed.into_iter(), first, index, limit);
    response.topics.extend(denied);
    response
}

/// Builds a page of up to `left` partitions of the topics in `names`. The cursor's topic begins at
/// the cursor's index.
fn page<'a>(
    call: &Call<'_>,
    image: &Image,
    names: impl Iterator<Item = &'a str>,
    cursor_topic: &str,
    cursor_index: usize,
    mut left: usize,
) -> DescribeTopicPartitionsResponse {
    let mut response = DescribeTopicPartitionsResponse::default().with_next_cursor(None);
    let next = |name: &str, index: usize| {
        Cursor::default()
            .with_topic_name(TopicName(text(name)))
            .with_partition_index(i32::try_from(index).unwrap_or(i32::MAX))
    };

    for name in names {
        if left == 0 {
            return response.with_next_cursor(Some(next(name, 0)));
        }

        let operations = call.authorized_operations(Resource::Topic(name));
        let Some(topic) = image.topic(name) else {
            let code = if is_legal_topic_name(name) {
                ErrorCode::UnknownTopicOrPartition
            } else {
                ErrorCode::InvalidTopicException
            };
            let absent = failed(call, name, code).with_topic_authorized_operations(operations);
            response.topics.push(absent);
            continue;
        };

        let start = if name == cursor_topic {
            cursor_index
        } else {
            0
        };
        let end = topic.partitions.len().min(start.saturating_add(left));

        let partitions = (start..end).filter_map(|index| partition(call, image, topic, index));
        let described = ResponseTopic::default()
            .with_name(Some(TopicName(text(name))))
            .with_topic_id(topic.id.0)
            .with_is_internal(topic.internal)
            .with_partitions(partitions.collect())
            .with_topic_authorized_operations(operations);
        left -= described.partitions.len();
        response.topics.push(described);

        if end < topic.partitions.len() {
            return response.with_next_cursor(Some(next(name, end)));
        }
    }
    response
}

/// Unlike in Metadata, a partition without a leader has no error code.
fn partition(
    call: &Call<'_>,
    image: &Image,
    topic: &Topic,
    index: usize,
) -> Option<ResponsePartition> {
    let facts = partition_facts(call, image, topic, index)?;
    let open = topic.partitions.get(index)?.active()?;

    let names_brokers = call.view().is_none();
    let (eligible, lost) = if names_brokers {
        let eligible = image
            .current(&open.elr)
            .map(|member| BrokerId(member.broker.0));
        let lost = open.lost.iter().map(|member| BrokerId(member.broker.0));
        (eligible.collect(), lost.collect())
    } else {
        (Vec::new(), Vec::new())
    };

    let partition = ResponsePartition::default()
        .with_partition_index(i32::try_from(index).ok()?)
        .with_leader_id(BrokerId(facts.leader.map_or(-1, |leader| leader.0)))
        .with_leader_epoch(facts.epoch.0)
        .with_replica_nodes(ids(&facts.replicas))
        .with_isr_nodes(ids(&facts.in_sync))
        .with_eligible_leader_replicas(Some(eligible))
        .with_last_known_elr(Some(lost))
        .with_offline_replicas(ids(&facts.offline));
    Some(partition)
}

fn failed(call: &Call<'_>, name: &str, code: ErrorCode) -> ResponseTopic {
    ResponseTopic::default()
        .with_error_code(call.code_for(name, code))
        .with_name(Some(TopicName(text(name))))
}
