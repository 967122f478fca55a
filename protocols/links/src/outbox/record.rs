//! The records that a link sends.

use std::{borrow::Cow, fmt, sync::Arc};

use bytes::Bytes;
use mainstem_broker::Message;
use mainstem_broker_mapping::resent::{RESENT_HEADER, RESENT_VALUE};
use mainstem_record::{EncodedRecord, Offset, PartitionId};

/// The memory that a record takes besides the content.
const OVERHEAD_BYTES: usize = 128;

/// The place at which a record is stored.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) topic: Arc<str>,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// A record of a Kafka link.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) key: Option<Bytes>,
    /// The record, with the link's mark.
    pub(crate) encoded: EncodedRecord,
    /// The size of the record's key, value and own headers.
    pub(crate) content_bytes: usize,
    /// The milliseconds by which the record's timestamp precedes its arrival.
    pub(crate) age_ms: i64,
    /// Whether a later record of the same key may have been copied before this one.
    pub(crate) is_outdated: bool,
}

#[derive(Debug)]
pub(crate) enum Body {
    Message(Arc<Message>),
    Record(Record),
}

/// A record to send.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// The record's position in the queue.
    pub(crate) sequence: u64,
    pub(crate) source: Source,
    /// The time of arrival at this cluster, from which the lag and `--max-age` count.
    pub(crate) timestamp_ms: i64,
    pub(crate) body: Body,
    /// The record's number among the set-aside messages. `None` unless `link retry` has enqueued
    /// the record.
    pub(crate) set_aside_as: Option<u64>,
    /// Whether the record was set aside alone, as too large or invalid.
    pub(crate) is_unfit: bool,
    /// Whether the record was read from the log, and can be read there again.
    pub(crate) is_from_log: bool,
}

/// Returns the order key of a Kafka record, in either direction.
pub(crate) fn record_order_key<'a>(topic: &'a str, key: Option<&[u8]>) -> Cow<'a, str> {
    match key {
        Some(key) => Cow::Owned(format!("{topic}/{}", String::from_utf8_lossy(key))),
        None => Cow::Borrowed(topic),
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.partition.index.0;
        let offset = self.offset.0;
        write!(f, "{}-{index} offset {offset}", self.topic)
    }
}

// === impl Outgoing ===

impl Outgoing {
    /// The timestamp that is stored beside the body. A message has its origin in its properties.
    pub(crate) fn stored_timestamp_ms(&self) -> i64 {
        match &self.body {
            Body::Message(_) => self.timestamp_ms,
            Body::Record(record) => self.timestamp_ms.saturating_sub(record.age_ms),
        }
    }
}

// === impl Body ===

impl Body {
    /// The size of the content, which `max_bytes_per_second` limits.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Self::Message(message) => {
                message.queued_bytes() - mainstem_broker_mapping::QUEUED_OVERHEAD_BYTES
            }
            Self::Record(record) => record.content_bytes,
        }
    }

    /// The memory that the record takes in the queue.
    pub(crate) fn queued_bytes(&self) -> usize {
        let bytes = match self {
            Self::Message(_) => self.content_bytes(),
            Self::Record(record) => {
                record.encoded.size_bytes() + record.key.as_ref().map_or(0, Bytes::len)
            }
        };
        bytes + OVERHEAD_BYTES
    }

    /// Makes the record replace no retained or last value at the remote.
    pub(crate) fn mark_resent(&mut self) {
        match self {
            Self::Message(message) => {
                let mut resent = Message::new(
                    message.topic.clone(),
                    message.payload.clone(),
                    (message.qos, false),
                    message.properties.clone(),
                    message.timestamp_ms,
                );
                resent.mark_resent();
                *message = Arc::new(resent);
            }
            Self::Record(record) => {
                let encoded = &record.encoded;
                record.encoded =
                    encoded.with_header(RESENT_HEADER.as_bytes(), RESENT_VALUE.as_bytes());
                record.is_outdated = record.key.is_some();
            }
        }
    }
}

// === impl Outgoing ===

impl Outgoing {
    /// Returns the key within which records stay in order after a rejection: the MQTT topic, or the
    /// Kafka topic with a slash and the record's key.
    pub(crate) fn order_key(&self) -> Cow<'_, str> {
        match &self.body {
            Body::Message(message) => Cow::Borrowed(&message.topic),
            Body::Record(record) => record_order_key(&self.source.topic, record.key.as_deref()),
        }
    }

    /// Whether this record must wait for a rejected record of the same [`Outgoing::order_key`]. A
    /// Kafka record without a key replaces no earlier record, and so does not wait.
    pub(crate) fn follows_rejected(&self) -> bool {
        !matches!(self.body, Body::Record(Record { key: None, .. }))
    }
}
