//! The records of `__mqtt_retained`.
//!
//! ```text
//! 0 topic      -> an entry: the retained message of a topic, the place of its record and, if it was
//!                 published with security on, the user; then the login rights
//! 1 partition  -> a mark: below it, every record with the RETAIN flag has its entry
//! 2 partition  -> the progress of `mqtt.retained=last-value`
//! ```
//!
//! A deletion is an entry with an empty payload and then a tombstone, in one batch. The entry gives
//! the deletion a place, and compaction leaves only the tombstone.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::{
    LoginRights,
    codec::{Reader, Writer},
    coordinator::KeyValue,
};
use mainstem_broker_mapping::{
    Author, Message, MessageProperties, QoS, User, topic::TOPIC_BYTES_MAX,
};
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::{Place, RetainedEntry, source::Progress};

/// The format of all values but certificates.
const FORMAT: u8 = 1;
/// The format of the entry of a Sparkplug certificate. The fields are the same.
const CERTIFICATE_FORMAT: u8 = 2;
/// The value of the unused leader epoch field. Offsets alone decide which record is later.
const NO_EPOCH: u32 = 0;

/// The key of a record in `__mqtt_retained`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Key<'a> {
    /// The retained message of a topic.
    Topic(&'a str),
    /// The mark of a partition.
    Mark(PartitionId),
    /// The offsets up to which the last values of a partition have entries.
    Progress(PartitionId),
}

/// The value of a topic's record.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    pub(super) place: Place,
    /// The publisher's client id; empty for a Kafka producer.
    pub(super) publisher: &'a str,
    pub(super) qos: QoS,
    pub(super) properties: MessageProperties,
    /// The payload. Empty for a deletion (MQTT 5.0 section 3.3.1.3).
    pub(super) payload: &'a [u8],
    pub(super) user: Option<User>,
    /// The rights from the publisher's login. Set only together with `user`.
    pub(super) login_rights: Option<Arc<LoginRights>>,
}

/// Applies `change` to the user of an encoded entry, if there is a user, and encodes the entry
/// again. Returns `None` if the entry is corrupt.
pub fn with_user(value: &[u8], change: impl FnOnce(&mut User)) -> Option<Bytes> {
    let mut entry = Entry::decode(value)?;
    if let Some(user) = &mut entry.user {
        change(user);
    }
    Some(entry.encode())
}

/// Turns the stored user of an encoded entry into a login without a stored user, if `roles_of`
/// returns roles for that user. Returns `None` if the entry stays as it is.
pub fn with_roles_for_id(
    value: &[u8],
    roles_of: impl FnOnce(&User) -> Option<Vec<String>>,
) -> Option<Bytes> {
    let mut entry = Entry::decode(value)?;
    let user = entry.user.as_mut()?;
    let roles = roles_of(user)?;

    user.id = None;
    entry.login_rights = LoginRights::adding_roles(entry.login_rights.as_deref(), roles);
    Some(entry.encode())
}

/// The Kafka topic that an entry was derived from.
pub fn kafka_topic_of(value: &[u8]) -> Option<mainstem_record::TopicId> {
    Some(Entry::decode(value)?.place.partition.topic)
}

// === impl Key ===

impl<'a> Key<'a> {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        match self {
            Self::Topic(topic) => writer.u8(0).raw(topic.as_bytes()),
            Self::Mark(partition) => writer.u8(1).partition(*partition),
            Self::Progress(partition) => writer.u8(2).partition(*partition),
        };
        writer.finish()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            0 if reader.rest().len() <= TOPIC_BYTES_MAX => {
                std::str::from_utf8(reader.rest()).ok().map(Key::Topic)
            }
            1 => reader.partition().map(Key::Mark),
            2 => reader.partition().map(Key::Progress),
            _ => None,
        }
    }

    /// Returns the record with this key. A `value` of `None` gives a tombstone.
    pub(super) fn record(&self, value: Option<Bytes>) -> KeyValue {
        let key = self.encode();
        KeyValue { key, value }
    }
}

// === impl Entry ===

impl<'a> Entry<'a> {
    pub(super) fn deletion(place: Place) -> Self {
        Self {
            place,
            publisher: "",
            qos: QoS::AtLeastOnce,
            properties: MessageProperties::default(),
            payload: &[],
            user: None,
            login_rights: None,
        }
    }

    /// The entry that `retained` was decoded from.
    pub(super) fn of(retained: &'a RetainedEntry) -> Self {
        let message = &retained.message;
        Self {
            place: retained.place(),
            publisher: &retained.publisher,
            qos: message.qos,
            properties: message.properties.clone(),
            payload: &message.payload,
            user: message.author.as_ref().map(|author| author.user.clone()),
            login_rights: message
                .author
                .as_ref()
                .and_then(|author| author.login_rights.clone()),
        }
    }

    pub(super) fn is_deletion(&self) -> bool {
        self.payload.is_empty()
    }

    /// Returns the message's expiry time, in milliseconds since the Unix epoch.
    pub(super) fn deadline_ms(&self) -> Option<i64> {
        let expiry_ms = i64::from(self.properties.expiry_s?) * 1000;
        Some(self.place.timestamp.0.saturating_add(expiry_ms))
    }

    /// Returns the records that store the entry. The records must be appended in one batch.
    pub(super) fn records(&self, topic: &str) -> Vec<KeyValue> {
        let key = Key::Topic(topic);
        let mut records = vec![key.record(Some(self.encode()))];
        if self.is_deletion() {
            records.push(key.record(None));
        }
        records
    }

    fn encode(&self) -> Bytes {
        let format = if self.place.is_certificate {
            CERTIFICATE_FORMAT
        } else {
            FORMAT
        };
        let mut writer = Writer::new(format);
        writer
            .partition(self.place.partition)
            .u32(NO_EPOCH)
            .offset(self.place.offset)
            .i64(self.place.timestamp.0)
            .text(self.publisher)
            .u8(self.qos as u8);
        self.properties.write(&mut writer).bytes(self.payload);
        if let Some(user) = &self.user {
            user.write(&mut writer);
            LoginRights::write_trailing(self.login_rights.as_deref(), &mut writer);
        }
        writer.finish()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let is_certificate = match reader.u8()? {
            FORMAT => false,
            CERTIFICATE_FORMAT => true,
            _ => return None,
        };
        let partition = reader.partition()?;
        let _epoch = reader.u32()?;

        Some(Self {
            place: Place {
                partition,
                offset: reader.offset()?,
                timestamp: TimestampMs(reader.i64()?),
                is_certificate,
            },
            publisher: reader.text()?,
            qos: QoS::read(&mut reader)?,
            properties: MessageProperties::read(&mut reader)?,
            payload: reader.bytes()?,
            user: User::read_trailing(&mut reader)?,
            login_rights: LoginRights::read_trailing(&mut reader)?,
        })
    }

    /// The message of the entry that is stored at `location`.
    pub(super) fn into_retained(self, topic: &str, location: Offset) -> RetainedEntry {
        let place = self.place;
        let publisher = Arc::<str>::from(self.publisher);
        let mut message = Message::new(
            topic.to_owned(),
            // Copy the payload, because a cached message must not keep a whole read in memory.
            Bytes::copy_from_slice(self.payload),
            (self.qos, true),
            self.properties,
            place.timestamp.0,
        );
        let author = |user| {
            Box::new(Author {
                login_rights: self.login_rights,
                ..Author::new(user, publisher.clone())
            })
        };
        message.author = self.user.map(author);
        message.is_certificate = place.is_certificate;

        RetainedEntry {
            topic: topic.into(),
            message: Arc::new(message),
            publisher,
            partition: place.partition,
            offset: place.offset,
            timestamp: place.timestamp,
            location,
        }
    }
}

/// Returns a reader positioned after the format byte, or `None` if the format is unknown.
fn versioned(bytes: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader::new(bytes);
    (reader.u8()? == FORMAT).then_some(reader)
}

pub(super) fn encode_mark(at: Offset) -> Bytes {
    let mut writer = Writer::new(FORMAT);
    writer.offset(at);
    writer.finish()
}

pub(super) fn decode_mark(bytes: &[u8]) -> Option<Offset> {
    versioned(bytes)?.offset()
}

pub(super) fn encode_progress(progress: Progress) -> Bytes {
    let mut writer = Writer::new(FORMAT);
    writer.offset(progress.stable).offset(progress.seen);
    writer.finish()
}

pub(super) fn decode_progress(bytes: &[u8]) -> Option<Progress> {
    let mut reader = versioned(bytes)?;
    Some(Progress {
        stable: reader.offset()?,
        seen: reader.offset()?,
    })
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::Principal;
    use mainstem_broker_mapping::UserId;
    use mainstem_record::{PartitionIndex, TopicId};
    use uuid::Uuid;

    use super::*;

    fn encoded(user: Option<User>) -> Bytes {
        let place = Place {
            is_certificate: false,
            partition: PartitionId {
                topic: TopicId(Uuid::from_u128(1)),
                index: PartitionIndex(0),
            },
            offset: Offset(3),
            timestamp: TimestampMs(4),
        };
        let entry = Entry {
            publisher: "c",
            payload: b"x",
            user,
            ..Entry::deletion(place)
        };
        entry.encode()
    }

    #[test]
    fn the_user_follows_what_the_first_release_wrote() {
        let user_of = |bytes: &[u8]| Entry::decode(bytes).map(|entry| entry.user);
        let ann = User {
            principal: Principal::user("ann"),
            id: Some(UserId(7)),
        };
        let (plain, named) = (encoded(None), encoded(Some(ann.clone())));
        assert!(plain.ends_with(b"\x01x") && named.starts_with(&plain));
        assert_eq!(user_of(&plain), Some(None));
        assert_eq!(user_of(&named), Some(Some(ann)));
        for cut in plain.len() + 1..named.len() {
            assert_eq!(user_of(&named[..cut]), None, "cut at {cut}");
        }
    }

    #[test]
    fn a_message_is_rewritten_as_it_was_stored() {
        let stored = encoded(Some(User {
            principal: Principal::user("ann"),
            id: None,
        }));
        let entry = Entry::decode(&stored).expect("an entry");
        let retained = entry.into_retained("t", Offset(9));
        assert_eq!(Entry::of(&retained).encode(), stored);
    }
}
