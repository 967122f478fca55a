//! The loop of one connection.
//!
//! Everything that a connection waits for is polled by one task, all of it in each pass, so that no
//! source can starve another: what a pass has found is answered with one write at its end.

mod answers;
mod effects;
mod takeover;

use std::{
    future::{Future, pending, poll_fn},
    pin::{Pin, pin},
    task::{Context as TaskContext, Poll},
};

use mainstem_broker::{Delivery, OutboundPhase, QOS2_UNANSWERED_MAX, Session, SessionEvent};
use mainstem_config::V3Rejection as ConfiguredRejection;
use mainstem_env::Stream;
use tokio_util::sync::CancellationToken;

use self::takeover::Takeover;
use super::{
    Context,
    connect::Start,
    convert,
    deadlines::{Deadlines, Passed},
    deliver,
    end::{End, Remains},
    inbound::Inbound,
    input::{Input, READ_BYTES_MAX},
    outbound::Outbound,
    output::{OUTPUT_BYTES_MAX, Output},
    unacked::Unacked,
    websocket,
};
use crate::{
    codec::{DecodeError, Packet, PacketId, Peer},
    machine::{
        Effect, Machine, Options, Outbound as Deliverable, Resume, ResumePhase, V3Rejection,
    },
};

/// A connection after its CONNECT.
pub(crate) struct Shell<'s> {
    context: &'s Context,
    session: &'s Session,
    stream: Box<dyn Stream>,
    peer: Peer,
    is_bridge: bool,
    machine: Machine<Delivery>,
    effects: Vec<Effect<Delivery>>,
    input: Input,
    inbound: Inbound<'s>,
    unacked: Unacked,
    outbound: Outbound<'s>,
    output: Output,
    /// Reading pauses when the output holds this much: its messages, and a full output of replies.
    reply_limit: usize,
    deadlines: Deadlines,
    takeover: Takeover,
    end: Option<End>,
    /// The error behind `end`, for the log.
    cause: Option<Box<str>>,
}

// === impl Shell ===

impl<'s> Shell<'s> {
    pub(crate) fn new(context: &'s Context, session: &'s Session, start: Box<Start>) -> Self {
        let start = *start;
        let mqtt = &context.config.mqtt;
        let options = Options {
            version: start.peer.version,
            receive_maximum: start.receive_maximum,
            qos2_unanswered_max: QOS2_UNANSWERED_MAX,
            awaiting_rel_max: usize::from(mqtt.awaiting_rel_max),
            topic_alias_maximum: mqtt.topic_alias_maximum,
            window: start.window,
            session_expiry_secs: start.session_expiry_s,
            payload_format_checked: true,
            v3_refusal: match mqtt.v3_refusal {
                ConfiguredRejection::Disconnect => V3Rejection::Close,
                ConfiguredRejection::AckAndDrop => V3Rejection::AckAndDrop,
            },
        };
        let mut effects = Vec::new();
        let released_not = start.inbound_qos2.into_iter().filter_map(PacketId::new);
        let resumed = start.outbound.into_iter().filter_map(resume);
        let machine = Machine::new(options, released_not, resumed, &mut effects);
        let stall = std::time::Duration::from_millis(mqtt.write_stall_ms);
        let mut shell = Self {
            context,
            session,
            stream: start.stream,
            peer: start.peer,
            is_bridge: start.is_bridge,
            machine,
            effects,
            input: start.input,
            takeover: Takeover::None,
            inbound: Inbound::default(),
            unacked: Unacked::default(),
            outbound: Outbound::default(),
            // A client that takes no CONNACK takes nothing.
            end: start.output.is_idle().then_some(End::Lost),
            cause: None,
            output: start.output,
            reply_limit: OUTPUT_BYTES_MAX,
            deadlines: Deadlines::new(context.env.now(), start.keep_alive, stall),
        };
        shell.carry_out();
        shell
    }

    /// Serves the connection until it ends.
    pub(crate) async fn run(&mut self, drain: &CancellationToken) {
        let mut drained = pin!(drain.cancelled());
        let session = self.session;
        let mut superseded = pin!(session.superseded());
        while self.end.is_none() {
            let wanted = self.wanted();
            let mut next = pin!(async move {
                match wanted {
                    Some(window) => session.next(window).await,
                    None => pending().await,
                }
            });
            poll_fn(|task| {
                if !self.deadlines.is_draining() && drained.as_mut().poll(task).is_ready() {
                    self.deadlines.drain();
                }
                if self.takeover == Takeover::None && superseded.as_mut().poll(task).is_ready() {
                    self.takeover = Takeover::Reading;
                }
                match self.passes(task, wanted, next.as_mut()) {
                    Poll::Pending => {
                        self.let_go();
                        Poll::Pending
                    }
                    ready => ready,
                }
            })
            .await;
        }
    }

    /// Has the broker hear what the client had said before the connection ended.
    pub(crate) async fn settle(&mut self) {
        if let Err(error) = self.outbound.settle(self.session).await {
            tracing::debug!(%error, "failed to apply client acknowledgements at disconnect");
        }
    }

    /// What is left when it has ended.
    pub(crate) fn into_remains(self) -> Remains {
        Remains {
            stream: self.stream,
            output: self.output,
            peer: self.peer,
            end: self.end.unwrap_or(End::Internal),
            cause: self.cause,
            unacked: self.unacked,
        }
    }

    /// How many messages of QoS 1 and 2 the broker is asked for; `None`: it is not asked.
    fn wanted(&self) -> Option<usize> {
        let asks = self.outbound.has_no_messages()
            && self.output.has_room()
            && !self.inbound.is_subscribing()
            && !self.deadlines.is_draining();
        asks.then(|| self.machine.window_free())
    }

    /// Passes over all sources until none has anything. Ready: the connection has ended, or the
    /// broker is to be asked anew.
    fn passes(
        &mut self,
        task: &mut TaskContext<'_>,
        wanted: Option<usize>,
        mut next: Pin<&mut impl Future<Output = SessionEvent>>,
    ) -> Poll<()> {
        loop {
            self.deadlines.now = self.context.env.now();
            let mut progress = self.poll_input(task);
            progress |= self.poll_answers(task);
            progress |= self.poll_outbound(task);
            progress |= self.poll_output(task);
            if self.end.is_none()
                && let Poll::Ready(event) = next.as_mut().poll(task)
            {
                self.event(event);
                return Poll::Ready(());
            }
            progress |= self.poll_stream(task);
            self.poll_deadlines(task);
            if self.end.is_some() || is_outdated(wanted, self.wanted()) {
                return Poll::Ready(());
            }
            if !progress {
                return self.poll_takeover(task);
            }
        }
    }

    /// Memory that was needed for a moment is not kept for the hours in which nothing happens.
    fn let_go(&mut self) {
        if self.effects.is_empty() {
            self.effects = Vec::new();
        }
        self.unacked.check(self.context, self.session.client_id());
        self.inbound.let_go();
        self.outbound.let_go();
    }

    fn end(&mut self, end: End) {
        self.end.get_or_insert(end);
    }

    fn end_because(&mut self, end: End, cause: &dyn std::fmt::Display) {
        if self.end.is_none() {
            self.cause = Some(cause.to_string().into());
        }
        self.end(end);
    }

    // === sources ===

    /// Whether the next packet may be decoded. A full window holds up only the PUBLISH that would
    /// exceed it, so a client within its window is heard; and a client that writes before it reads
    /// is heard while messages wait for it.
    fn takes_input(&self) -> bool {
        let has_window = self.machine.wants_publish() && self.inbound.has_room();
        self.end.is_none()
            && self.takeover != Takeover::Finishing
            && self.inbound.is_open()
            && (has_window || !self.input.starts_with_acknowledged_publish())
            && self.output.len() < self.reply_limit
            && !self.deadlines.is_draining()
    }

    /// Decodes what was read until something must be waited for.
    fn poll_input(&mut self, task: &mut TaskContext<'_>) -> bool {
        let mut progress = false;
        loop {
            if let Some(stepped) = self.inbound.poll_step(task) {
                progress = true;
                self.stepped(stepped);
            }
            if !self.takes_input() {
                return progress;
            }
            match self.next_packet() {
                Ok(Some(packet)) => {
                    self.machine.packet(packet, &mut self.effects);
                    self.carry_out();
                    progress = true;
                }
                Ok(None) => return progress,
                Err(error) => self.end(End::Protocol(error)),
            }
        }
    }

    fn next_packet(&mut self) -> Result<Option<Packet>, DecodeError> {
        let Some(frame) = self.input.frame(self.context.packet_bytes_max)? else {
            return Ok(None);
        };
        self.context.metrics.received(frame.first);
        Packet::decode(frame, self.peer.version, &self.context.limits).map(Some)
    }

    /// Tickets and releases.
    fn poll_answers(&mut self, task: &mut TaskContext<'_>) -> bool {
        let mut progress = false;
        let (session, env) = (self.session, &self.context.env);
        // Behind one that could not be stored at last, none is stored.
        while self.end.is_none()
            && let Some((ticket, result)) = self.inbound.poll_ticket(task, session, env)
        {
            progress = true;
            self.ticket(&ticket, result);
        }
        while let Some((id, result)) = self.inbound.poll_release(task) {
            progress = true;
            match result {
                Ok(known) => self.machine.released(id, known, &mut self.effects),
                Err(error) => self.failed(&error),
            }
        }
        self.carry_out();
        progress
    }

    /// Tells the broker what it must know, and puts into the output what may be written then.
    fn poll_outbound(&mut self, task: &mut TaskContext<'_>) -> bool {
        if self.end.is_some() {
            return false;
        }
        let mut progress = self.outbound.start_round(self.session);
        while let Some(result) = self.outbound.poll_round(task) {
            progress = true;
            match result {
                Ok(received) => {
                    for id in received {
                        self.machine.marked_received(id, &mut self.effects);
                    }
                }
                Err(error) => self.failed(&error),
            }
            self.carry_out();
            self.outbound.start_round(self.session);
        }
        while self.output.has_room() && self.end.is_none() {
            let Some(message) = self.outbound.pop_ready() else {
                break;
            };
            progress = true;
            self.write(&message);
        }
        progress
    }

    /// Writes. Progress is only what lets something else go on.
    fn poll_output(&mut self, task: &mut TaskContext<'_>) -> bool {
        if self.output.is_idle() || self.end.is_some() {
            return false;
        }
        let was_full = !self.output.has_room();
        match self.output.poll_write(&mut *self.stream, task) {
            Ok(written) => {
                self.deadlines.wrote(written.bytes > 0, !written.all);
                let has_room = self.output.has_room();
                has_room && (was_full || self.outbound.has_ready())
            }
            Err(_) => {
                self.end(End::Lost);
                false
            }
        }
    }

    /// Reads, if there is nothing left to decode.
    fn poll_stream(&mut self, task: &mut TaskContext<'_>) -> bool {
        if !self.takes_input() || self.input.has_frame(self.context.packet_bytes_max) {
            return false;
        }
        match self
            .input
            .poll_fill(&mut *self.stream, task, READ_BYTES_MAX)
        {
            Poll::Pending => false,
            Poll::Ready(Ok(1..)) => {
                self.deadlines.heard();
                true
            }
            Poll::Ready(Err(error)) if websocket::is_violation(&error) => {
                self.end_because(End::WebSocket, &error);
                true
            }
            Poll::Ready(Ok(0) | Err(_)) => {
                self.end(End::Lost);
                true
            }
        }
    }

    fn poll_deadlines(&mut self, task: &mut TaskContext<'_>) {
        if self.deadlines.is_draining() && self.inbound.is_idle() && self.outbound.is_settled() {
            self.end(End::Shutdown);
        }
        // A client may hold its next ping until it has the answer that waits in a full output.
        let is_listening = self.takes_input()
            && self.output.has_room()
            && !self.input.has_frame(self.context.packet_bytes_max);
        self.deadlines.paused(!is_listening);
        while self.end.is_none()
            && let Some(passed) = self.deadlines.poll(&self.context.env, task)
        {
            match passed {
                Passed::KeepAlive if is_listening => self.end(End::KeepAlive),
                Passed::KeepAlive => self.deadlines.heard(),
                Passed::WriteStall => self.end(End::WriteStall),
                Passed::Drain => self.end(End::Shutdown),
            }
        }
    }

    // === what happened ===

    fn event(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Deliveries(deliveries) => {
                for delivery in deliveries {
                    let message = Deliverable {
                        qos: convert::qos_down(delivery.qos),
                        dup: delivery.duplicate,
                        delivery,
                    };
                    if self.machine.deliver(message, &mut self.effects).is_err() {
                        tracing::error!(
                            "broker dispatched more messages than the connection requested"
                        );
                        self.end(End::Internal);
                        return;
                    }
                }
                self.carry_out();
            }
            SessionEvent::TakenOver => self.end(End::TakenOver),
            SessionEvent::Shutdown => self.end(End::Shutdown),
            SessionEvent::SlowConsumer => self.end(End::SlowConsumer),
        }
    }
}

/// Whether the broker is to be asked anew. It may be in the middle of reading the log for us, so not
/// for every acknowledgement: only if a closed window has opened, or if it is not to be asked now.
/// What is not wanted is not left standing half done either: it might hold what others need.
fn is_outdated(asked: Option<usize>, wanted: Option<usize>) -> bool {
    match (asked, wanted) {
        (Some(0), Some(window)) => window > 0,
        (Some(_), Some(_)) | (None, None) => false,
        (Some(_), None) | (None, Some(_)) => true,
    }
}

fn resume(resume: mainstem_broker::Resume) -> Option<Resume<Delivery>> {
    let phase = match resume.phase {
        OutboundPhase::Published(delivery) => ResumePhase::Published {
            qos: convert::qos_down(delivery.qos),
            delivery,
        },
        OutboundPhase::Released => ResumePhase::Released,
    };
    Some(Resume {
        packet_id: PacketId::new(resume.packet_id)?,
        phase,
    })
}
