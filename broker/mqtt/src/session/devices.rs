//! What operators see of a client beside its session: the counters of its connection, and how its last
//! one ended. Both are only in memory.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

use super::Session;
use crate::operator::api::{Counters, LastDisconnect};

/// The disconnects in one of the two generations, of which the older one is dropped as a whole.
const GENERATION_MAX: usize = 25_000;

/// The counters of one connection. Only its own task writes them.
#[derive(Debug, Default)]
pub(super) struct Tally {
    messages_in: AtomicU64,
    bytes_in: AtomicU64,
    messages_out: AtomicU64,
    bytes_out: AtomicU64,
}

#[derive(Clone, Copy)]
struct Departure {
    at_ms: i64,
    reason: &'static str,
    counters: Counters,
}

/// What this node keeps for operators who look at a device.
#[derive(Default)]
pub(crate) struct Devices {
    /// The newer generation first. By the hash of the client id, which may be 64 KiB long.
    departures: Mutex<[HashMap<u64, Departure>; 2]>,
    /// Held while a backlog is counted, so that operators take one thread at most.
    pub(crate) counting: tokio::sync::Mutex<()>,
}

fn key(client_id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    client_id.hash(&mut hasher);
    hasher.finish()
}

/// With one writer, this needs no locked instruction.
fn add(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed) + amount, Ordering::Relaxed);
}

// === impl Tally ===

impl Tally {
    pub(super) fn sent(&self, messages: u64, bytes: u64) {
        add(&self.messages_out, messages);
        add(&self.bytes_out, bytes);
    }

    pub(super) fn read(&self) -> Counters {
        Counters {
            messages_in: self.messages_in.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            messages_out: self.messages_out.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
        }
    }
}

// === impl Devices ===

impl Devices {
    fn remember(&self, client_id: &str, departure: Departure) {
        let key = key(client_id);
        let [newer, older] = &mut *self.departures.lock();
        if newer.len() >= GENERATION_MAX {
            std::mem::swap(newer, older);
            newer.clear();
        }
        newer.insert(key, departure);
    }

    /// How the client's last connection to this `node` ended, if that is still known.
    pub(crate) fn last_disconnect(&self, client_id: &str, node: i32) -> Option<LastDisconnect> {
        let key = key(client_id);
        let found = *self.departures.lock().iter().find_map(|it| it.get(&key))?;
        Some(LastDisconnect {
            at_ms: found.at_ms,
            node,
            reason: found.reason.to_owned(),
            counters: found.counters,
        })
    }
}

// === impl Session ===

impl Session {
    /// Counts a publish of this connection that was accepted.
    pub fn count_published(&self, payload_bytes: usize) {
        add(&self.tally.messages_in, 1);
        add(&self.tally.bytes_in, payload_bytes as u64);
    }

    /// Records why this connection ends. `reason` is the label of the metric of disconnects.
    pub fn note_end(&self, reason: &'static str) {
        let departure = Departure {
            at_ms: self.hub.core.env.wall_ms(),
            reason,
            counters: self.tally.read(),
        };
        {
            let mut state = self.entry.state.lock();
            if state.epoch == self.epoch {
                state.note_end(reason, || departure.at_ms);
            }
        }
        let devices = &self.hub.sessions.devices;
        devices.remember(self.client_id(), departure);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_two_generations_of_disconnects_are_kept() {
        let devices = Devices::default();
        for number in 0..=2 * GENERATION_MAX {
            let departure = Departure {
                at_ms: 1,
                reason: "client",
                counters: Counters::default(),
            };
            devices.remember(&number.to_string(), departure);
        }
        let is_known = |number: usize| devices.last_disconnect(&number.to_string(), 1).is_some();
        assert!(!is_known(GENERATION_MAX - 1));
        assert!(is_known(GENERATION_MAX) && is_known(2 * GENERATION_MAX));
    }
}
