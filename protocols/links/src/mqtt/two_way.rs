//! What a topic needs that is in both `--in` and `--out`: a remote without No Local returns the link's own
//! messages, and any remote may return a retained message that is older than the site's. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;

use crate::loops::fold;

/// An echo that has not come by then is not expected any more, since it would hide an equal message.
const ECHO_WAIT: Duration = Duration::from_secs(60);
const ECHOES_MAX: usize = 100_000;

/// The messages that a remote of MQTT 3.1.1 without the bridge bit is going to return.
#[derive(Debug, Default)]
pub(super) struct Echoes {
    /// The hash of each message's local topic and payload, with its number.
    expected: BTreeSet<(u64, u64)>,
    /// The hash and the time of sending of each message, by its number.
    by_age: BTreeMap<u64, (u64, Duration)>,
    next_number: u64,
    /// An echo of an earlier connection may have waited in the remote's session until then.
    connected_at: Duration,
}

/// The local topics whose retained message has arrived from the remote, and waits to be stored. Each has the
/// number of such arrivals, and of the site's retained messages that the remote has confirmed meanwhile.
#[derive(Default)]
pub(super) struct Contests(Mutex<BTreeMap<String, (usize, u64)>>);

fn hash(topic: &str, payload: &[u8]) -> u64 {
    fold(fold(0, topic.as_bytes()), payload)
}

// === impl Echoes ===

impl Echoes {
    pub(super) fn note_connection(&mut self, now: Duration) {
        self.connected_at = now;
    }

    pub(super) fn expect(&mut self, topic: &str, payload: &[u8], now: Duration) {
        self.forget_old(now);
        let hash = hash(topic, payload);
        self.expected.insert((hash, self.next_number));
        self.by_age.insert(self.next_number, (hash, now));
        self.next_number += 1;
    }

    /// Returns whether a message was expected as an echo, which it then no longer is.
    pub(super) fn take(&mut self, topic: &str, payload: &[u8], now: Duration) -> bool {
        self.forget_old(now);
        if self.expected.is_empty() {
            return false;
        }
        let hash = hash(topic, payload);
        let mut equal = self.expected.range((hash, 0)..=(hash, u64::MAX));
        let Some(&(_, number)) = equal.next() else {
            return false;
        };
        self.by_age.remove(&number);
        self.expected.remove(&(hash, number))
    }

    fn forget_old(&mut self, now: Duration) {
        while let Some((&number, &(hash, sent_at))) = self.by_age.first_key_value()
            && (self.by_age.len() >= ECHOES_MAX || now > sent_at.max(self.connected_at) + ECHO_WAIT)
        {
            self.by_age.remove(&number);
            self.expected.remove(&(hash, number));
        }
    }
}

// === impl Contests ===

impl Contests {
    /// A retained message has arrived. The result is for [`Contests::end`].
    pub(super) fn begin(&self, topic: &str) -> u64 {
        let mut all = self.0.lock();
        let (arrivals, confirmed) = all.entry(topic.to_owned()).or_default();
        *arrivals += 1;
        *confirmed
    }

    /// The remote has confirmed a retained message of the site.
    pub(super) fn note_confirmed(&self, topic: &str) {
        if let Some((_, confirmed)) = self.0.lock().get_mut(topic) {
            *confirmed += 1;
        }
    }

    /// Returns whether the site has replaced the remote's message since that arrived.
    pub(super) fn end(&self, topic: &str, begun: u64) -> bool {
        let mut all = self.0.lock();
        let Some((arrivals, confirmed)) = all.get_mut(topic) else {
            return false;
        };
        let is_replaced = *confirmed != begun;
        *arrivals -= 1;
        if *arrivals == 0 {
            all.remove(topic);
        }
        is_replaced
    }
}
