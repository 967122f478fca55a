//! The messages between a member's node and a coordinator's node.
//!
//! A body is a version followed by messages. Each message is a join id, a kind and the fields of
//! the variant. The messages of one direction arrive in order, or else the link ends with all its
//! memberships.
//!
//! Flow control is go-back-N. Deliveries to a member are numbered, and the coordinator stays within
//! the member's last [`Request::Credit`]. If the member's queue is full even so, because the
//! session has other subscriptions, the member sends [`Request::Rewind`] and discards the
//! deliveries that are still in flight.

use std::{borrow::Cow, ops::AddAssign, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{
    codec::{Decode, Encode, Input, Output, Reader, Varint, Writer, layout},
    share::Outcome,
};
use mainstem_broker_mapping::{HiddenKey, Message, MessageProperties, QoS};
use mainstem_record::{Offset, PartitionId};

use crate::session::records::Take;

/// The format version of the messages between shared subscription members and coordinators.
pub(super) const VERSION: u8 = 1;

/// The last user property of a message that has a [`HiddenKey`]. No node sends a name with a control
/// character to a client, whatever its release.
const HIDDEN_KEY_PROPERTY: &str = "\0key";

/// The id of one attempt of a member to join a shared subscription, unique at the member's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JoinId(pub(super) u64);

/// A number of messages and their bytes in a queue, which is the unit of flow-control credit
/// between a shared subscription and a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

/// A message from a shared subscription member to the group's coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    /// Asks to add a member to a shared subscription, with the member's first flow-control credit.
    Join {
        group: Arc<str>,
        client_id: Arc<str>,
        room: Amount,
    },
    /// Grants flow-control credit: the member can take `room` beyond the total that it has
    /// `received` from the shared subscription since joining.
    Credit { received: Amount, room: Amount },
    /// Tells the shared subscription that the member's queue is full and the member discards every
    /// record after `received`, so that the group assigns those records again.
    Rewind { received: Amount },
    /// Reports that the member has acknowledged, released or declined these records of the shared
    /// subscription.
    Settle(Outcome, Vec<(PartitionId, Offset)>),
    /// Takes back the acknowledgement of QoS 0 messages that the member has discarded from its queue
    /// as its membership ends, so that the group assigns them again.
    Return(Vec<(PartitionId, Offset)>),
    /// Tells the shared subscription to assign the member no new records. The member keeps the
    /// records that it holds.
    Leave,
    /// Ends the shared subscription membership, and releases every record that the member still
    /// holds. This is the last request of a join id.
    Close,
    /// Asks whether the shared subscription has given QoS 2 messages to this session alone under
    /// `take` (`takes.rs`). With `held`, the group first tries to give the session those records of
    /// that membership. This is the only request of its id.
    Take {
        take: Take,
        client_id: Arc<str>,
        held: Option<(JoinId, Vec<(PartitionId, Offset)>)>,
    },
    /// Reports whether an adaptive window makes the member take fewer records than the largest
    /// window would (`holdup.rs`).
    Narrowed(bool),
    /// Asks for an [`Event::Obstructs`].
    AskObstructs,
}

/// A message from a shared subscription's coordinator to a member.
#[derive(Debug)]
pub(super) enum Event {
    /// The member is admitted to the shared subscription. Every record that is committed from here
    /// on goes to the group.
    Joined,
    /// Tells a member that this node does not coordinate the shared subscription, or is handing it
    /// over, so that the member has to join again.
    Ended,
    /// Says durably whether the session got the QoS 2 messages that it asked for with
    /// [`Request::Take`]. An [`Event::Ended`] in place of the answer leaves the outcome unknown.
    Taken(bool),
    /// Delivers records that the shared subscription has assigned to the member. `sequence` is the
    /// number of records that were sent to the member before, since it joined.
    Deliver {
        sequence: u64,
        records: Vec<Assigned>,
    },
    /// Tells a narrowed member to lift its window. The member counts as not narrowed until it
    /// reports otherwise.
    Lift,
    /// The time for which adaptive windows have held up the QoS 0 messages of the following
    /// deliveries.
    Delayed { delay_ms: i64 },
    /// Says whether another member waits behind this one (`obstruction.rs`).
    Obstructs(bool),
}

/// A record that a shared subscription has assigned to a member, with the decoded message.
#[derive(Debug)]
pub(super) struct Assigned {
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
    pub(super) message: Arc<Message>,
}

/// A request or event of shared subscriptions that can be sent over the stream between two nodes.
pub(super) trait Wire: Encode<Writer> + for<'a> Decode<Reader<'a>> + Send {}

/// The wire encoding of the MQTT message in a record that a shared subscription sends to a member.
struct Delivered;

layout! {
    enum Request {
        0 => Join { group, client_id, room },
        1 => Credit { received, room },
        2 => Rewind { received },
        3 => Settle(Outcome::Acknowledged, records) as [records],
        4 => Settle(Outcome::Released, records) as [records],
        5 => Settle(Outcome::Declined, records) as [records],
        6 => Leave,
        7 => Close,
        8 => Take { client_id, take, held } as [client_id, take with Take, held],
        16 => Return(records),
        17 => Narrowed(is_narrowed),
        18 => AskObstructs,
    }
    enum Event {
        0 => Joined,
        1 => Ended,
        2 => Deliver { sequence, records } as [sequence with Varint, records],
        3 => Taken(is_taken),
        16 => Lift,
        17 => Delayed { delay_ms },
        18 => Obstructs(obstructs),
    }
    struct Amount { messages with Varint, bytes with Varint }
    struct Assigned { partition, offset, message with Delivered }
}

/// Decodes a body of shared subscription requests or events, each with its join id. Returns `None`
/// if the body is malformed.
pub(super) fn decode<T: Wire>(body: &[u8]) -> Option<Vec<(JoinId, T)>> {
    let mut reader = Reader::versioned(body, VERSION)?;
    let mut messages = Vec::new();
    while !reader.rest().is_empty() {
        messages.push(reader.get()?);
    }
    Some(messages)
}

/// Encodes the next shared subscription requests or events as one body, up to and including the
/// message with which the body reaches `bytes`.
pub(super) fn encode<'a, T: Wire + 'a>(
    messages: &mut impl Iterator<Item = &'a (JoinId, T)>,
    bytes: usize,
) -> Bytes {
    let mut writer = Writer::new(VERSION);
    while writer.len() < bytes
        && let Some((id, message)) = messages.next()
    {
        writer.put(id).put(message);
    }
    writer.finish()
}

// === impl Amount ===

impl Amount {
    pub(super) fn of(message: &Message) -> Self {
        Self {
            messages: 1,
            bytes: message.queued_bytes() as u64,
        }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.messages = self.messages.saturating_add(other.messages);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

// === impl JoinId ===

impl Encode<Writer> for JoinId {
    fn encode_to(&self, writer: &mut Writer) {
        writer.varint(self.0);
    }
}

impl Decode<Reader<'_>> for JoinId {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        reader.varint().map(Self)
    }
}

// === impl Request ===

impl Wire for Request {}

// === impl Event ===

impl Wire for Event {}

impl Event {
    /// Returns the bytes that the event's messages take in a queue.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Joined
            | Self::Ended
            | Self::Taken(_)
            | Self::Lift
            | Self::Delayed { .. }
            | Self::Obstructs(_) => 0,
            Self::Deliver { records, .. } => {
                let sizes = records.iter().map(|record| record.message.queued_bytes());
                sizes.sum()
            }
        }
    }
}

// === impl Delivered ===

impl Delivered {
    fn write(message: &Message, writer: &mut Writer) {
        writer.text(&message.topic).bytes(&message.payload);
        writer.u8(message.qos as u8).u8(message.retain.into());
        let mut properties = Cow::Borrowed(&message.properties);
        if let Some(key) = &message.hidden_key {
            let property = (HIDDEN_KEY_PROPERTY.to_owned(), key.0.to_string());
            properties.to_mut().user.push(property);
        }
        properties.write(writer);
        writer.i64(message.timestamp_ms);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Arc<Message>> {
        let topic = reader.text()?.to_owned();
        // Copy the payload, so that a queued message does not keep the whole body in memory.
        let payload = Bytes::copy_from_slice(reader.bytes()?);
        let flags = (QoS::read(reader)?, reader.bool()?);
        let mut properties = MessageProperties::read(reader)?;
        let key = properties
            .user
            .pop_if(|(name, _)| name == HIDDEN_KEY_PROPERTY);

        let mut message = Message::new(topic, payload, flags, properties, reader.i64()?);
        message.hidden_key = key.map(|(_, key)| Box::new(HiddenKey(key.into())));
        Some(Arc::new(message))
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_mapping::{MessageProperties, QoS};
    use mainstem_peers::golden::Golden;
    use mainstem_record::{PartitionIndex, TopicId};
    use uuid::Uuid;

    use super::*;

    const PARTITION: PartitionId = PartitionId {
        topic: TopicId(Uuid::from_u128(1)),
        index: PartitionIndex(3),
    };

    #[test]
    fn requests_round_trip() {
        let received = Amount {
            messages: 300,
            bytes: 70_000,
        };
        let room = Amount::default();
        let requests = [
            Request::Join {
                group: Arc::from("g/a/#"),
                client_id: Arc::from("c"),
                room: received,
            },
            Request::Credit { received, room },
            Request::Rewind { received },
            Request::Settle(Outcome::Acknowledged, vec![(PARTITION, Offset(4))]),
            Request::Settle(Outcome::Released, Vec::new()),
            Request::Settle(Outcome::Declined, Vec::new()),
            Request::Return(vec![(PARTITION, Offset(4))]),
            Request::Leave,
            Request::Close,
            Request::Take {
                take: Take {
                    group: Arc::from("g/a/#"),
                    token: 9,
                },
                client_id: Arc::from("c"),
                held: Some((JoinId(200), vec![(PARTITION, Offset(4))])),
            },
        ];
        let all: Vec<_> = (200..).map(JoinId).zip(requests).collect();
        assert_eq!(decode(&encode(&mut all.iter(), 1000)), Some(all.clone()));
        assert_eq!(decode(&encode(&mut all.iter(), 2)), Some(all[..1].to_vec()));
    }

    #[test]
    fn delivery_keeps_its_deadline_and_a_truncated_one_is_rejected() {
        let properties = MessageProperties {
            expiry_s: Some(10),
            user: vec![("k".to_owned(), "v".to_owned())],
            ..MessageProperties::default()
        };
        let flags = (QoS::ExactlyOnce, true);
        let message = Message::new("a/b".to_owned(), "x".into(), flags, properties, 5000);
        let records = vec![Assigned {
            partition: PARTITION,
            offset: Offset(9),
            message: Arc::new(message),
        }];
        let sequence = 7;
        let sent = vec![(JoinId(1), Event::Deliver { sequence, records })];
        let body = encode(&mut sent.iter(), 1000);
        let received = decode::<Event>(&body).expect("decodes");
        assert_eq!(format!("{received:?}"), format!("{sent:?}"));
        assert!((2..body.len()).all(|cut| decode::<Event>(&body[..cut]).is_none()));
    }

    fn pin<T: Wire>(golden: &mut Golden, name: &str, message: T) {
        let encode = |messages: &Vec<(JoinId, T)>| encode(&mut messages.iter(), usize::MAX);
        golden.pin(name, &vec![(JoinId(200), message)], encode, |body| {
            decode(body)
        });
    }

    #[test]
    fn golden_shares() {
        let received = Amount {
            messages: 300,
            bytes: 70_000,
        };
        let room = Amount {
            messages: 2,
            bytes: 3,
        };
        let records = || vec![(PARTITION, Offset(4))];
        let take = |held| Request::Take {
            take: Take {
                group: "group".into(),
                token: 9,
            },
            client_id: "c".into(),
            held,
        };
        let mut golden = Golden::default();
        for request in [
            Request::Join {
                group: "group".into(),
                client_id: "c".into(),
                room,
            },
            Request::Credit { received, room },
            Request::Rewind { received },
            Request::Settle(Outcome::Acknowledged, records()),
            Request::Settle(Outcome::Released, records()),
            Request::Settle(Outcome::Declined, records()),
            Request::Leave,
            Request::Close,
            take(None),
            take(Some((JoinId(201), records()))),
        ] {
            pin(&mut golden, "request", request);
        }
        let properties = MessageProperties {
            expiry_s: Some(10),
            user: vec![("k".to_owned(), "v".to_owned())],
            ..MessageProperties::default()
        };
        let flags = (QoS::ExactlyOnce, true);
        let message = Message::new("a/b".to_owned(), "x".into(), flags, properties, 5000);
        let records = vec![Assigned {
            partition: PARTITION,
            offset: Offset(9),
            message: Arc::new(message),
        }];
        for event in [
            Event::Joined,
            Event::Ended,
            Event::Taken(true),
            Event::Deliver {
                sequence: 300,
                records,
            },
        ] {
            pin(&mut golden, "event", event);
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "shares");
    }

    #[test]
    fn golden_shares_of_level_7() {
        let mut golden = Golden::default();
        for request in [Request::Narrowed(true), Request::AskObstructs] {
            pin(&mut golden, "request", request);
        }

        let delayed = Event::Delayed { delay_ms: 1500 };
        for event in [Event::Lift, delayed, Event::Obstructs(true)] {
            pin(&mut golden, "event", event);
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "shares_level_7");
    }
}
