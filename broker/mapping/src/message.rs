//! An MQTT message, apart from any packet or record.

use std::sync::OnceLock;

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_env::Timeline;

use crate::Author;

/// What a queued message costs besides payload and topic, in bytes of the queue's budget.
pub const QUEUED_OVERHEAD_BYTES: usize = 128;

/// Quality of service (MQTT 5.0 section 4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum QoS {
    /// Delivered at most once, not acknowledged.
    AtMostOnce = 0,
    /// Delivered at least once: PUBACK.
    AtLeastOnce = 1,
    /// Delivered exactly once: PUBREC, PUBREL, PUBCOMP.
    ExactlyOnce = 2,
}

/// A message, decoded once and shared by all who get it.
#[derive(Debug)]
pub struct Message {
    /// The topic name.
    pub topic: String,
    /// The payload.
    pub payload: Bytes,
    /// The quality of service with which it was published; 1 for a Kafka producer's record.
    pub qos: QoS,
    /// Whether it was published with RETAIN.
    pub retain: bool,
    /// Its properties; `expiry_s` is what was published, see [`Message::expiry_remaining_s`].
    pub properties: MessageProperties,
    /// The timestamp of its record, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// When it expires, in milliseconds since the Unix epoch.
    pub deadline_ms: Option<i64>,
    /// Of a retained message: who published it, if security was on.
    pub author: Option<Box<Author>>,
    encoded_properties: OnceLock<Bytes>,
}

/// The properties of a message that travel with it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct MessageProperties {
    /// Payload Format Indicator: 1 is UTF-8.
    pub payload_format: Option<u8>,
    /// Message Expiry Interval in seconds.
    pub expiry_s: Option<u32>,
    /// Content Type.
    pub content_type: Option<String>,
    /// Response Topic.
    pub response_topic: Option<String>,
    /// Correlation Data.
    pub correlation_data: Option<Bytes>,
    /// User Properties, in order, repeats kept.
    pub user: Vec<(String, String)>,
}

// === impl QoS ===

impl QoS {
    /// Reads it from one byte.
    pub fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Self::from_bits(reader.u8()?)
    }

    /// From the two bits of the wire; `None` for 3 and above.
    pub const fn from_bits(bits: u8) -> Option<Self> {
        match bits {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}

// === impl MessageProperties ===

impl MessageProperties {
    /// Writes them as the internal topics store them.
    pub fn write<'a>(&self, writer: &'a mut Writer) -> &'a mut Writer {
        writer.optional(self.payload_format, |w, v| {
            w.u8(v);
        });
        writer.optional(self.expiry_s, |w, v| {
            w.u32(v);
        });
        writer.optional(self.content_type.as_deref(), |w, v| {
            w.text(v);
        });
        writer.optional(self.response_topic.as_deref(), |w, v| {
            w.text(v);
        });
        writer.optional(self.correlation_data.as_deref(), |w, v| {
            w.bytes(v);
        });
        writer.varint(self.user.len() as u64);
        for (name, value) in &self.user {
            writer.text(name).text(value);
        }
        writer
    }

    /// Reads what [`Self::write`] wrote.
    pub fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            payload_format: reader.optional(Reader::u8)?,
            expiry_s: reader.optional(Reader::u32)?,
            content_type: reader.optional(|r| r.text().map(str::to_owned))?,
            response_topic: reader.optional(|r| r.text().map(str::to_owned))?,
            correlation_data: reader.optional(|r| r.bytes().map(Bytes::copy_from_slice))?,
            user: reader.list(|r| Some((r.text()?.to_owned(), r.text()?.to_owned())))?,
        })
    }

    /// Whether `payload` has the format that they indicate.
    #[inline]
    pub fn describe(&self, payload: &[u8]) -> bool {
        self.payload_format != Some(1) || std::str::from_utf8(payload).is_ok()
    }

    /// The memory that they take outside the struct, in bytes.
    #[inline]
    fn heap_bytes(&self) -> usize {
        let pair = |(name, value): &(String, String)| {
            size_of::<(String, String)>() + name.len() + value.len()
        };
        self.content_type.as_ref().map_or(0, String::len)
            + self.response_topic.as_ref().map_or(0, String::len)
            + self.correlation_data.as_ref().map_or(0, Bytes::len)
            + self.user.iter().map(pair).sum::<usize>()
    }
}

// === impl Message ===

impl Message {
    /// A message that expires `properties.expiry_s` after `timestamp_ms`.
    pub fn new(
        topic: String,
        payload: Bytes,
        flags: (QoS, bool),
        properties: MessageProperties,
        timestamp_ms: i64,
    ) -> Self {
        let expiry_ms = properties.expiry_s.map(|seconds| i64::from(seconds) * 1000);
        Self {
            topic,
            payload,
            qos: flags.0,
            retain: flags.1,
            properties,
            timestamp_ms,
            deadline_ms: expiry_ms.map(|expiry| timestamp_ms.saturating_add(expiry)),
            author: None,
            encoded_properties: OnceLock::new(),
        }
    }

    /// Its properties as the protocol crate encodes them. The first receiver calls `encode`, and the
    /// others share the result.
    pub fn encoded_properties(&self, encode: impl FnOnce() -> Bytes) -> &Bytes {
        self.encoded_properties.get_or_init(encode)
    }

    /// The Message Expiry Interval to send, rounded up; 0: expired, do not send. `None`: it does
    /// not expire.
    #[inline]
    pub fn expiry_remaining_s(&self, now_ms: i64) -> Option<u32> {
        let remaining_ms = self.deadline_ms?.saturating_sub(now_ms).max(0);
        Some(u32::try_from(remaining_ms.saturating_add(999) / 1000).unwrap_or(u32::MAX))
    }

    /// Whether its deadline has passed.
    #[inline]
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.deadline_ms.is_some_and(|deadline| deadline <= now_ms)
    }

    /// Whether its Message Expiry Interval has passed. Steps of the clock do not count.
    #[inline]
    pub fn has_expired(&self, time: &Timeline) -> bool {
        self.deadline_ms.is_some() && self.is_expired(time.now_for(self.timestamp_ms))
    }

    /// As [`Message::expiry_remaining_s`]. Steps of the clock do not count.
    pub fn seconds_left(&self, time: &Timeline) -> Option<u32> {
        self.expiry_remaining_s(time.now_for(self.timestamp_ms))
    }

    /// What it costs in a queue, in bytes.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.payload.len() + self.topic.len() + self.properties.heap_bytes() + QUEUED_OVERHEAD_BYTES
    }
}
