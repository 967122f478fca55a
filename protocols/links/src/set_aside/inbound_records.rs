//! The values of inbound messages in `__link_set_aside`, from feature level 8.
//!
//! ```text
//! value  format 2, the reason, the order key, then
//!        0, and an MQTT message: QoS, RETAIN, properties, payload, the packet's size, the time of
//!           its arrival, whether a value of this cluster had crossed it
//!        1, and an MQTT PUBLISH that cannot be decoded: the packet's body
//!        2, and a Kafka record: the local topic, the remote partition, a batch of that one record
//! ```
//!
//! The order key of an MQTT message is its local topic. From feature level 9, the value of an unfit
//! message has the format 4, and the same fields.

use bytes::Bytes;
use mainstem_broker::{MessageProperties, Publish, QoS};
use mainstem_broker_core::codec::{Reader, Writer};

const FORMAT: u8 = 2;
const UNFIT_FORMAT: u8 = 4;

/// An inbound message that is not stored in its local topic.
pub(crate) struct Inbound {
    /// The local MQTT topic, or the local Kafka topic with a slash and the record's key.
    pub(crate) order_key: String,
    pub(crate) body: InboundBody,
    /// Whether the message is set aside alone, as too large or invalid.
    pub(crate) is_unfit: bool,
}

pub(crate) enum InboundBody {
    Message(InboundMessage),
    /// The body of a PUBLISH that cannot be decoded.
    Malformed(Bytes),
    Record(InboundRecord),
}

pub(crate) struct InboundMessage {
    pub(crate) publish: Publish,
    /// The size that `mqtt.max.packet.size` limits.
    pub(crate) packet_bytes: usize,
    pub(crate) arrived_ms: i64,
    /// True if this cluster's value of a two-way topic had crossed the message, and so wins.
    pub(crate) is_outdated: bool,
}

pub(crate) struct InboundRecord {
    pub(crate) local_topic: String,
    pub(crate) remote_partition: i32,
    /// An uncompressed batch with only this record.
    pub(crate) batch: Bytes,
    /// Whether a retry marks the record as resent. This is not stored.
    pub(crate) is_resent: bool,
}

fn format_of(is_unfit: bool) -> u8 {
    if is_unfit { UNFIT_FORMAT } else { FORMAT }
}

pub(super) fn encode(inbound: &Inbound, reason: &str) -> Bytes {
    let mut writer = Writer::new(format_of(inbound.is_unfit));
    writer.text(reason).text(&inbound.order_key);

    match &inbound.body {
        InboundBody::Message(message) => {
            let publish = &message.publish;
            writer.u8(0).u8(publish.qos as u8).u8(publish.retain.into());
            publish
                .properties
                .write(&mut writer)
                .bytes(&publish.payload);
            writer
                .varint(message.packet_bytes as u64)
                .i64(message.arrived_ms);
            writer.u8(message.is_outdated.into());
        }
        InboundBody::Malformed(packet) => {
            writer.u8(1).bytes(packet);
        }
        InboundBody::Record(record) => {
            writer.u8(2).text(&record.local_topic);
            writer
                .u32(record.remote_partition.cast_unsigned())
                .bytes(&record.batch);
        }
    }

    writer.finish()
}

/// Decodes a message, and the reason for setting the message aside.
pub(super) fn decode(value: &[u8]) -> Option<(Inbound, &str)> {
    let is_unfit = value.first() == Some(&UNFIT_FORMAT);
    let mut reader = Reader::versioned(value, format_of(is_unfit))?;
    let owned = |reader: &mut Reader<'_>| reader.bytes().map(Bytes::copy_from_slice);
    let reason = reader.text()?;
    let order_key = reader.text()?.to_owned();

    let body = match reader.u8()? {
        0 => InboundBody::Message(InboundMessage {
            publish: Publish {
                topic: order_key.clone(),
                qos: QoS::read(&mut reader)?,
                retain: reader.bool()?,
                properties: MessageProperties::read(&mut reader)?,
                payload: owned(&mut reader)?,
                packet_id: 0,
            },
            packet_bytes: usize::try_from(reader.varint()?).ok()?,
            arrived_ms: reader.i64()?,
            is_outdated: reader.bool()?,
        }),
        1 => InboundBody::Malformed(owned(&mut reader)?),
        2 => InboundBody::Record(InboundRecord {
            local_topic: reader.text()?.to_owned(),
            remote_partition: reader.u32()?.cast_signed(),
            batch: owned(&mut reader)?,
            is_resent: false,
        }),
        _ => return None,
    };

    let inbound = Inbound {
        order_key,
        body,
        is_unfit,
    };
    Some((inbound, reason))
}
