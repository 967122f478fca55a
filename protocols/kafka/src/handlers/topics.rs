//! CreateTopics, DeleteTopics and CreatePartitions.

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
    create_partitions_request::CreatePartitionsTopic,
    create_partitions_response::CreatePartitionsTopicResult,
    create_topics_request::CreatableTopic,
    create_topics_response::{CreatableTopicConfigs, CreatableTopicResult},
    delete_topics_response::DeletableTopicResult,
};
use mainstem_broker::{CreatedTopic, ErrorCode, NewPartitionsRequest, NewTopicRequest, TopicError};
use mainstem_record::{BrokerId, PartitionIndex, TopicId};
use uuid::Uuid;

use super::{message, metadata::topic_ref, owned, text};
use crate::context::Call;

/// The first version of DeleteTopics that takes ids.
const DELETE_BY_ID_FROM: i16 = 6;

/// A topic as DeleteTopics names it: by one of the two, if the request is valid.
type Named = (Option<TopicName>, Uuid);

/// Makes topics; one refusal does not touch the others.
pub(crate) async fn create(call: &Call<'_>, request: CreateTopicsRequest) -> CreateTopicsResponse {
    let (twice, unique) = split_repeated(request.topics, |topic| topic.name.clone());
    let twice = twice.into_iter();
    let mut topics: Vec<CreatableTopicResult> = twice
        .map(|name| created(call, name, Err(duplicate())))
        .collect();
    let asked = unique
        .into_iter()
        .map(|it| (it.name.clone(), new_topic(it)));
    let (names, requests): (Vec<_>, Vec<_>) = asked.unzip();
    let results = call
        .broker()
        .create_topics(call.caller, requests, request.validate_only)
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
    let response = CreatableTopicResult::default().with_name(name);
    match result {
        Ok(topic) => {
            let configs = topic.configs.into_iter().map(|entry| {
                let config = CreatableTopicConfigs::default()
                    .with_name(text(entry.name))
                    .with_read_only(entry.read_only)
                    .with_config_source(entry.source as i8)
                    .with_is_sensitive(entry.sensitive);
                match entry.sensitive {
                    true => config.with_value(None),
                    false => config.with_value(entry.value.map(text)),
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
    let asked: Vec<Named> = match call.version >= DELETE_BY_ID_FROM {
        true => request
            .topics
            .into_iter()
            .map(|topic| (topic.name, topic.topic_id))
            .collect(),
        false => {
            let names = request.topic_names.into_iter();
            names.map(|name| (Some(name), Uuid::nil())).collect()
        }
    };
    let (mut twice, mut unique) = split_repeated(asked, Clone::clone);
    twice.extend(take_named_both_ways(call, &mut unique));
    let twice = twice.into_iter().map(|topic| (topic, true));
    let mut responses = Vec::with_capacity(twice.len() + unique.len());
    for ((name, id), is_repeated) in twice.chain(unique.into_iter().map(|topic| (topic, false))) {
        let response = DeletableTopicResult::default();
        let result = if is_repeated {
            Err(duplicate())
        } else if name.is_some() == id.is_nil() {
            let named = name.as_ref().map_or("", |name| name.as_str());
            let topic = topic_ref(named, id);
            call.broker().delete_topic(call.caller, &topic).await
        } else {
            Err(rejection("specify exactly one of topic name and topic id"))
        };
        responses.push(match result {
            Ok(topic) => response
                .with_name(Some(TopicName(text(topic.name.as_str()))))
                .with_topic_id(topic.id.0),
            Err(error) => response
                // The name is nullable from version 6 on, where ids are.
                .with_name(name)
                .with_topic_id(id)
                .with_error_code(call.code_of(&error))
                .with_error_message(Some(message(error.message))),
        });
    }
    DeleteTopicsResponse::default().with_responses(responses)
}

/// Removes the topics that are there by name and also by id, and returns each once, with both.
fn take_named_both_ways(call: &Call<'_>, asked: &mut Vec<Named>) -> Vec<Named> {
    let image = call.broker().image();
    let resolved = |(name, id): &Named| match name {
        Some(name) if id.is_nil() => image.topic(name),
        Some(_) => None,
        None => image.topic_by_id(TopicId(*id)),
    };
    let both = |topic: &Named| resolved(topic).map(|it| (it.name.as_str(), it.id.0));
    let twice = repeated(asked.iter().filter_map(both));
    asked.retain(|topic| both(topic).is_none_or(|it| !twice.contains(&it)));
    let named = |(name, id)| (Some(TopicName(text(name))), id);
    twice.into_iter().map(named).collect()
}

/// Grows topics.
pub(crate) async fn create_partitions(
    call: &Call<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let (twice, unique) = split_repeated(request.topics, |topic| topic.name.clone());
    let asked = unique
        .into_iter()
        .map(|it| (it.name.clone(), new_partitions(it)));
    let (names, requests): (Vec<_>, Vec<_>) = asked.unzip();
    let results = call
        .broker()
        .create_partitions(call.caller, requests, request.validate_only)
        .await;
    let twice = twice.into_iter().map(|name| (name, Err(duplicate())));
    let results = twice
        .chain(names.into_iter().zip(results))
        .map(|(name, result)| {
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
        let replicas = assignments.into_iter().map(|assignment| {
            let ids = assignment.broker_ids.into_iter();
            ids.map(|id| BrokerId(id.0)).collect()
        });
        replicas.collect()
    });
    NewPartitionsRequest {
        name: owned(&topic.name),
        total: topic.count,
        assignments,
    }
}

fn duplicate() -> TopicError {
    rejection("duplicate topic in request")
}

fn rejection(message: &str) -> TopicError {
    TopicError {
        code: ErrorCode::InvalidRequest,
        message: message.to_owned(),
    }
}

/// The keys that are there more than once.
pub(super) fn repeated<K: Ord + Clone>(keys: impl Iterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    keys.filter(|key| !seen.insert(key.clone())).collect()
}

/// The keys that are there more than once, and the items with other keys. Kafka rejects a repeated
/// topic, and answers once for it.
fn split_repeated<T, K: Ord + Clone>(
    mut items: Vec<T>,
    key: impl Fn(&T) -> K,
) -> (BTreeSet<K>, Vec<T>) {
    let twice = repeated(items.iter().map(&key));
    items.retain(|item| !twice.contains(&key(item)));
    (twice, items)
}
