//! Appends inbound records to a local topic, under the rules of a Kafka producer.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker::{Topic, op};
use mainstem_broker_core::Framing;
use mainstem_log::{Ack, Append};
use mainstem_record::{
    BATCH_HEADER_BYTES, EncodedRecord, FrameMark, PartitionId, PartitionIndex, RecordView,
    TimestampMs, TimestampType, partition_for_key,
};

use crate::{
    failure::Failure,
    loops::{MARK_HEADER, Mark, Way},
    running::Running,
};

/// The bound on the pending bytes of all partitions. A single record may exceed the bound.
const PENDING_BYTES_MAX: usize = 256 << 10;
/// The most that a record's length, attributes and deltas take.
const RECORD_OVERHEAD_BYTES: usize = 21;

/// The reason for which the topic rejects a record.
pub(super) enum Unfit {
    /// A config rejects the record, and an operator can change that config.
    Invalid(String),
    /// The node stopped during the check against the topic's schema.
    Interrupted,
}

/// A writer to one local topic. Only one append per partition is in flight at a time, so a failure
/// lets no record overtake another.
pub(super) struct LocalTopic<'a> {
    link: &'a Running,
    topic: Arc<Topic>,
    batch_bytes_max: usize,
    pub(super) is_compacted: bool,
    /// The rule that marks records. `None` unless the topic is framed.
    framing: Option<Framing>,
    timestamps: RangeInclusive<i64>,
    pending: BTreeMap<PartitionIndex, Vec<(EncodedRecord, TimestampMs)>>,
    pending_bytes: usize,
    /// The number of pushed records that the log has not confirmed as durable.
    pub(super) unconfirmed: u64,
}

impl<'a> LocalTopic<'a> {
    /// Checks the right to write, and creates a missing topic as for a producer.
    pub(super) async fn open(link: &'a Running, name: &str) -> Result<Self, Failure> {
        let node = &link.selection.node;
        let blocked = |why: &str| {
            let topic = TopicText::plain("local topic ").then_topic(name);
            Failure::blocked(topic.then(": ").then(why.to_owned()))
        };
        if node.rights(&link.caller).topic(op::Write, name).is_err() {
            return Err(blocked("the user of --as lacks the right Write"));
        }

        let found = node.image().topic(name).cloned();
        let topic = match found {
            Some(topic) => topic,
            None => {
                let names = [name.to_owned()];
                let created =
                    Box::pin(link.broker.kafka().auto_create_topics(&link.caller, &names))
                        .await
                        .into_iter()
                        .next()
                        .ok_or_else(|| blocked("it does not exist"))?;
                created.map_err(|error| blocked(&format!("failed to create it: {error}")))?
            }
        };
        if topic.is_brokers_own() {
            return Err(blocked("it is internal"));
        }

        let config = node.topic_config(&topic);
        let now = link.remote.env.wall_ms();
        Ok(Self {
            framing: node.framing(topic.id),
            link,
            topic,
            batch_bytes_max: config.batch_bytes_max().saturating_sub(BATCH_HEADER_BYTES),
            is_compacted: config.cleanup.compact,
            timestamps: match config.message_timestamp_type {
                TimestampType::LogAppendTime => i64::MIN..=i64::MAX,
                TimestampType::CreateTime => {
                    now.saturating_sub(config.timestamp_before_max_ms)
                        ..=now.saturating_add(config.timestamp_after_max_ms)
                }
            },
            pending: BTreeMap::new(),
            pending_bytes: 0,
            unconfirmed: 0,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.topic.name
    }

    pub(super) fn mark(&self, record: &RecordView<'_>) -> Mark {
        let key = record.key.unwrap_or_default();
        let value = record.value.unwrap_or_default();
        self.link.marker.mark(Way::In, &self.topic.name, key, value)
    }

    /// Encodes the record with the link's mark, which keeps the record from leaving by the same
    /// link.
    pub(super) async fn encode(
        &self,
        record: &RecordView<'_>,
        mark: &Mark,
    ) -> Result<EncodedRecord, Unfit> {
        let invalid = |why| Unfit::Invalid(format!("local topic {}: {why}", self.topic.name));
        let too_large = || invalid("the record exceeds its max.message.bytes");
        if self.is_compacted && record.key.is_none() {
            return Err(invalid("it is compacted, and the record has no key"));
        }
        if record.timestamp != TimestampMs::NONE && !self.timestamps.contains(&record.timestamp.0) {
            return Err(invalid("the record's timestamp is out of its range"));
        }
        if record
            .value
            .is_some_and(|batch| batch.len() > self.batch_bytes_max)
        {
            return Err(too_large());
        }

        let mark = (MARK_HEADER, Some(mark.as_str().as_bytes()));
        let framed = match self.framing.as_ref().zip(record.value) {
            Some((framing, value)) => framing.mark_fairly(value).await,
            None => Ok(None),
        };
        let framed = framed.map_err(|_| Unfit::Interrupted)?;
        let headers = record
            .headers
            .iter()
            .filter(|(name, _)| *name != FrameMark::NAME)
            .chain([mark])
            .chain(framed.as_ref().map(FrameMark::header));
        let encoded = EncodedRecord::new(record.key, record.value, headers);

        if encoded.size_bytes() + RECORD_OVERHEAD_BYTES > self.batch_bytes_max {
            Err(too_large())
        } else {
            Ok(encoded)
        }
    }

    /// Whether [`LocalTopic::flush`] must come before `encoded`.
    pub(super) fn is_full(&self, encoded: &EncodedRecord) -> bool {
        let bytes = self.pending_bytes + encoded.size_bytes() + RECORD_OVERHEAD_BYTES;
        bytes > PENDING_BYTES_MAX.min(self.batch_bytes_max)
    }

    /// Adds a record to the pending append. Records without a key stay in the order of the remote
    /// partition `from`.
    pub(super) fn push(&mut self, from: i32, record: &RecordView<'_>, encoded: EncodedRecord) {
        let count = self.topic.partitions.len().max(1) as i32;
        let index = match record.key {
            Some(key) => partition_for_key(key, count),
            None => PartitionIndex(from % count),
        };
        self.pending_bytes += encoded.size_bytes() + RECORD_OVERHEAD_BYTES;
        self.unconfirmed += 1;
        #[cfg(debug_assertions)]
        if crate::planted::SKIPS_RECORD.take() {
            return;
        }
        let pending = self.pending.entry(index).or_default();
        pending.push((encoded, record.timestamp));
    }

    /// Appends the pending records and waits until all are durable.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        let link = self.link;
        let topic = &self.topic;
        let failed = |index: PartitionIndex, why: String| {
            let partition = TopicText::plain("local partition ").then_partition(&topic.name, index);
            Failure::retry(partition.then(": ").then(why))
        };

        let guard = link.admit_appends().await?;
        self.pending_bytes = 0;
        let mut tickets = Vec::new();
        for (index, records) in std::mem::take(&mut self.pending) {
            let count = records.len() as u64;
            let ack = Ack::Durable;
            let id = PartitionId {
                topic: topic.id,
                index,
            };
            let writer = link
                .selection
                .node
                .queued_writer(id)
                .map_err(|code| failed(index, code.to_string()))?;
            let ticket = writer
                .append_guarded(Append::Records { records, ack }, || Some(guard.clone()))
                .await
                .map_err(|error| failed(index, error.to_string()))?;
            tickets.push((index, count, ticket));
        }

        for (index, count, ticket) in tickets {
            let appended = ticket.await;
            appended.map_err(|error| failed(index, error.to_string()))?;
            self.unconfirmed -= count;
            link.received(count);
        }
        Ok(())
    }
}
