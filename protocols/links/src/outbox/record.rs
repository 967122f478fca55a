//! The records that a link sends.

use std::{borrow::Cow, fmt, sync::Arc};

use bytes::Bytes;
use mainstem_broker::Message;
use mainstem_record::{EncodedRecord, Offset, PartitionId};

/// The memory that a record takes besides its content.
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
}

#[derive(Debug)]
pub(crate) enum Body {
    Message(Arc<Message>),
    Record(Record),
}

/// A record to send.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// Its place in the queue.
    pub(crate) sequence: u64,
    pub(crate) source: Source,
    pub(crate) timestamp_ms: i64,
    pub(crate) body: Body,
    /// Its number among the messages that are set aside, if `link retry` has taken it from there.
    pub(crate) set_aside_as: Option<u64>,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.partition.index.0;
        let offset = self.offset.0;
        write!(f, "{}-{index} offset {offset}", self.topic)
    }
}

// === impl Body ===

impl Body {
    /// The bytes of its content, which `max_bytes_per_second` limits.
    pub(super) fn content_bytes(&self) -> usize {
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
}

// === impl Outgoing ===

impl Outgoing {
    /// The name under which records keep their order when one of them is rejected: the MQTT topic, or the
    /// Kafka topic with a slash and the key.
    pub(crate) fn order_key(&self) -> Cow<'_, str> {
        match &self.body {
            Body::Message(message) => Cow::Borrowed(&message.topic),
            Body::Record(Record { key: None, .. }) => Cow::Borrowed(&self.source.topic),
            Body::Record(Record { key: Some(key), .. }) => {
                let key = String::from_utf8_lossy(key);
                Cow::Owned(format!("{}/{key}", self.source.topic))
            }
        }
    }

    /// Whether it waits behind a rejected record of its [`Outgoing::order_key`]. A Kafka record without a key
    /// replaces no earlier one, so it does not.
    pub(crate) fn follows_rejected(&self) -> bool {
        !matches!(self.body, Body::Record(Record { key: None, .. }))
    }
}
