//! Publishes the outbox's messages on one connection. Depending on the remote's answer, each
//! message is confirmed, resent, skipped or set aside, or blocks the link.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker::Message;
use mainstem_mqtt::codec::{Ack, AckKind, PacketId, QoS, ReasonCode};

use super::{
    encode::{Encoder, Unsendable},
    flights::{EXACT_IDS, Flight, Flights},
    lanes::Lanes,
    login::{Terms, explain, lost, malformed},
    oversized::{Oversized, Verdict},
    throttle::Sample,
    two_way::Contests,
    window::Window,
};
use crate::{
    condition::{TRANSIT_BYTES_MIN, Transit},
    failure::{Failure, plain},
    metrics::Skip,
    outbox::{Body, Outgoing, SEEMS_TOO_LARGE},
    refill::{NO_OFFSET, may_delete},
    remote::slow_line_time,
    running::Running,
    spec::OnReject,
};

/// After this many closes at the same message, messages are sent singly.
const CLOSES_MAX: u32 = 3;
/// A remote of MQTT 3 gives no reason for a close. Unless the link knows the remote's limit, a message
/// above this size may then be too large. Any other counts as denied.
const COMMON_BYTES_MAX: usize = 16 << 10;
/// The bytes after which one call stops encoding messages.
const WRITE_BYTES: usize = 1 << 20;

/// The limits on sending that a link has learnt from the remote's throttling and closes. The limits
/// outlast a connection.
#[derive(Debug, Default)]
pub(super) struct SendLimits {
    closes: Closes,
    lanes: Lanes,
}

/// The search for a message at which the remote closes the connection.
#[derive(Debug, Default)]
struct Closes {
    /// The sequence of the first message in flight at the last close, and the number of closes at
    /// that message.
    suspect: (u64, u32),
    /// The messages below this sequence are sent one at a time.
    single_until: u64,
    oversized: Oversized,
}

pub(super) struct Outbound<'a> {
    link: &'a Running,
    terms: Terms,
    closes: &'a mut Closes,
    contests: &'a Contests,
    encoder: Encoder<'a>,
    window: Window<'a>,
    pub(super) flights: Flights,
    /// The releases of former connections' packet ids that are not answered.
    releasing: usize,
    /// Whether the publish to the state topic takes a place of the remote's Receive Maximum.
    pub(super) awaits_state: bool,
    /// The QoS 0 messages that are not written yet. Each counts as sent once written.
    unwritten: Vec<Arc<Outgoing>>,
    /// The time at which `unwritten` was encoded.
    unwritten_since: Duration,
    /// The attempts up to this number are not counted as overtaking again.
    counted_attempts: u64,
    /// Whether the remote has rejected a message on this connection.
    has_rejection: bool,
    /// The failure at a message that cannot be encoded for the remote. Nothing more is published,
    /// and the failure ends the connection once the earlier messages are answered.
    blocked: Option<Failure>,
}

/// Returns the flaw that a reason code finds in a message, if it is too large or invalid.
fn flaw_of(reason: ReasonCode) -> Option<Skip> {
    match reason {
        ReasonCode::PACKET_TOO_LARGE => Some(Skip::TooLarge),
        ReasonCode::TOPIC_NAME_INVALID | ReasonCode::PAYLOAD_FORMAT_INVALID => Some(Skip::Invalid),
        _ => None,
    }
}

fn is_throttling(reason: ReasonCode) -> bool {
    matches!(
        reason,
        ReasonCode::QUOTA_EXCEEDED | ReasonCode::MESSAGE_RATE_TOO_HIGH
    )
}

pub(super) fn acknowledge(kind: AckKind, id: PacketId, terms: &Terms, out: &mut BytesMut) {
    // Encoding fails only with a Maximum Packet Size below 4 bytes, and then nothing can be sent.
    let _ = Ack::new(id, ReasonCode::SUCCESS).encode(kind, &terms.peer, out);
}

impl<'a> Outbound<'a> {
    /// Creates the sender, and appends to `out` the releases that a resumed QoS 2 session needs
    /// first.
    pub(super) fn new(
        link: &'a Running,
        terms: Terms,
        limits: &'a mut SendLimits,
        contests: &'a Contests,
        out: &mut BytesMut,
    ) -> Self {
        let is_exact = terms.qos == QoS::ExactlyOnce;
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
            closes: &mut limits.closes,
            contests,
            encoder: Encoder::new(link, terms),
            window: Window::new(&mut limits.lanes),
            flights: Flights::new(is_exact),
            releasing,
            awaits_state: false,
            unwritten: Vec::new(),
            unwritten_since: Duration::ZERO,
            counted_attempts: 0,
            has_rejection: false,
            blocked: None,
        }
    }

    fn now(&self) -> Duration {
        self.link.remote.env.now()
    }

    pub(super) fn is_releasing(&self) -> bool {
        self.releasing > 0
    }

    /// Whether messages are sent one at a time, because the remote has rejected one.
    pub(super) fn is_single(&self) -> bool {
        self.closes.single_until > 0 && self.link.outbox.first_sequence() < self.closes.single_until
    }

    /// The number of further messages that may be in flight.
    fn free_places(&self) -> usize {
        if self.is_releasing() || self.blocked.is_some() || self.flights.free_id().is_none() {
            return 0;
        }
        let window = if self.is_single() {
            1
        } else {
            self.terms.window
        };
        window.saturating_sub(self.flights.len() + usize::from(self.awaits_state))
    }

    /// The number of further records that may be taken from the outbox.
    pub(super) fn room(&self) -> usize {
        if self.window.has_backlog() {
            0
        } else {
            self.free_places()
        }
    }

    pub(super) fn take(&mut self, records: Vec<Arc<Outgoing>>) {
        for record in records {
            self.window.push(&record);
        }
    }

    /// Returns the time at which the throttle allows the next message, if one waits and the window
    /// has room.
    pub(super) fn publish_at(&self) -> Option<Duration> {
        let ready_at = self.window.ready_at()?;
        if self.free_places() == 0 {
            return None;
        }

        Some(ready_at)
    }

    /// Appends the PUBLISH of the messages that are due to `out`, and calls `on_sent` with each.
    pub(super) fn publish(&mut self, out: &mut BytesMut, mut on_sent: impl FnMut(&Message)) {
        let now = self.now();
        let time = self.link.observe_time();
        self.encoder.uptime = self.link.remote.env.uptime();

        while out.len() < WRITE_BYTES
            && self.free_places() > 0
            && let Some(id) = self.flights.free_id()
            && let Some((attempt, record)) = self.window.send_next(now)
        {
            let message = match message_of(&record) {
                Some(message) if self.link.outbox.is_pending(record.sequence) => message,
                _ => {
                    self.forget(&record);
                    continue;
                }
            };
            if let Some(why) = self.link.outbox.freshness.staleness(&record) {
                self.skip(&record, why);
                continue;
            }

            if let Some(verdict) = self.closes.oversized.verdict_before_sending(&record, now) {
                let how = "has closed the connection at a message of this topic that was no larger";
                self.set_aside_large(&record, verdict, how);
                continue;
            }

            let packet_id = match self.terms.qos {
                QoS::AtMostOnce => None,
                _ => PacketId::new(id),
            };
            // DUP ends the hold that a Mainstem remote puts on a topic at a rejection.
            let is_dup = self.terms.is_mainstem && self.has_rejection && attempt.is_leading;
            let before = out.len();
            let alias =
                match self
                    .encoder
                    .encode(message, &record.source, packet_id, is_dup, &time, out)
                {
                    Ok(alias) => alias,
                    Err(Unsendable::TooLarge) => {
                        let limit = self.terms.peer.packet_bytes_max;
                        let how = format!("takes at most {limit} bytes");
                        self.reject_unsent(&record, Skip::TooLarge, &how);
                        continue;
                    }
                    Err(Unsendable::Invalid) => {
                        let how = "would get an invalid topic name";
                        self.reject_unsent(&record, Skip::Invalid, how);
                        continue;
                    }
                    Err(Unsendable::Skipped(why)) => {
                        self.skip(&record, why);
                        continue;
                    }
                };

            on_sent(message);
            let sample = self.window.lanes.throttle(attempt.lane).send(now);
            if packet_id.is_none() {
                alias.inspect(|definition| self.encoder.aliases.confirm(*definition));
                self.unwritten.push(record);
                self.unwritten_since = now;
                continue;
            }

            let is_exact = self.terms.qos == QoS::ExactlyOnce;
            self.flights.add(Flight {
                id,
                attempt,
                awaits: if is_exact {
                    AckKind::PubRec
                } else {
                    AckKind::PubAck
                },
                sample,
                alias,
                bytes: out.len() - before,
            });
        }
    }

    /// Returns the large transfer for which the oldest message in flight waits. The transfer is
    /// either the message itself, or an inbound packet ahead of the acknowledgement, of which
    /// `arrived_bytes` are read. `moved_at` is the last time at which a part of a large packet
    /// moved through the socket.
    pub(super) fn transit(&self, moved_at: Duration, arrived_bytes: usize) -> Option<Transit> {
        let (sequence, bytes, began_at, since) = match self.unwritten.first() {
            Some(first) => {
                let sizes = self
                    .unwritten
                    .iter()
                    .map(|record| record.body.queued_bytes());
                let since = self.unwritten_since;
                (first.sequence, sizes.sum(), since, since)
            }
            None => {
                let (flight, since) = self.flights.oldest_unread()?;
                (
                    flight.attempt.sequence,
                    flight.bytes,
                    flight.sample.sent_at,
                    since,
                )
            }
        };
        let bytes = arrived_bytes.max(bytes);
        (bytes >= TRANSIT_BYTES_MIN).then(|| Transit {
            sequence,
            began_at,
            ends_by: since.max(moved_at) + slow_line_time(bytes),
        })
    }

    /// Confirms the QoS 0 messages, once all encoded bytes are written.
    pub(super) fn written(&mut self) {
        for record in std::mem::take(&mut self.unwritten) {
            self.accept(&record);
        }
    }

    fn accept(&mut self, record: &Outgoing) {
        let confirmed = self.window.accept(record, self.now());
        self.confirm(&confirmed);
    }

    fn confirm(&self, records: &[Arc<Outgoing>]) {
        for record in records {
            let Some(message) = message_of(record).filter(|message| message.retain) else {
                continue;
            };
            self.contests.note_confirmed(&message.topic);
            // The other addresses have already received or listed a refill's deletion.
            if record.source.offset != NO_OFFSET
                && may_delete(&message.payload, &message.properties)
            {
                self.link.feeds.refill.note_deletion(&message.topic);
            }
        }
        let sequences = records.iter().map(|record| record.sequence);
        self.link.outbox.confirm(sequences);
    }

    /// Takes a message out of the window that the outbox no longer wants sent.
    fn forget(&mut self, record: &Outgoing) {
        let confirmed = self.window.remove(record);
        self.confirm(&confirmed);
    }

    fn skip(&mut self, record: &Outgoing, why: Skip) {
        self.link.outbox.skip(record.sequence, why);
        self.forget(record);
    }

    /// Sets a message aside, with the later messages of the same topic. By default, a message with a
    /// `flaw` goes alone. `how` completes the words "the remote".
    fn set_aside(&mut self, record: &Outgoing, flaw: Option<Skip>, how: &str) {
        let outbox = &self.link.outbox;
        let reason = format!("the remote {how}");
        match flaw {
            Some(flaw) if self.link.on_reject() == OnReject::Continue => {
                outbox.reject_unfit(record.sequence, flaw, &reason);
            }
            _ => {
                self.count_overtaking(record);
                outbox.reject(&[record.sequence], &reason);
            }
        }

        self.forget_parked(record);
    }

    /// Sets a large message aside alone. If the remote has not said that it is too large, it must not be
    /// skipped, and so counts as denied once room is short.
    fn set_aside_large(&mut self, record: &Outgoing, verdict: Verdict, how: &str) {
        let link = self.link;
        let bytes = record.body.queued_bytes();
        match verdict {
            Verdict::TooLarge => self.set_aside(record, Some(Skip::TooLarge), how),
            Verdict::Unexplained if link.set_aside.has_room_for_guess(bytes) => {
                link.outbox
                    .reject_unfit(record.sequence, Skip::TooLarge, SEEMS_TOO_LARGE);
                self.forget_parked(record);
            }
            Verdict::Unexplained => self.set_aside(record, None, how),
        }
    }

    /// Takes the messages out of the window that the outbox has parked with `record`.
    fn forget_parked(&mut self, record: &Outgoing) {
        for later in self.window.from(record).iter().rev() {
            if !self.link.outbox.is_pending(later.sequence) {
                self.forget(later);
            }
        }
    }

    /// Sets aside a message that cannot be encoded for the remote, or blocks the link at it.
    fn reject_unsent(&mut self, record: &Outgoing, flaw: Skip, how: &str) {
        if self.link.on_reject() == OnReject::Block {
            self.blocked = Some(rejected(record, how));
        } else {
            self.set_aside(record, Some(flaw), how);
        }
    }

    /// Fails if the link is blocked at an unsent message, and no earlier message is in flight.
    pub(super) fn check_blocked(&mut self) -> Result<(), Failure> {
        if self.flights.len() > 0 || !self.unwritten.is_empty() {
            return Ok(());
        }
        self.blocked.take().map_or(Ok(()), Err)
    }

    /// Slows down, and sends a message again that the remote has throttled or discarded.
    fn repeat(&mut self, record: &Outgoing, sample: Sample, how: &str) {
        self.count_overtaking(record);
        let is_rejected = self.window.go_back(record, sample, self.now());
        if is_rejected && self.link.on_reject() != OnReject::Block {
            self.set_aside(record, None, how);
        } else {
            self.link.note_delay(record.sequence, rejected(record, how));
        }
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP. A resulting PUBREL is appended to `out`.
    pub(super) fn acknowledged(
        &mut self,
        kind: AckKind,
        ack: &Ack,
        out: &mut BytesMut,
    ) -> Result<(), Failure> {
        let id = ack.packet_id.get();
        let now = self.now();
        let Some(flight) = self.flights.answer(id, kind, now) else {
            if self.is_releasing() {
                self.releasing -= usize::from(kind == AckKind::PubComp);
            } else if !self.flights.answer_late(id) {
                return Err(malformed(
                    "it acknowledged a packet id that is not in flight",
                ));
            }
            return Ok(());
        };

        let is_accepted = !ack.reason.is_error();
        self.has_rejection |= !is_accepted;
        if is_accepted && let Some(definition) = flight.alias {
            self.encoder.aliases.confirm(definition);
        }
        if is_accepted && kind == AckKind::PubRec {
            acknowledge(AckKind::PubRel, ack.packet_id, &self.terms, out);
            let awaits = AckKind::PubComp;
            self.flights.add(Flight { awaits, ..flight });
            return Ok(());
        }

        let Some(record) = self.window.record_of(flight.attempt) else {
            return Ok(());
        };
        if is_accepted {
            self.closes.oversized.note_accepted(&record);
            self.accept(&record);
            return Ok(());
        }

        let how = format!("rejected it: {}", explain(ack.reason, &ack.properties));
        if is_throttling(ack.cause()) {
            self.repeat(&record, flight.sample, &how);
        } else if self.link.on_reject() != OnReject::Block {
            self.set_aside(&record, flaw_of(ack.cause()), &how);
            if self.terms.is_mainstem {
                self.window.resend_after(&record);
            }
        } else {
            // The message is retried alone, so that later messages are not resent with each retry.
            self.closes.single_until = self.closes.single_until.max(record.sequence + 1);
            self.count_overtaking(&record);
            return Err(rejected(&record, &how));
        }
        Ok(())
    }

    /// Counts the messages in flight after a rejected message, which MQTT cannot recall.
    fn count_overtaking(&mut self, rejected: &Outgoing) {
        let mut count = 0;
        let counted = self.counted_attempts;
        for Flight { attempt, .. } in self.flights.iter() {
            let record = self.window.record_of(*attempt);
            let is_behind = record.is_some_and(|record| {
                let is_held = self.terms.is_mainstem && record.order_key() == rejected.order_key();
                record.sequence > rejected.sequence
                    && record.source.partition == rejected.source.partition
                    && !is_held
            });
            if is_behind && attempt.number > counted {
                count += 1;
                self.counted_attempts = self.counted_attempts.max(attempt.number);
            }
        }
        if count > 0 {
            self.link.counters.overtaking(count, &rejected.source);
        }
    }

    fn in_flight(&self) -> impl Iterator<Item = Arc<Outgoing>> {
        self.flights
            .iter()
            .filter_map(|flight| self.window.record_of(flight.attempt))
    }

    /// Returns the time at which [`Outbound::wake`] has work.
    pub(super) fn due_at(&self) -> Option<Duration> {
        let times = [self.flights.deadline(), self.window.next_rest_end()];
        times.into_iter().flatten().min()
    }

    /// Ends the expired pauses and the overdue flights. A resulting PUBREL is appended to `out`.
    pub(super) fn wake(&mut self, now: Duration, out: &mut BytesMut) -> Result<(), Failure> {
        self.window.end_rests(now);
        while let Some(flight) = self.flights.take_overdue(now) {
            if let Some(record) = self.window.record_of(flight.attempt) {
                self.repeat(&record, flight.sample, "does not acknowledge it");
            }
            if flight.awaits == AckKind::PubRec
                && let Some(id) = PacketId::new(flight.id)
            {
                acknowledge(AckKind::PubRel, id, &self.terms, out);
                self.flights.add(Flight {
                    awaits: AckKind::PubComp,
                    alias: None,
                    ..flight
                });
            }
        }

        if self.flights.needs_reconnect() {
            return Err(lost("the remote does not acknowledge messages"));
        }
        Ok(())
    }

    /// Handles a close by the remote, which may be the rejection of a message in flight. Returns
    /// the failure to show.
    pub(super) fn closed(&mut self, reason: Option<ReasonCode>, failure: Failure) -> Failure {
        if reason.is_some_and(is_throttling) {
            let newest = self.flights.iter().last().map(|flight| flight.sample);
            let now = self.now();
            newest.inspect(|sample| self.window.lanes.slow_all(*sample, now));
        }

        // These codes are about the remote's own state, or another client.
        if reason.is_some_and(|code| matches!(code.0, 0x89 | 0x8B | 0x8D | 0x8E | 0x9C | 0x9D)) {
            return failure;
        }

        let how = format!("does not take it: {}", failure.reason);
        let has_retried = self.in_flight().any(|record| record.set_aside_as.is_some());
        if has_retried && self.link.on_reject() == OnReject::Continue {
            self.closed_at_retry(reason, &how);
            self.link.end_back_off();
            return failure;
        }

        let first = self.in_flight().min_by_key(|record| record.sequence);
        let last = self.in_flight().map(|record| record.sequence).max();
        let Some((first, last)) = first.zip(last) else {
            return failure;
        };

        let (suspect, closes) = self.closes.suspect;
        let closes = if suspect == first.sequence {
            closes.saturating_add(1)
        } else {
            1
        };
        self.closes.suspect = (first.sequence, closes);

        if !self.is_single() {
            let names_message =
                |code| code == ReasonCode::NOT_AUTHORIZED || flaw_of(code).is_some();
            if closes >= CLOSES_MAX || reason.is_some_and(names_message) {
                self.closes.single_until = last + 1;
            }
            return failure;
        }

        if self.link.on_reject() == OnReject::Block {
            return rejected(&first, &how);
        }
        // A single close without a reason may have been a fault of the line.
        let flaw = reason.and_then(flaw_of);
        if closes <= 1 && flaw.is_none() {
            return failure;
        }

        if self.link.on_reject() == OnReject::Continue {
            self.set_aside_at_close(&first, reason, &how);
            self.link.end_back_off();
        } else {
            self.set_aside(&first, flaw, &how);
        }
        failure
    }

    /// Handles a close while retried messages are in flight. A topic that is tried every minute must not
    /// cost a search each time.
    fn closed_at_retry(&mut self, reason: Option<ReasonCode>, how: &str) {
        let mut retried: Vec<_> = self.in_flight().collect();
        let last = retried.iter().map(|record| record.sequence).max();
        let is_alone = retried.len() == 1;
        retried.retain(|record| record.set_aside_as.is_some());

        // An unfit message is the likelier cause, and must not keep the others from their try.
        if retried.iter().any(|record| record.is_unfit) {
            for record in retried.iter().filter(|record| record.is_unfit) {
                self.set_aside(record, reason.and_then(flaw_of), how);
            }
            return;
        }

        // A message that is too large must be found, or it would hold its topic for good.
        let is_suspect = |record: &Arc<Outgoing>| self.verdict(record, reason).is_some();
        if !is_alone && (retried.iter().any(is_suspect) || reason.and_then(flaw_of).is_some()) {
            self.closes.single_until = last.map_or(0, |last| last + 1);
            return;
        }

        for record in &retried {
            self.set_aside_at_close(record, reason, how);
        }
        self.link.set_aside.note_close();
    }

    /// Returns `None` unless a close with this `reason` may mean that a message is too large.
    fn verdict(&self, record: &Outgoing, reason: Option<ReasonCode>) -> Option<Verdict> {
        if reason == Some(ReasonCode::PACKET_TOO_LARGE) {
            return Some(Verdict::TooLarge);
        }

        let may_be_too_large = reason.is_none()
            && self.link.remote.spec.max_packet_size.is_none()
            && record.body.content_bytes() > COMMON_BYTES_MAX;
        may_be_too_large.then_some(Verdict::Unexplained)
    }

    /// Sets aside a message at which the remote has closed the connection.
    fn set_aside_at_close(&mut self, record: &Outgoing, reason: Option<ReasonCode>, how: &str) {
        let Some(verdict) = self.verdict(record, reason) else {
            return self.set_aside(record, reason.and_then(flaw_of), how);
        };

        let now = self.now();
        self.closes.oversized.note_close(record, verdict, now);
        self.set_aside_large(record, verdict, how);
    }
}

fn message_of(record: &Outgoing) -> Option<&Message> {
    match &record.body {
        Body::Message(message) => Some(message),
        Body::Record(_) => None,
    }
}

fn rejected(record: &Outgoing, how: &str) -> Failure {
    let topic = record.order_key();
    let source = &record.source;
    let reason = plain!("the message to {topic} (")
        .then(TopicText::about(&source.topic, source))
        .then(") is blocked; the remote ")
        .then(how.to_owned());
    Failure::blocked_at(source, reason).naming(&topic)
}
