//! The readings of their clocks that the two ends of a link exchange.
//!
//! No clock of a machine shows a power cut or a pause for certain, so each end learns of them from
//! the other's. The handshake has a first reading. Later ones are a PUBLISH at QoS 0 to
//! `$link/clock`, without properties, whose payload is `ask` or `answer` and the sender's reading.
//!
//! The remote asks back before it answers a link's question, so that both ends learn of a pause in
//! the same order.

use std::{fmt, str};

use bytes::{Bytes, BytesMut};
use mainstem_env::Env;

use super::millis;
use crate::codec::{Peer, Properties, PublishOut, QoS};

const TOPIC: &str = "$link/clock";

/// The clocks of a node at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The time since the start of the node's process.
    pub uptime_ms: i64,
    /// The wall time without the known steps of the clock. Ages are differences on this clock.
    pub steady_ms: i64,
    pub wall_ms: i64,
}

/// A reading that is sent after the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockMessage {
    /// The receiver must answer, behind the messages that it has stamped so far.
    Ask(ClockReading),
    Answer(ClockReading),
}

// === impl ClockReading ===

impl ClockReading {
    /// Reads this node's clocks.
    pub fn now(env: &Env) -> Self {
        let time = env.timeline();
        let stepped_ms = time
            .steps()
            .as_slice()
            .iter()
            .map(|step| step.to_ms.saturating_sub(step.from_ms))
            .fold(0, i64::saturating_add);
        Self {
            uptime_ms: millis(env.uptime()),
            steady_ms: time.now_ms().saturating_sub(stepped_ms),
            wall_ms: time.now_ms(),
        }
    }

    /// The steady time at which the node's process has started.
    pub fn started_ms(&self) -> i64 {
        self.steady_ms - self.uptime_ms
    }

    /// Rejects times that are thousands of years away, so that sums of readings cannot overflow.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut next = || {
            let ms: i64 = words.next()?.parse().ok()?;
            (ms.unsigned_abs() < 1 << 48).then_some(ms)
        };
        Some(Self {
            uptime_ms: next()?,
            steady_ms: next()?,
            wall_ms: next()?,
        })
    }
}

impl fmt::Display for ClockReading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.uptime_ms, self.steady_ms, self.wall_ms)
    }
}

// === impl ClockMessage ===

impl ClockMessage {
    /// Reads a PUBLISH of QoS 0 on a link's connection. Returns `None` for any other message. One
    /// that the link copies has a stamp among its properties.
    pub fn read(topic: &str, properties: &Properties, payload: &[u8]) -> Option<Self> {
        if topic != TOPIC || !properties.raw().is_empty() {
            return None;
        }

        match str::from_utf8(payload).ok()?.split_once(' ')? {
            ("ask", reading) => ClockReading::parse(reading).map(Self::Ask),
            ("answer", reading) => ClockReading::parse(reading).map(Self::Answer),
            _ => None,
        }
    }

    /// Appends the PUBLISH to `out`. Returns false if it is too large for the peer.
    pub fn encode(self, peer: &Peer, out: &mut BytesMut) -> bool {
        let payload = match self {
            Self::Ask(reading) => format!("ask {reading}"),
            Self::Answer(reading) => format!("answer {reading}"),
        };
        let publish = PublishOut {
            dup: false,
            qos: QoS::AtMostOnce,
            retain: false,
            topic: TOPIC,
            topic_alias: None,
            packet_id: None,
            expiry_secs: None,
            subscription_ids: &[],
            properties: &[],
            payload: &Bytes::from(payload),
        };
        publish.encode(peer, out).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_or_absurd_reading_is_no_clock_message() {
        let read =
            |payload: &str| ClockMessage::read(TOPIC, &Properties::EMPTY, payload.as_bytes());
        assert!(matches!(read("ask 1 -2 3 x"), Some(ClockMessage::Ask(_))));
        for payload in ["", "ask 1 2", "tell 1 2 3", "ask 1 2 9223372036854775807"] {
            assert_eq!(read(payload), None);
        }
    }
}
