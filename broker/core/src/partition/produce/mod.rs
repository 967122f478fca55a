//! Produce: what a batch must be to enter a partition's log.

mod compression;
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
use mainstem_log::{Ack, Append, AppendTicket};
use mainstem_metadata::Topic;
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchError, BatchHeader, LeaderEpoch, Offset, PartitionId, PartitionIndex,
    TimestampMs, TimestampType, stamp_max_timestamp, validate, validate_records,
};

use crate::{
    Core, TopicRef,
    cluster::brokers::live_brokers,
    coordinator::code_of,
    core::leads_since,
    error_code::ErrorCode,
    fairness::{TURN_BYTES, charge_work},
    rights::{Permit, op},
};
pub use record_errors::RECORD_ERRORS_MAX;
use record_errors::RecordRules;
pub(crate) use rejections::Rejections;
use rejections::Turn;
pub use transactional::Verified;

/// Up to how many bytes of records, decompressed, a batch is checked on the connection's own task.
const INLINE_BYTES_MAX: usize = TURN_BYTES;

/// When a produce counts as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acks {
    /// Nobody waits (acks=0).
    None,
    /// Written by the leader (acks=1).
    Leader,
    /// As durable as the topic says (acks=all).
    All,
}

/// Why a batch was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}")]
pub struct ProduceError {
    /// Kafka's code.
    pub code: ErrorCode,
    /// For people.
    pub message: Option<String>,
    /// Index in the batch and reason, where single records are at fault (KIP-467).
    pub record_errors: Vec<(i32, &'static str)>,
    /// The first offset that the partition still has, or -1.
    pub log_start: Offset,
}

/// Where a batch landed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Produced {
    /// Offset of the first record.
    pub base_offset: Offset,
    /// The broker's time if the topic asks for it, else none.
    pub log_append_time: TimestampMs,
    /// The first offset that the partition still has.
    pub log_start: Offset,
}

/// Completes when the batch is as safe as asked. The place in the order is taken already.
pub struct ProduceTicket {
    ticket: AppendTicket,
    core: Arc<Core>,
    partition: PartitionId,
    /// Of the segment that it went to.
    epoch: LeaderEpoch,
    /// Whether other replicas must have it first.
    replicated: bool,
    /// What an earlier batch of its producer was refused with that has not come again yet.
    earlier: Option<ErrorCode>,
    /// A final rejection, while it is made sure that it is this node's to give.
    rejection: Option<BoxFuture<'static, ProduceError>>,
}

// === impl ProduceError ===

impl ProduceError {
    /// A rejection of the whole batch.
    pub fn with_message(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            message: Some(message.into()),
            ..code.into()
        }
    }

    /// Kafka reports the log start offset with the rejections of records and sequences (KIP-360).
    fn with_log_start(mut self, core: &Core, id: PartitionId) -> Self {
        if matches!(
            self.code,
            ErrorCode::InvalidRecord
                | ErrorCode::InvalidTimestamp
                | ErrorCode::OutOfOrderSequenceNumber
                | ErrorCode::InvalidProducerEpoch
                | ErrorCode::InvalidTxnState
        ) && let Ok(partition) = core.partition(id)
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
    /// Whether the batch waits for other replicas: then the client's own time limit holds.
    pub fn is_replicated(&self) -> bool {
        self.replicated
    }

    /// What it is called that the batch is not as safe as asked in time. It may be one day: whoever
    /// sends it again must be an idempotent producer, or live with duplicates.
    pub fn timed_out(&self) -> ErrorCode {
        let (in_sync, needed) = self.core.in_sync(self.partition);
        match self.replicated && in_sync < needed {
            true => ErrorCode::NotEnoughReplicasAfterAppend,
            false => ErrorCode::RequestTimedOut,
        }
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
            Err(error) => {
                let name = self.core.partition_name(self.partition);
                let message = format!("partition {name}: {error}");
                let error = ProduceError::with_message(code_of(&error), message)
                    .with_log_start(&self.core, self.partition);
                if error.code == ErrorCode::OutOfOrderSequenceNumber
                    && let Some(code) = self.earlier
                {
                    // The gap is of our making. Told of it, librdkafka begins a new epoch, in which
                    // what it sends again is not known as a repeat.
                    return Poll::Ready(Err(code.into()));
                }
                if error.code.is_retriable() || self.core.replica_count(self.partition) <= 1 {
                    return Poll::Ready(Err(error));
                }
                let (core, id, epoch) = (self.core.clone(), self.partition, self.epoch);
                let mut rejection: BoxFuture<'_, _> =
                    Box::pin(async move { core.confirmed(error, id, epoch).await });
                let polled = rejection.as_mut().poll(context).map(Err);
                self.rejection = Some(rejection);
                return polled;
            }
        };
        if appended.base_offset < Offset::ZERO {
            // The producer takes it as a success of which no offset is known.
            return Poll::Ready(Err(ErrorCode::DuplicateSequenceNumber.into()));
        }
        Poll::Ready(Ok(Produced {
            base_offset: appended.base_offset,
            log_append_time: appended.log_append_time.unwrap_or(TimestampMs::NONE),
            log_start: appended.log_start,
        }))
    }
}

// === impl Core ===

impl Core {
    /// Appends one batch. The returned future only waits for room; when it is done, the batch has
    /// its place in the partition's order and the ticket tells the rest.
    ///
    /// `batch` must not share its memory with a much larger frame for long: the log's tail cache
    /// keeps what it appends.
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
        let topic = self.topic_to_produce(topic.get(), index).await?;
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
        let turn = Turn::of(id, &batch);
        let enqueued = self
            .enqueue(&topic, id, (turn, batch), acks, verified)
            .await;
        if let Some(turn) = turn {
            let code = enqueued.as_ref().err().map(|error| error.code);
            let rejected = code.filter(|code| code.is_retriable());
            let now = self.env.now();
            self.rejections.note(turn, rejected, now);
        }
        enqueued.map_err(|error| match error.code {
            // The coordinator's rejection, not the log's.
            ErrorCode::InvalidProducerEpoch => error,
            _ => error.with_log_start(self, id),
        })
    }

    async fn enqueue(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
        (turn, batch): (Option<Turn>, Bytes),
        acks: Acks,
        verified: Option<&Verified>,
    ) -> Result<ProduceTicket, ProduceError> {
        let partition = self.partition_to_produce(id).await?;
        let config = self.topic_config(topic);
        let batch = self.checked_batch(batch, &config).await?;
        let batch = self.recompressed(batch, &config).await?;
        let earlier = turn.and_then(|turn| self.rejections.before(turn));
        if let Some((turn, code)) = turn.zip(earlier)
            && !partition.knows_producer(turn.producer())
        {
            return Err(code.into());
        }
        if acks == Acks::All {
            self.check_in_sync(id, &config)?;
        }
        let ack = match acks {
            Acks::None => Ack::None,
            Acks::Leader => Ack::Written,
            Acks::All => Ack::Durable,
        };
        let header = BatchHeader::parse(&batch)?;
        let append = match header.attributes.is_transactional() {
            true => {
                let verified = verified.ok_or(ErrorCode::TransactionalIdAuthorizationFailed)?;
                let guard = verified.guard(id, &header)?;
                Append::TransactionalBatch { batch, guard, ack }
            }
            false => Append::Batch { batch, ack },
        };
        let appended = partition.append(append).await;
        let ticket = appended
            .map_err(|error| ProduceError::with_message(code_of(&error), error.to_string()))?;
        Ok(ProduceTicket {
            ticket,
            epoch: partition.epoch(),
            earlier,
            rejection: None,
            replicated: acks == Acks::All && self.replica_count(id) > 1,
            core: self.clone(),
            partition: id,
        })
    }

    /// A final refusal of the log of a partition that this node led in `epoch`. A leader that was cut off
    /// does not know at once that others lead: it would refuse, by what it remembers, what follows on their
    /// records.
    async fn confirmed(
        &self,
        error: ProduceError,
        id: PartitionId,
        epoch: LeaderEpoch,
    ) -> ProduceError {
        let is_known = self.metadata.barrier().await.is_ok();
        let image = self.image();
        let record = image.partition(id).filter(|_| is_known);
        match record.is_some_and(|record| leads_since(record, self.me(), epoch)) {
            true => error,
            false => ErrorCode::NotLeaderOrFollower.into(),
        }
    }

    /// Refuses what could not be acknowledged now, before it is appended.
    fn check_in_sync(&self, id: PartitionId, config: &TopicConfig) -> Result<(), ErrorCode> {
        let (in_sync, needed) = self.in_sync(id);
        match in_sync < needed || self.lacks_brokers(id, needed, config) {
            true => Err(ErrorCode::NotEnoughReplicas),
            false => Ok(()),
        }
    }

    /// Whether the topic asks for more in-sync replicas than its open segment was placed on, and there are no
    /// brokers for another one. Where there are, the next segment begins soon, and this one goes on until then.
    fn lacks_brokers(&self, id: PartitionId, needed: usize, config: &TopicConfig) -> bool {
        let count = |number: i32| usize::try_from(number).unwrap_or(1);
        // Nearly always the segment has what is configured.
        if count(config.min_insync_replicas) <= needed {
            return false;
        }
        let image = self.image();
        let topic = image.topic_by_id(id.topic);
        let wanted = topic.map_or(1, |topic| {
            count(topic.min_insync(&image.broker_configs).into())
        });
        wanted > needed && live_brokers(&image).count() < wanted
    }

    /// What Kafka checks of a batch, in its order: size, shape and checksum, marks that are not the
    /// producer's to set, every record (also compressed ones: what consumers could not read must
    /// not enter the log), timestamps, keys. Returns the batch as it was
    /// sent, but for a wrong max timestamp, which look-ups and retention rely on.
    pub async fn checked_batch(
        &self,
        batch: Bytes,
        config: &TopicConfig,
    ) -> Result<Bytes, ProduceError> {
        compression::check_size(&batch, config)?;
        let header = validate(&batch)?;
        check_marks(&header)?;
        let summary = self.read_records(&batch, validate_records).await;
        // The connection is charged for the bytes that it has sent.
        let body_bytes = summary
            .as_ref()
            .map_or(INLINE_BYTES_MAX, |it| it.body_bytes);
        charge_work(body_bytes.saturating_sub(batch.len())).await;
        let summary = summary?;
        let rules = RecordRules::of(config, self.env.wall_ms());
        if !rules.are_met(&summary) {
            let blame = move |batch: &[u8], limit| rules.blame(batch, limit);
            if let Some(error) = self.read_records(&batch, blame).await? {
                return Err(error);
            }
        }
        if config.message_timestamp_type == TimestampType::LogAppendTime {
            return Ok(batch);
        }
        if summary.max_timestamp == header.max_timestamp {
            return Ok(batch);
        }
        let mut corrected = BytesMut::from(&batch[..]);
        stamp_max_timestamp(&mut corrected, summary.max_timestamp);
        Ok(corrected.freeze())
    }

    /// Walks all records. More than [`INLINE_BYTES_MAX`] of them are walked off the async workers: a
    /// few KiB can hold a hundred MiB.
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
        let limit = self.config.storage.decompressed_batch_bytes_max;
        let batch = batch.clone();
        let work = move || walk(&batch, limit);
        let found = self.validation.run(&self.env, work).await;
        Ok(found.ok_or(ErrorCode::NotLeaderOrFollower)??)
    }
}

/// Marks that only the broker may set.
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
