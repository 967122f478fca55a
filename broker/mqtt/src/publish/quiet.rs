//! Tells the quiet publishers from a flood. This module does no I/O.
//!
//! While a flood has nearly filled a disk, its topic takes only the publishes of **quiet** clients:
//! those that have averaged under 1 KiB a second. Each attempt counts, even a failed one, so a client
//! that keeps flooding stays loud.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::atomic::{AtomicI64, Ordering},
};

use mainstem_log::{Append, QUIET_BIT};
use parking_lot::Mutex;

const QUIET_BYTES_PER_SECOND: usize = 1024;
/// The bytes that a new connection may send at once. A flooder gets them at each reconnect.
pub(crate) const FIRST_BYTES: usize = 8 << 10;
/// The longest time over which a rate is averaged.
const WINDOW_MS: i64 = 15 * 60_000;

/// The time after the last lack of space for which a link's topics are told apart.
const APART_FOR_MS: i64 = 10 * 60_000;
/// The most topics whose rates one link has. Further ones replace quiet ones.
const TOPICS_MAX: usize = 1024;

/// The average rate of one publisher, as the time by which a quiet one would have sent its bytes.
#[derive(Debug)]
pub(crate) struct PublishRate(AtomicI64);

/// The rates of a link's MQTT topics, each of which may stand for a device. They are measured only
/// after a publish has found no space.
#[derive(Debug, Default)]
pub struct TopicRates(Mutex<Topics>);

#[derive(Debug, Default)]
struct Topics {
    apart_until_ms: i64,
    /// The rates by the hash of their topics, so that a long topic takes no more memory.
    rates: BTreeMap<u64, PublishRate>,
}

/// Marks an append of publishes as a quiet client's.
pub(crate) fn mark(append: &mut Append) {
    if let Append::Record { attributes, .. } | Append::Burst { attributes, .. } = append {
        *attributes |= QUIET_BIT;
    }
}

fn time_for(bytes: usize) -> i64 {
    i64::try_from(bytes * 1000 / QUIET_BYTES_PER_SECOND).unwrap_or(WINDOW_MS)
}

fn hash_of(topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    topic.hash(&mut hasher);
    hasher.finish()
}

// === impl PublishRate ===

impl PublishRate {
    pub(crate) fn new(now_ms: i64) -> Self {
        Self(AtomicI64::new(now_ms - time_for(FIRST_BYTES)))
    }

    /// Counts `bytes`, and returns whether the publisher is still quiet.
    #[inline]
    pub(crate) fn charge(&self, bytes: usize, now_ms: i64) -> bool {
        let before = self.0.load(Ordering::Relaxed).max(now_ms - WINDOW_MS);
        let after = (before + time_for(bytes)).min(now_ms + WINDOW_MS);
        self.0.store(after, Ordering::Relaxed);
        after <= now_ms
    }

    fn is_quiet(&self, now_ms: i64) -> bool {
        self.0.load(Ordering::Relaxed) <= now_ms
    }
}

// === impl TopicRates ===

impl TopicRates {
    /// Notes that a publish to `topic` has found no space. Returns whether the topic is known to be loud.
    pub fn note_no_space(&self, topic: &str, now_ms: i64) -> bool {
        let mut topics = self.0.lock();
        topics.apart_until_ms = now_ms + APART_FOR_MS;

        let rate = topics.rates.get(&hash_of(topic));
        rate.is_some_and(|rate| !rate.is_quiet(now_ms))
    }

    /// Counts the `bytes` of a publish to `topic`, and returns whether the topic is known to be quiet.
    pub fn charge(&self, topic: &str, bytes: usize, now_ms: i64) -> bool {
        let topics = &mut *self.0.lock();
        let rates = &mut topics.rates;
        if now_ms >= topics.apart_until_ms {
            rates.clear();
            return false;
        }

        let hash = hash_of(topic);
        if rates.len() >= TOPICS_MAX && !rates.contains_key(&hash) {
            // Half of the places become free at least, so that few publishes pay for this.
            rates.retain(|_, rate| !rate.is_quiet(now_ms));
            while rates.len() > TOPICS_MAX / 2 {
                rates.pop_first();
            }
        }
        let rate = rates
            .entry(hash)
            .or_insert_with(|| PublishRate::new(now_ms));
        rate.charge(bytes, now_ms)
    }

    pub(crate) fn are_measured(&self, now_ms: i64) -> bool {
        now_ms < self.0.lock().apart_until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publisher_is_quiet_below_one_kib_a_second_on_average() {
        let seconds_quiet = |bytes, every_s| {
            let rate = PublishRate::new(0);
            let times = (every_s..3600).step_by(every_s as usize);
            let quiet = times.filter(|second| rate.charge(bytes, second * 1000));
            quiet.count() as i64 * every_s
        };

        assert_eq!(seconds_quiet(1000, 1), 3599);
        assert_eq!(seconds_quiet(500_000, 600), 3000);
        assert!(seconds_quiet(1100, 1) < 120);
        assert_eq!(seconds_quiet(100_000, 1), 0);
    }

    #[test]
    fn a_links_topics_are_told_apart_only_for_a_while_after_a_lack_of_space() {
        let rates = TopicRates::default();
        assert!(!rates.charge("meter", 100, 0));
        assert!(!rates.note_no_space("camera", 0));

        assert!(!rates.charge("camera", 100_000, 1));
        for meter in 0..5 * TOPICS_MAX {
            assert!(rates.charge(&format!("meter/{meter}"), 100, 1));
        }
        assert!(rates.0.lock().rates.len() <= TOPICS_MAX);
        assert!(rates.note_no_space("camera", 2));
        assert!(!rates.note_no_space("meter/0", 2));

        assert!(!rates.charge("meter", 100, 2 + APART_FOR_MS));
    }
}
