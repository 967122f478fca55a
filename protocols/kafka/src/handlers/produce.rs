//! The Produce handler. Batches are enqueued in the logs at once, and the response follows when the
//! batches are as durable as `acks` requires.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    BrokerId, ProduceResponse, TopicName,
    produce_response::{
        BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse,
        TopicProduceResponse,
    },
};
use mainstem_broker_kafka::{
    Acks, Caller, Checked, ErrorCode, Permit, ProduceError, ProduceTicket, Produced, Producer,
    RECORD_ERRORS_MAX, TopicRef, TransactionRef, Verified, charge_work, op,
    security::{Operation, Rate, Resource},
};
use mainstem_record::{BatchError, BatchHeader, Codec, PartitionIndex, TopicId};

use super::{hints::Hints, message, text, transactions::for_version};
use crate::{
    api::APIS,
    connection::{Answer, End, Outcome, Served},
    context::{Call, Context},
    produce::{PartitionData, ProduceRequest, TopicData},
    rejections::{ErrorLog, Rejection},
};

/// The first version that knows zstd (KIP-110).
const ZSTD_FROM: i16 = 7;
/// The first version whose response names the current leader (KIP-951).
const HINTS_FROM: i16 = 10;
/// The first version that implicitly adds partitions to the transaction (KIP-890).
const ADDS_FROM: i16 = 12;
/// The least timeout for batches that wait only for the local disk. With one replica, Kafka does
/// not apply the client's timeout at all. If a batch waits for other replicas, the client's own
/// timeout applies.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The interval at which a request checks whether the controller is lost, after waiting for a
/// session timeout.
const CUT_OFF_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A batch that was enqueued or rejected.
struct EnqueuedBatch {
    index: i32,
    bytes: usize,
    records: i32,
    ticket: Result<ProduceTicket, ProduceError>,
}

/// A Produce request that waits for its tickets.
pub(crate) struct PendingProduce {
    context: Arc<Context>,
    caller: Caller,
    errors: ErrorLog,
    /// The token that closes the connection. `None` unless a batch waits for other replicas.
    drain: Option<tokio_util::sync::CancellationToken>,
    /// The first rejection of a request with acks=0, which ends the connection.
    end: Option<End>,
    api: usize,
    version: i16,
    correlation: i32,
    acks: Acks,
    timeout: Duration,
    began: Duration,
    topics: Vec<(TopicData, Vec<EnqueuedBatch>)>,
    hints: Hints,
    throttle_time_ms: i32,
}

/// Whether any batch waits for other replicas.
fn is_replicated(topics: &[(TopicData, Vec<EnqueuedBatch>)]) -> bool {
    let mut begun = topics.iter().flat_map(|(_, partitions)| partitions);
    begun.any(|begun| {
        begun
            .ticket
            .as_ref()
            .is_ok_and(ProduceTicket::is_replicated)
    })
}

/// Appends the batches of the request in order. Returns when all batches are enqueued, before they
/// are durable. `frame_bytes` is the size of the request's frame.
pub(crate) async fn begin(
    context: &Arc<Context>,
    call: &Call<'_>,
    correlation: i32,
    body: Bytes,
    frame_bytes: usize,
    began: Duration,
) -> Result<PendingProduce, End> {
    let mut request = ProduceRequest::decode(call.version, &body)?;
    drop(body);
    name_topics(call, &mut request).await;
    call.throttle.charge(Rate::ProducedBytes, frame_bytes);

    let acks = match request.acks {
        0 => Ok(Acks::None),
        1 => Ok(Acks::Leader),
        -1 => Ok(Acks::All),
        _ => Err(ErrorCode::InvalidRequiredAcks),
    };
    let verified = match transactional_producer(&request) {
        Some(producer) => Box::pin(verify(call, &request, producer, acks)).await,
        None => Ok(None),
    };
    let (authorized, verified) = match verified {
        Ok(verified) => (Ok(()), verified),
        Err(code) => (Err(code), None),
    };

    let mut topics = Vec::with_capacity(request.topics.len());
    let mut record_errors_left = RECORD_ERRORS_MAX;
    for mut topic in request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        let batches = std::mem::take(&mut topic.partitions);
        let admitted = authorized.and_then(|()| Ok((authorize(call, &topic)?, acks?)));
        for data in batches {
            let mut begun = append(call, data, frame_bytes, admitted, verified.as_ref()).await;
            if let Err(error) = &mut begun.ticket {
                error.code = for_version(call, error.code);
                error.record_errors.truncate(record_errors_left);
                error.record_errors.shrink_to_fit();
                record_errors_left -= error.record_errors.len();
            }
            partitions.push(begun);
        }
        topics.push((topic, partitions));
    }

    let timeout = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    Ok(PendingProduce {
        context: context.clone(),
        caller: call.caller.clone(),
        errors: ErrorLog::default(),
        drain: is_replicated(&topics).then(|| call.drain.clone()),
        end: None,
        api: call.api,
        version: call.version,
        correlation,
        // An invalid `acks` gets a response, so that the client sees the error.
        acks: acks.unwrap_or(Acks::Leader),
        timeout: if is_replicated(&topics) {
            timeout
        } else {
            timeout.max(TIMEOUT_MIN)
        },
        began,
        topics,
        hints: Hints::new(call.listener.clone()),
        throttle_time_ms: 0,
    })
}

/// Fills in the names of the topics that the request names by id. An unknown topic keeps an empty
/// name.
async fn name_topics(call: &Call<'_>, request: &mut ProduceRequest) {
    // The first unknown id waits for the newest metadata, which serves the other ids too.
    let mut has_waited = false;
    for topic in &mut request.topics {
        let Some(id) = topic.id.map(TopicId) else {
            continue;
        };
        let is_unknown = call.broker().image().topic_by_id(id).is_none();
        if is_unknown && std::mem::replace(&mut has_waited, true) {
            continue;
        }
        if let Ok(found) = call.broker().topic_to_produce(id).await {
            topic.name = text(found.name.as_str());
        }
    }
}

fn is_unknown_id(topic: &TopicData) -> bool {
    topic.id.is_some() && topic.name.is_empty()
}

fn authorize<'a>(call: &Call<'_>, topic: &'a TopicData) -> Checked<op::Write, TopicRef<'a>> {
    if is_unknown_id(topic) {
        Err(ErrorCode::UnknownTopicId)
    } else {
        call.rights().topic(op::Write, topic_ref(topic))
    }
}

/// Refers to a topic by id if possible, because an id never reaches a later topic of the same name.
fn topic_ref(topic: &TopicData) -> TopicRef<'_> {
    match topic.id {
        Some(id) => TopicRef::Id(TopicId(id)),
        None => TopicRef::Name(&topic.name),
    }
}

/// The producer of a transactional batch.
fn producer_of(data: &PartitionData) -> Option<Producer> {
    let header = BatchHeader::parse(data.records.as_ref()?).ok()?;
    header.attributes.is_transactional().then_some(Producer {
        id: header.producer_id,
        epoch: header.producer_epoch,
    })
}

/// The producer of the request's first transactional batch.
fn transactional_producer(request: &ProduceRequest) -> Option<Producer> {
    let mut partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.find_map(producer_of)
}

/// Verifies the partitions of the transactional batches that the caller may write. An error rejects
/// the whole request.
async fn verify(
    call: &Call<'_>,
    request: &ProduceRequest,
    producer: Producer,
    acks: Result<Acks, ErrorCode>,
) -> Result<Option<Verified>, ErrorCode> {
    let id = request
        .transactional_id
        .as_ref()
        .ok_or(ErrorCode::TransactionalIdAuthorizationFailed)?;
    call.authorize(Resource::TransactionalId(id))?;
    if acks.is_err() {
        return Ok(None);
    }

    let mut targets = Vec::new();
    for topic in &request.topics {
        if !is_unknown_id(topic) && call.allows(Operation::Write, Resource::Topic(&topic.name)) {
            let partitions = topic
                .partitions
                .iter()
                .filter(|data| producer_of(data).is_some());
            let name = topic_ref(topic);
            targets.extend(partitions.map(|data| (name, PartitionIndex(data.index))));
        }
    }

    let transaction = TransactionRef {
        id,
        producer,
        adds: call.version >= ADDS_FROM,
    };
    let verified = call.broker().verify_transaction(transaction, &targets);
    Ok(Some(verified.await))
}

/// Validates and enqueues one batch. `admitted` is an error if the whole topic is rejected.
async fn append(
    call: &Call<'_>,
    mut data: PartitionData,
    frame_bytes: usize,
    admitted: Result<(Permit<op::Write, TopicRef<'_>>, Acks), ErrorCode>,
    verified: Option<&Verified>,
) -> EnqueuedBatch {
    let index = data.index;
    let batch = data.take_batch(frame_bytes).unwrap_or_default();
    let bytes = batch.len();
    charge_work(bytes).await;

    let header = check_framing(call.version, &batch);
    let records = header.as_ref().map_or(0, |header| header.record_count);
    let ticket = match (admitted, header) {
        (Err(code), _) => Err(code.into()),
        (_, Err(error)) => Err(error),
        (Ok((topic, acks)), Ok(header)) => {
            let broker = call.broker();
            let index = PartitionIndex(index);
            // An idempotent producer needs no fence, because sequence numbers keep the order.
            match call.origin {
                Some(origin) if !header.has_producer() => {
                    let relayed =
                        broker.produce_relayed(origin, call.caller, topic, index, batch, acks);
                    Box::pin(relayed).await
                }
                _ => broker.produce(verified, topic, index, batch, acks).await,
            }
        }
    };
    EnqueuedBatch {
        index,
        bytes,
        records,
        ticket,
    }
}

/// Runs Kafka's checks before the partition is looked up: the records must be exactly one batch,
/// which the request's version allows.
fn check_framing(version: i16, batch: &[u8]) -> Result<BatchHeader, ProduceError> {
    let header = BatchHeader::parse(batch).map_err(|error| {
        let code = match error {
            BatchError::Truncated { .. } | BatchError::Magic(0 | 1) => ErrorCode::InvalidRecord,
            _ => ErrorCode::CorruptMessage,
        };
        ProduceError::with_message(code, error.to_string())
    })?;
    let (code, why) = if header.size_bytes() != batch.len() {
        (
            ErrorCode::InvalidRecord,
            "the records of a partition must be exactly one batch",
        )
    } else if version < ZSTD_FROM && header.attributes.codec() == Ok(Codec::Zstd) {
        (
            ErrorCode::UnsupportedCompressionType,
            "zstd needs Produce version 7 or later",
        )
    } else {
        return Ok(header);
    };
    Err(ProduceError::with_message(code, why))
}

/// The reason why the wait for batches ended early.
#[derive(Clone, Copy)]
enum GiveUpReason {
    Timeout,
    CutOff,
}

/// Waits for the request's timeout. The wait for other replicas ends sooner if this node has lost
/// the controller, because another node probably leads by then. The connection is then closed after
/// the response, so that the client does not ask this node for the leader again.
async fn give_up(
    context: &Context,
    began: Duration,
    timeout: Duration,
    drain: Option<tokio_util::sync::CancellationToken>,
) -> GiveUpReason {
    let session_timeout = Duration::from_millis(context.config.cluster.session_timeout_ms);
    let mut pause = match drain {
        // The pause counts from the request's arrival. Otherwise pipelined requests would each wait
        // that long in turn.
        Some(_) => (began + session_timeout).saturating_sub(context.env.now()),
        None => timeout,
    };

    let mut left = timeout;
    loop {
        pause = pause.min(left);
        context.env.sleep(pause).await;
        left -= pause;
        if left.is_zero() {
            return GiveUpReason::Timeout;
        }

        if let Some(drain) = &drain
            && (context.broker.has_lost_controller() || context.broker.is_isolated())
        {
            drain.cancel();
            return GiveUpReason::CutOff;
        }
        pause = CUT_OFF_CHECK_INTERVAL;
    }
}

// === impl PendingProduce ===

impl PendingProduce {
    /// Returns the pending answer, which completes when the batches are acknowledged.
    pub(crate) fn into_served(mut self, throttle_time_ms: i32) -> Served {
        self.throttle_time_ms = throttle_time_ms;
        Served {
            answer: Answer::Pending(Box::pin(self.finish())),
            lease: None,
        }
    }

    async fn finish(mut self) -> Outcome {
        let context = self.context.clone();
        let drain = self.drain.take();
        let mut late = std::pin::pin!(give_up(&context, self.began, self.timeout, drain));
        let mut given_up = None;

        let mut responses = Vec::with_capacity(self.topics.len());
        for (topic, partitions) in std::mem::take(&mut self.topics) {
            let mut answers = Vec::with_capacity(partitions.len());
            for begun in partitions {
                let EnqueuedBatch {
                    index,
                    bytes,
                    records,
                    ticket,
                } = begun;
                let result = match ticket {
                    Ok(mut ticket) => {
                        // After the timeout, a batch that is already done still counts as a
                        // success.
                        let expiry = async {
                            match given_up {
                                Some(why) => why,
                                None => (&mut late).await,
                            }
                        };
                        tokio::select! {
                            biased;
                            result = &mut ticket => result,
                            why = expiry => Err(match *given_up.insert(why) {
                                GiveUpReason::Timeout => ticket.timed_out().into(),
                                GiveUpReason::CutOff => ProduceError::with_message(
                                    ErrorCode::NotLeaderOrFollower,
                                    "this broker has lost contact with the cluster",
                                ),
                            }),
                        }
                    }
                    Err(error) => Err(error),
                };

                if result.is_ok() {
                    self.count(bytes, records);
                }
                answers.push(self.partition(&topic, index, result));
            }

            let response = TopicProduceResponse::default()
                .with_name(TopicName(topic.name))
                .with_topic_id(topic.id.unwrap_or_default())
                .with_partition_responses(answers);
            responses.push(response);
        }
        self.outcome(responses)
    }

    fn count(&self, bytes: usize, records: i32) {
        let metrics = &self.context.metrics;
        metrics.produced_bytes.inc_by(bytes as u64);
        metrics
            .produced_records
            .inc_by(u64::try_from(records).unwrap_or(0));
    }

    /// Counts and logs a rejection. With acks=0, the rejection is logged when the connection ends.
    fn report(&mut self, partition: String, error: &ProduceError) {
        self.context.metrics.error(self.api, error.code);
        let cause = error.message.as_deref().unwrap_or(error.code.text());
        if self.acks == Acks::None {
            let cause = cause.to_owned();
            self.end
                .get_or_insert(End::Unacknowledged { partition, cause });
            return;
        }
        let rejection = Rejection {
            code: error.code,
            resource: Some(&partition),
            cause,
        };
        self.errors.log(&self.caller, &APIS[self.api], rejection);
    }

    fn partition(
        &mut self,
        topic: &TopicData,
        index: i32,
        result: Result<Produced, ProduceError>,
    ) -> PartitionProduceResponse {
        let response = PartitionProduceResponse::default().with_index(index);
        match result {
            Ok(produced) => response
                .with_base_offset(produced.base_offset.0)
                .with_log_append_time_ms(produced.log_append_time.0)
                .with_log_start_offset(produced.log_start.0),
            Err(error) => {
                let partition = match topic.id {
                    Some(id) if is_unknown_id(topic) => format!("{id}-{index}"),
                    _ => format!("{}-{index}", topic.name),
                };
                self.report(partition, &error);

                let record_errors = error.record_errors.into_iter().map(|(index, message)| {
                    BatchIndexAndErrorMessage::default()
                        .with_batch_index(index)
                        .with_batch_index_error_message(Some(super::message(message)))
                });
                let leader = if self.version >= HINTS_FROM {
                    self.hints.leader(
                        &self.context.broker,
                        &topic_ref(topic),
                        index,
                        error.code.code(),
                    )
                } else {
                    None
                };
                let leader = leader.map(|leader| {
                    LeaderIdAndEpoch::default()
                        .with_leader_id(BrokerId(leader.id))
                        .with_leader_epoch(leader.epoch)
                });

                response
                    .with_current_leader(leader.unwrap_or_default())
                    .with_error_code(error.code.code())
                    .with_base_offset(-1)
                    .with_log_append_time_ms(-1)
                    .with_log_start_offset(error.log_start.0)
                    .with_record_errors(record_errors.collect())
                    .with_error_message(error.message.map(message))
            }
        }
    }

    fn outcome(self, responses: Vec<TopicProduceResponse>) -> Outcome {
        match self.acks {
            Acks::None => return self.end.map_or(Outcome::Silent, Outcome::Close),
            Acks::All => {
                let elapsed = self.context.env.now().saturating_sub(self.began);
                self.context
                    .metrics
                    .produce_durable
                    .observe(elapsed.as_secs_f64());
            }
            Acks::Leader => {}
        }
        let nodes = self.hints.into_nodes().into_iter().map(|node| {
            NodeEndpoint::default()
                .with_node_id(BrokerId(node.id))
                .with_host(text(node.host))
                .with_port(node.port)
        });
        let response = ProduceResponse::default()
            .with_responses(responses)
            .with_throttle_time_ms(self.throttle_time_ms)
            .with_node_endpoints(nodes.collect());
        match super::encode(self.version, self.correlation, &response) {
            Ok(chain) => Outcome::Send(chain),
            Err(end) => Outcome::Close(end),
        }
    }
}
