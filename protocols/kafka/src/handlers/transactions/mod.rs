//! The requests of a transactional producer. The requests of operators are in [`admin`].

pub(super) mod admin;

use kafka_protocol::{
    messages as m,
    messages::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
        AddPartitionsToTxnResponse, ApiKey, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
        InitProducerIdResponse, TopicName, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
        add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction},
        add_partitions_to_txn_response::{
            AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResult,
            AddPartitionsToTxnTopicResult,
        },
        txn_offset_commit_request::TxnOffsetCommitRequestTopic,
        txn_offset_commit_response::{
            TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
        },
    },
};
use mainstem_broker_kafka::{
    CommitPartition, CommitRequest, CommitTopic, ErrorCode, Producer, TransactionRef, Transactions,
    security::{Operation, Resource},
};
use mainstem_record::{
    LeaderEpoch, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId,
};

use super::{owned, text};
use crate::context::Call;

/// The first version of AddPartitionsToTxn that is meant for brokers, and has many transactions.
const ADD_BATCHES_FROM: i16 = 4;
/// The first version of EndTxn that bumps the epoch (KIP-890).
const END_BUMPS_FROM: i16 = 5;
/// The first version of TxnOffsetCommit that implicitly adds the group to the transaction
/// (KIP-890).
const COMMIT_ADDS_FROM: i16 = 5;

fn producer(id: m::ProducerId, epoch: i16) -> Producer {
    Producer {
        id: ProducerId(id.0),
        epoch: ProducerEpoch(epoch),
    }
}

/// Translates an error to a code that a client of this version understands.
pub(super) fn for_version(call: &Call<'_>, code: ErrorCode) -> ErrorCode {
    use ApiKey::{AddOffsetsToTxn, AddPartitionsToTxn, EndTxn, Produce, TxnOffsetCommit};
    match (code, call.api().key, call.version) {
        (ErrorCode::ProducerFenced, ApiKey::InitProducerId, ..4)
        | (ErrorCode::ProducerFenced, AddPartitionsToTxn | AddOffsetsToTxn | EndTxn, ..2) => {
            ErrorCode::InvalidProducerEpoch
        }
        (ErrorCode::TransactionAbortable, Produce, ..11)
        | (ErrorCode::TransactionAbortable, TxnOffsetCommit, ..4) => ErrorCode::InvalidTxnState,
        // Java clients before 2.0 treat the original code as fatal (KAFKA-7296).
        (ErrorCode::CoordinatorLoadInProgress, TxnOffsetCommit, ..2) => {
            ErrorCode::CoordinatorNotAvailable
        }
        _ => code,
    }
}

/// The `error_code` of a result that concerns the transactional id `id`.
fn code<T>(call: &Call<'_>, id: &str, result: &Result<T, ErrorCode>) -> i16 {
    let bytes_max = Transactions::ID_BYTES_MAX;
    match result {
        Ok(_) => 0,
        Err(code @ ErrorCode::InvalidRequest) if id.len() > bytes_max => {
            let cause = format!("the transactional id is longer than {bytes_max} bytes");
            call.code_because(id, *code, &cause)
        }
        Err(code) => call.code_for(id, for_version(call, *code)),
    }
}

/// Assigns the id and epoch of an idempotent or transactional producer.
pub(crate) async fn init_producer_id(
    call: &Call<'_>,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let id = request.transactional_id.as_ref().map(|id| id.as_str());
    let result = init(call, id, &request).await;
    let response = InitProducerIdResponse::default();
    match result {
        Ok(producer) => response
            .with_producer_id(m::ProducerId(producer.id.0))
            .with_producer_epoch(producer.epoch.0),
        Err(error) => response
            .with_error_code(id.map_or_else(|| call.code(error), |id| code(call, id, &result)))
            .with_producer_id(m::ProducerId(-1))
            .with_producer_epoch(-1),
    }
}

async fn init(
    call: &Call<'_>,
    id: Option<&str>,
    request: &InitProducerIdRequest,
) -> Result<Producer, ErrorCode> {
    match id {
        Some(id) => call.authorize_as(Operation::Write, Resource::TransactionalId(id))?,
        // A user who may write to some topic may do so idempotently (KIP-679).
        None if call.allows_some_topic(Operation::Write) => {}
        None => call.authorize(Resource::Cluster)?,
    }
    let current = match (request.producer_id.0, request.producer_epoch) {
        (-1, -1) => None,
        (-1, _) | (_, -1) => return Err(ErrorCode::InvalidRequest),
        (_, epoch) => Some(producer(request.producer_id, epoch)),
    };
    let Some(id) = id else {
        let (id, epoch) = call.broker().init_producer_id().await?;
        return Ok(Producer { id, epoch });
    };
    let transactions = call.broker().transactions();
    let timeout_ms = request.transaction_timeout_ms;
    transactions.init_producer(id, timeout_ms, current).await
}

/// Adds all of the partitions to the transaction, or none. From version 4 on, a request has several
/// transactions, and may only verify that the partitions were added (KIP-890).
pub(crate) async fn add_partitions(
    call: &Call<'_>,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let response = AddPartitionsToTxnResponse::default();
    if call.version < ADD_BATCHES_FROM {
        let results = add_for_client(call, &request).await;
        return response.with_results_by_topic_v3_and_below(results);
    }
    if let Err(denied) = call.authorize_as(Operation::ClusterAction, Resource::Cluster) {
        return response.with_error_code(call.code(denied));
    }
    let mut results = Vec::with_capacity(request.transactions.len());
    for transaction in request.transactions {
        let topics = add_for_broker(call, &transaction).await;
        let result = AddPartitionsToTxnResult::default()
            .with_transactional_id(transaction.transactional_id)
            .with_topic_results(topics);
        results.push(result);
    }
    response.with_results_by_transaction(results)
}

async fn add_for_client(
    call: &Call<'_>,
    request: &AddPartitionsToTxnRequest,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let id = request.v3_and_below_transactional_id.as_str();
    let transactions = call.broker().transactions();
    let authorized = call.authorize(Resource::TransactionalId(id));
    let mut found: Vec<Result<PartitionId, ErrorCode>> = Vec::new();
    for topic in &request.v3_and_below_topics {
        let authorized = authorized.and_then(|()| call.authorize(Resource::Topic(&topic.name)));
        found.extend(topic.partitions.iter().map(|index| {
            authorized?;
            transactions.data_partition(&topic.name, PartitionIndex(*index))
        }));
    }

    let ids = authorized.and_then(|()| found.iter().copied().collect());
    let added = match ids {
        Ok(ids) => {
            let epoch = request.v3_and_below_producer_epoch;
            let producer = producer(request.v3_and_below_producer_id, epoch);
            transactions.add_partitions(id, producer, ids).await
        }
        Err(_) => Err(ErrorCode::OperationNotAttempted),
    };

    let results = found.into_iter().map(|found| found.and(added));
    by_topic(call, id, &request.v3_and_below_topics, results)
}

async fn add_for_broker(
    call: &Call<'_>,
    asked: &AddPartitionsToTxnTransaction,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let id = asked.transactional_id.as_str();
    let transactions = call.broker().transactions();
    let producer = producer(asked.producer_id, asked.producer_epoch);
    let mut found = Vec::new();
    for topic in &asked.topics {
        let find = |index: &i32| transactions.partition(&topic.name, PartitionIndex(*index));
        found.extend(topic.partitions.iter().map(find));
    }
    let added = match found.iter().copied().collect() {
        Ok(ids) if asked.verify_only => {
            let codes = transactions.verify_partitions(id, producer, ids).await;
            let results = codes
                .into_iter()
                .map(|code| code.is_ok().then_some(()).ok_or(code));
            return by_topic(call, id, &asked.topics, results);
        }
        Ok(ids) => transactions.add_partitions(id, producer, ids).await,
        Err(_) => Err(ErrorCode::OperationNotAttempted),
    };
    let results = found.into_iter().map(|found| found.and(added));
    by_topic(call, id, &asked.topics, results)
}

/// Groups the results of all partitions as the request does.
fn by_topic(
    call: &Call<'_>,
    id: &str,
    topics: &[AddPartitionsToTxnTopic],
    mut results: impl Iterator<Item = Result<(), ErrorCode>>,
) -> Vec<AddPartitionsToTxnTopicResult> {
    let topics = topics.iter().map(|topic| {
        let partitions = topic
            .partitions
            .iter()
            .zip(results.by_ref())
            .map(|(index, result)| {
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(*index)
                    .with_partition_error_code(code(call, id, &result))
            });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name.clone())
            .with_results_by_partition(partitions.collect())
    });
    topics.collect()
}

/// Adds a group's partition of `__consumer_offsets` to the transaction.
pub(crate) async fn add_offsets(
    call: &Call<'_>,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let id = request.transactional_id.as_str();
    let add = async {
        call.authorize(Resource::TransactionalId(id))?;
        call.authorize_as(Operation::Read, Resource::Group(&request.group_id))?;
        let transactions = call.broker().transactions();
        let partitions = vec![transactions.offsets_partition(&request.group_id)?];
        let producer = producer(request.producer_id, request.producer_epoch);
        transactions.add_partitions(id, producer, partitions).await
    };
    let added = add.await;
    AddOffsetsToTxnResponse::default().with_error_code(code(call, id, &added))
}

/// Commits or aborts the transaction. The response is sent when the outcome is durable, and the
/// markers follow.
pub(crate) async fn end(call: &Call<'_>, request: EndTxnRequest) -> EndTxnResponse {
    let id = request.transactional_id.as_str();
    let bump = call.version >= END_BUMPS_FROM;
    let end = async {
        call.authorize(Resource::TransactionalId(id))?;
        let producer = producer(request.producer_id, request.producer_epoch);
        let transactions = call.broker().transactions();
        transactions
            .end(id, producer, request.committed, bump)
            .await
    };
    let ended = end.await;
    let response = EndTxnResponse::default().with_error_code(code(call, id, &ended));
    match ended {
        Ok(next) if bump => response
            .with_producer_id(m::ProducerId(next.id.0))
            .with_producer_epoch(next.epoch.0),
        _ => response,
    }
}

/// Commits offsets in the transaction.
pub(crate) async fn commit_offsets(
    call: &Call<'_>,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let id = request.transactional_id.as_str();
    let group = request.group_id.as_str();
    let transaction = TransactionRef {
        id,
        producer: producer(request.producer_id, request.producer_epoch),
        adds: call.version >= COMMIT_ADDS_FROM,
    };
    let commit = CommitRequest {
        group: group.to_owned(),
        generation: request.generation_id,
        member_id: owned(&request.member_id),
        instance_id: request.group_instance_id.as_ref().map(owned),
        topics: request.topics.iter().map(commit_topic).collect(),
    };

    let committed = call
        .broker()
        .commit_offsets_in(call.caller, transaction, commit);
    let topics = committed.await.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(index, code)| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(index.0)
                .with_error_code(call.code_for(group, for_version(call, code)))
        });
        TxnOffsetCommitResponseTopic::default()
            .with_name(TopicName(text(topic.name)))
            .with_partitions(partitions.collect())
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

fn commit_topic(topic: &TxnOffsetCommitRequestTopic) -> CommitTopic {
    let partitions = topic.partitions.iter().map(|partition| CommitPartition {
        index: PartitionIndex(partition.partition_index),
        offset: Offset(partition.committed_offset),
        leader_epoch: LeaderEpoch(partition.committed_leader_epoch),
        metadata: partition.committed_metadata.as_ref().map(owned),
    });
    CommitTopic {
        name: owned(&topic.name),
        partitions: partitions.collect(),
    }
}
