//! The messages that a client must get, as plain sets. The model has no cursor and no queue.

use std::collections::BTreeSet;

use mainstem_broker_mapping::QoS;

use super::fixtures::topic_of;
use crate::session::inbox::delivery::{Origin, Token};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// The plain subscription to the topic with this number.
    Plain(usize),
    /// The replay of topic 0.
    Replay,
    /// The retained messages of the plain subscription to topic 0.
    Retained,
    Shared,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MessageId {
    pub(super) source: Source,
    pub(super) offset: i64,
}

#[derive(Debug, Clone)]
pub(super) struct Flight {
    pub(super) packet_id: u16,
    pub(super) offset: i64,
    pub(super) qos: QoS,
    pub(super) is_released: bool,
    /// True if the message goes back to its shared subscription when the connection ends.
    pub(super) is_returnable: bool,
    /// The token of the take that the shared subscription has not answered.
    pub(super) take: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    pub(super) subscribed: BTreeSet<Source>,
    /// The QoS 1 and 2 messages that must still be sent.
    pub(super) due: BTreeSet<MessageId>,
    /// The messages that may be sent once, such as those from before an UNSUBSCRIBE.
    optional: BTreeSet<MessageId>,
    /// The messages in flight, in the order in which they were sent.
    pub(super) flights: Vec<Flight>,
    /// The number of reported skips of the backlog that no missing message has used up.
    pub(super) skips: u64,
}

impl Source {
    pub(super) fn at(self, offset: i64) -> MessageId {
        MessageId {
            source: self,
            offset,
        }
    }

    pub(super) fn topic(self) -> usize {
        match self {
            Self::Plain(topic) => topic,
            Self::Replay | Self::Retained | Self::Shared => 0,
        }
    }

    pub(super) fn filter(self) -> String {
        match self {
            Self::Replay => "$replay/earliest/t0/#".to_owned(),
            _ => format!("t{}/#", self.topic()),
        }
    }
}

impl MessageId {
    pub(super) fn of(token: &Token) -> Self {
        let source = match token.origin {
            Origin::OwnFollower => Source::Plain(topic_of(token.partition)),
            Origin::Replay(_) => Source::Replay,
            Origin::Retained(_) => Source::Retained,
            Origin::Shared(_) => Source::Shared,
        };
        source.at(token.offset.0)
    }
}

impl Model {
    pub(super) fn publish(&mut self, topic: usize, offset: i64) {
        let matching = self
            .subscribed
            .iter()
            .filter(|source| source.topic() == topic);
        self.due.extend(matching.map(|source| source.at(offset)));
    }

    fn due_before(&self, end: MessageId) -> Vec<MessageId> {
        self.due.range(end.source.at(0)..end).copied().collect()
    }

    /// Removes the due messages of `source`, and returns their offsets.
    pub(super) fn withdraw(&mut self, source: Source) -> Vec<i64> {
        let withdrawn = self.due.extract_if(.., |id| id.source == source);
        withdrawn.map(|id| id.offset).collect()
    }

    pub(super) fn make_optional(&mut self, id: MessageId) {
        if self.due.remove(&id) {
            self.optional.insert(id);
        }
    }

    pub(super) fn make_all_optional(&mut self, source: Source) {
        for id in self.due_before(source.at(i64::MAX)) {
            self.make_optional(id);
        }
    }

    /// Asserts that no message before `position` is due, unless its skip was reported (I-MQTT-1).
    pub(super) fn pass(&mut self, position: MessageId) {
        for id in self.due_before(position) {
            let may_skip = self.skips > 0 && matches!(id.source, Source::Plain(_));
            assert!(may_skip, "{position:?} passes {id:?}");
            self.skips -= 1;
            self.make_optional(id);
        }
    }

    /// Asserts that `id` is the next message of its source, and has not been sent before.
    pub(super) fn send(&mut self, id: MessageId) {
        self.pass(id);
        let is_expected = self.due.remove(&id) || self.optional.remove(&id);
        assert!(is_expected, "{id:?} is repeated, or was never due");
    }

    pub(super) fn discard(&mut self, id: MessageId) {
        self.send(id);
        // Only a message in flight advances the stored cursor over retained messages.
        if id.source == Source::Retained {
            self.optional.insert(id);
        }
    }

    /// Puts a message in flight under the lowest free packet id, so that ids are reused often.
    pub(super) fn add_flight(&mut self, id: MessageId, qos: QoS) -> u16 {
        let is_free = |packet_id: &u16| {
            self.flights
                .iter()
                .all(|flight| flight.packet_id != *packet_id)
        };
        let packet_id = (1..=u16::MAX).find(is_free).unwrap();
        self.flights.push(Flight {
            packet_id,
            offset: id.offset,
            qos,
            is_released: false,
            is_returnable: id.source == Source::Shared,
            take: None,
        });
        packet_id
    }
}
