//! The record formats of presence.
//!
//! ```text
//! __mqtt_sessions  12  -> an event: format, the connection's id, its JSON with `seq` 0
//!                  13  -> a position: format, the id of `mqtt.presence`, the offset below which all is copied
//! mqtt.presence        client id -> JSON; the header `mqtt.presence` has a [`CopyStamp`]
//! ```
//!
//! All events of a partition have the same key, so compaction removes the events that are copied.

use bytes::Bytes;
use mainstem_admin_types::mqtt::{Presence, PresenceEvent};
use mainstem_broker_core::{
    codec::{Reader, Writer},
    coordinator::KeyValue,
};
use mainstem_record::{BrokerId, Incarnation, Member, Offset, TopicId};
use uuid::Uuid;

/// The record key that all presence events in `__mqtt_sessions` share.
pub(crate) const EVENT: &[u8] = &[12];
/// The key of the record in `__mqtt_sessions` that says how far presence events are copied to
/// `mqtt.presence`.
pub(crate) const POSITION: &[u8] = &[13];
/// The name of the header that holds the [`CopyStamp`] of each record in `mqtt.presence`.
pub(super) const HEADER: &[u8] = b"mqtt.presence";

const FORMAT: u8 = 1;

/// The identifier of a connection. For one client at one node, a later connection has a higher
/// number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    pub(crate) owner: Member,
    pub(crate) number: u64,
}

/// A presence event as stored in `__mqtt_sessions`: an MQTT connection has begun or ended. The end
/// event repeats the details of the beginning, which may not have been stored.
#[derive(Debug, Clone)]
pub(crate) struct Event {
    pub(crate) id: ConnectionId,
    pub(crate) record: Presence,
}

/// The header that lets the next leader of a partition of `mqtt.presence` resume the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CopyStamp {
    /// The topic id of the `__mqtt_sessions` that the presence event was copied from. The id
    /// differs after a restore.
    pub(super) source: TopicId,
    /// The offset in `__mqtt_sessions` at which copying presence events continues after this
    /// record's batch.
    pub(super) next: Offset,
    pub(super) id: ConnectionId,
}

fn read_topic(reader: &mut Reader<'_>) -> Option<TopicId> {
    Some(TopicId(Uuid::from_bytes(reader.id()?)))
}

pub(super) fn position(target: TopicId, next: Offset) -> KeyValue {
    let mut value = Writer::new(FORMAT);
    value.raw(target.0.as_bytes()).offset(next);
    KeyValue {
        key: Bytes::from_static(POSITION),
        value: Some(value.finish()),
    }
}

pub(super) fn decode_position(value: &[u8]) -> Option<(TopicId, Offset)> {
    let mut reader = Reader::versioned(value, FORMAT)?;
    Some((read_topic(&mut reader)?, reader.offset()?))
}

// === impl ConnectionId ===

impl ConnectionId {
    /// The placeholder connection id of a presence record that was written by another cluster, and
    /// so belongs to no node.
    pub(super) const FOREIGN: Self = Self {
        owner: Member {
            broker: BrokerId(-1),
            incarnation: Incarnation(0),
        },
        number: 0,
    };

    fn write(self, writer: &mut Writer) {
        writer.u32(self.owner.broker.0.cast_unsigned());
        writer.varint(self.owner.incarnation.0).varint(self.number);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let broker = BrokerId(reader.u32()?.cast_signed());
        Some(Self {
            owner: Member::new(broker, Incarnation(reader.varint()?)),
            number: reader.varint()?,
        })
    }
}

// === impl Event ===

impl Event {
    pub(crate) fn has_ended(&self) -> bool {
        self.record.event == PresenceEvent::Disconnected
    }

    pub(crate) fn encode(&self) -> KeyValue {
        let mut value = Writer::new(FORMAT);
        self.id.write(&mut value);
        value.raw(&self.record.to_json());
        KeyValue {
            key: Bytes::from_static(EVENT),
            value: Some(value.finish()),
        }
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader::versioned(value, FORMAT)?;
        Some(Self {
            id: ConnectionId::read(&mut reader)?,
            record: Presence::from_json(reader.rest())?,
        })
    }
}

// === impl CopyStamp ===

impl CopyStamp {
    pub(super) fn encode(self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.raw(self.source.0.as_bytes()).offset(self.next);
        self.id.write(&mut writer);
        writer.finish()
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader::versioned(value, FORMAT)?;
        Some(Self {
            source: read_topic(&mut reader)?,
            next: reader.offset()?,
            id: ConnectionId::read(&mut reader)?,
        })
    }
}
