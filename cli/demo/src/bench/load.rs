//! The schedule and the payloads of a run. This module does no I/O.
//!
//! The messages are numbered from 0 and evenly spaced, and the devices take turns.

use std::time::Duration;

use bytes::Bytes;

/// The Kafka topic, and the first level of the MQTT topics. The name is fixed, so that no flag can
/// mix a run's messages into real data.
pub(super) const TOPIC: &str = "mainstem-bench";
const PAYLOAD_END: &[u8] = br#""}"#;

pub(super) struct Load {
    /// Eight random hexadecimal digits, which distinguish this run's clients and messages.
    pub(super) run_id: String,
    pub(super) devices: u64,
    /// The messages per second.
    pub(super) rate: u64,
    pub(super) payload_bytes: usize,
    pub(super) messages: u64,
}

impl Load {
    /// The number of the message that tests the route before the run.
    pub(super) fn probe(&self) -> u64 {
        self.messages
    }

    /// Returns the time after the start at which a message is to be sent.
    pub(super) fn due(&self, number: u64) -> Duration {
        Duration::from_nanos(number * 1_000_000_000 / self.rate)
    }

    pub(super) fn duration(&self) -> Duration {
        self.due(self.messages)
    }

    pub(super) fn device(&self, number: u64) -> u64 {
        number % self.devices
    }

    /// Returns a message's Kafka key, which is its MQTT topic below [`TOPIC`].
    pub(super) fn key(&self, number: u64) -> String {
        format!("device-{}", self.device(number))
    }

    /// Returns a message's payload, which is JSON so that it passes any bridge.
    pub(super) fn payload(&self, number: u64) -> Bytes {
        let run_id = &self.run_id;
        let head = format!(r#"{{"number":{number},"run":"{run_id}","padding":""#);
        let mut payload = head.into_bytes();
        payload.resize(self.payload_bytes - PAYLOAD_END.len(), b'x');
        payload.extend_from_slice(PAYLOAD_END);
        payload.into()
    }

    /// Returns the number of a message of this run. Returns `None` for any other payload, including
    /// one that was changed on its way.
    pub(super) fn number_of(&self, payload: &[u8]) -> Option<u64> {
        let rest = payload.strip_prefix(br#"{"number":"#)?;
        let digits = rest.split(|byte| *byte == b',').next()?;
        let number = str::from_utf8(digits).ok()?.parse().ok()?;
        (number <= self.probe() && self.payload(number) == payload).then_some(number)
    }
}
