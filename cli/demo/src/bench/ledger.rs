//! Records the fate of each message of a run. This module does no I/O.
//!
//! A message may arrive before its acknowledgement, so both are recorded for each message. A message
//! is lost if the broker has acknowledged it and it has not arrived.

use std::time::Duration;

use serde::Serialize;

use super::{
    histogram::{Histogram, Percentiles},
    load::Load,
};

/// The numbers of messages.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Counts {
    pub(super) scheduled: u64,
    pub(super) sent: u64,
    pub(super) acknowledged: u64,
    pub(super) rejected: u64,
    /// The messages that have arrived unchanged, each counted once.
    pub(super) received: u64,
    /// The acknowledged messages that have not arrived.
    pub(super) lost: u64,
    /// The further arrivals of received messages.
    pub(super) duplicated: u64,
    /// The messages that first arrived after a later message of their device.
    pub(super) reordered: u64,
}

/// The measurements of a run.
#[derive(Serialize)]
pub(super) struct Figures {
    pub(super) messages: Counts,
    /// The received messages over the time to the last arrival, or over the schedule if that is
    /// longer.
    pub(super) received_per_second: f64,
    /// The time from the scheduled send time to the first arrival.
    pub(super) latency_ms: Option<Percentiles>,
    /// The time from the scheduled to the actual send time.
    pub(super) send_delay_ms: Option<Percentiles>,
    /// The broker's reason for the first rejected message.
    pub(super) first_rejection: Option<String>,
}

/// All times are counted from the start of the schedule.
pub(super) struct Ledger {
    pub(super) counts: Counts,
    is_sending: bool,
    is_acknowledged: Vec<bool>,
    is_received: Vec<bool>,
    /// The highest number that has arrived from each device.
    highest: Vec<u64>,
    latency: Histogram,
    send_delay: Histogram,
    last_arrival: Duration,
    first_rejection: Option<String>,
}

impl Counts {
    /// The sent messages that the broker has neither acknowledged nor rejected.
    pub(super) fn unanswered(&self) -> u64 {
        self.sent - self.acknowledged - self.rejected
    }
}

impl Ledger {
    pub(super) fn new(load: &Load) -> Self {
        Self {
            counts: Counts {
                scheduled: load.messages,
                ..Counts::default()
            },
            is_sending: true,
            is_acknowledged: vec![false; load.messages as usize],
            is_received: vec![false; load.messages as usize],
            highest: vec![0; load.devices as usize],
            latency: Histogram::default(),
            send_delay: Histogram::default(),
            last_arrival: Duration::ZERO,
            first_rejection: None,
        }
    }

    /// Records that a message is sent `delay` late. Returns false, and records nothing, once the
    /// time for sending is over.
    pub(super) fn try_send(&mut self, delay: Duration) -> bool {
        if self.is_sending {
            self.counts.sent += 1;
            self.send_delay.add(delay);
        }
        self.is_sending
    }

    pub(super) fn stop_sending(&mut self) {
        self.is_sending = false;
    }

    pub(super) fn note_acknowledged(&mut self, number: u64) {
        self.is_acknowledged[number as usize] = true;
        self.counts.acknowledged += 1;
        if !self.is_received[number as usize] {
            self.counts.lost += 1;
        }
    }

    pub(super) fn note_rejected(&mut self, reason: String) {
        self.counts.rejected += 1;
        self.first_rejection.get_or_insert(reason);
    }

    pub(super) fn note_arrival(&mut self, load: &Load, number: u64, at: Duration) {
        if std::mem::replace(&mut self.is_received[number as usize], true) {
            self.counts.duplicated += 1;
            return;
        }
        self.counts.received += 1;
        if self.is_acknowledged[number as usize] {
            self.counts.lost -= 1;
        }
        let highest = &mut self.highest[load.device(number) as usize];
        if number < *highest {
            self.counts.reordered += 1;
        }
        *highest = number.max(*highest);
        self.latency.add(at.saturating_sub(load.due(number)));
        self.last_arrival = at;
    }

    pub(super) fn figures(&self, load: &Load) -> Figures {
        let elapsed = self.last_arrival.max(load.duration());
        let rate = self.counts.received as f64 / elapsed.as_secs_f64();
        Figures {
            messages: self.counts,
            received_per_second: (rate * 10.0).round() / 10.0,
            latency_ms: self.latency.percentiles(),
            send_delay_ms: self.send_delay.percentiles(),
            first_rejection: self.first_rejection.clone(),
        }
    }
}
