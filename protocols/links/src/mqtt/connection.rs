//! The loop of one connection. It reads while it writes, so neither side waits for the other.

use std::{future::poll_fn, io, pin::Pin, task::Poll, time::Duration};

use bytes::{Buf as _, BytesMut};
use mainstem_mqtt::codec::{
    AckKind, PacketId, Properties, RetainHandling, Unsubscribe,
    client::{self, ServerPacket},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::mpsc,
};

use super::{
    frames::{Frames, Incoming},
    inbound::{Arrival, QUEUE_MAX, Receipt},
    login::{self, READ_BYTES, SETUP_IDS, Session, Terms, explain, lost, malformed},
    outbound::{Caution, Outbound, acknowledge},
};
use crate::{checkpoint::QOS_UNKNOWN, failure::Failure, remote::Io, running::Running};

/// Nothing is read while inbound messages of this many bytes wait to be stored,
const ARRIVED_BYTES_MAX: usize = 8 << 20;
/// or while this many bytes of answers wait for a remote that does not read.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// The remote may be silent for this many halves of the keep alive.
const SILENT_TICKS_MAX: u32 = 3;
/// How long the last acknowledgements may take to leave.
const FINISH_WAIT: Duration = Duration::from_secs(1);
/// Other tasks run after this many turns of the loop.
const TURNS_MAX: u32 = 32;

pub(super) struct Connection<'a> {
    link: &'a Running,
    terms: Terms,
    reader: ReadHalf<Box<dyn Io>>,
    writer: WriteHalf<Box<dyn Io>>,
    frames: Frames,
    outbound: Outbound<'a>,
    /// What is being written, and whether it or an earlier write is not flushed.
    out: BytesMut,
    is_writing: bool,
    /// The packets other than PUBLISH that are written next.
    answers: BytesMut,
    arrived: mpsc::Sender<Arrival>,
    receipts: mpsc::Receiver<Receipt>,
    /// The arrivals without a receipt, and their bytes.
    storing: (usize, usize),
    /// The filters of the SUBSCRIBE that is not answered.
    subscribing: Vec<(String, RetainHandling)>,
    is_unsubscribing: bool,
    silent_ticks: u32,
}

/// Writes some of `out`, or flushes if it is empty. Returns whether it has flushed.
async fn write_some(writer: &mut WriteHalf<Box<dyn Io>>, out: &mut BytesMut) -> io::Result<bool> {
    poll_fn(|context| {
        let writer = Pin::new(&mut *writer);
        if out.is_empty() {
            return writer.poll_flush(context).map_ok(|()| true);
        }
        let count = std::task::ready!(writer.poll_write(context, out))?;
        out.advance(count);
        Poll::Ready(match count {
            0 => Err(io::ErrorKind::WriteZero.into()),
            _ => Ok(false),
        })
    })
    .await
}

impl<'a> Connection<'a> {
    pub(super) fn new(
        link: &'a Running,
        session: Session,
        caution: &'a mut Caution,
        arrived: mpsc::Sender<Arrival>,
        receipts: mpsc::Receiver<Receipt>,
    ) -> Self {
        let (reader, writer) = tokio::io::split(session.stream);
        let mut answers = BytesMut::new();
        Self {
            link,
            terms: session.terms,
            reader,
            writer,
            frames: session.frames,
            outbound: Outbound::new(link, session.terms, caution, &mut answers),
            out: BytesMut::new(),
            is_writing: false,
            answers,
            arrived,
            receipts,
            storing: (0, 0),
            subscribing: Vec::new(),
            is_unsubscribing: false,
            silent_ticks: 0,
        }
    }

    /// Runs until the connection fails.
    pub(super) async fn run(&mut self) -> Result<std::convert::Infallible, Failure> {
        let (link, half) = (self.link, self.terms.keep_alive / 2);
        self.subscribe()?;
        let (mut tick, mut turns) = (link.remote.env.sleep(half), 0);
        loop {
            self.decode()?;
            if !self.is_writing && !self.answers.is_empty() {
                (self.out, self.is_writing) = (self.answers.split(), true);
            }
            if !self.is_writing && self.outbound.has_due() {
                self.outbound.publish(Vec::new(), &mut self.out);
                self.is_writing = true;
            }
            let may_publish = self.is_set_up() && !self.is_writing;
            let room = if may_publish { self.outbound.room() } else { 0 };
            let may_read = self.may_read();
            self.frames.buffer.reserve(READ_BYTES);
            tokio::select! {
                biased;
                () = &mut tick => {
                    self.keep_alive()?;
                    tick = link.remote.env.sleep(half);
                }
                Some(receipt) = self.receipts.recv() => self.answer(receipt),
                written = write_some(&mut self.writer, &mut self.out), if self.is_writing => {
                    self.wrote(written)?;
                }
                records = link.outbox.take(room), if room > 0 => {
                    self.outbound.publish(records?, &mut self.out);
                    self.is_writing = true;
                }
                read = self.reader.read_buf(&mut self.frames.buffer), if may_read => match read {
                    Ok(0) => return Err(self.outbound.closed(None, lost("the remote closed it"))),
                    Ok(_) => self.silent_ticks = 0,
                    Err(error) => return Err(self.outbound.closed(None, lost(error))),
                },
            }
            turns = (turns + 1) % TURNS_MAX;
            if turns == 0 {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Acknowledges what is stored, if the connection still takes that, so that it does not come again.
    pub(super) async fn finish(&mut self) {
        if let Ok(receipt) = self.receipts.try_recv() {
            self.answer(receipt);
        }
        if self.answers.is_empty() || self.silent_ticks > SILENT_TICKS_MAX {
            return;
        }
        let link = self.link;
        let last = async {
            self.writer.write_all(&self.out).await?;
            self.writer.write_all(&self.answers).await?;
            self.writer.shutdown().await?;
            // Closing with unread bytes would reset the connection, and might discard these.
            tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await
        };
        let _ = link.remote.env.timeout(FINISH_WAIT, last).await;
    }

    fn is_set_up(&self) -> bool {
        self.subscribing.is_empty() && !self.is_unsubscribing
    }

    fn is_storage_full(&self) -> bool {
        self.storing.0 >= QUEUE_MAX || self.storing.1 >= ARRIVED_BYTES_MAX
    }

    fn may_read(&self) -> bool {
        !self.is_storage_full() && self.answers.len() < ANSWER_BYTES_MAX
    }

    /// Brings the subscriptions of the remote's session up to `--in`.
    fn subscribe(&mut self) -> Result<(), Failure> {
        let (link, version) = (self.link, self.terms.peer.version);
        let (wanted, mut known) = (login::wanted(&link.remote.spec), link.subscribed());
        let had_session = known.values().any(|qos| *qos != QOS_UNKNOWN);
        if !self.terms.session_present && had_session && !wanted.is_empty() {
            tracing::warn!(
                link = %link.name,
                "the remote has lost the link's session, and the messages that it had for it"
            );
        }
        known.retain(|_, _| self.terms.session_present);
        link.set_subscribed(known.clone());
        if self.terms.qos.bits() == 0 && link.remote.spec.qos != Some(0) {
            tracing::warn!(link = %link.name, "the remote takes only QoS 0, which can lose messages");
        }
        for (filter, qos) in &wanted {
            // Each SUBSCRIBE of 3.1.1 brings the retained messages again.
            let retained = match known.get(filter) {
                Some(old) if old == qos && !version.is_v5() => continue,
                // The check of a new remote has subscribed there, without its retained messages.
                None | Some(&QOS_UNKNOWN) => RetainHandling::Send,
                Some(_) => RetainHandling::SendIfNew,
            };
            self.subscribing.push((filter.clone(), retained));
        }
        if !self.subscribing.is_empty() {
            login::subscribe(&link.remote.spec, &self.subscribing, &mut self.answers)?;
        }
        let gone = known.keys().filter(|filter| !wanted.contains_key(*filter));
        let unsubscribe = Unsubscribe {
            packet_id: SETUP_IDS[1].unwrap_or(PacketId::FIRST),
            properties: Properties::EMPTY,
            filters: gone
                .map(|it| login::topic_filter(it))
                .collect::<Result<_, _>>()?,
        };
        if !unsubscribe.filters.is_empty() {
            client::encode_unsubscribe(&unsubscribe, version, &mut self.answers).map_err(lost)?;
            self.is_unsubscribing = true;
        }
        self.report_if_set_up();
        Ok(())
    }

    fn report_if_set_up(&self) {
        if self.is_set_up() {
            self.link
                .set_subscribed(login::wanted(&self.link.remote.spec));
            self.link.connected();
        }
    }

    /// Twice in each keep alive.
    fn keep_alive(&mut self) -> Result<(), Failure> {
        // While this node does not read, the remote cannot be heard.
        self.silent_ticks += u32::from(!self.is_storage_full());
        if self.silent_ticks > SILENT_TICKS_MAX {
            return Err(lost("the remote did not answer within the keep alive"));
        }
        client::encode_ping_req(&mut self.answers);
        Ok(())
    }

    fn wrote(&mut self, written: io::Result<bool>) -> Result<(), Failure> {
        match written {
            Ok(true) => {
                self.is_writing = false;
                self.outbound.written();
            }
            // On a slow line, a PINGREQ waits behind a long write.
            Ok(false) if !self.out.is_empty() => self.silent_ticks = 0,
            Ok(false) => {}
            Err(error) => return Err(self.outbound.closed(None, lost(error))),
        }
        Ok(())
    }

    /// Acknowledges the message of `first`, and all others that are stored.
    fn answer(&mut self, first: Receipt) {
        let mut next = Some(first);
        while let Some(Receipt { ack, bytes }) = next {
            self.storing = (self.storing.0 - 1, self.storing.1 - bytes);
            if let Some((kind, id)) = ack {
                acknowledge(kind, id, &self.terms, &mut self.answers);
            }
            next = self.receipts.try_recv().ok();
        }
    }

    fn decode(&mut self) -> Result<(), Failure> {
        while self.may_read() {
            match self.frames.next().map_err(malformed)? {
                None => break,
                Some(Incoming::Packet(packet)) => self.handle(packet)?,
                Some(Incoming::Unfit {
                    why,
                    topic,
                    qos,
                    packet_id,
                }) => self.arrive(Arrival::new(qos, packet_id, Err((why, topic)), 0))?,
            }
        }
        Ok(())
    }

    fn arrive(&mut self, arrival: Arrival) -> Result<(), Failure> {
        self.storing = (self.storing.0 + 1, self.storing.1 + arrival.receipt.bytes);
        self.arrived.try_send(arrival).map_err(lost)
    }

    fn handle(&mut self, packet: ServerPacket) -> Result<(), Failure> {
        let (outbound, answers) = (&mut self.outbound, &mut self.answers);
        match packet {
            ServerPacket::PubAck(ack) => outbound.acknowledged(AckKind::PubAck, &ack, answers)?,
            ServerPacket::PubRec(ack) => outbound.acknowledged(AckKind::PubRec, &ack, answers)?,
            ServerPacket::PubComp(ack) => outbound.acknowledged(AckKind::PubComp, &ack, answers)?,
            ServerPacket::PubRel(ack) => {
                acknowledge(AckKind::PubComp, ack.packet_id, &self.terms, answers);
            }
            ServerPacket::Publish(publish) => {
                let topic = publish.topic.as_ref().map(|it| it.as_str().to_owned());
                let topic = topic.ok_or_else(|| malformed("it uses a topic alias"))?;
                self.arrive(Arrival::of(publish, topic))?;
            }
            ServerPacket::SubAck(suback) if !self.subscribing.is_empty() => {
                login::check_granted(&std::mem::take(&mut self.subscribing), &suback)?;
                self.report_if_set_up();
            }
            ServerPacket::UnsubAck(_) if self.is_unsubscribing => {
                self.is_unsubscribing = false;
                self.report_if_set_up();
            }
            ServerPacket::PingResp => {}
            ServerPacket::Disconnect(it) => {
                let failure = lost(explain(it.reason, &it.properties));
                return Err(outbound.closed(Some(it.reason), failure));
            }
            ServerPacket::ConnAck(_) | ServerPacket::SubAck(_) | ServerPacket::UnsubAck(_) => {
                return Err(malformed("it answered what was not asked"));
            }
        }
        Ok(())
    }
}
