//! The record formats of `__link_set_aside`.
//!
//! ```text
//! key    format 1, the link's name, its id, the message's number
//! value  format 1, the reason, the topic, partition and offset of the source, the timestamp, then
//!        0, and an MQTT message: topic, QoS, RETAIN, properties, payload
//!        1, and a Kafka record: key, the size of its content, the encoded record
//! ```
//!
//! From feature level 9, the value of an unfit message has the format 3, and the same fields. A
//! [remainder](super::remainder) has the format 5.
//!
//! Each link numbers messages in order, from 1. The tombstone with the number 0 marks the start of
//! a run. Inbound messages are numbered from 2^63, and have [other values](super::inbound_records).

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker::{Message, MessageProperties, QoS};
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::EncodedRecord;

use crate::outbox::{Body, Cause, Outgoing, Record, Source};

const FORMAT: u8 = 1;
const UNFIT_FORMAT: u8 = 3;
pub(super) const FIRST_INBOUND_NUMBER: u64 = 1 << 63;

/// The identity of a message among all links that have had the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) link_id: u64,
    pub(super) number: u64,
}

impl Key {
    pub(super) fn is_inbound(self) -> bool {
        self.number >= FIRST_INBOUND_NUMBER
    }

    pub(super) fn encode(self, link: &str) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.text(link).u64(self.link_id).u64(self.number);
        writer.finish()
    }

    /// Decodes a key. Returns `None` if the key is malformed or belongs to another link.
    pub(super) fn decode(bytes: &[u8], link: &str) -> Option<Self> {
        let mut reader = Reader::versioned(bytes, FORMAT)?;
        reader.text().filter(|name| *name == link)?;
        Some(Self {
            link_id: reader.u64()?,
            number: reader.u64()?,
        })
    }
}

pub(super) fn encode(record: &Outgoing, cause: &Cause) -> Bytes {
    let mut writer = Writer::new(cause.flaw.map_or(FORMAT, |_| UNFIT_FORMAT));
    let source = &record.source;
    writer.text(&cause.reason).text(&source.topic);
    writer.partition(source.partition).offset(source.offset);
    writer.i64(record.stored_timestamp_ms());

    match &record.body {
        Body::Message(message) => {
            writer.u8(0).text(&message.topic);
            writer.u8(message.qos as u8).u8(message.retain.into());
            message
                .properties
                .write(&mut writer)
                .bytes(&message.payload);
        }
        Body::Record(record) => {
            writer.u8(1).optional(record.key.as_deref(), |writer, key| {
                writer.bytes(key);
            });
            writer.varint(record.content_bytes as u64);
            writer.bytes(record.encoded.bytes());
        }
    }

    writer.finish()
}

/// Decodes the message with the number `number`, and the reason for setting the message aside.
pub(super) fn decode(number: u64, value: &[u8]) -> Option<(Outgoing, &str)> {
    let is_unfit = value.first() == Some(&UNFIT_FORMAT);
    let mut reader = Reader::versioned(value, if is_unfit { UNFIT_FORMAT } else { FORMAT })?;
    let owned = |reader: &mut Reader<'_>| reader.bytes().map(Bytes::copy_from_slice);
    let reason = reader.text()?;
    let source = Source {
        topic: reader.text()?.into(),
        partition: reader.partition()?,
        offset: reader.offset()?,
    };
    let timestamp_ms = reader.i64()?;

    let body = match reader.u8()? {
        0 => {
            let topic = reader.text()?.to_owned();
            let flags = (QoS::read(&mut reader)?, reader.bool()?);
            let properties = MessageProperties::read(&mut reader)?;
            let message = Message::new(topic, owned(&mut reader)?, flags, properties, timestamp_ms);
            Body::Message(Arc::new(message))
        }
        1 => Body::Record(Record {
            key: reader.optional(owned)?,
            age_ms: 0,
            is_outdated: false,
            content_bytes: usize::try_from(reader.varint()?).ok()?,
            encoded: EncodedRecord::from_bytes(owned(&mut reader)?)?,
        }),
        _ => return None,
    };

    let record = Outgoing {
        sequence: 0,
        source,
        timestamp_ms,
        body,
        set_aside_as: Some(number),
        is_unfit,
        is_from_log: false,
    };
    Some((record, reason))
}
