//! The loop of one connection.
//!
//! One task polls every event source of a connection in each pass, so that no source can starve
//! another. The packets that a pass produces are sent in one write at its end.
//!
//! A pass follows the flow of the data, so each stage sees the results of the earlier stages:
//!
//! ```text
//! decode packets -> broker's results -> broker's messages -> reports -> write -> read
//! ```
//!
//! Another pass runs only if a stage has created work for itself or for an earlier stage.
//!
//! A write fails if the client has gone, but the client's last packets may still be unread. So the
//! connection then stops writing, and ends only when it has handled the bytes that have arrived.

mod answers;
mod effects;
mod leaving;
mod link;
mod memory;
mod packets;
mod pubrels;
mod takeover;

use std::{
    cell::Cell,
    future::{Future, pending, poll_fn},
    net::SocketAddr,
    pin::{Pin, pin},
    task::{Context as TaskContext, Poll},
};

use mainstem_broker::{
    Delivery, OutboundPhase, QOS2_UNANSWERED_MAX, Session, SessionEvent, security::Rate,
};
use mainstem_env::{MemoryKind, MemoryLease, Seldom, Stream, TcpControl};
use tokio_util::sync::CancellationToken;

pub(crate) use self::link::LinkPeer;
use self::takeover::Takeover;
use super::{
    Context,
    aliases::Aliases,
    connect::LoopStart,
    convert,
    deadlines::{Deadlines, PassedDeadline},
    deliver,
    end::{End, EndedConnection},
    guard::Guard,
    inbound::Inbound,
    input::Input,
    input_budget::InputBudget,
    outbound::Outbound,
    output::{OUTPUT_BYTES_MAX, Output},
    throttle::{Tally, Throttle},
    trace::Tap,
    unacked::Unacked,
};
use crate::{
    codec::{DecodeError, PacketId, Peer, ReasonCode, packet::PacketType},
    machine::{Effect, Machine, Options, Outbound as Deliverable, Resume, ResumePhase},
};

/// The interval at which a connection checks for a lost controller, once its client has waited a
/// session timeout for the broker.
const CUT_OFF_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);

/// The unsent bytes that the kernel keeps for a subscriber. Replies cannot overtake those bytes.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// The end of a client that keeps memory from others with a packet that it does not finish.
const DRIBBLED: DecodeError = DecodeError::new(
    ReasonCode::QUOTA_EXCEEDED,
    "a large packet arrives too slowly while the node is short of memory",
);

/// The capacity that a thread keeps in [`SPARE_EFFECTS`].
const SPARE_EFFECTS_MAX: usize = 256;

thread_local! {
    /// An empty list that a connection borrows while it is awake.
    static SPARE_EFFECTS: Cell<Vec<Effect<Delivery>>> = const { Cell::new(Vec::new()) };
}

/// A connection after its CONNECT.
pub(crate) struct Shell<'s> {
    context: &'s Context,
    session: &'s Session,
    stream: Box<dyn Stream>,
    peer: Peer,
    address: SocketAddr,
    is_bridge: bool,
    /// `Some` if the client has declared itself a link.
    link: Option<Box<LinkPeer>>,
    /// True if the client has sent no packet after CONNECT, and so may not have got past the
    /// session tickets of its TLS 1.3 handshake.
    has_unanswered_tickets: bool,
    machine: Machine<Delivery>,
    effects: Vec<Effect<Delivery>>,
    input: Input,
    budget: Box<InputBudget>,
    inbound: Inbound<'s>,
    unacked: Unacked,
    outbound: Outbound<'s>,
    /// `None` if the client accepts no topic aliases.
    aliases: Option<Box<Aliases>>,
    output: Output,
    /// The memory of `outbound` and `output`, as of the last time that the task went to sleep.
    delivery: MemoryLease,
    /// The output size at which reading pauses: the size after the last message, plus a full output
    /// of replies.
    reply_limit: usize,
    deadlines: Deadlines,
    throttle: Throttle,
    /// `None` without security.
    guard: Option<Box<Guard>>,
    takeover: Takeover,
    end: Option<End>,
    /// The end caused by a bad packet behind the burst. It takes effect once the burst is enqueued.
    end_after_burst: Option<Box<End>>,
    /// The error behind `end`, for the log.
    cause: Option<Box<str>>,
}

// === impl Shell ===

impl<'s> Shell<'s> {
    pub(crate) fn new(context: &'s Context, session: &'s Session, start: Box<LoopStart>) -> Self {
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
            // The broker checks it too. A link needs that rejection, which comes in the order of its
            // publishes.
            payload_format_checked: start.link.is_none(),
        };
        let inbound = if start.link.is_some() {
            Inbound::of_link(start.receive_maximum)
        } else {
            Inbound::default()
        };

        let mut effects = Vec::new();
        let unreleased_ids = start.inbound_qos2.into_iter().filter_map(PacketId::new);
        let resumed = start.outbound.into_iter().filter_map(resume);
        let machine = Machine::new(options, unreleased_ids, resumed, &mut effects);

        let stall = std::time::Duration::from_millis(mqtt.write_stall_ms);
        let now = context.env.now();
        let memory = context.env.memory();
        let mut shell = Self {
            context,
            session,
            stream: start.stream,
            peer: start.peer,
            address: start.address,
            is_bridge: start.is_bridge,
            link: start.link,
            has_unanswered_tickets: start.has_tls13_tickets,
            machine,
            effects,
            input: start.input,
            budget: Box::new(InputBudget::new(&memory.share(MemoryKind::Input))),
            delivery: memory.share(MemoryKind::Delivery).lease(),
            takeover: Takeover::None,
            inbound,
            unacked: Unacked::default(),
            outbound: Outbound::default(),
            aliases: Aliases::up_to(start.topic_alias_maximum.min(mqtt.outgoing_aliases_max)),
            // An empty output means that even the CONNACK was too large for the client.
            end: start.output.is_idle().then_some(End::Lost),
            end_after_burst: None,
            cause: None,
            output: start.output,
            reply_limit: OUTPUT_BYTES_MAX,
            deadlines: Deadlines::new(now, start.keep_alive, stall),
            throttle: Throttle::new(start.meter, now),
            guard: start.guard,
        };

        shell.carry_out();
        shell
    }

    /// Serves the connection until it ends, and handles the last packets that still count.
    pub(crate) async fn run(&mut self, drain: &CancellationToken) {
        self.serve(drain).await;

        if self.end == Some(End::Shutdown) {
            Box::pin(self.finish_if_client_leaves()).await;
        }
        if self.may_have_unread_pubrels() {
            Box::pin(self.note_last_pubrels()).await;
        }
    }

    async fn serve(&mut self, drain: &CancellationToken) {
        let mut drained = pin!(drain.cancelled());
        let session = self.session;
        let mut superseded = pin!(session.superseded());
        let mut seldom = Seldom::default();
        while self.end.is_none() {
            let wanted = self.wanted();
            let quota_step = self.throttle.step(Rate::ConsumedBytes);
            let bytes_max = quota_step.min(self.output.batch_bytes());
            let mut next = pin!(async move {
                match wanted {
                    Some(window) => session.next_within(window, bytes_max).await,
                    None => pending().await,
                }
            });

            poll_fn(|task| {
                self.deadlines.now = self.context.env.now();
                if self.effects.capacity() == 0 {
                    self.effects = SPARE_EFFECTS.take();
                }
                seldom.poll(task, |own| {
                    if !self.deadlines.is_draining() && drained.as_mut().poll(own).is_ready() {
                        self.deadlines.drain();
                    }
                    if self.takeover == Takeover::None && superseded.as_mut().poll(own).is_ready() {
                        self.begin_takeover();
                    }
                });

                self.poll_login(task);
                match self.passes(task, wanted, next.as_mut()) {
                    Poll::Pending => {
                        self.free_idle_buffers();
                        Poll::Pending
                    }
                    ready => ready,
                }
            })
            .await;
        }
    }

    /// Passes the client's last acknowledgements to the broker after the connection has ended.
    pub(crate) fn settle(&mut self) {
        if let Err(error) = self.outbound.settle(self.session) {
            tracing::debug!(%error, "failed to apply client acknowledgements at disconnect");
        }
    }

    /// Returns the parts that are needed to close the ended connection.
    pub(crate) fn into_ended(self) -> EndedConnection {
        EndedConnection {
            stream: self.stream,
            output: self.output,
            peer: self.peer,
            address: self.address,
            end: self.end.unwrap_or(End::Internal),
            cause: self.cause,
            unacked: self.unacked,
            has_unanswered_tickets: self.has_unanswered_tickets,
        }
    }

    /// The number of QoS 1 and 2 messages to request from the broker. `None` means no request at
    /// all.
    fn wanted(&self) -> Option<usize> {
        let asks = self.outbound.has_no_messages()
            && self.may_feed()
            && !self.inbound.is_subscribing()
            && !self.deadlines.is_draining();
        asks.then(|| self.machine.window_free())
    }

    /// Whether another message may be put into the output. If not, further messages wait more
    /// cheaply in the broker than in this connection.
    fn may_feed(&self) -> bool {
        self.output.has_room()
            && !self.throttle.is_feeding_paused()
            && !self.deadlines.has_write_failed()
    }

    /// Polls all sources until none makes progress. Returns `Ready` if the connection has ended, or
    /// if the request for messages must be renewed.
    fn passes(
        &mut self,
        task: &mut TaskContext<'_>,
        wanted: Option<usize>,
        mut next: Pin<&mut impl Future<Output = SessionEvent>>,
    ) -> Poll<()> {
        loop {
            let has_decoded = self.has_input() && self.poll_input(task);
            self.poll_reauthentication(task);
            if !self.inbound.is_idle() {
                self.poll_answers(task);
            }

            let mut is_over = false;
            if self.end.is_none()
                && let Poll::Ready(event) = next.as_mut().poll(task)
            {
                self.event(event);
                is_over = true;
            }

            let mut has_work = !self.outbound.is_idle() && self.poll_outbound(task);
            has_work |= !self.output.is_idle() && self.poll_output(task);
            has_work |= self.poll_stream(task);
            has_work |= self.throttle.has_pauses() && self.throttle.poll(&self.context.env, task);
            has_work = has_work || self.can_take_input();

            is_over = is_over || is_outdated(wanted, self.wanted());
            if is_over || !has_work {
                self.poll_deadlines(task);
            }
            if is_over || self.end.is_some() {
                return Poll::Ready(());
            }
            if !has_work {
                return self.poll_takeover(task);
            }
            // A client that keeps sending can keep the task awake for milliseconds.
            if has_decoded {
                self.deadlines.now = self.context.env.now();
            }
        }
    }

    /// Frees temporary buffers, so that a connection does not hold them while idle for hours, and
    /// charges the remaining ones.
    fn free_idle_buffers(&mut self) {
        if self.effects.is_empty() {
            self.effects.shrink_to(SPARE_EFFECTS_MAX);
            SPARE_EFFECTS.set(std::mem::take(&mut self.effects));
        }

        self.unacked.check(self.context, self.session.client_id());
        self.inbound.free_idle_buffers();
        self.outbound.free_idle_buffers();
        self.input.compact();
        self.charge_input();
        self.charge_delivery();
        if !self.may_feed() {
            self.session.stalled();
        }
    }

    fn tap(&self) -> Tap<'s> {
        Tap::new(self.context, self.session.client_id(), self.address)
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

    /// Ends the connection if its login is revoked or has expired, regardless of other pending
    /// work.
    fn poll_login(&mut self, task: &mut TaskContext<'_>) {
        if let Some(guard) = &mut self.guard
            && let Poll::Ready(end) = guard.poll_end(&self.context.env, task)
        {
            self.end(end);
        }
    }

    fn poll_reauthentication(&mut self, task: &mut TaskContext<'_>) {
        if self.end.is_some() {
            return;
        }
        let Some(guard) = &mut self.guard else {
            return;
        };

        match guard.poll_answer(task) {
            Poll::Ready(Ok(auth)) => {
                let encoded = auth.encode(&self.peer, self.output.tail());
                self.written(PacketType::Auth, &auth, encoded);
            }
            Poll::Ready(Err(end)) => self.end(end),
            Poll::Pending => {}
        }
    }

    /// Polls the broker's results for publishes and releases.
    fn poll_answers(&mut self, task: &mut TaskContext<'_>) {
        let mut progress = false;
        let session = self.session;
        let env = &self.context.env;
        // Once a publish has finally failed and ended the connection, no later publish may be
        // stored.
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

        if progress {
            self.deadlines.awaiting(None);
        }
        self.carry_out();
    }

    /// Reports outbound state to the broker, and moves the messages that may then be written into
    /// the output. Returns whether a message was moved, which may have ended its exchange.
    fn poll_outbound(&mut self, task: &mut TaskContext<'_>) -> bool {
        if self.end.is_some() {
            return false;
        }

        self.poll_reports(task) && self.write_ready_messages()
    }

    /// Applies the reports that the broker has answered. Returns `false` if a report has failed.
    fn poll_reports(&mut self, task: &mut TaskContext<'_>) -> bool {
        while let Some(result) = self.outbound.poll_round(task, self.session) {
            match result {
                Ok(round) => {
                    for id in round.received {
                        self.machine.marked_received(id, &mut self.effects);
                    }
                    for id in round.withdrawn {
                        self.machine.abandon(id, &mut self.effects);
                    }
                }
                Err(error) => {
                    self.failed(&error);
                    return false;
                }
            }
            self.carry_out();
        }
        true
    }

    /// Encodes the messages that the broker has recorded as in flight, or that need no record, as
    /// far as the output and the quota allow. Returns whether there was any.
    fn write_ready_messages(&mut self) -> bool {
        let mut progress = false;
        let mut bytes = Tally::new(Rate::ConsumedBytes);
        let now = self.deadlines.now;
        while self.may_feed() && self.end.is_none() {
            let Some(message) = self.outbound.pop_ready() else {
                break;
            };
            progress = true;
            let before = self.output.len();
            self.write(&message);
            let written = self.output.len() - before;
            self.throttle.count(&mut bytes, written, now);
        }
        self.throttle.settle(&mut bytes, now);

        if progress
            && !self.deadlines.is_probing()
            && let Some(tcp) = self.stream.tcp()
        {
            tcp.limit_unsent(Some(UNSENT_BYTES_MAX));
            self.deadlines.start_probing();
        }
        progress
    }

    /// Writes the output. Returns true only if the write has unblocked other work.
    fn poll_output(&mut self, task: &mut TaskContext<'_>) -> bool {
        if self.end.is_some() {
            return false;
        }
        if self.deadlines.has_write_failed() {
            self.output.discard();
            return true;
        }

        let was_full = !self.output.has_room();
        self.output.age(self.deadlines.now);
        match self.output.poll_write(&mut *self.stream, task) {
            Ok(written) => {
                self.deadlines.wrote(written.bytes, !written.all);
                (was_full && self.output.has_room())
                    || (self.outbound.has_ready() && self.may_feed())
            }
            Err(_) => {
                self.deadlines.write_failed();
                self.throttle.lift();
                self.output.discard();
                true
            }
        }
    }

    fn poll_deadlines(&mut self, task: &mut TaskContext<'_>) {
        if self.deadlines.is_draining() && self.inbound.is_idle() && self.outbound.is_settled() {
            self.end(End::Shutdown);
        }

        let is_reading = self.takes_input()
            && !self.budget.is_paused()
            && !self.input.has_frame(self.context.packet_bytes_max);
        self.deadlines.paused(!is_reading);
        if self.is_throttled() || self.budget.is_paused() || self.is_publish_paused() {
            // The client may be blocked in sending, and so unable to read.
            self.deadlines.restart_stall();
        }

        let holds_much = is_reading && self.budget.holds_much(&self.input);
        self.deadlines.expect_more(holds_much);
        if let Some(quota) = self.throttle.take_report(self.deadlines.now) {
            self.session.note_throttled(quota);
        }

        let answer_limit = match self.context.answer_limit {
            Some(limit) if !self.inbound.is_idle() => Some(limit),
            _ => None,
        };
        self.deadlines.awaiting(answer_limit);

        while self.end.is_none()
            && let Some(passed) = self.deadlines.poll(&self.context.env, task)
        {
            match passed {
                PassedDeadline::KeepAlive if is_reading => self.end(End::KeepAlive),
                PassedDeadline::KeepAlive => self.deadlines.heard(),
                PassedDeadline::WriteStall if self.deadlines.has_write_failed() => {
                    let cause = "timed out handling the last packets after a failed write";
                    self.end_because(End::WriteStall, &cause);
                }
                PassedDeadline::WriteStall if self.may_stay_stalled() => {
                    self.deadlines.extend_stall()
                }
                PassedDeadline::WriteStall => self.end(End::WriteStall),
                PassedDeadline::WriteProbe => {
                    let unsent = self.stream.tcp().map_or(0, TcpControl::unsent_bytes);
                    self.deadlines.probed(unsent);
                }
                PassedDeadline::Dribble if self.budget.is_pressed() => {
                    self.end(End::Protocol(DRIBBLED));
                }
                PassedDeadline::Dribble => {
                    self.deadlines.expect_more(false);
                    self.deadlines.expect_more(true);
                }
                PassedDeadline::Unanswered
                    if self.context.broker.has_lost_controller()
                        || self.context.broker.is_isolated() =>
                {
                    self.end(End::CutOff);
                }
                PassedDeadline::Unanswered => {
                    self.deadlines.awaiting(None);
                    self.deadlines.awaiting(Some(CUT_OFF_CHECK_INTERVAL));
                }
                PassedDeadline::Drain => self.end(End::Shutdown),
            }
        }
    }

    /// Whether a client that has read nothing for `mqtt.write.stall.ms` keeps its connection for
    /// now. Its handler may be blocked, or its modem may be in a tunnel.
    fn may_stay_stalled(&self) -> bool {
        self.context.stall_follows_keep_alive
            && self.deadlines.is_stall_within_keep_alive()
            && !self.session.delays_others()
    }

    // === what happened ===

    fn event(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Deliveries(deliveries) => {
                self.effects.reserve(deliveries.len());
                self.outbound.reserve(deliveries.len());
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
            SessionEvent::Window(size) => {
                self.machine.set_window(size, &mut self.effects);
                self.carry_out();
            }
        }
    }
}

/// Whether the pending request for messages must be replaced.
///
/// The broker may be reading the log for that request, so an acknowledgement alone does not restart
/// it. The request is replaced only if a closed window has opened, or if messages become wanted or
/// unwanted. An unwanted request is dropped rather than left half done, because it might hold
/// resources that others need.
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
