//! Serves the publishes of a client that has declared itself a link: its reports, the readings of
//! its clock, and its messages, which pass a [`TransitQueue`] on their way to the broker.

use std::task::Context as TaskContext;

use mainstem_admin_types::mqtt::SITE_REPORT_TOPIC;
use mainstem_env::{BoxFuture, Env};

use super::Shell;
use crate::{
    codec::{Properties, packet::PacketType},
    link::{self, ClockMessage, ClockReading, Stamp, TransitQueue},
    machine::InboundPublish,
    shell::{end::End, inbound::publish_bytes},
};

/// The state of a link's connection.
pub(crate) struct LinkPeer {
    transit: TransitQueue<InboundPublish>,
    /// Completes at the end of the queue's present hold.
    hold_end: Option<BoxFuture<'static, ()>>,
}

// === impl LinkPeer ===

impl LinkPeer {
    /// Returns `None` unless the CONNECT that has just arrived with `block` declares a link.
    pub(crate) fn after_connect(block: &Properties, env: &Env) -> Option<Box<Self>> {
        if !link::has_handshake(block) {
            return None;
        }

        Some(Box::new(Self {
            transit: TransitQueue::new(link::clock_of_handshake(block), env.uptime()),
            hold_end: None,
        }))
    }

    /// Ends a hold whose time is over, or else has the task woken then.
    fn poll_hold(&mut self, env: &Env, task: &mut TaskContext<'_>) {
        let Some(left) = self.transit.hold_left(env.uptime()) else {
            self.hold_end = None;
            return;
        };

        let hold_end = self.hold_end.get_or_insert_with(|| env.sleep(left));
        if hold_end.as_mut().poll(task).is_ready() {
            self.hold_end = None;
            self.transit.end_hold();
        }
    }
}

// === impl Shell ===

impl Shell<'_> {
    /// Handles a link's PUBLISH. Reports and clock readings are no messages, so neither the ACLs nor
    /// the mount point apply to them.
    pub(super) fn link_publish(&mut self, publish: InboundPublish) {
        if publish.receipt.is_none() {
            let topic = publish.topic.as_str();
            if topic == SITE_REPORT_TOPIC {
                return self.report_site(&publish);
            }
            if let Some(message) = ClockMessage::read(topic, &publish.properties, &publish.payload)
            {
                return self.take_clock(message);
            }
        }

        let env = &self.context.env;
        let Some(link) = &mut self.link else { return };
        let is_first = link.transit.is_empty();
        let uptime = env.uptime();
        let stamp = Stamp::read(&publish.properties);
        let bytes = publish_bytes(&publish);
        link.transit
            .push(publish, bytes, stamp, uptime, env.wall_ms());

        if link.transit.take_question(uptime) {
            self.send_clock(ClockMessage::Ask(ClockReading::now(env)));
        }
        // An earlier publish might not fit into the burst that is being decoded.
        if is_first {
            self.pass_on_from_transit();
        }
    }

    /// Queues the next publish whose hold has ended for the broker. Returns whether there was one.
    pub(super) fn poll_transit(&mut self, task: &mut TaskContext<'_>) -> bool {
        let Some(link) = &mut self.link else {
            return false;
        };

        link.poll_hold(&self.context.env, task);
        if !self.can_pass_on_from_transit() {
            return false;
        }
        self.pass_on_from_transit();
        self.carry_out();
        true
    }

    pub(super) fn can_pass_on_from_transit(&self) -> bool {
        self.link.as_ref().is_some_and(|link| {
            link.transit.has_ready() && self.inbound.is_open() && self.end.is_none()
        })
    }

    /// The memory of the publishes that are decoded, and not yet queued for the broker.
    pub(super) fn transit_bytes(&self) -> usize {
        self.link.as_ref().map_or(0, |link| link.transit.bytes())
    }

    /// Ends the connection at the end of its stream, but only after the held publishes.
    pub(super) fn end_after_transit(&mut self) {
        match &mut self.link {
            Some(link) if !link.transit.is_empty() => link.transit.end_hold(),
            _ => self.end(End::Lost),
        }
    }

    fn pass_on_from_transit(&mut self) {
        if let Some(link) = &mut self.link
            && let Some((mut publish, origin)) = link.transit.pop()
        {
            publish.origin = origin;
            self.queue_publish(publish);
        }
    }

    #[cold]
    fn report_site(&mut self, publish: &InboundPublish) {
        if let Err(rejection) = self.session.report_site(&publish.payload) {
            self.rejected(rejection, publish);
        }
    }

    #[cold]
    fn take_clock(&mut self, message: ClockMessage) {
        let env = &self.context.env;
        match (message, &mut self.link) {
            (ClockMessage::Ask(_), link) => {
                let clock = ClockReading::now(env);

                // The reading may show the link that it was paused, which its next stamps then
                // include. Its answer must precede those stamps, or the pause would count twice.
                if let Some(link) = link {
                    link.transit.want_clock();
                    if link.transit.take_question(env.uptime()) {
                        self.send_clock(ClockMessage::Ask(clock));
                    }
                }
                self.send_clock(ClockMessage::Answer(clock));
            }
            (ClockMessage::Answer(clock), Some(link)) => {
                link.transit.answered(clock, env.uptime());
            }
            (ClockMessage::Answer(_), None) => {}
        }
    }

    fn send_clock(&mut self, message: ClockMessage) {
        if !self.deadlines.has_write_failed() && message.encode(&self.peer, self.output.tail()) {
            self.output.end_packet();
            self.context.metrics.sent(PacketType::Publish);
        }
    }
}
