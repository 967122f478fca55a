//! ElectLeaders: preferred and unclean elections (KIP-460).

use std::time::Duration;

use kafka_protocol::messages::{
    ElectLeadersRequest, ElectLeadersResponse, TopicName,
    elect_leaders_request::TopicPartitions,
    elect_leaders_response::{PartitionResult, ReplicaElectionResult},
};
use mainstem_broker_kafka::{Election, ErrorCode, Image, TopicError, security::Resource};
use mainstem_record::{PartitionId, PartitionIndex};

use super::{error_fields, invalid, text};
use crate::context::Call;

/// The first version with an error code for the whole request.
const ERROR_CODE_FROM: i16 = 1;
/// The bounds of the request's timeout.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The most partitions that a request may name. Each takes 4 bytes in the request, but a message
/// text in the response.
pub(super) const NAMED_PARTITIONS_MAX: usize = 200_000;

/// Elects the leaders of the named partitions, or of all partitions.
pub(crate) async fn elect(call: &Call<'_>, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let mut response = ElectLeadersResponse::default();
    let topics = request.topic_partitions.iter().flatten();
    let named: usize = topics.map(|topic| topic.partitions.len()).sum();
    if named > NAMED_PARTITIONS_MAX {
        let error = invalid(format!(
            "a request may name at most {NAMED_PARTITIONS_MAX} partitions"
        ));
        let code = call.code_of(&error);
        return response.with_error_code(if call.version >= ERROR_CODE_FROM {
            code
        } else {
            0
        });
    }

    match elected(call, &request).await {
        Ok(results) => response.replica_election_results = results,
        Err(error) => {
            let topics = request.topic_partitions.iter().flatten();
            let failed = partition_result(call, 0, Some(&error));
            let results = topics.map(|topic| {
                let results = topic
                    .partitions
                    .iter()
                    .map(|index| failed.clone().with_partition_id(*index));
                topic_result(topic, results.collect())
            });
            response.replica_election_results = results.collect();
            if call.version >= ERROR_CODE_FROM {
                response.error_code = error.code.code();
            }
        }
    }
    response
}

async fn elected(
    call: &Call<'_>,
    request: &ElectLeadersRequest,
) -> Result<Vec<ReplicaElectionResult>, TopicError> {
    call.authorize(Resource::Cluster)?;
    let election = match request.election_type {
        0 => Election::Preferred,
        1 => Election::Unclean,
        other => return Err(invalid(format!("unknown election type {other}"))),
    };

    let image = call.broker().newest_image().await?;
    let is_all = request.topic_partitions.is_none();
    let asked = request
        .topic_partitions
        .clone()
        .unwrap_or_else(|| all_partitions(&image));
    let id_of = |topic: &TopicPartitions, index: i32| {
        let id = PartitionId {
            topic: *image.topics.get(topic.topic.as_str())?,
            index: PartitionIndex(index),
        };
        image.partition(id).map(|_| id)
    };

    let mut ids = Vec::new();
    for topic in &asked {
        ids.extend(
            topic
                .partitions
                .iter()
                .filter_map(|index| id_of(topic, *index)),
        );
    }
    ids.sort_unstable();
    ids.dedup();

    let give_up = give_up(call, request.timeout_ms);
    let outcomes = call.broker().elect_leaders(election, &ids, give_up).await;

    let unknown = Err(ErrorCode::UnknownTopicOrPartition.into());
    let results = asked.iter().map(|topic| {
        let results = topic.partitions.iter().filter_map(|index| {
            let outcome = id_of(topic, *index).and_then(|id| outcomes.get(&id));
            let error = outcome.unwrap_or(&unknown).as_ref().err();
            let is_needless =
                error.is_some_and(|failure| failure.code == ErrorCode::ElectionNotNeeded);
            (!(is_all && is_needless)).then(|| partition_result(call, *index, error))
        });
        topic_result(topic, results.collect())
    });
    Ok(results.collect())
}

/// Completes when the request times out, or the node drains.
async fn give_up(call: &Call<'_>, timeout_ms: i32) {
    let timeout = Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0));
    let late = call
        .context
        .env
        .sleep(timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX));
    call.drain.run_until_cancelled(late).await;
}

fn all_partitions(image: &Image) -> Vec<TopicPartitions> {
    image
        .topics
        .keys()
        .filter_map(|name| image.topic(name))
        .map(|topic| {
            TopicPartitions::default()
                .with_topic(TopicName(text(topic.name.as_str())))
                .with_partitions((0..).take(topic.partitions.len()).collect())
        })
        .collect()
}

fn topic_result(topic: &TopicPartitions, results: Vec<PartitionResult>) -> ReplicaElectionResult {
    ReplicaElectionResult::default()
        .with_topic(topic.topic.clone())
        .with_partition_result(results)
}

fn partition_result(call: &Call<'_>, index: i32, error: Option<&TopicError>) -> PartitionResult {
    let (code, message) = error_fields(call, error);
    PartitionResult::default()
        .with_partition_id(index)
        .with_error_code(code)
        .with_error_message(message)
}
