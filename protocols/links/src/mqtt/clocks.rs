//! Compares the clocks with a Mainstem remote on one connection, and dates the remote's messages.
//!
//! All packets pass one [`TransitQueue`] in order, because the conflicts of two-way topics depend on
//! whether a message precedes an acknowledgement.

use std::time::Duration;

use bytes::BytesMut;
use mainstem_mqtt::{
    codec::{Peer, QoS, client::ServerPacket},
    link::{ClockMessage, ClockReading, Stamp, TransitQueue},
};

use super::frames::{Flaw, Incoming};
use crate::running::Running;

/// The interval at which the link asks for the remote's clock. It bounds the drift that the next
/// contact after a power cut takes for downtime.
const ASK_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct ClockExchange<'a> {
    link: &'a Running,
    address: &'a str,
    /// The remote's clocks in its CONNACK.
    remote: ClockReading,
    pub(super) transit: TransitQueue<Incoming>,
    /// The uptime at which the next question is due.
    ask_at: Duration,
}

impl<'a> ClockExchange<'a> {
    /// Begins with the reading and the run of a CONNACK that has just arrived, after a login of `trip`.
    pub(super) fn new(
        link: &'a Running,
        address: &'a str,
        remote: ClockReading,
        run: Option<u64>,
        trip: Duration,
    ) -> Self {
        let uptime = link.remote.env.uptime();
        let exchange = Self {
            link,
            address,
            remote,
            transit: TransitQueue::new(Some(remote), uptime),
            ask_at: uptime + ASK_INTERVAL,
        };

        if let Some(run) = run {
            link.observe_time();
            link.times.note_run(run, remote);
        }
        exchange.note_contact(remote, Some(trip));
        exchange
    }

    /// Takes a packet that has just arrived. A resulting question or answer is appended to `out`.
    pub(super) fn receive(&mut self, incoming: Incoming, peer: &Peer, out: &mut BytesMut) {
        let env = &self.link.remote.env;
        let uptime = env.uptime();

        match clock_message(&incoming) {
            Some(ClockMessage::Ask(clock)) => {
                // The remote asks after a pause of this machine, which the next stamps must include.
                self.note_contact(clock, None);
                ClockMessage::Answer(ClockReading::now(env)).encode(peer, out);
            }
            Some(ClockMessage::Answer(clock)) => {
                let trip = self.transit.answered(clock, uptime);
                self.note_contact(clock, trip);
            }
            None => {
                let (bytes, stamp) = self.size_and_stamp(&incoming);
                self.transit
                    .push(incoming, bytes, stamp, uptime, env.wall_ms());
            }
        }

        // Answers to pings arrive also on an idle connection, so this needs no timer.
        if uptime >= self.ask_at {
            self.transit.want_clock();
        }
        if self.transit.take_question(uptime) {
            self.ask_at = uptime + ASK_INTERVAL;
            ClockMessage::Ask(ClockReading::now(env)).encode(peer, out);
        }
    }

    pub(super) fn end_overdue_hold(&mut self) {
        if self.hold_left() == Some(Duration::ZERO) {
            self.transit.end_hold();
        }
    }

    /// The time until [`Self::end_overdue_hold`] lets the held packets pass.
    pub(super) fn hold_left(&self) -> Option<Duration> {
        if self.transit.is_empty() {
            return None;
        }
        self.transit.hold_left(self.link.remote.env.uptime())
    }

    fn size_and_stamp(&self, incoming: &Incoming) -> (usize, Option<Stamp>) {
        match incoming {
            Incoming::Packet(ServerPacket::Publish(publish)) => {
                let topic_bytes = publish.topic.as_ref().map_or(0, |name| name.as_str().len());
                let bytes = topic_bytes + publish.properties.raw().len() + publish.payload.len();
                let stamp = Stamp::read(&publish.properties)
                    .map(|stamp| self.link.times.corrected(stamp, self.remote));
                (bytes, stamp)
            }
            Incoming::Unfit {
                flaw: Flaw::Malformed { body, .. },
                ..
            } => (body.len(), None),
            Incoming::Unfit { topic, .. } => (topic.len(), None),
            Incoming::Packet(_) => (0, None),
        }
    }

    fn note_contact(&self, clock: ClockReading, trip: Option<Duration>) {
        let link = self.link;
        link.observe_time();
        link.times
            .note_contact(&link.name, self.address, clock, trip);
    }
}

fn clock_message(incoming: &Incoming) -> Option<ClockMessage> {
    match incoming {
        Incoming::Packet(ServerPacket::Publish(publish)) if publish.qos == QoS::AtMostOnce => {
            let topic = publish.topic.as_ref()?.as_str();
            ClockMessage::read(topic, &publish.properties, &publish.payload)
        }
        _ => None,
    }
}
