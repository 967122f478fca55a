//! Reads and decodes packets, as fast as the broker, the quotas and the node's memory allow.

use std::{
    io,
    task::{Context as TaskContext, Poll},
};

use mainstem_admin_types::mqtt::EventKind;
use mainstem_broker::security::Rate;

use super::{Shell, takeover::Takeover};
use crate::{
    codec::{Frame, Packet, packet::PacketType},
    shell::{deadlines::DRIBBLE_BYTES, end::End, throttle::Tally, trace, websocket},
};

/// The maximum number of bytes that are buffered behind a packet that waits, to find packets that
/// need not wait.
const LOOK_AHEAD_BYTES_MAX: usize = 256 << 10;

// === impl Shell ===

impl Shell<'_> {
    /// Whether the next packet may be decoded.
    ///
    /// A full window or a quota holds up only the PUBLISH that would exceed it, so a client within
    /// its limits is always read. A client that writes before it reads is also read while messages
    /// wait for it.
    pub(super) fn takes_input(&self) -> bool {
        self.inbound.is_open() && self.may_decode()
    }

    fn may_decode(&self) -> bool {
        if self.input.len() == 0 {
            return self.may_answer();
        }

        let has_window = self.machine.wants_publish() && self.inbound.has_room();
        self.may_answer()
            && (has_window || !self.input.starts_with_acknowledged_publish())
            && !self.is_throttled()
            && !self.is_publish_paused()
    }

    /// Whether the next packet waits for a quota.
    pub(super) fn is_throttled(&self) -> bool {
        self.throttle.is_reading_paused() && self.input.next_type() == Some(PacketType::Publish)
    }

    pub(super) fn may_answer(&self) -> bool {
        self.end.is_none()
            && self.takeover != Takeover::Finishing
            && self.output.len() < self.reply_limit
            && !self.deadlines.is_draining()
    }

    /// Whether any packet is buffered, or decoded and not yet enqueued with the broker.
    pub(super) fn has_input(&self) -> bool {
        self.input.len() > 0
            || !self.inbound.is_open()
            || self.end_after_burst.is_some()
            || self.transit_bytes() > 0
    }

    /// Whether [`Self::poll_input`] would make progress without waiting for the broker.
    pub(super) fn can_take_input(&self) -> bool {
        self.has_input()
            && (self.inbound.can_start_burst()
                || self.can_pass_on_from_transit()
                || (self.inbound.is_open() && self.end_after_burst.is_some())
                || (self.takes_input() && self.input.has_frame(self.context.packet_bytes_max)))
    }

    /// Decodes buffered packets until one must wait. Returns whether there was progress.
    pub(super) fn poll_input(&mut self, task: &mut TaskContext<'_>) -> bool {
        let mut progress = false;
        let mut tallies = [Rate::MqttMessages, Rate::ProducedBytes].map(Tally::new);
        self.charge_input();
        self.budget.update_limit();
        let buffered = self.input.len();
        let unanswered = self.inbound.bytes();

        loop {
            if let Some(stepped) = self.inbound.poll_step(task) {
                progress = true;
                self.stepped(stepped);
            }

            let env = &self.context.env;
            if self.end.is_none() && self.inbound.can_start_burst() {
                if let Some(receipt) = self.inbound.pop_held() {
                    progress = true;
                    self.turn_away(receipt);
                } else if let Some(ticket) = self.inbound.start_burst(self.session, env) {
                    progress = true;
                    self.enqueued(ticket);
                }
                continue;
            }

            if self.link.is_some() && self.poll_transit(task) {
                progress = true;
                continue;
            }

            if self.inbound.is_open()
                && let Some(end) = self.end_after_burst.take()
            {
                self.end(*end);
            }

            if !self.takes_input() || !self.decode(&mut tallies) {
                break;
            }
            progress = true;
            self.decode_rest_of_burst(&mut tallies);
        }

        for tally in &mut tallies {
            self.throttle.settle(tally, self.deadlines.now);
        }
        if let Some(kept @ 1..) = self.inbound.bytes().checked_sub(unanswered) {
            let decoded = buffered - self.input.len();
            self.inbound.pin(decoded.saturating_sub(kept));
        }
        progress
    }

    /// Decodes the next packet, and counts a PUBLISH and its bytes. Returns `false` if none is complete.
    fn decode(&mut self, [messages, bytes]: &mut [Tally; 2]) -> bool {
        match self.input.frame(self.context.packet_bytes_max) {
            Ok(Some(frame)) => {
                if frame.packet_type() == Some(PacketType::Publish) {
                    let now = self.deadlines.now;
                    self.throttle.count(messages, 1, now);
                    self.throttle.count(bytes, frame.body.len(), now);
                }
                self.packet(frame);
            }
            Ok(None) => return false,
            Err(error) => self.end(End::Protocol(error)),
        }
        true
    }

    /// Decodes the publishes that can join the burst. A bad one ends the connection only after the
    /// earlier ones are enqueued.
    fn decode_rest_of_burst(&mut self, tallies: &mut [Tally; 2]) {
        while self
            .input
            .first_byte()
            .is_some_and(|first| self.inbound.burst_takes(first))
            && self.may_decode()
            && self.decode(tallies)
        {
            if let Some(end) = self.end.take() {
                self.end_after_burst = Some(Box::new(end));
                return;
            }
        }
    }

    pub(super) fn packet(&mut self, frame: Frame) {
        self.has_unanswered_tickets = false;
        self.context.metrics.received(frame.first);
        let packet = match Packet::decode(frame, self.peer.version, &self.context.limits) {
            Ok(packet) => packet,
            Err(error) => return self.end(End::Protocol(error)),
        };

        self.tap().record(EventKind::Received, || {
            let aliased = self.machine.aliased_topic(&packet);
            trace::of_client(&packet, aliased, self.session.mount_point())
        });

        if let Packet::Auth(auth) = &packet
            && let Some(guard) = &mut self.guard
            && let Some(reauthentication) = guard.reauthentication()
        {
            if let Err(error) = reauthentication.packet(auth, self.deadlines.now) {
                self.end(End::Protocol(error));
            }
            return;
        }

        self.machine.packet(packet, &mut self.effects);
        self.carry_out();
    }

    /// Reads from the stream if no complete packet is buffered. Returns whether there was progress.
    pub(super) fn poll_stream(&mut self, task: &mut TaskContext<'_>) -> bool {
        if self.is_throttled() {
            if self.deadlines.has_write_failed() {
                // The debt was too large for the throttle to be lifted.
                self.end(End::Lost);
            }
            return self.may_answer() && self.look_ahead(task);
        }
        if !self.takes_input() || self.input.has_frame(self.context.packet_bytes_max) {
            return false;
        }

        let publishes = self.inbound.charge();
        // The new connection waits only briefly for this one's last packets.
        let is_urgent = self.takeover != Takeover::None;
        let size = self
            .budget
            .poll_read_size(task, &self.input, publishes, is_urgent);
        let Poll::Ready(size) = size else {
            return false;
        };

        match self.poll_fill(task, size) {
            Poll::Pending if self.deadlines.has_write_failed() && !self.may_have_unread() => {
                self.end(End::Lost);
            }
            Poll::Pending => {
                self.budget.note_drained(&mut self.input);
                return false;
            }
            Poll::Ready(true) => {}
            Poll::Ready(false) => self.end_after_transit(),
        }
        true
    }

    /// Serves the pings and acknowledgements behind throttled publishes, because a client drops its
    /// connection if a ping is not answered. The end of the stream is ignored here, and is read
    /// again after those publishes.
    fn look_ahead(&mut self, task: &mut TaskContext<'_>) -> bool {
        let frames = self
            .input
            .extract(self.context.packet_bytes_max, may_overtake);
        let progress = !frames.is_empty();
        for frame in frames {
            self.packet(frame);
        }
        progress || self.poll_fill_ahead(task) == Poll::Ready(true)
    }

    /// Reads once behind a packet that waits, if [`LOOK_AHEAD_BYTES_MAX`] and the node's memory
    /// allow it. Returns whether any bytes arrived.
    pub(super) fn poll_fill_ahead(&mut self, task: &mut TaskContext<'_>) -> Poll<bool> {
        if self.input.len() >= LOOK_AHEAD_BYTES_MAX {
            return Poll::Ready(false);
        }

        self.budget.stand_back();
        let publishes = self.inbound.charge();
        match self.budget.read_size(&self.input, publishes, true) {
            Some(size) => self.poll_fill(task, size),
            None => Poll::Ready(false),
        }
    }

    /// Reads ahead as far as that is allowed. Returns `Pending` while bytes that have arrived are
    /// still to be read.
    pub(super) fn poll_arrived(&mut self, task: &mut TaskContext<'_>) -> Poll<()> {
        loop {
            match self.poll_fill_ahead(task) {
                Poll::Ready(true) => {}
                Poll::Pending if self.may_have_unread() => return Poll::Pending,
                Poll::Ready(false) | Poll::Pending => return Poll::Ready(()),
            }
        }
    }

    /// Whether bytes may have arrived although a read is pending: the stream may only have yielded
    /// to other tasks, or the runtime may not have noticed the bytes. The task is woken in both
    /// cases.
    pub(super) fn may_have_unread(&self) -> bool {
        !tokio::task::coop::has_budget_remaining() || self.stream.has_unread()
    }

    /// Reads once, and returns whether any bytes arrived.
    fn poll_fill(&mut self, task: &mut TaskContext<'_>, bytes_max: usize) -> Poll<bool> {
        let read = self.input.poll_fill(&mut *self.stream, task, bytes_max);
        read.map(|read| match read {
            Ok(count @ 1..) => {
                self.budget.note_read(count);
                if self.input.len() % DRIBBLE_BYTES < count {
                    // The input has passed a multiple of that size.
                    self.deadlines.expect_more(false);
                }
                self.deadlines.heard();
                true
            }
            Err(error) if websocket::is_violation(&error) => {
                self.end_because(End::WebSocket, &error);
                false
            }
            // The client's certificate was revoked, so the throttled publishes are dropped too.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {
                self.end(End::Lost);
                false
            }
            Ok(0) | Err(_) => false,
        })
    }
}

/// Whether a packet may be handled before the client's earlier publishes. PUBREL may not: a
/// repeated PUBLISH that it overtook would be stored again.
fn may_overtake(kind: PacketType) -> bool {
    use PacketType::{PingReq, PubAck, PubComp, PubRec};
    matches!(kind, PingReq | PubAck | PubRec | PubComp)
}
