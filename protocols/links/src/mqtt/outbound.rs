//! The publishes of one connection, and their acknowledgements.
//!
//! A new connection publishes what is unacknowledged as new messages. At QoS 2 the remote's session may still
//! hold packet ids of the last one, and would take a new message under such an id for a repeat. So ids rise
//! from 1 and begin again only when none is in flight, and a new connection first releases them all, in order.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
};

use bytes::BytesMut;
use mainstem_broker::{Message, USER_PROPERTIES_MAX};
use mainstem_broker_mapping::topic;
use mainstem_env::Timeline;
use mainstem_mqtt::{
    codec::{Ack, AckKind, PacketId, PropertyWriter, PublishOut, QoS, ReasonCode},
    properties_down,
};

use super::{
    login::{Terms, explain, malformed},
    rename,
};
use crate::{
    failure::Failure,
    loops::{MARK_PROPERTY, Passed, Way},
    metrics::Skip,
    outbox::{Body, Outgoing},
    running::Running,
};

/// The packet ids of QoS 2, and those of QoS 1.
const EXACT_IDS: RangeInclusive<u16> = 1..=1024;
const PLAIN_IDS: RangeInclusive<u16> = 1025..=65_533;
/// The user property with a message's timestamp.
const ORIGIN_TIME: &str = "origin-time-ms";
/// After this many closes at the same message, messages are sent singly.
const CLOSES_MAX: u32 = 3;
/// The accepted topics are forgotten when they take this many bytes.
const ACCEPTED_BYTES_MAX: usize = 4 << 20;

/// What a link remembers between connections of a remote that rejects a message by closing.
#[derive(Debug, Default)]
pub(crate) struct Caution {
    /// The first message that was in flight at the last close, and at how many closes it was.
    suspect: (u64, u32),
    /// The messages below this sequence are sent one at a time.
    single_until: u64,
}

struct Flight {
    record: Arc<Outgoing>,
    /// The acknowledgement that is due.
    awaits: AckKind,
}

pub(super) struct Outbound<'a> {
    link: &'a Running,
    terms: Terms,
    caution: &'a mut Caution,
    flights: BTreeMap<u16, Flight>,
    ids: RangeInclusive<u16>,
    next_id: u16,
    /// The releases of former connections' packet ids that are not answered.
    releasing: usize,
    /// Of QoS 0: what counts as sent once it is written.
    unwritten: Vec<u64>,
    /// Taken records, of which the first waits for the answer to a trial.
    held: VecDeque<Arc<Outgoing>>,
    /// The topics whose first message is in flight. No second follows, which could overtake a rejected one.
    on_trial: BTreeSet<String>,
    /// The topics of which the remote has accepted a message, and their bytes.
    accepted: BTreeSet<String>,
    accepted_bytes: usize,
}

/// The reason to skip a message that the remote has rejected for good.
fn is_final(reason: ReasonCode) -> Option<Skip> {
    match reason {
        ReasonCode::PACKET_TOO_LARGE => Some(Skip::TooLarge),
        ReasonCode::TOPIC_NAME_INVALID | ReasonCode::PAYLOAD_FORMAT_INVALID => Some(Skip::Invalid),
        _ => None,
    }
}

pub(super) fn acknowledge(kind: AckKind, id: PacketId, terms: &Terms, out: &mut BytesMut) {
    // Only a Maximum Packet Size below 4 bytes fails it, and then nothing can be sent.
    let _ = Ack::new(id, ReasonCode::SUCCESS).encode(kind, &terms.peer, out);
}

impl<'a> Outbound<'a> {
    /// Appends to `out` what a resumed session needs first.
    pub(super) fn new(
        link: &'a Running,
        terms: Terms,
        caution: &'a mut Caution,
        out: &mut BytesMut,
    ) -> Self {
        let is_exact = terms.qos == QoS::ExactlyOnce;
        let ids = if is_exact { EXACT_IDS } else { PLAIN_IDS };
        let mut releasing = 0;
        if is_exact && terms.session_present && !link.remote.spec.out.is_empty() {
            for id in EXACT_IDS.filter_map(PacketId::new) {
                acknowledge(AckKind::PubRel, id, &terms, out);
                releasing += 1;
            }
        }
        Self {
            link,
            terms,
            caution,
            flights: BTreeMap::new(),
            next_id: *ids.start(),
            ids,
            releasing,
            unwritten: Vec::new(),
            held: VecDeque::new(),
            on_trial: BTreeSet::new(),
            accepted: BTreeSet::new(),
            accepted_bytes: 0,
        }
    }

    fn is_single(&self) -> bool {
        self.caution.single_until > 0
            && self.link.outbox.first_sequence() < self.caution.single_until
    }

    /// How many more messages may be published now.
    pub(super) fn room(&mut self) -> usize {
        if self.releasing > 0 || !self.held.is_empty() {
            return 0;
        }
        if self.flights.is_empty() && self.next_id > *self.ids.end() {
            self.next_id = *self.ids.start();
        }
        let window = if self.is_single() {
            1
        } else {
            self.terms.window
        };
        let ids = usize::from(*self.ids.end() + 1 - self.next_id);
        window.saturating_sub(self.flights.len()).min(ids)
    }

    /// Whether a held record may be published now. Until the remote has accepted one, each goes alone.
    pub(super) fn has_due(&self) -> bool {
        self.held.front().is_some_and(|record| {
            self.flights.is_empty()
                || !(self.accepted.is_empty() || self.on_trial.contains(topic_of(record)))
        })
    }

    fn end_trial(&mut self, record: &Outgoing, is_accepted: bool) {
        let Some(topic) = self.on_trial.take(topic_of(record)).filter(|_| is_accepted) else {
            return;
        };
        if self.accepted_bytes >= ACCEPTED_BYTES_MAX {
            self.accepted.clear();
            self.accepted_bytes = 0;
        }
        self.accepted_bytes += topic.len() + size_of::<String>();
        self.accepted.insert(topic);
    }

    /// Takes at most [`Outbound::room`] records, and appends the PUBLISH of those that are due to `out`.
    pub(super) fn publish(&mut self, records: Vec<Arc<Outgoing>>, out: &mut BytesMut) {
        let time = self.link.remote.env.timeline();
        self.held.extend(records);
        while self.has_due()
            && let Some(record) = self.held.pop_front()
        {
            let encoded = match &record.body {
                Body::Message(message) => self.encode(message, &time, out),
                Body::Record(_) => Err(Skip::Invalid),
            };
            let awaits = match (encoded, self.terms.qos) {
                (Err(why), _) => {
                    self.link.outbox.skip(record.sequence, why);
                    continue;
                }
                (Ok(()), QoS::AtMostOnce) => {
                    self.unwritten.push(record.sequence);
                    continue;
                }
                (Ok(()), QoS::AtLeastOnce) => AckKind::PubAck,
                (Ok(()), QoS::ExactlyOnce) => AckKind::PubRec,
            };
            if !self.accepted.contains(topic_of(&record)) {
                self.on_trial.insert(topic_of(&record).to_owned());
            }
            self.flights.insert(self.next_id, Flight { record, awaits });
            self.next_id += 1;
        }
    }

    fn encode(&self, message: &Message, time: &Timeline, out: &mut BytesMut) -> Result<(), Skip> {
        let (spec, terms) = (&self.link.remote.spec, &self.terms);
        if message.has_expired(time) {
            return Err(Skip::Expired);
        }
        let name = rename(&message.topic, &spec.local_prefix, &spec.remote_prefix);
        if !topic::is_safe_name(&name) {
            return Err(Skip::Invalid);
        }
        let mut properties = Vec::new();
        if terms.peer.version.is_v5() {
            properties.extend_from_slice(properties_down(&message.properties).raw());
            let (user, marker) = (&message.properties.user, &self.link.marker);
            let mark = marker.mark(Way::Out, message.topic.as_str(), &[], &message.payload);
            if mark.in_properties(user) == Passed::SameWay {
                return Err(Skip::Loop);
            }
            // A message that has come by another link keeps its first time.
            let has_time = user.iter().any(|it| it.0 == ORIGIN_TIME);
            let time = message.timestamp_ms.to_string();
            let own = [(MARK_PROPERTY, mark.as_str()), (ORIGIN_TIME, time.as_str())];
            let room = USER_PROPERTIES_MAX.saturating_sub(user.len());
            let mut added = PropertyWriter::new();
            for (name, value) in own.iter().take(room.min(2 - usize::from(has_time))) {
                let written = added.user(name.as_bytes(), value.as_bytes());
                written.map_err(|_| Skip::Invalid)?;
            }
            properties.extend_from_slice(added.finish().raw());
        }
        let publish = PublishOut {
            dup: false,
            qos: terms.qos,
            retain: message.retain && terms.keeps_retain,
            topic: &name,
            topic_alias: None,
            packet_id: PacketId::new(self.next_id).filter(|_| terms.qos != QoS::AtMostOnce),
            expiry_secs: message.seconds_left(time),
            subscription_ids: &[],
            properties: &properties,
            payload: &message.payload,
        };
        publish.encode(&terms.peer, out).map_err(|_| Skip::TooLarge)
    }

    /// All that was published is written.
    pub(super) fn written(&mut self) {
        if !self.unwritten.is_empty() {
            self.link.outbox.confirm(self.unwritten.drain(..));
        }
    }

    /// Takes a PUBACK, PUBREC or PUBCOMP. A PUBREL goes to `out`.
    pub(super) fn acknowledged(
        &mut self,
        kind: AckKind,
        ack: &Ack,
        out: &mut BytesMut,
    ) -> Result<(), Failure> {
        let id = ack.packet_id.get();
        let Some(flight) = self.flights.get_mut(&id).filter(|it| it.awaits == kind) else {
            if self.releasing == 0 {
                return Err(malformed(
                    "it acknowledged a packet id that is not in flight",
                ));
            }
            self.releasing -= usize::from(kind == AckKind::PubComp);
            return Ok(());
        };
        let record = &flight.record;
        if let Some(why) = is_final(ack.reason) {
            self.link.outbox.skip(record.sequence, why);
        } else if ack.reason.is_error() {
            // Nothing behind it is sent again and again while it is retried.
            self.caution.single_until = self.caution.single_until.max(record.sequence + 1);
            let why = explain(ack.reason, &ack.properties);
            let record = record.clone();
            self.count_overtaking(&record);
            return Err(rejected(&record, &format!("rejected it: {why}")));
        } else if kind == AckKind::PubRec {
            flight.awaits = AckKind::PubComp;
            acknowledge(AckKind::PubRel, ack.packet_id, &self.terms, out);
            return Ok(());
        } else {
            self.link.outbox.confirm([record.sequence]);
        }
        if let Some(flight) = self.flights.remove(&id) {
            self.end_trial(&flight.record, !ack.reason.is_error());
        }
        Ok(())
    }

    /// MQTT cannot recall what is in flight behind a rejected message.
    fn count_overtaking(&self, rejected: &Outgoing) {
        let behind = self.flights.values().filter(|Flight { record, .. }| {
            record.sequence > rejected.sequence
                && record.source.partition == rejected.source.partition
        });
        if let count @ 1.. = behind.count() as u64 {
            self.link.counters.overtaking(count, &rejected.source);
        }
    }

    /// The remote has closed the connection, perhaps to reject a message in flight. Returns the failure to show.
    pub(super) fn closed(&mut self, reason: Option<ReasonCode>, failure: Failure) -> Failure {
        // Its own state, or another client.
        let is_unrelated = |it: ReasonCode| matches!(it.0, 0x89 | 0x8B | 0x8D | 0x8E | 0x9C | 0x9D);
        let (first, last) = (
            self.flights.values().next(),
            self.flights.values().next_back(),
        );
        let Some((first, last)) = first
            .zip(last)
            .filter(|_| !reason.is_some_and(is_unrelated))
        else {
            return failure;
        };
        let (first, last) = (&first.record, &last.record);
        let (suspect, closes) = self.caution.suspect;
        let closes = if suspect == first.sequence {
            closes.saturating_add(1)
        } else {
            1
        };
        self.caution.suspect = (first.sequence, closes);
        if !self.is_single() {
            if closes >= CLOSES_MAX || reason.and_then(is_final).is_some() {
                self.caution.single_until = last.sequence + 1;
            }
            return failure;
        }
        match reason.and_then(is_final) {
            Some(why) => {
                self.link.outbox.skip(first.sequence, why);
                failure
            }
            None => rejected(first, &format!("does not take it: {}", failure.reason)),
        }
    }
}

fn topic_of(record: &Outgoing) -> &str {
    match &record.body {
        Body::Message(message) => message.topic.as_str(),
        Body::Record(_) => "",
    }
}

fn rejected(record: &Outgoing, how: &str) -> Failure {
    let (topic, source) = (topic_of(record), &record.source);
    let reason = format!("the message to {topic} ({source}) is blocked; the remote {how}");
    Failure::blocked_at(source, reason).naming(topic)
}
