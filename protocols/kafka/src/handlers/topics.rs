//! CreateTopics, DeleteTopics and CreatePartitions.

use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
    create_partitions_request::CreatePartitionsTopic,
    create_partitions_response::CreatePartitionsTopicResult,
    create_topics_request::CreatableTopic,
    create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
    delete_topics_response::DeletableTopicResult,
};
use mainstem_broker_kafka::{
    CreatedTopic, ErrorCode, MutationQuota, NewPartitionsRequest, NewTopicRequest, TopicError,
    TopicRef, op,
    security::{Operation, Rate, Resource},
};
use mainstem_record::{BrokerId, PartitionIndex, TopicId};
use uuid::Uuid;

use super::{invalid, message, owned, repeated, split_repeated, text};
use crate::context::Call;

/// The first version of DeleteTopics that takes ids.
const DELETE_BY_ID_FROM: i16 = 6;
/// The first version of CreateTopics that knows THROTTLING_QUOTA_EXCEEDED (KIP-599).
const CREATE_STRICT_FROM: i16 = 6;
/// The first version of DeleteTopics that knows THROTTLING_QUOTA_EXCEEDED.
const DELETE_STRICT_FROM: i16 = 5;
/// The first version of CreatePartitions that knows THROTTLING_QUOTA_EXCEEDED.
const GROW_STRICT_FROM: i16 = 3;

/// Applies `controller_mutation_rate` to a request. Over the quota, a version that knows the error
/// is rejected, and an older version is served and then paused.
struct Mutations<'a> {
    call: &'a Call<'a>,
    is_strict: bool,
}

/// A topic's name and id in DeleteTopics. A valid request sets exactly one of the two.
type Named = (Option<TopicName>, Uuid);

/// Creates topics. The rejection of one topic does not affect the others.
pub(crate) async fn create(call: &Call<'_>, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let (twice, unique) = split_repeated(request.topics, |topic| topic.name.clone());
    let mut topics: Vec<CreatableTopicResult> = twice
        .into_iter()
        .map(|name| created(call, name, Err(duplicate())))
        .collect();

    let mut names = Vec::new();
    let mut requests = Vec::new();
    for topic in unique {
        match call.rights().topic(op::CreateTopic, topic.name.as_str()) {
            Ok(_) => {
                names.push(topic.name.clone());
                requests.push(new_topic(topic));
            }
            Err(code) => topics.push(created(call, topic.name, Err(code.into()))),
        }
    }

    let quota = Mutations::new(call, CREATE_STRICT_FROM);
    let results = call
        .broker()
        .create_topics_within(call.caller, requests, request.validate_only, &quota)
        .await;
    for (name, result) in names.into_iter().zip(results) {
        topics.push(created(call, name, result));
    }
    CreateTopicsResponse::default().with_topics(topics)
}

fn new_topic(topic: CreatableTopic) -> NewTopicRequest {
    let assignments = topic.assignments.into_iter().map(|assignment| {
        let replicas = assignment
            .broker_ids
            .into_iter()
            .map(|id| BrokerId(id.0))
            .collect();
        (PartitionIndex(assignment.partition_index), replicas)
    });
    let configs = topic
        .configs
        .into_iter()
        .map(|config| (owned(&config.name), config.value.as_ref().map(owned)));
    NewTopicRequest {
        name: owned(&topic.name),
        partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: assignments.collect(),
        configs: configs.collect(),
    }
}

fn created(
    call: &Call<'_>,
    name: TopicName,
    result: Result<CreatedTopic, TopicError>,
) -> CreatableTopicResult {
    let is_describable = call.allows(Operation::DescribeConfigs, Resource::Topic(&name));
    let response = CreatableTopicResult::default().with_name(name);
    match result {
        Ok(topic) if !is_describable => response
            .with_topic_id(topic.id.0)
            .with_topic_config_error_code(ErrorCode::TopicAuthorizationFailed.code()),
        Ok(topic) => {
            let configs = topic.configs.into_iter().map(|entry| {
                let config = CreatableTopicConfigs::default()
                    .with_name(text(entry.name))
                    .with_read_only(entry.read_only)
                    .with_config_source(entry.source as i8)
                    .with_is_sensitive(entry.sensitive);
                if entry.sensitive {
                    config.with_value(None)
                } else {
                    config.with_value(entry.value.map(text))
                }
            });
            response
                .with_topic_id(topic.id.0)
                .with_num_partitions(topic.partitions)
                .with_replication_factor(topic.replication_factor)
                .with_configs(Some(configs.collect()))
        }
        Err(error) => response
            .with_error_code(call.code_of(&error))
            .with_error_message(Some(message(error.message)))
            .with_num_partitions(-1)
            .with_replication_factor(-1)
            .with_configs(Some(Vec::new())),
    }
}

/// Deletes topics by name or, from version 6 on, by id.
pub(crate) async fn delete(call: &Call<'_>, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let asked: Vec<Named> = if call.version >= DELETE_BY_ID_FROM {
        request
            .topics
            .into_iter()
            .map(|topic| (topic.name, topic.topic_id))
            .collect()
    } else {
        request
            .topic_names
            .into_iter()
            .map(|name| (Some(name), Uuid::nil()))
            .collect()
    };

    let (mut twice, mut unique) = split_repeated(asked, Clone::clone);
    twice.extend(take_named_both_ways(call, &mut unique));
    let mut checked = vec![Err(duplicate()); twice.len()];
    checked.extend(unique.iter().map(|(name, id)| match (name, id.is_nil()) {
        (Some(name), true) => deletion_by_name(call, name),
        (None, false) => Ok(TopicRef::Id(TopicId(*id))),
        _ => Err(invalid("specify exactly one of topic name and topic id")),
    }));

    let quota = Mutations::new(call, DELETE_STRICT_FROM);
    let results = call
        .broker()
        .delete_topics(call.caller, checked, &quota)
        .await;

    let mut responses = Vec::with_capacity(results.len());
    for ((name, id), result) in twice.into_iter().chain(unique).zip(results) {
        let response = DeletableTopicResult::default();
        responses.push(match result {
            Ok(topic) => response
                .with_name(Some(TopicName(text(&topic.name))))
                .with_topic_id(topic.id.0),
            Err(error) => response
                // The name is nullable from version 6 on, which introduces ids.
                .with_name(name)
                .with_topic_id(id)
                .with_error_code(call.code_of(&error))
                .with_error_message(Some(message(error.message))),
        });
    }
    DeleteTopicsResponse::default().with_responses(responses)
}

/// Checks a deletion by name. Only a caller who may describe a topic learns that the topic does not
/// exist.
fn deletion_by_name<'a>(call: &Call<'_>, name: &'a str) -> Result<TopicRef<'a>, TopicError> {
    let allows = |operation| call.allows(operation, Resource::Topic(name));
    let is_absent = call.broker().image().topic(name).is_none();
    if is_absent && allows(Operation::Describe) && !allows(Operation::Delete) {
        return Err(ErrorCode::UnknownTopicOrPartition.into());
    }
    Ok(TopicRef::Name(name))
}

/// Removes the topics that are named both by name and by id, and returns each once, with name and
/// id. A topic that the caller may not describe stays, so that nothing links the name to the id.
fn take_named_both_ways(call: &Call<'_>, asked: &mut Vec<Named>) -> Vec<Named> {
    let image = call.broker().image();
    let resolved = |(name, id): &Named| match name {
        Some(name) if id.is_nil() => image.topic(name),
        Some(_) => None,
        None => image.topic_by_id(TopicId(*id)),
    };
    let both = |topic: &Named| {
        let found = resolved(topic).map(|known| (known.name.as_str(), known.id.0));
        found.filter(|(name, _)| call.allows(Operation::Describe, Resource::Topic(name)))
    };
    let twice = repeated(asked.iter().filter_map(both));
    asked.retain(|topic| both(topic).is_none_or(|key| !twice.contains(&key)));
    let named = |(name, id)| (Some(TopicName(text(name))), id);
    twice.into_iter().map(named).collect()
}

/// Adds partitions to topics.
pub(crate) async fn create_partitions(
    call: &Call<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let (twice, unique) = split_repeated(request.topics, |topic| topic.name.clone());
    let mut results: Vec<_> = twice
        .into_iter()
        .map(|name| (name, Err(duplicate())))
        .collect();

    let mut names = Vec::new();
    let mut requests = Vec::new();
    for topic in unique {
        match call.authorize(Resource::Topic(&topic.name)) {
            Ok(()) => {
                names.push(topic.name.clone());
                requests.push(new_partitions(topic));
            }
            Err(code) => results.push((topic.name, Err(code.into()))),
        }
    }

    let quota = Mutations::new(call, GROW_STRICT_FROM);
    let grown = call
        .broker()
        .create_partitions(call.caller, requests, request.validate_only, &quota)
        .await;
    results.extend(names.into_iter().zip(grown));

    let results = results.into_iter().map(|(name, result)| {
        let response = CreatePartitionsTopicResult::default().with_name(name);
        match result {
            Ok(()) => response,
            Err(error) => response
                .with_error_code(call.code_of(&error))
                .with_error_message(Some(message(error.message))),
        }
    });
    CreatePartitionsResponse::default().with_results(results.collect())
}

fn new_partitions(topic: CreatePartitionsTopic) -> NewPartitionsRequest {
    let assignments = topic.assignments.map(|assignments| {
        assignments
            .into_iter()
            .map(|assignment| {
                assignment
                    .broker_ids
                    .into_iter()
                    .map(|id| BrokerId(id.0))
                    .collect()
            })
            .collect()
    });
    NewPartitionsRequest {
        name: owned(&topic.name),
        total: topic.count,
        assignments,
    }
}

fn duplicate() -> TopicError {
    invalid("duplicate topic in request")
}

// === impl Mutations ===

impl<'a> Mutations<'a> {
    fn new(call: &'a Call<'a>, strict_from: i16) -> Self {
        Self {
            call,
            is_strict: call.version >= strict_from,
        }
    }
}

impl MutationQuota for Mutations<'_> {
    fn check(&self) -> Result<(), TopicError> {
        if self.is_strict && self.call.throttle.is_exceeded(Rate::Mutations) {
            Err(ErrorCode::ThrottlingQuotaExceeded.into())
        } else {
            Ok(())
        }
    }

    fn charge(&self, partitions: usize) {
        if self.is_strict {
            self.call.throttle.record(Rate::Mutations, partitions);
        } else {
            self.call.throttle.charge(Rate::Mutations, partitions);
        }
    }
}
