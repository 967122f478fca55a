//! Serves Produce: validates a batch and appends the batch to a partition's log.

mod compression;
mod framing;
mod producer_ids;
mod record_errors;
mod rejections;
mod transactional;

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use mainstem_config::TopicConfig;
use mainstem_env::BoxFuture;
use mainstem_log::{Ack, Append, AppendError, AppendTicket, Partition};
use mainstem_metadata::Topic;
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchError, BatchHeader, LeaderEpoch, Offset, PartitionId, PartitionIndex,
    RecordsSummary, TimestampMs, TimestampType, stamp_max_timestamp, validate, validate_records,
};

use crate::{
    TopicRef,
    cluster::brokers::live_brokers,
    coordinator::code_of,
    error_code::ErrorCode,
    fairness::{CpuJobQueue, TURN_BYTES, charge_work},
    node::LocalNode,
    partition::leading::leads_since,
    rights::{Permit, op},
    schemas::SchemaCache,
};
use framing::Framer;
pub use framing::Framing;
use producer_ids::ProducerIds;
pub use record_errors::RECORD_ERRORS_MAX;
use record_errors::RecordRules;
use rejections::{Rejections, SequencedBatch};
use tokio::sync::Mutex;

use super::Partitions;
pub use transactional::Verified;

/// The maximum decompressed size of the records of a batch that is validated on the connection's
/// own task.
const INLINE_BYTES_MAX: usize = TURN_BYTES;

/// Validates and appends the batches of Kafka producers, and assigns producer ids.
pub struct ProducePath {
    node: Arc<LocalNode>,
    partitions: Arc<Partitions>,
    /// The producer ids that this node may assign.
    producer_ids: Mutex<ProducerIds>,
    /// The rejected batches that idempotent producers must send again.
    rejections: Rejections,
    /// Validates the batches that are too large for a connection's task.
    validation: CpuJobQueue,
    /// Recompresses batches with the topic's codec.
    recompression: CpuJobQueue,
    framer: Arc<Framer>,
}

/// The point at which a produce is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// The producer does not wait (acks=0).
    None,
    /// The leader has written the batch (acks=1).
    Leader,
    /// The batch is as durable as the topic's configs require (acks=all).
    All,
}

/// The rejection of a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}")]
pub struct ProduceError {
    pub code: ErrorCode,
    /// A human-readable explanation.
    pub message: Option<String>,
    /// The index in the batch and the reason for each invalid record (KIP-467).
    pub record_errors: Vec<(i32, &'static str)>,
    /// The first offset that the partition still has, or -1.
    pub log_start: Offset,
}

/// The position of an appended batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Produced {
    /// The offset of the first record.
    pub base_offset: Offset,
    /// The broker's time if the topic uses `LogAppendTime`, and otherwise [`TimestampMs::NONE`].
    pub log_append_time: TimestampMs,
    /// The first offset that the partition still has.
    pub log_start: Offset,
}

/// A future that completes when a batch is as durable as the producer has requested. The batch's
/// position in the partition's order is already fixed.
pub struct ProduceTicket {
    ticket: AppendTicket,
    produce_path: Arc<ProducePath>,
    partition: PartitionId,
    /// The leader epoch of the segment that took the batch.
    epoch: LeaderEpoch,
    /// Whether other replicas must have the batch before the acknowledgement.
    replicated: bool,
    /// The rejection of an earlier batch of the same producer that has not been sent again yet.
    earlier_rejection: Option<ErrorCode>,
    /// A final rejection, while this node confirms that it is still the leader.
    rejection: Option<BoxFuture<'static, ProduceError>>,
}

// === impl ProduceError ===

impl ProduceError {
    /// Creates a rejection of the whole batch.
    pub fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            message: Some(message.into()),
            ..code.into()
        }
    }

    /// Kafka reports the log start offset with the rejections of records and sequences (KIP-360).
    fn with_log_start(mut self, produce_path: &ProducePath, id: PartitionId) -> Self {
        if matches!(
            self.code,
            ErrorCode::InvalidRecord
                | ErrorCode::InvalidTimestamp
                | ErrorCode::OutOfOrderSequenceNumber
                | ErrorCode::UnknownProducerId
                | ErrorCode::InvalidProducerEpoch
                | ErrorCode::InvalidTxnState
        ) && let Ok(partition) = produce_path.partitions.partition(id)
        {
            self.log_start = partition.ends().log_start;
        }
        self
    }
}

impl From<ErrorCode> for ProduceError {
    fn from(code: ErrorCode) -> Self {
        Self {
            code,
            message: None,
            record_errors: Vec::new(),
            log_start: Offset(-1),
        }
    }
}

impl From<BatchError> for ProduceError {
    fn from(error: BatchError) -> Self {
        let code = match error {
            BatchError::Codec(_) => ErrorCode::UnsupportedCompressionType,
            // Not CORRUPT_MESSAGE, which clients send again as it is.
            BatchError::Record(_)
            | BatchError::Count { .. }
            | BatchError::Magic(_)
            | BatchError::Decompress(_)
            | BatchError::TooLarge { .. } => ErrorCode::InvalidRecord,
            _ => ErrorCode::CorruptMessage,
        };
        Self::with_message(code, error.to_string())
    }
}

// === impl ProduceTicket ===

impl ProduceTicket {
    /// Whether the batch waits for other replicas. If so, the client's own timeout applies.
    pub fn is_replicated(&self) -> bool {
        self.replicated
    }

    /// Returns the error code for a batch that has not become durable in time. The batch may still
    /// become durable, so a producer that retries must be idempotent or accept duplicates.
    pub fn timed_out(&self) -> ErrorCode {
        let (in_sync, needed) = self.produce_path.partitions.in_sync(self.partition);
        if self.replicated && in_sync < needed {
            ErrorCode::NotEnoughReplicasAfterAppend
        } else {
            ErrorCode::RequestTimedOut
        }
    }

    /// Converts the log's rejection for the producer. A final rejection by a replicated partition
    /// is pending until this node has confirmed that it still leads.
    fn reject(&mut self, error: AppendError, context: &mut Context<'_>) -> Poll<ProduceError> {
        let name = self.produce_path.node.partition_name(self.partition);
        let message = format!("partition {name}: {error}");
        let error = ProduceError::with_message(code_of(&error), message)
            .with_log_start(&self.produce_path, self.partition);

        if error.code == ErrorCode::OutOfOrderSequenceNumber
            && let Some(code) = self.earlier_rejection
        {
            // This broker has caused the gap in the sequence. After an out-of-order error,
            // librdkafka would begin a new epoch, in which resent batches are not recognised as
            // duplicates.
            return Poll::Ready(code.into());
        }
        if error.code.is_retriable()
            || self.produce_path.partitions.replica_count(self.partition) <= 1
        {
            return Poll::Ready(error);
        }

        let produce_path = self.produce_path.clone();
        let id = self.partition;
        let epoch = self.epoch;
        let mut rejection: BoxFuture<'_, _> =
            Box::pin(async move { produce_path.confirmed(error, id, epoch).await });
        let polled = rejection.as_mut().poll(context);
        self.rejection = Some(rejection);
        polled
    }
}

impl std::fmt::Debug for ProduceTicket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProduceTicket")
            .field("ticket", &self.ticket)
            .field("partition", &self.partition)
            .field("replicated", &self.replicated)
            .finish_non_exhaustive()
    }
}

impl Future for ProduceTicket {
    type Output = Result<Produced, ProduceError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(rejection) = &mut self.rejection {
            return rejection.as_mut().poll(context).map(Err);
        }

        let appended = match ready!(Pin::new(&mut self.ticket).poll(context)) {
            Ok(appended) => appended,
            Err(error) => return self.reject(error, context).map(Err),
        };
        if appended.base_offset < Offset::ZERO {
            // The producer treats this code as a success with an unknown offset.
            return Poll::Ready(Err(ErrorCode::DuplicateSequenceNumber.into()));
        }

        Poll::Ready(Ok(Produced {
            base_offset: appended.base_offset,
            log_append_time: appended.log_append_time.unwrap_or(TimestampMs::NONE),
            log_start: appended.log_start,
        }))
    }
}

// === impl ProducePath ===

impl ProducePath {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        partitions: Arc<Partitions>,
        schemas: Arc<SchemaCache>,
    ) -> Result<Self, prometheus::Error> {
        Ok(Self {
            framer: Arc::new(Framer::new(node.clone(), schemas)?),
            node,
            partitions,
            producer_ids: Mutex::default(),
            rejections: Rejections::default(),
            validation: CpuJobQueue::new("validate"),
            recompression: CpuJobQueue::new("recompress"),
        })
    }

    /// Appends one batch. The call only waits for room in the log's queue. When the call returns,
    /// the batch's position in the partition's order is fixed, and the ticket reports the outcome.
    ///
    /// `batch` must not share memory with a much larger frame for long, because the log's tail
    /// cache keeps appended batches.
    ///
    /// A transactional batch needs `verified`.
    pub async fn produce(
        self: &Arc<Self>,
        verified: Option<&Verified>,
        topic: Permit<op::Write, TopicRef<'_>>,
        index: PartitionIndex,
        batch: Bytes,
        acks: Acks,
    ) -> Result<ProduceTicket, ProduceError> {
        let topic = self.partitions.topic_to_produce(topic.get(), index).await?;
        if topic.is_brokers_own() {
            let message = format!("cannot produce to internal topic '{}'", topic.name);
            return Err(ProduceError::with_message(
                ErrorCode::InvalidTopicException,
                message,
            ));
        }

        let id = PartitionId {
            topic: topic.id,
            index,
        };
        let sequenced = SequencedBatch::of(id, &batch);
        let enqueued = self
            .enqueue(&topic, id, sequenced, batch, acks, verified)
            .await;

        if let Some(sequenced) = sequenced {
            let code = enqueued.as_ref().err().map(|error| error.code);
            let rejected = code.filter(|code| code.is_retriable());
            let now = self.node.env.now();
            self.rejections.note(sequenced, rejected, now);
        }

        enqueued.map_err(|error| match error.code {
            // This rejection comes from the coordinator and not from the log, so no log start is
            // added.
            ErrorCode::InvalidProducerEpoch => error,
            _ => error.with_log_start(self, id),
        })
    }

    /// Validates a batch, converts it to the form that the topic stores, and enqueues it on the log.
    async fn enqueue(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
        sequenced: Option<SequencedBatch>,
        batch: Bytes,
        acks: Acks,
        verified: Option<&Verified>,
    ) -> Result<ProduceTicket, ProduceError> {
        self.node.env.clocks_compared().await;
        let partition = self.partitions.partition_to_produce(id).await?;
        let config = self.partitions.topic_config(topic);
        if config.message_timestamp_type == TimestampType::LogAppendTime
            && self.node.commits_alone(id)
        {
            Box::pin(self.node.reveal_pauses()).await;
        }

        let (batch, summary) = match self.checked_batch(batch, &config).await {
            Err(error) if error.code == ErrorCode::InvalidTimestamp => {
                return Err(self.reject_timestamp(error, id, &partition).await);
            }
            checked => checked?,
        };

        let mut batch = self.recompressed(batch, &config).await?;
        let framing = self.framing(topic.id);
        if framing.is_some() || summary.may_have_frame_mark {
            batch = Box::pin(self.remarked(&batch, framing)).await?;
        }

        // A rejected batch that has not been sent again leaves a gap in its producer's sequence.
        // The log finds that gap only if it has the producer's state.
        let earlier_rejection = sequenced.and_then(|sequenced| self.rejections.before(sequenced));
        if let Some((sequenced, code)) = sequenced.zip(earlier_rejection)
            && !partition.knows_producer(sequenced.producer())
        {
            return Err(code.into());
        }

        if acks == Acks::All {
            self.check_in_sync(id, &config)?;
        }

        let append = append_of(batch, acks, id, verified, earlier_rejection)?;
        let ticket = partition
            .append(append)
            .await
            .map_err(|error| ProduceError::with_message(code_of(&error), error.to_string()))?;

        Ok(ProduceTicket {
            ticket,
            epoch: partition.epoch(),
            earlier_rejection,
            rejection: None,
            replicated: acks == Acks::All && self.partitions.replica_count(id) > 1,
            produce_path: self.clone(),
            partition: id,
        })
    }

    /// Returns the rejection of a batch with an invalid timestamp. A leader whose machine was paused
    /// has an old time, and its producer must try again.
    async fn reject_timestamp(
        &self,
        error: ProduceError,
        id: PartitionId,
        partition: &Partition,
    ) -> ProduceError {
        let missed_before = self.node.missed_time();
        Box::pin(self.node.reveal_pauses()).await;
        if self.node.has_missed_time_since(missed_before) {
            return ErrorCode::NotLeaderOrFollower.into();
        }

        if self.partitions.replica_count(id) == 1 {
            return error;
        }
        Box::pin(self.confirmed(error, id, partition.epoch())).await
    }

    /// Confirms a final rejection by the log of a partition that this node led in `epoch`. Returns
    /// NOT_LEADER_OR_FOLLOWER instead unless this node still leads. An isolated leader does not
    /// notice a new leader at once, and its stale producer state would reject batches that follow
    /// the new leader's records.
    async fn confirmed(
        &self,
        error: ProduceError,
        id: PartitionId,
        epoch: LeaderEpoch,
    ) -> ProduceError {
        let is_known = self.node.metadata.barrier().await.is_ok();
        let image = self.node.image();
        let still_leads = is_known
            && image
                .partition(id)
                .is_some_and(|record| leads_since(record, self.node.me(), epoch));
        if still_leads {
            error
        } else {
            ErrorCode::NotLeaderOrFollower.into()
        }
    }

    /// Rejects a batch before the append if too few replicas are in sync to acknowledge the batch.
    fn check_in_sync(&self, id: PartitionId, config: &TopicConfig) -> Result<(), ErrorCode> {
        let (in_sync, needed) = self.partitions.in_sync(id);
        if in_sync < needed || self.lacks_brokers(id, needed, config) {
            Err(ErrorCode::NotEnoughReplicas)
        } else {
            Ok(())
        }
    }

    /// Whether the topic requires more in-sync replicas than the open segment was placed on, and
    /// too few brokers are live for a new segment. With enough brokers, the next segment begins
    /// soon, and the open segment accepts batches until then.
    fn lacks_brokers(&self, id: PartitionId, needed: usize, config: &TopicConfig) -> bool {
        let count = |number: i32| usize::try_from(number).unwrap_or(1);
        // The segment nearly always has the configured minimum.
        if count(config.min_insync_replicas) <= needed {
            return false;
        }
        let image = self.node.image();
        let topic = image.topic_by_id(id.topic);
        let wanted = topic.map_or(1, |topic| {
            count(topic.min_insync(&image.broker_configs).into())
        });
        wanted > needed && live_brokers(&image).count() < wanted
    }

    /// Validates a batch in Kafka's order: size, format and checksum, attributes that a producer
    /// must not set, every record, timestamps, and keys. Compressed records are checked too,
    /// because records that consumers cannot read must not enter the log.
    ///
    /// Returns the batch unchanged, except that a wrong max timestamp is corrected, because
    /// look-ups and retention rely on that field.
    pub async fn checked_batch(
        &self,
        batch: Bytes,
        config: &TopicConfig,
    ) -> Result<(Bytes, RecordsSummary), ProduceError> {
        compression::check_size(&batch, config)?;
        let header = validate(&batch)?;
        check_marks(&header)?;

        let summary = self.read_records(&batch, validate_records).await;
        // The connection has already been charged for the bytes that it has sent.
        let body_bytes = summary
            .as_ref()
            .map_or(INLINE_BYTES_MAX, |summary| summary.body_bytes);
        charge_work(body_bytes.saturating_sub(batch.len())).await;
        let summary = summary?;

        let rules = RecordRules::of(config, self.node.env.wall_ms());
        if !rules.are_met(&summary) {
            let blame = move |batch: &[u8], limit| rules.blame(batch, limit);
            if let Some(error) = self.read_records(&batch, blame).await? {
                return Err(error);
            }
        }

        if config.message_timestamp_type == TimestampType::LogAppendTime {
            return Ok((batch, summary));
        }
        if summary.max_timestamp == header.max_timestamp {
            return Ok((batch, summary));
        }

        let mut corrected = BytesMut::from(&batch[..]);
        stamp_max_timestamp(&mut corrected, summary.max_timestamp);
        Ok((corrected.freeze(), summary))
    }

    /// Runs `walk` over all records. Records of more than [`INLINE_BYTES_MAX`] bytes are walked off
    /// the async workers, because a few compressed KiB can hold a hundred MiB.
    async fn read_records<T: Send + 'static>(
        &self,
        batch: &Bytes,
        walk: impl Fn(&[u8], usize) -> Result<T, BatchError> + Send + 'static,
    ) -> Result<T, ProduceError> {
        if batch.len() <= BATCH_HEADER_BYTES + INLINE_BYTES_MAX {
            match walk(batch, INLINE_BYTES_MAX) {
                Err(BatchError::TooLarge { .. }) => {}
                found => return Ok(found?),
            }
        }
        let limit = self.node.config.storage.decompressed_batch_bytes_max;
        let batch = batch.clone();
        let work = move || walk(&batch, limit);
        let found = self.validation.run(&self.node.env, work).await;
        Ok(found.ok_or(ErrorCode::NotLeaderOrFollower)??)
    }
}

/// Returns the log's append for a validated batch. A transactional batch needs `verified`.
fn append_of(
    batch: Bytes,
    acks: Acks,
    id: PartitionId,
    verified: Option<&Verified>,
    earlier_rejection: Option<ErrorCode>,
) -> Result<Append, ProduceError> {
    let ack = match acks {
        Acks::None => Ack::None,
        Acks::Leader => Ack::Written,
        Acks::All => Ack::Durable,
    };
    let header = BatchHeader::parse(&batch)?;
    if !header.attributes.is_transactional() {
        return Ok(Append::Batch { batch, ack });
    }

    let verified = verified.ok_or(ErrorCode::TransactionalIdAuthorizationFailed)?;
    let guard = verified.guard(id, &header)?;
    // The rejected batch may reuse the sequences of an aborted transaction. The log would then
    // accept this batch, and librdkafka would take that for the success of both.
    if let Some(code) = earlier_rejection
        && guard.is_some_and(|guard| !guard.is_open())
    {
        return Err(code.into());
    }

    Ok(Append::TransactionalBatch { batch, guard, ack })
}

/// Rejects a batch with header fields that only the broker may set, or with inconsistent producer
/// fields.
fn check_marks(header: &BatchHeader) -> Result<(), ProduceError> {
    let attributes = header.attributes;
    let reason = if header.base_offset != Offset::ZERO {
        "the base offset of a produced batch must be 0"
    } else if attributes.is_mqtt() {
        "batch attribute bit 14 is reserved for the broker"
    } else if attributes.is_control() {
        "clients are not allowed to write control batches"
    } else if attributes.is_transactional() && !header.has_producer() {
        "a transactional batch must have a producer id"
    } else if attributes.has_delete_horizon() {
        "clients are not allowed to set the delete horizon"
    } else if attributes.timestamp_type() == TimestampType::LogAppendTime {
        "clients are not allowed to set the timestamp type to LogAppendTime"
    } else if header.has_producer() && header.base_sequence.0 < 0 {
        "a batch with a producer id must have a non-negative sequence number"
    } else {
        return Ok(());
    };
    Err(ProduceError::with_message(ErrorCode::InvalidRecord, reason))
}

#[cfg(test)]
mod tests;
