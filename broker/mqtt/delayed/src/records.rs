//! The record formats of `__mqtt_delayed`.
//!
//! ```text
//! key                       value
//! DUE-NUMBER, in hex        version, [the time of acceptance, in version 2], topic, payload, QoS, retain, properties, client id, address,
//!                           login rights, [user]
//! lane-LANE                 version, since, the id and the destination partition of each message
//! ```

use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{
    LoginRights,
    codec::{Reader, Writer},
    coordinator::KeyValue,
};
use mainstem_broker_mapping::{MessageProperties, QoS, User, topic};
use mainstem_broker_mqtt_base::Publish;
use mainstem_env::Timeline;
use mainstem_record::{PartitionId, partition_for_key};

const VERSION: u8 = 1;
/// The format version of a message that includes the time of acceptance.
const VERSION_ACCEPTED: u8 = 2;
/// The bits of a message's flags. The second marks an empty payload that is a Protobuf message.
const RETAIN_BIT: u8 = 1;
const EMPTY_MESSAGE_BIT: u8 = 2;
const LANE_PREFIX: &str = "lane-";
const LANES: i32 = 256;

/// The identifier of a delayed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The due time in milliseconds since the Unix epoch.
    pub due_ms: i64,
    /// A sequence number. Each process counts up from a random start.
    pub number: u64,
}

/// A subset of a partition's messages that are published in order. A message whose destination is
/// unavailable blocks only its own lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane(pub(super) i32);

/// A waiting message and its publisher.
#[derive(Debug)]
pub struct Envelope {
    /// The publish, addressed to the target topic.
    pub publish: Publish,
    /// True for an empty payload that is no Protobuf message: a will's, and any that was accepted
    /// below feature level 6.
    pub empty_is_tombstone: bool,
    pub client_id: Arc<str>,
    pub address: IpAddr,
    /// The rights from the publisher's login that are stored with the message.
    pub note: Option<LoginRights>,
    /// The publisher's user. `None` if the message was accepted without security.
    pub user: Option<User>,
    /// The time from which the delay counts. `None` if the message is due at an absolute time, or
    /// was accepted below feature level 4.
    pub accepted_ms: Option<i64>,
}

/// A stored declaration that some messages of a lane are being published, and so may already be in
/// the target topics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Intent {
    /// The time before which none of the messages was appended.
    pub since_ms: i64,
    /// The partition that each message is appended to.
    pub partitions: BTreeMap<Id, PartitionId>,
}

// === impl Id ===

impl Id {
    /// Parses the text that `Display` writes. Returns `None` for any other text.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(text).ok()?;
        let (due_ms, number) = text.split_once('-')?;
        let id = Self {
            due_ms: i64::from_str_radix(due_ms, 16).ok()?,
            number: u64::from_str_radix(number, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }

    pub(super) fn tombstone(self) -> KeyValue {
        KeyValue {
            key: self.to_string().into(),
            value: None,
        }
    }
}

/// The text form sorts in the same order as the id.
impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}-{:016x}", self.due_ms, self.number)
    }
}

// === impl Lane ===

impl Lane {
    /// Returns the lane of an MQTT topic. Only the first level counts, so that no change of routes
    /// or partitions moves a topic to another lane.
    pub(super) fn of(mqtt_topic: &str) -> Self {
        let (level, _) = topic::split_first_level(mqtt_topic);
        Self(partition_for_key(level.as_bytes(), LANES).0)
    }

    pub(super) fn of_key(key: &[u8]) -> Option<Self> {
        let number = std::str::from_utf8(key).ok()?.strip_prefix(LANE_PREFIX)?;
        number.parse().ok().map(Self)
    }
}

// === impl Envelope ===

impl Envelope {
    /// Returns the wall time at which the message `id` is due. A clock step does not shorten the
    /// delay.
    pub fn due_ms(&self, id: Id, time: &Timeline) -> i64 {
        self.accepted_ms
            .map_or(id.due_ms, |accepted_ms| time.due_ms(accepted_ms, id.due_ms))
    }

    /// Encodes the value of the record in `__mqtt_delayed`.
    pub fn encode(&self) -> Bytes {
        let publish = &self.publish;
        let mut writer = Writer::new(self.accepted_ms.map_or(VERSION, |_| VERSION_ACCEPTED));
        if let Some(accepted_ms) = self.accepted_ms {
            writer.i64(accepted_ms);
        }

        writer.text(&publish.topic).bytes(&publish.payload);
        let retain = if publish.retain { RETAIN_BIT } else { 0 };
        let empty_message = if publish.payload.is_empty() && !self.empty_is_tombstone {
            EMPTY_MESSAGE_BIT
        } else {
            0
        };
        writer.u8(publish.qos as u8).u8(retain | empty_message);
        // The message gets the time at which it is published, also if a link has copied it.
        let properties = MessageProperties {
            origin_ms: None,
            ..publish.properties.clone()
        };
        properties.write(&mut writer);

        writer.text(&self.client_id).text(&self.address.to_string());
        writer.optional(self.note.as_ref(), |writer, note| {
            writer.bytes(&note.encode());
        });
        if let Some(user) = &self.user {
            user.write(&mut writer);
        }
        writer.finish()
    }

    /// Decodes a record's value, or returns `None` if the value is corrupt. The payload shares the
    /// memory of `value`.
    pub fn decode(value: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(value);
        let accepted_ms = match reader.u8()? {
            VERSION => None,
            VERSION_ACCEPTED => Some(reader.i64()?),
            _ => return None,
        };

        let topic = reader.text()?.to_owned();
        let payload = value.slice_ref(reader.bytes()?);
        let qos = QoS::read(&mut reader)?;
        let flags = reader.u8()?;
        if flags & !(RETAIN_BIT | EMPTY_MESSAGE_BIT) != 0 {
            return None;
        }

        Some(Self {
            accepted_ms,
            empty_is_tombstone: payload.is_empty() && flags & EMPTY_MESSAGE_BIT == 0,
            publish: Publish {
                topic,
                payload,
                qos,
                retain: flags & RETAIN_BIT != 0,
                packet_id: 0,
                properties: MessageProperties::read(&mut reader)?,
            },
            client_id: reader.text()?.into(),
            address: reader.text()?.parse().ok()?,
            note: reader.optional(|reader| LoginRights::decode(reader.bytes()?))?,
            user: User::read_trailing(&mut reader)?,
        })
    }
}

// === impl Intent ===

impl Intent {
    pub(super) fn record(&self, lane: Lane) -> KeyValue {
        let mut writer = Writer::new(VERSION);
        writer
            .i64(self.since_ms)
            .varint(self.partitions.len() as u64);
        for (id, partition) in &self.partitions {
            writer.i64(id.due_ms).u64(id.number).partition(*partition);
        }
        KeyValue {
            key: format!("{LANE_PREFIX}{}", lane.0).into(),
            value: Some(writer.finish()),
        }
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let mut reader = Reader::versioned(value, VERSION)?;
        let since_ms = reader.i64()?;
        let partitions = reader.list(|reader| {
            let due_ms = reader.i64()?;
            let number = reader.u64()?;
            Some((Id { due_ms, number }, reader.partition()?))
        })?;
        Some(Self {
            since_ms,
            partitions: partitions.into_iter().collect(),
        })
    }
}
