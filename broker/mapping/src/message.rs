//! An MQTT message, independent of any packet or record.

use std::sync::OnceLock;

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_env::Timeline;

use crate::{Author, HiddenKey, topic::has_control_character};

/// The bytes that a queued message is charged in addition to its payload, topic and properties.
pub const QUEUED_OVERHEAD_BYTES: usize = 128;

/// The first byte of stored properties that begin with [`MessageProperties::origin_ms`], from feature
/// level 8. Others begin with 0 or 1.
const ORIGIN_TAG: u8 = 2;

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

/// A message that is decoded once and shared by all receivers.
#[derive(Debug)]
pub struct Message {
    pub topic: String,
    pub payload: Bytes,
    /// The QoS of the publish. 1 for a Kafka producer's record.
    pub qos: QoS,
    /// Whether the message was published with RETAIN.
    pub retain: bool,
    /// The properties. `expiry_s` is the published interval, and [`Message::expiry_remaining_s`]
    /// gives the remainder.
    pub properties: MessageProperties,
    /// The time of arrival at this cluster, in milliseconds since the Unix epoch. This is the record's
    /// timestamp, unless the message has a [`MessageProperties::origin_ms`].
    pub timestamp_ms: i64,
    /// The expiry time in milliseconds since the Unix epoch. `None` if the message does not expire.
    pub deadline_ms: Option<i64>,
    /// The publisher of a retained message, if security was on.
    pub author: Option<Box<Author>>,
    /// The key of a Kafka producer's record, if the topic does not show it.
    pub hidden_key: Option<Box<HiddenKey>>,
    /// True if the broker has derived the message from a Sparkplug birth.
    pub is_certificate: bool,
    encoded_properties: OnceLock<Bytes>,
}

/// The properties that are forwarded with a message.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct MessageProperties {
    /// Payload Format Indicator: 1 is UTF-8.
    pub payload_format: Option<u8>,
    /// Message Expiry Interval in seconds.
    pub expiry_s: Option<u32>,
    pub content_type: Option<String>,
    pub response_topic: Option<String>,
    pub correlation_data: Option<Bytes>,
    /// User Properties, in order, repeats kept.
    pub user: Vec<(String, String)>,
    /// The time at which a message that a link has copied here was first stored, in milliseconds
    /// since the Unix epoch on this cluster's clock. `None` for any other message.
    pub origin_ms: Option<i64>,
}

// === impl QoS ===

impl QoS {
    /// Reads a QoS from one byte.
    pub fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Self::from_bits(reader.u8()?)
    }

    /// Converts the two QoS bits. Returns `None` for 3 and above.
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
    /// Writes the properties in the format of the internal topics.
    pub fn write<'a>(&self, writer: &'a mut Writer) -> &'a mut Writer {
        if let Some(origin_ms) = self.origin_ms {
            writer.u8(ORIGIN_TAG).i64(origin_ms);
        }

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
        let mut tag = reader.u8()?;
        let mut origin_ms = None;
        if tag == ORIGIN_TAG {
            origin_ms = Some(reader.i64()?);
            tag = reader.u8()?;
        }
        let payload_format = match tag {
            0 => None,
            1 => Some(reader.u8()?),
            _ => return None,
        };

        Some(Self {
            payload_format,
            expiry_s: reader.optional(Reader::u32)?,
            content_type: reader.optional(|r| r.text().map(str::to_owned))?,
            response_topic: reader.optional(|r| r.text().map(str::to_owned))?,
            correlation_data: reader.optional(|r| r.bytes().map(Bytes::copy_from_slice))?,
            user: reader.list(|r| Some((r.text()?.to_owned(), r.text()?.to_owned())))?,
            origin_ms,
        })
    }

    /// Whether `payload` matches the Payload Format Indicator.
    #[inline]
    pub fn describe(&self, payload: &[u8]) -> bool {
        self.payload_format != Some(1) || std::str::from_utf8(payload).is_ok()
    }

    /// Whether subscribers get every property. They get no string with a control character.
    #[inline]
    pub fn are_deliverable(&self) -> bool {
        self.user
            .iter()
            .flat_map(|(name, value)| [name, value])
            .chain(&self.content_type)
            .chain(&self.response_topic)
            .all(|text| !has_control_character(text.as_bytes()))
    }

    /// Returns the properties that subscribers get. A stored message may have others, with which
    /// it could not be published again.
    #[must_use]
    pub fn deliverable(&self) -> Self {
        let is_safe = |text: &String| !has_control_character(text.as_bytes());
        let mut kept = self.clone();
        kept.content_type.take_if(|text| !is_safe(text));
        kept.response_topic.take_if(|text| !is_safe(text));
        kept.user
            .retain(|(name, value)| is_safe(name) && is_safe(value));
        kept
    }

    /// The heap memory that the properties take, in bytes.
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
            hidden_key: None,
            is_certificate: false,
            encoded_properties: OnceLock::new(),
        }
    }

    /// Returns the properties as the protocol crate encodes them. The first receiver calls
    /// `encode`, and the other receivers share the result.
    pub fn encoded_properties(&self, encode: impl FnOnce() -> Bytes) -> &Bytes {
        self.encoded_properties.get_or_init(encode)
    }

    /// The Message Expiry Interval to send, rounded up. 0 means that the message has expired and
    /// must not be sent, and `None` that it never expires.
    #[inline]
    pub fn expiry_remaining_s(&self, now_ms: i64) -> Option<u32> {
        let remaining_ms = self.deadline_ms?.saturating_sub(now_ms).max(0);
        Some(u32::try_from(remaining_ms.saturating_add(999) / 1000).unwrap_or(u32::MAX))
    }

    /// Whether the message's deadline has passed.
    #[inline]
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.deadline_ms.is_some_and(|deadline| deadline <= now_ms)
    }

    /// Whether the Message Expiry Interval has passed. Steps of the clock do not count.
    #[inline]
    pub fn has_expired(&self, time: &Timeline) -> bool {
        self.deadline_ms.is_some() && self.is_expired(time.now_for(self.timestamp_ms))
    }

    /// As [`Message::expiry_remaining_s`]. Steps of the clock do not count.
    pub fn seconds_left(&self, time: &Timeline) -> Option<u32> {
        self.expiry_remaining_s(time.now_for(self.timestamp_ms))
    }

    /// The milliseconds since the message was first stored, here or before a link copied it. 0 if
    /// a producer has given the record no timestamp, or one in the future.
    pub fn origin_age_ms(&self, time: &Timeline) -> i64 {
        if self.timestamp_ms < 0 {
            return 0;
        }

        let origin_ms = self.properties.origin_ms.unwrap_or(self.timestamp_ms);
        let age_at_arrival_ms = self.timestamp_ms.saturating_sub(origin_ms).max(0);
        age_at_arrival_ms.saturating_add(time.age_ms(self.timestamp_ms).max(0))
    }

    /// The bytes that the message is charged in a queue.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        let key_bytes = self.hidden_key.as_ref().map_or(0, |key| key.0.len());
        let text_bytes = self.topic.len() + key_bytes + self.properties.heap_bytes();
        self.payload.len() + text_bytes + QUEUED_OVERHEAD_BYTES
    }
}
