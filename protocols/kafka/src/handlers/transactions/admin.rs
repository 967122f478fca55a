//! DescribeTransactions, ListTransactions, DescribeProducers and WriteTxnMarkers.

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse, ProducerId,
    TopicName, TransactionalId, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
    describe_producers_response::{PartitionResponse, ProducerState, TopicResponse},
    describe_transactions_response as described,
    describe_transactions_response::TopicData,
    list_transactions_response as listed,
    write_txn_markers_request::WritableTxnMarker,
    write_txn_markers_response::{
        WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    },
};
use mainstem_broker_kafka::{
    DescribedTransaction, ErrorCode, TRANSACTION_STATES, TransactionFilter, op,
    security::{Operation, Resource},
};
use mainstem_net::Pattern;
use mainstem_record as record;
use mainstem_record::{PartitionId, PartitionIndex};

use super::{owned, producer, text};
use crate::context::Call;

/// Describes each transactional id once, with the topics that the caller may describe.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut seen = BTreeSet::new();
    let distinct_ids = request
        .transactional_ids
        .iter()
        .filter(|id| seen.insert(id.as_str()));
    let states = distinct_ids.map(|id| {
        let state = described::TransactionState::default().with_transactional_id(id.clone());
        let authorized = call.authorize(Resource::TransactionalId(id));
        let found = match authorized.and_then(|()| call.broker().transactions().describe(id)) {
            Ok(found) => found,
            Err(code) => return state.with_error_code(call.code_for(id, code)),
        };

        let topics = found
            .topics
            .into_iter()
            .filter(|(name, _)| call.allows(Operation::Describe, Resource::Topic(name)))
            .map(|(name, indexes)| {
                TopicData::default()
                    .with_topic(TopicName(text(&*name)))
                    .with_partitions(indexes.into_iter().map(|index| index.0).collect())
            });
        state
            .with_transaction_state(text(found.state))
            .with_transaction_timeout_ms(found.timeout_ms)
            .with_transaction_start_time_ms(found.started_ms)
            .with_producer_id(ProducerId(found.producer.id.0))
            .with_producer_epoch(found.producer.epoch.0)
            .with_topics(topics.collect())
    });
    DescribeTransactionsResponse::default().with_transaction_states(states.collect())
}

/// Lists this node's transactional ids that the caller may describe.
pub(crate) async fn list(
    call: &Call<'_>,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let producers = request.producer_id_filters.iter();
    let filter = TransactionFilter {
        states: request.state_filters.iter().map(owned).collect(),
        producers: producers.map(|id| record::ProducerId(id.0)).collect(),
        older_than_ms: (request.duration_filter >= 0).then_some(request.duration_filter),
    };
    let unknown = filter
        .states
        .iter()
        .filter(|state| !TRANSACTION_STATES.contains(&state.as_str()))
        .map(text)
        .collect();

    let response = ListTransactionsResponse::default();
    let pattern = request.transactional_id_pattern.as_ref().map(owned);
    let found = match matching(call, &filter, pattern).await {
        Ok(found) => found.into_iter(),
        Err(code) => return response.with_error_code(call.code(code)),
    };

    let states = found.map(|transaction| {
        listed::TransactionState::default()
            .with_transactional_id(TransactionalId(text(&*transaction.id)))
            .with_producer_id(ProducerId(transaction.producer.id.0))
            .with_transaction_state(text(transaction.state))
    });
    response
        .with_unknown_state_filters(unknown)
        .with_transaction_states(states.collect())
}

/// Lists the transactions that match and that the caller may describe. An empty pattern accepts all
/// ids (KIP-1152). Any other pattern runs off the async workers, one at a time.
async fn matching(
    call: &Call<'_>,
    filter: &TransactionFilter,
    pattern: Option<String>,
) -> Result<Vec<DescribedTransaction>, ErrorCode> {
    let visible = || {
        let mut listed = call.broker().transactions().list(filter)?;
        listed
            .retain(|found| call.allows(Operation::Describe, Resource::TransactionalId(&found.id)));
        Ok(listed)
    };
    let Some(pattern) = pattern.filter(|pattern| !pattern.is_empty()) else {
        return visible();
    };
    let turn = call.context.matching.clone().lock_owned().await;
    let mut listed = visible()?;
    let work = move || {
        // The work holds the lock, because the work continues if the client leaves.
        let _turn = turn;
        let pattern = Pattern::new(&pattern).map_err(|_| ErrorCode::InvalidRegularExpression)?;
        listed.retain(|found| pattern.matches(&found.id));
        Ok(listed)
    };
    let matched = call.context.env.blocking("list transactions", work).await;
    matched.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
}

/// Reports the producer state of each partition once.
pub(crate) async fn describe_producers(
    call: &Call<'_>,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut seen = BTreeSet::new();
    let topics = request.topics.iter().map(|topic| {
        let name = topic.name.as_str();
        let authorized = call.authorize(Resource::Topic(name));
        let indexes = topic.partition_indexes.iter().copied();
        let partitions = indexes
            .filter(|index| seen.insert((name, *index)))
            .map(|index| producers_of(call, name, index, authorized));
        TopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    DescribeProducersResponse::default().with_topics(topics.collect())
}

fn producers_of(
    call: &Call<'_>,
    topic: &str,
    index: i32,
    authorized: Result<(), ErrorCode>,
) -> PartitionResponse {
    let response = PartitionResponse::default().with_partition_index(index);
    let transactions = call.broker().transactions();
    let found = authorized.and_then(|()| transactions.producers(topic, PartitionIndex(index)));
    let producers = match found {
        Ok(producers) => producers.into_iter(),
        Err(code) => {
            return response
                .with_error_code(call.code_for(topic, code))
                .with_error_message(Some(text(code.text())));
        }
    };
    let producers = producers.map(|producer| {
        ProducerState::default()
            .with_producer_id(ProducerId(producer.id.0))
            .with_producer_epoch(producer.epoch.0.into())
            .with_last_sequence(producer.last_sequence.0)
            .with_last_timestamp(producer.last_timestamp.0)
            .with_coordinator_epoch(producer.coordinator_epoch)
            .with_current_txn_start_offset(producer.transaction_start.map_or(-1, |start| start.0))
    });
    response.with_active_producers(producers.collect())
}

/// Aborts hanging transactions (KIP-664). Coordinators do not use the Kafka protocol, so a commit
/// marker is rejected.
pub(crate) async fn write_markers(
    call: &Call<'_>,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let authorized = call.rights().cluster(op::WriteMarkers).map(drop);
    let mut results = Vec::with_capacity(request.markers.len());
    for marker in request.markers {
        let admitted = if marker.transaction_result {
            authorized.and(Err(ErrorCode::InvalidRequest))
        } else {
            authorized
        };
        results.push(abort(call, marker, admitted).await);
    }
    WriteTxnMarkersResponse::default().with_markers(results)
}

async fn abort(
    call: &Call<'_>,
    marker: WritableTxnMarker,
    admitted: Result<(), ErrorCode>,
) -> WritableTxnMarkerResult {
    let transactions = call.broker().transactions();
    let mut found: Vec<Result<PartitionId, ErrorCode>> = Vec::new();
    for topic in &marker.topics {
        found.extend(topic.partition_indexes.iter().map(|index| {
            admitted?;
            transactions.partition(&topic.name, PartitionIndex(*index))
        }));
    }

    let ids: Vec<PartitionId> = found.iter().flatten().copied().collect();
    let producer = producer(marker.producer_id, marker.producer_epoch);
    let mut written = transactions
        .abort_hanging(call.caller, producer, marker.coordinator_epoch, &ids)
        .await
        .into_iter();
    let mut codes = found
        .into_iter()
        .filter_map(|found| found.err().or_else(|| written.next()));

    let topics = marker.topics.iter().map(|topic| {
        let partitions = topic
            .partition_indexes
            .iter()
            .zip(codes.by_ref())
            .map(|(index, code)| {
                WritableTxnMarkerPartitionResult::default()
                    .with_partition_index(*index)
                    .with_error_code(call.code_for(&topic.name, code))
            });
        WritableTxnMarkerTopicResult::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    WritableTxnMarkerResult::default()
        .with_producer_id(marker.producer_id)
        .with_topics(topics.collect())
}
