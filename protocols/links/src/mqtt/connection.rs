//! The event loop of one MQTT connection. The loop reads while writing, so neither side waits for
//! the other.

use std::{future::poll_fn, io, pin::Pin, task::Poll, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use mainstem_broker::Message;
use mainstem_env::BoxFuture;
use mainstem_mqtt::{
    codec::{
        Ack, AckKind, PacketId, PublishOut, QoS, ReasonCode,
        client::{self, ServerPacket},
    },
    link::Origin,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::mpsc,
};

use super::{
    ReconnectState,
    clocks::ClockExchange,
    flights::FIRST_SETUP_ID,
    frames::{Frames, Incoming},
    inbound::{Arrival, Content, QUEUE_MAX, Receipt},
    login::{READ_BYTES, Session, Terms, explain, lost, malformed},
    outbound::{Outbound, acknowledge},
    rename,
    report::Reporter,
    subscriptions::Subscriptions,
    two_way::{Contests, Echoes},
};
use crate::{
    condition::{TRANSIT_BYTES_MIN, Transit},
    failure::Failure,
    memory::LinkMemory,
    ownership::Ownership,
    remote::{Io, slow_line_time},
    running::Running,
    spec::prefixed,
};

/// Reading pauses while this many bytes of inbound messages wait to be stored.
const ARRIVED_BYTES_MAX: usize = 8 << 20;
/// The memory of an inbound message besides its content.
const ARRIVAL_BYTES: usize = size_of::<Arrival>();
/// Reading pauses while this many bytes of answers wait for a remote that does not read.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// The remote may be silent for this many halves of the keep alive, besides the oldest publish's [`slow_line_time`].
const SILENT_TICKS_MAX: u32 = 3;
/// The time that the remote has to answer the releases of a former connection's packet ids.
const RELEASE_WAIT: Duration = Duration::from_secs(30);
/// The time that the last acknowledgements may take to leave.
const FINISH_WAIT: Duration = Duration::from_secs(1);
/// The loop yields to other tasks after this many iterations.
const TURNS_MAX: u32 = 32;

pub(super) struct Connection<'a> {
    link: &'a Running,
    terms: Terms,
    reader: ReadHalf<Box<dyn Io>>,
    writer: WriteHalf<Box<dyn Io>>,
    frames: Frames,
    /// `None` unless the remote stamps its messages.
    clocks: Option<ClockExchange<'a>>,
    /// `None` unless the remote takes reports.
    reporter: Option<Reporter>,
    outbound: Outbound<'a>,
    /// The bytes that are being written. `is_writing` stays true until the socket is flushed.
    out: BytesMut,
    is_writing: bool,
    /// The packets other than PUBLISH that are written next.
    answers: BytesMut,
    arrived: mpsc::Sender<Arrival>,
    receipts: mpsc::Receiver<Receipt>,
    /// The number and the bytes of the arrivals that have no receipt yet.
    storing: (usize, usize),
    /// The memory of those arrivals, and of the bytes that are not decoded yet.
    inbound_memory: LinkMemory,
    subscriptions: Subscriptions<'a>,
    /// The filters of `--in`, with the remote's prefix.
    filters: Vec<String>,
    echoes: &'a mut Echoes,
    contests: &'a Contests,
    address: &'a str,
    /// Whether the remote has answered the first subscriptions. Nothing is published before that.
    is_set_up: bool,
    /// The number of receipts that precede the first publish. A remote may close the connection at
    /// a rejected message, and would resend its unacknowledged messages at each retry of that one.
    receipts_due: usize,
    silent_ticks: u32,
    /// The arrival time of the last packet other than PINGRESP, or of a part of a packet.
    progress_at: Duration,
    /// The last time at which the socket took or gave a part of a large packet.
    moved_at: Duration,
    /// The transfer that was last reported to the link.
    transit: Option<Transit>,
}

/// The one timer for all deadlines of a connection. Most deadlines move before they are due, so the timer is set
/// again only for an earlier time.
#[derive(Default)]
struct Alarm(Option<(Duration, BoxFuture<'static, ()>)>);

impl Alarm {
    fn set(&mut self, link: &Running, at: Option<Duration>, now: Duration) {
        if let Some(at) = at.filter(|at| self.0.as_ref().is_none_or(|(set, _)| at < set)) {
            self.0 = Some((at, link.remote.env.sleep(at.saturating_sub(now))));
        }
    }

    async fn ring(&mut self) {
        match &mut self.0 {
            Some((_, timer)) => timer.await,
            None => std::future::pending().await,
        }
        self.0 = None;
    }
}

/// Writes a part of `out`, or flushes if `out` is empty, provided that this node owns the link
/// (I-LINK-5). Returns true after a flush.
async fn write_some(
    ownership: &Ownership,
    writer: &mut WriteHalf<Box<dyn Io>>,
    out: &mut BytesMut,
) -> Result<io::Result<bool>, Failure> {
    loop {
        ownership.check().await?;
        let written = poll_fn(|context| {
            // The node may have stalled while the socket was full.
            if !ownership.is_certain() {
                return Poll::Ready(Ok(None));
            }
            let writer = Pin::new(&mut *writer);
            if out.is_empty() {
                return writer.poll_flush(context).map_ok(|()| Some(true));
            }
            let count = std::task::ready!(writer.poll_write(context, out))?;
            out.advance(count);
            Poll::Ready(match count {
                0 => Err(io::ErrorKind::WriteZero.into()),
                _ => Ok(Some(false)),
            })
        });
        if let Some(written) = written.await.transpose() {
            return Ok(written);
        }
    }
}

impl<'a> Connection<'a> {
    pub(super) fn new(
        link: &'a Running,
        session: Session,
        clocks: Option<ClockExchange<'a>>,
        memory: &'a mut ReconnectState,
        contests: &'a Contests,
        arrived: mpsc::Sender<Arrival>,
        receipts: mpsc::Receiver<Receipt>,
    ) -> Self {
        let (reader, writer) = tokio::io::split(session.stream);
        let remote = &link.remote;
        let terms = session.terms;
        let mut answers = BytesMut::new();
        memory.echoes.note_connection(remote.env.now());

        Self {
            link,
            terms,
            reader,
            writer,
            frames: session.frames,
            clocks,
            reporter: terms.is_mainstem.then(Reporter::default),
            outbound: Outbound::new(link, terms, &mut memory.limits, contests, &mut answers),
            out: BytesMut::new(),
            is_writing: false,
            answers,
            arrived,
            receipts,
            storing: (0, 0),
            inbound_memory: LinkMemory::new(&link.selection.node),
            subscriptions: Subscriptions::new(link, &mut memory.subscribe_closes),
            filters: prefixed(&remote.spec.remote_prefix, &remote.spec.inbound),
            echoes: &mut memory.echoes,
            contests,
            address: &remote.hosts[session.place],
            is_set_up: false,
            receipts_due: 0,
            silent_ticks: 0,
            progress_at: remote.env.now(),
            moved_at: Duration::ZERO,
            transit: None,
        }
    }

    /// Runs until the connection fails.
    pub(super) async fn run(&mut self) -> Result<std::convert::Infallible, Failure> {
        let link = self.link;
        let half = self.terms.keep_alive / 2;
        if self.terms.qos.bits() == 0 && link.remote.spec.qos != Some(0) {
            tracing::warn!(link = %link.name, "the remote takes only QoS 0, which can lose messages");
        }

        self.publish_state()?;
        self.subscriptions.begin(&self.terms, &mut self.answers)?;

        let mut tick = link.remote.env.sleep(half);
        let mut alarm = Alarm::default();
        let mut turns = 0;
        let mut may_read = true;
        loop {
            let now = link.remote.env.now();
            if !may_read {
                self.outbound.flights.note_read_pause(now);
                self.note_progress(now);
            }

            self.decode()?;
            self.prepare_write(now);
            self.outbound.check_blocked()?;
            self.report_transit();

            let may_publish = self.is_set_up && self.receipts_due == 0 && !self.is_writing;
            let room = if may_publish { self.outbound.room() } else { 0 };
            alarm.set(link, self.due_at(may_publish), now);
            self.charge_inbound();
            may_read = self.may_read() && !self.is_short_of_memory();
            self.frames.buffer.reserve(READ_BYTES);

            tokio::select! {
                biased;
                () = &mut tick => {
                    self.keep_alive()?;
                    tick = link.remote.env.sleep(half);
                }
                Some(receipt) = self.receipts.recv() => self.answer(receipt),
                written = write_some(&link.ownership, &mut self.writer, &mut self.out), if self.is_writing => {
                    self.wrote(written?)?;
                }
                records = link.outbox.take(room), if room > 0 => self.outbound.take(records?),
                read = self.reader.read_buf(&mut self.frames.buffer), if may_read => match read {
                    Ok(0) => return Err(self.read_ended(lost("the remote closed it"))),
                    Ok(_) => self.note_read(),
                    Err(error) => return Err(self.read_ended(lost(error))),
                },
                // The alarm comes after the read, so that an acknowledgement that has arrived does
                // not count as overdue.
                () = alarm.ring() => self.wake(may_read)?,
            }

            turns = (turns + 1) % TURNS_MAX;
            if turns == 0 {
                // A steady flow would otherwise starve the alarm.
                self.decode()?;
                self.wake(may_read)?;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Waits briefly until the messages that have arrived are stored.
    pub(super) async fn await_receipts(&mut self) {
        let link = self.link;
        let all = async {
            while self.storing.0 > 0
                && let Some(receipt) = self.receipts.recv().await
            {
                self.answer(receipt);
            }
        };
        let _ = link.remote.env.timeout(FINISH_WAIT, all).await;
    }

    /// Acknowledges the stored messages if the connection still works, so that the remote does not
    /// resend them.
    pub(super) async fn finish(&mut self) {
        if let Ok(receipt) = self.receipts.try_recv() {
            self.answer(receipt);
        }
        let link = self.link;
        let is_dead = self.silent_ticks > SILENT_TICKS_MAX;
        if self.answers.is_empty() || is_dead || !link.ownership.is_certain() {
            return;
        }
        let last = async {
            self.writer.write_all(&self.out).await?;
            self.writer.write_all(&self.answers).await?;
            self.writer.shutdown().await?;
            // Closing with unread bytes would reset the connection, which might discard the
            // acknowledgements.
            tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await
        };
        let _ = link.remote.env.timeout(FINISH_WAIT, last).await;
    }

    fn is_storage_full(&self) -> bool {
        self.storing.0 >= QUEUE_MAX || self.storing.1 >= ARRIVED_BYTES_MAX
    }

    fn charge_inbound(&mut self) {
        let (count, bytes) = self.storing;
        let arrived = bytes + count * ARRIVAL_BYTES;
        let held = self
            .clocks
            .as_ref()
            .map_or(0, |clocks| clocks.transit.bytes());
        self.inbound_memory
            .set(arrived + held + self.frames.buffer.len());
    }

    /// Whether reading pauses until the link has stored some of its own messages.
    fn is_short_of_memory(&self) -> bool {
        self.storing.0 > 0 && self.inbound_memory.room() < READ_BYTES
    }

    fn may_read(&self) -> bool {
        !self.is_storage_full() && self.answers.len() < ANSWER_BYTES_MAX
    }

    /// Publishes to the remote's state topic that the link is connected. The will publishes the
    /// opposite.
    fn publish_state(&mut self) -> Result<(), Failure> {
        let Some(topic) = &self.link.remote.spec.state_topic else {
            return Ok(());
        };

        let qos = self.terms.qos.min(QoS::AtLeastOnce);
        self.outbound.awaits_state = qos != QoS::AtMostOnce;
        let publish = PublishOut {
            dup: false,
            qos,
            retain: self.terms.keeps_retain,
            topic,
            topic_alias: None,
            packet_id: if self.outbound.awaits_state {
                PacketId::new(FIRST_SETUP_ID)
            } else {
                None
            },
            expiry_secs: None,
            subscription_ids: &[],
            properties: &[],
            payload: &Bytes::from_static(b"1"),
        };
        let encoded = publish.encode(&self.terms.peer, &mut self.answers);

        // The answer to this ping frees the place of a publish that the remote has discarded.
        self.ping();
        encoded.map_err(|error| Failure::blocked(format!("--state-topic: {error}")))
    }

    fn state_acknowledged(&mut self, ack: &Ack) {
        self.outbound.awaits_state = false;
        if ack.reason.is_error() {
            let reason = explain(ack.reason, &ack.properties);
            tracing::warn!(link = %self.link.name, reason, "the remote rejected the link's state topic");
        }
    }

    /// Fills `out` once the last write has ended: with the answers, or else with publishes.
    fn prepare_write(&mut self, now: Duration) {
        if !self.is_set_up && self.subscriptions.is_settled() {
            self.is_set_up = true;
            self.link.connected(self.address);
            if self.outbound.is_single() {
                self.receipts_due = self.storing.0;
            }
        }
        if self.is_writing {
            return;
        }

        // A report is made only when it can be written, so that a slow line does not send old ones.
        // It does not wait for the subscriptions, whose denial may end each connection.
        if let Some(reporter) = &mut self.reporter {
            reporter.check(self.link, &self.terms.peer, now, &mut self.answers);
        }

        if !self.answers.is_empty() {
            self.out = self.answers.split();
        } else if self.is_set_up && self.outbound.publish_at().is_some_and(|at| at <= now) {
            let spec = &self.link.remote.spec;
            let is_returned = |message: &Message| {
                let there = rename(&message.topic, &spec.local_prefix, &spec.remote_prefix);
                self.subscriptions.covers(&self.filters, &there)
            };
            self.outbound.publish(&mut self.out, |message| {
                if self.terms.has_echoes && is_returned(message) {
                    self.echoes.expect(&message.topic, &message.payload, now);
                }
            });
        }
        self.is_writing = !self.out.is_empty();
    }

    fn release_deadline(&self) -> Option<Duration> {
        self.outbound
            .is_releasing()
            .then_some(self.progress_at + RELEASE_WAIT)
    }

    /// Returns the connection's earliest deadline.
    fn due_at(&self, may_publish: bool) -> Option<Duration> {
        let publish_at = if may_publish {
            self.outbound.publish_at()
        } else {
            None
        };

        let report_at = if self.is_writing {
            None
        } else {
            self.reporter.as_ref().map(Reporter::due_at)
        };

        let hold_left = self.clocks.as_ref().and_then(ClockExchange::hold_left);
        let hold_end = hold_left.map(|left| self.link.remote.env.now() + left);

        let times = [
            hold_end,
            publish_at,
            report_at,
            self.outbound.due_at(),
            self.outbound.flights.ping_at(),
            self.subscriptions.due_at(),
            self.release_deadline(),
        ];
        times.into_iter().flatten().min()
    }

    fn wake(&mut self, could_read: bool) -> Result<(), Failure> {
        let now = self.link.remote.env.now();
        if !could_read {
            self.outbound.flights.note_read_pause(now);
            self.note_progress(now);
        }
        if self.release_deadline().is_some_and(|at| at <= now) {
            return Err(lost("the remote did not answer PUBREL"));
        }
        if self.outbound.flights.ping_at().is_some_and(|at| at <= now) {
            self.ping();
        }
        if let Some(clocks) = &mut self.clocks {
            clocks.end_overdue_hold();
        }
        self.subscriptions.wake(now, &mut self.answers)?;
        self.outbound.wake(now, &mut self.answers)
    }

    fn note_progress(&mut self, now: Duration) {
        self.progress_at = now;
        self.subscriptions.note_progress();
    }

    fn note_read(&mut self) {
        self.silent_ticks = 0;
        if self.frames.buffer.len() >= TRANSIT_BYTES_MIN {
            self.moved_at = self.link.remote.env.now();
        }
    }

    fn report_transit(&mut self) {
        let transit = self
            .outbound
            .transit(self.moved_at, self.frames.buffer.len());
        if std::mem::replace(&mut self.transit, transit) != transit {
            self.link.note_transit(transit);
        }
    }

    fn ping(&mut self) {
        client::encode_ping_req(&mut self.answers);
        self.outbound.flights.ping();
    }

    /// Sends a ping, or fails if the remote has been silent for too long. Called twice per keep
    /// alive.
    fn keep_alive(&mut self) -> Result<(), Failure> {
        // While this node does not read, the remote cannot be heard.
        self.silent_ticks += u32::from(!self.is_storage_full() && !self.is_short_of_memory());
        let oldest = self.outbound.flights.iter().next();
        let slow_ms = oldest.map_or(0, |flight| slow_line_time(flight.bytes).as_millis());
        let slow_ticks = slow_ms / (self.terms.keep_alive / 2).as_millis();
        if u128::from(self.silent_ticks) > u128::from(SILENT_TICKS_MAX) + slow_ticks {
            return Err(lost("the remote did not answer within the keep alive"));
        }
        self.ping();
        Ok(())
    }

    fn closed(&mut self, reason: Option<ReasonCode>, failure: Failure) -> Failure {
        self.subscriptions.note_close();
        self.outbound.closed(reason, failure)
    }

    fn wrote(&mut self, written: io::Result<bool>) -> Result<(), Failure> {
        match written {
            Ok(true) => {
                self.is_writing = false;
                self.outbound.written();
            }
            // On a slow line, a PINGREQ waits behind a long write.
            Ok(false) if !self.out.is_empty() => {
                self.silent_ticks = 0;
                self.moved_at = self.link.remote.env.now();
            }
            Ok(false) => {}
            Err(error) => return Err(self.closed(None, lost(error))),
        }
        Ok(())
    }

    /// Acknowledges the message of `first`, and all others that are stored.
    fn answer(&mut self, first: Receipt) {
        let mut next = Some(first);
        while let Some(Receipt { ack, bytes }) = next {
            self.storing = (self.storing.0 - 1, self.storing.1 - bytes);
            self.receipts_due = self.receipts_due.saturating_sub(1);
            if let Some((kind, id)) = ack {
                acknowledge(kind, id, &self.terms, &mut self.answers);
            }
            next = self.receipts.try_recv().ok();
        }
    }

    fn decode(&mut self) -> Result<(), Failure> {
        let mut has_progress = false;
        while self.may_read()
            && let Some((incoming, origin)) = self.next_packet()?
        {
            has_progress |= incoming != Incoming::Packet(ServerPacket::PingResp);
            match incoming {
                Incoming::Packet(packet) => self.handle(packet, origin)?,
                Incoming::Unfit {
                    flaw,
                    topic,
                    qos,
                    packet_id,
                } => self.arrive(Arrival::of_unfit(flaw, topic, qos, packet_id))?,
            }
        }
        if has_progress || !self.frames.buffer.is_empty() {
            self.note_progress(self.link.remote.env.now());
        }
        Ok(())
    }

    /// Returns the next packet to handle, with its origin if it is a stamped message.
    fn next_packet(&mut self) -> Result<Option<(Incoming, Option<Origin>)>, Failure> {
        let Some(clocks) = &mut self.clocks else {
            let incoming = self.frames.next().map_err(malformed)?;
            return Ok(incoming.map(|incoming| (incoming, None)));
        };

        loop {
            if let Some(ready) = clocks.transit.pop() {
                return Ok(Some(ready));
            }
            match self.frames.next().map_err(malformed)? {
                Some(incoming) => clocks.receive(incoming, &self.terms.peer, &mut self.answers),
                None => return Ok(None),
            }
        }
    }

    /// Handles the packets that are still held when the remote has closed the connection, and
    /// returns the failure to show. One of them may be a DISCONNECT with the reason.
    fn read_ended(&mut self, failure: Failure) -> Failure {
        if let Some(clocks) = &mut self.clocks {
            clocks.transit.end_hold();
        }
        match self.decode() {
            Ok(()) => self.closed(None, failure),
            Err(earlier) => earlier,
        }
    }

    fn arrive(&mut self, mut arrival: Arrival) -> Result<(), Failure> {
        arrival.localize(self.link, &self.filters);
        if let Content::Message(publish) = &arrival.content
            && arrival.unfit.is_none()
            && self.link.selection.sends(&publish.topic)
        {
            let now = self.link.remote.env.now();
            // An echo of MQTT 3 has no RETAIN.
            if !publish.retain && self.echoes.take(&publish.topic, &publish.payload, now) {
                arrival.content = Content::Echo;
            } else if self.link.selection.is_retaining(publish) {
                arrival.contest = Some(self.contests.begin(&publish.topic));
            }
        }
        self.storing = (self.storing.0 + 1, self.storing.1 + arrival.receipt.bytes);
        self.arrived.try_send(arrival).map_err(lost)
    }

    fn handle(&mut self, packet: ServerPacket, origin: Option<Origin>) -> Result<(), Failure> {
        let outbound = &mut self.outbound;
        let answers = &mut self.answers;
        match packet {
            ServerPacket::PubAck(ack) if ack.packet_id.get() == FIRST_SETUP_ID => {
                self.state_acknowledged(&ack);
            }
            ServerPacket::PubAck(ack) => outbound.acknowledged(AckKind::PubAck, &ack, answers)?,
            ServerPacket::PubRec(ack) => outbound.acknowledged(AckKind::PubRec, &ack, answers)?,
            ServerPacket::PubComp(ack) => outbound.acknowledged(AckKind::PubComp, &ack, answers)?,
            ServerPacket::PubRel(ack) => {
                acknowledge(AckKind::PubComp, ack.packet_id, &self.terms, answers);
            }
            ServerPacket::Publish(publish) => {
                let topic = publish
                    .topic
                    .as_ref()
                    .map(|name| name.as_str().to_owned())
                    .ok_or_else(|| malformed("it uses a topic alias"))?;
                self.arrive(Arrival::of(publish, topic, origin))?;
            }
            ServerPacket::SubAck(suback) => self.subscriptions.subscribed(&suback)?,
            ServerPacket::UnsubAck(_) => self.subscriptions.unsubscribed()?,
            ServerPacket::PingResp => {
                outbound.awaits_state = false;
                outbound.flights.pong(self.link.remote.env.now());
            }
            ServerPacket::Disconnect(disconnect) => {
                let failure = lost(explain(disconnect.reason, &disconnect.properties));
                return Err(self.closed(Some(disconnect.reason), failure));
            }
            ServerPacket::ConnAck(_) => return Err(malformed("it answered what was not asked")),
        }
        Ok(())
    }
}
