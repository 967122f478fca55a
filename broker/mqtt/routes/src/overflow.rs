//! Warnings about MQTT topics whose first level has no Kafka topic, because the level is not a
//! legal name, the topic is closed to MQTT, or no more topics may be created. Such publishes go to
//! the overflow topic, where a Kafka consumer will not look for them. So the log warns once for
//! each first level, and at most once per [`OVERFLOW_NOTICE_INTERVAL`], however many levels clients
//! invent.

use std::{
    collections::{HashSet, hash_map::RandomState},
    hash::BuildHasher,
    time::Duration,
};

use mainstem_config::OVERFLOW_TOPIC;
use parking_lot::Mutex;

use crate::limits::{OVERFLOW_NOTICE_CHARS_MAX, OVERFLOW_NOTICE_INTERVAL, OVERFLOW_NOTICES_MAX};

/// The client and the reason that a warning names.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OverflowCause<'a> {
    pub(super) client_id: &'a str,
    pub(super) reason: &'static str,
}

/// The rate limiter of the overflow warnings.
#[derive(Debug, Default)]
pub(super) struct OverflowNotices {
    /// Hashes the level names, whose length clients control. The key is new at every start.
    hasher: RandomState,
    given: Mutex<LoggedWarnings>,
}

#[derive(Debug, Default)]
struct LoggedWarnings {
    levels: HashSet<u64>,
    last_at: Option<Duration>,
    /// The number of warnings that were suppressed because they came too soon after the last one.
    left_out: u64,
}

// === impl OverflowNotices ===

impl OverflowNotices {
    /// Notes a publish below `level` at the monotonic time `now`. Returns whether a warning was
    /// logged.
    pub(super) fn note(&self, level: &str, why: OverflowCause<'_>, now: Duration) -> bool {
        let hash = self.hasher.hash_one(level);
        let left_out = {
            let mut given = self.given.lock();
            if given.levels.contains(&hash) {
                return false;
            }

            let is_too_soon = given
                .last_at
                .is_some_and(|at| now.saturating_sub(at) < OVERFLOW_NOTICE_INTERVAL);
            if is_too_soon {
                given.left_out = given.left_out.saturating_add(1);
                return false;
            }

            if given.levels.len() >= OVERFLOW_NOTICES_MAX {
                given.levels.clear();
            }
            given.levels.insert(hash);
            given.last_at = Some(now);
            std::mem::take(&mut given.left_out)
        };

        let shown: String = level.chars().take(OVERFLOW_NOTICE_CHARS_MAX).collect();
        tracing::warn!(
            client_id = %why.client_id,
            reason = why.reason,
            level = ?shown,
            topic = OVERFLOW_TOPIC,
            left_out,
            "first topic level has no Kafka topic; routing its messages to the overflow topic; \
             choose a topic with `mainstem mqtt route add`"
        );
        true
    }

    /// Whether a warning about `level` is remembered.
    pub(super) fn was_given(&self, level: &str) -> bool {
        let hash = self.hasher.hash_one(level);
        self.given.lock().levels.contains(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_warning_for_each_level_and_one_in_an_interval() {
        let notices = OverflowNotices::default();
        let mut now = Duration::from_secs(5);
        assert!(notices.note("", OverflowCause::default(), now));
        assert!(
            !notices.note("", OverflowCause::default(), now),
            "said already"
        );
        assert!(
            !notices.note("a b", OverflowCause::default(), now),
            "too soon"
        );
        now += OVERFLOW_NOTICE_INTERVAL;
        assert!(
            !notices.note("", OverflowCause::default(), now),
            "said already, however long ago"
        );
        assert!(notices.note("a b", OverflowCause::default(), now));
        assert!(!notices.note("c d", OverflowCause::default(), now));
    }

    #[test]
    fn invented_levels_take_no_memory() {
        let notices = OverflowNotices::default();
        let mut now = Duration::ZERO;
        for number in 0..3 * OVERFLOW_NOTICES_MAX {
            now += OVERFLOW_NOTICE_INTERVAL;
            assert!(notices.note(&format!("level {number}"), OverflowCause::default(), now));
            assert!(notices.given.lock().levels.len() <= OVERFLOW_NOTICES_MAX);
        }
    }
}
