//! Produces records for the admin API.
//!
//! Each batch goes to the partition's leader, which appends the batch like a Produce with
//! `acks=all`. A batch has no producer id, so a retry could create duplicates. A batch is therefore
//! retried only if the batch is known not to be stored.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mainstem_admin_types::{
    common::{Binary, Error},
    operator::{NewRecord, PRODUCE_RECORDS_MAX, Position, Produce, Produced},
};
use mainstem_broker_core::{
    Acks, Caller, ErrorCode, ProduceError, TopicRef, leader_of,
    query::fanout::{self, Failure},
    rights::{Rights, op},
};
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::Topic;
use mainstem_record::{
    BatchBuilder, BatchOptions, EncodedRecord, Offset, PartitionId, TimestampMs, partition_for_key,
};
use serde::{Deserialize, Serialize};

use super::{
    Operator, partitions_of,
    rpc::{Answer, Request, unexpected},
};

/// The maximum size of a batch of several records, unless `max.message.bytes` is lower.
const BATCH_BYTES: usize = 1 << 20;
/// The maximum size of a record, which must fit in a call between nodes as base64.
const RECORD_BYTES_MAX: usize = 11 << 20;
/// The maximum bytes of a topic name in a produce request. A longer name is rejected before errors
/// and audit events copy the name. No Kafka string is longer.
const NAME_BYTES_MAX: usize = 32 << 10;
/// The maximum overhead of a record's length, timestamp and offset in a batch.
const RECORD_FRAME_BYTES: usize = 16;
/// The number of partitions that are appended to concurrently.
const CONCURRENCY: usize = 16;
/// The time for which the admin API retries appending a produced batch that is known not to be
/// stored.
const RETRY_WAIT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A partition leader's response to a batch that the admin API produces.
#[derive(Serialize, Deserialize)]
pub(crate) enum Appended {
    At(Offset),
    /// The produced batch is not stored, for the given reason, which may be temporary, so the
    /// append can be retried.
    NotYet(String),
}

struct Batch {
    bytes: Bytes,
    /// The index of each of the batch's records in the operator's produce request.
    places: Vec<usize>,
}

/// The result of appending one partition's batches, up to the first failure.
#[derive(Default)]
struct PartitionAppends {
    stored: Vec<(usize, Position)>,
    error: Option<Error>,
}

fn text_of(error: &ProduceError) -> String {
    let of_record = error.record_errors.first().map(|(_, reason)| *reason);
    let text = of_record.or(error.message.as_deref());
    text.unwrap_or_else(|| error.code.text()).to_owned()
}

/// Encodes a record, and also returns the key. Returns `None` for invalid base64.
fn encode(record: NewRecord) -> Option<(EncodedRecord, Option<Vec<u8>>)> {
    let bytes =
        |field: Option<Binary>| field.map_or(Some(None), |binary| binary.into_bytes().map(Some));
    let key = bytes(record.key)?;
    let value = bytes(record.value)?;
    let decoded_headers = record
        .headers
        .into_iter()
        .map(|(name, value)| Some((name, bytes(value)?)))
        .collect::<Option<Vec<_>>>()?;

    let headers = decoded_headers
        .iter()
        .map(|(name, value)| (name.as_bytes(), value.as_deref()));
    let encoded = EncodedRecord::new(key.as_deref(), value.as_deref(), headers);
    Some((encoded, key))
}

fn batches(
    records: Vec<(usize, EncodedRecord)>,
    bytes_max: usize,
    timestamp: TimestampMs,
) -> Result<Vec<Batch>, Error> {
    let mut open: Vec<(BatchBuilder, Vec<usize>)> = Vec::new();
    for (place, record) in records {
        let bytes = record.size_bytes() + RECORD_FRAME_BYTES;
        let is_full = |(last, _): &(BatchBuilder, _)| last.size_bytes() + bytes > bytes_max;
        if open.last().is_none_or(is_full) {
            open.push((BatchBuilder::new(BatchOptions::default()), Vec::new()));
        }
        if let Some((builder, places)) = open.last_mut() {
            builder.push(0, timestamp, &record);
            places.push(place);
        }
    }

    let finished = open.into_iter().map(|(builder, places)| {
        let bytes = builder
            .finish()
            .map_err(|error| Error::Invalid(error.to_string()))?
            .freeze();
        Ok(Batch { bytes, places })
    });
    finished.collect()
}

impl Operator {
    /// Appends records, preserving the order within each partition, and returns when all records
    /// are committed.
    ///
    /// # Errors
    /// The text of [`Error::Unavailable`] says how many records are stored. After any other error,
    /// no record is stored.
    pub async fn produce(&self, caller: &Caller, request: Produce) -> Result<Produced, Error> {
        let count = request.records.len();
        if !(1..=PRODUCE_RECORDS_MAX).contains(&count) {
            let text = format!("a request has 1 to {PRODUCE_RECORDS_MAX} records");
            return Err(Error::Invalid(text));
        }

        let (topic, created) = self.topic_to_write(caller, &request.topic).await?;
        let plan = self.plan(&topic, request).await?;
        let appends = plan.into_iter().map(|(id, batches)| {
            let operator = self.clone();
            async move { operator.append_all(id, batches).await }
        });
        let appends = stream::iter(appends.collect::<Vec<_>>()).buffered(CONCURRENCY);

        let mut stored = Vec::new();
        let mut failure = None;
        for outcome in appends.collect::<Vec<_>>().await {
            stored.extend(outcome.stored);
            // An error that leaves records in doubt takes precedence.
            if !matches!(failure, Some(Error::Unavailable(_))) {
                failure = outcome.error.or(failure);
            }
        }

        if !stored.is_empty() || matches!(failure, Some(Error::Unavailable(_))) {
            self.audit(caller, "produce", Resource::Topic(&topic.name));
        }
        match failure {
            Some(error @ Error::Invalid(_)) if stored.is_empty() => return Err(error),
            Some(error) => {
                let text = format!(
                    "{error}; {} of {count} are known to be stored",
                    stored.len()
                );
                return Err(Error::Unavailable(text));
            }
            None => stored.sort_unstable_by_key(|(place, _)| *place),
        }

        Ok(Produced {
            topic: topic.name.clone(),
            records: stored.into_iter().map(|(_, position)| position).collect(),
            created,
        })
    }

    /// Returns the topic to produce to, and whether it was missing. A missing topic is created as by
    /// a producer's Metadata request.
    async fn topic_to_write(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<(Arc<Topic>, bool), Error> {
        if name.len() > NAME_BYTES_MAX {
            let text = "a topic name has at most 249 characters";
            return Err(Error::Invalid(text.to_owned()));
        }
        let (topic, was_missing) = match self.find_topic(caller, Operation::Write, name).await {
            Err(Error::NotFound(missing)) if self.core().config.kafka.auto_create_topics => {
                let may_create = self.authorize_topic(caller, op::CreateTopic, name);
                may_create.map_err(|denied| Error::NotFound(format!("{missing}, and {denied}")))?;
                let mut created = self
                    .0
                    .broker
                    .kafka()
                    .auto_create_topics(caller, &[name.to_owned()])
                    .await;
                (created.pop().ok_or_else(unexpected)??, true)
            }
            found => (found?, false),
        };
        if topic.is_brokers_own() {
            let text = format!("cannot produce to internal topic '{name}'");
            return Err(Error::Invalid(text));
        }
        Ok((topic, was_missing))
    }

    /// Partitions the records of a produce request, and builds the record batches of each
    /// partition. All batches are validated before any is sent.
    async fn plan(
        &self,
        topic: &Topic,
        request: Produce,
    ) -> Result<Vec<(PartitionId, Vec<Batch>)>, Error> {
        let core = self.core();
        let ids = partitions_of(topic, request.partition)?;
        let config = core.partitions.topic_config(topic);
        let count = i32::try_from(ids.len()).unwrap_or(i32::MAX);
        let any = partition_for_key(&core.env.random_u64().to_le_bytes(), count);

        let mut records = BTreeMap::<_, Vec<_>>::new();
        for (place, record) in request.records.into_iter().enumerate() {
            let invalid = || Error::Invalid(format!("record {place} has invalid base64"));
            let (record, key) = encode(record).ok_or_else(invalid)?;
            if record.size_bytes() > RECORD_BYTES_MAX {
                return Err(Error::Invalid(format!(
                    "record {place} exceeds the admin API's limit of {RECORD_BYTES_MAX} bytes; a \
                     Kafka producer is limited only by max.message.bytes"
                )));
            }
            let index = key.map_or(any, |key| partition_for_key(&key, count));
            let id = ids[index.0.unsigned_abs() as usize];
            records.entry(id).or_default().push((place, record));
        }

        let bytes_max = config.batch_bytes_max().min(BATCH_BYTES);
        let mut plan = Vec::with_capacity(records.len());
        for (id, records) in records {
            let batches = batches(records, bytes_max, TimestampMs(core.env.wall_ms()))?;
            for batch in &batches {
                let checked = core
                    .produce_path
                    .checked_batch(batch.bytes.clone(), &config)
                    .await;
                checked.map_err(|error| Error::Invalid(text_of(&error)))?;
            }
            plan.push((id, batches));
        }
        Ok(plan)
    }

    async fn append_all(&self, id: PartitionId, batches: Vec<Batch>) -> PartitionAppends {
        let mut outcome = PartitionAppends::default();
        for batch in batches {
            let base = match self.append(id, &batch.bytes).await {
                Ok(base) => base,
                Err(error) => {
                    outcome.error = Some(error);
                    break;
                }
            };
            let partition = id.index.0;
            let positions = (base.0..).map(|offset| Position { partition, offset });
            outcome
                .stored
                .extend(batch.places.into_iter().zip(positions));
        }
        outcome
    }

    async fn append(&self, id: PartitionId, batch: &Bytes) -> Result<Offset, Error> {
        let core = self.core();
        let name = core.node.partition_name(id);
        let retry_until = core.env.now() + RETRY_WAIT;
        loop {
            let image = core.image();
            let reason = match image
                .partition(id)
                .and_then(|record| leader_of(&image, record))
            {
                None => "it has no leader".to_owned(),
                Some(leader) => {
                    let request = Request::Produce(id, Binary::base64(batch));
                    match fanout::ask(&self.0, leader, request).await {
                        Ok(Answer::Appended(Appended::At(base))) => return Ok(base),
                        Ok(Answer::Appended(Appended::NotYet(reason))) => reason,
                        Ok(_) => return Err(unexpected()),
                        Err(Failure::NotSent(reason)) => reason,
                        Err(Failure::Failed(Error::Unavailable(text))) => {
                            let text = format!("{name}: {text}; records may still be stored");
                            return Err(Error::Unavailable(text));
                        }
                        Err(Failure::Failed(error)) => return Err(error),
                    }
                }
            };

            if core.env.now() >= retry_until || core.stop.is_cancelled() {
                return Err(Error::Unavailable(format!("{name}: {reason}")));
            }
            core.env.sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn append_led(
        &self,
        rights: Rights<'_>,
        id: PartitionId,
        batch: Binary,
    ) -> Result<Appended, Error> {
        let batch = Bytes::from(batch.into_bytes().ok_or_else(unexpected)?);
        let topic = rights
            .topic(op::Write, TopicRef::Id(id.topic))
            .map_err(|code| Error::Denied(code.text().to_owned()))?;

        let enqueued = self
            .core()
            .produce_path
            .produce(None, topic, id.index, batch, Acks::All);
        let ticket = match enqueued.await {
            Ok(ticket) => ticket,
            Err(error) if error.code.is_retriable() => {
                return Ok(Appended::NotYet(text_of(&error)));
            }
            Err(error) => return Err(Error::Invalid(text_of(&error))),
        };

        match ticket.await {
            Ok(produced) => Ok(Appended::At(produced.base_offset)),
            Err(error) if error.code == ErrorCode::MessageTooLarge => {
                Err(Error::Invalid(text_of(&error)))
            }
            Err(error) => Err(Error::Unavailable(text_of(&error))),
        }
    }
}
