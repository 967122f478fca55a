//! Rate-limits the events that clients cause, which are the events with both a `client_id` and a
//! `reason` field.

use std::{
    collections::HashMap,
    fmt::{self, Write as _},
    hash::{DefaultHasher, Hasher},
    sync::Arc,
    time::Duration,
};

use mainstem_env::Clock;
use parking_lot::Mutex;
use tracing::{Event, callsite::Identifier, field::Field};

/// The number of lines of one call site and reason that pass in a burst.
pub(super) const BURST: u32 = 10;
/// The interval at which single lines pass after the burst.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of reasons with a separate limit. Reasons are labels, so there are normally
/// far fewer. Further reasons share one limit per call site.
pub(super) const REASONS_MAX: usize = 1024;

pub(super) struct Limiter {
    clock: Arc<dyn Clock>,
    /// The token buckets, by call site and hash of the reason.
    buckets: Mutex<HashMap<(Identifier, Option<u64>), Bucket>>,
}

#[derive(Default)]
struct Bucket {
    /// The time at which the whole burst is available again.
    full_at: Duration,
    suppressed: u64,
}

/// Hashes formatted text without allocating.
struct TextHasher(DefaultHasher);

// === impl Limiter ===

impl Limiter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            buckets: Mutex::default(),
        }
    }

    /// Returns `None` if the event is suppressed, and otherwise the number of similar events that
    /// were suppressed since the last one passed.
    pub(super) fn admit(&self, event: &Event<'_>) -> Option<u64> {
        let fields = event.metadata().fields();
        let Some(reason) = fields
            .field("client_id")
            .and_then(|_| fields.field("reason"))
        else {
            return Some(0);
        };

        let mut hasher = TextHasher(DefaultHasher::new());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            if *field == reason {
                // After a formatting error, a hash of part of the text is good enough.
                let _ = write!(hasher, "{value:?}");
            }
        });
        let mut key = (event.metadata().callsite(), Some(hasher.0.finish()));

        let now = self.clock.now();
        let mut buckets = self.buckets.lock();
        if buckets.len() >= REASONS_MAX && !buckets.contains_key(&key) {
            key.1 = None;
        }
        let bucket = buckets.entry(key).or_default();

        let full_at = bucket.full_at.max(now) + INTERVAL;
        if full_at > now + INTERVAL * BURST {
            bucket.suppressed += 1;
            return None;
        }
        bucket.full_at = full_at;
        Some(std::mem::take(&mut bucket.suppressed))
    }
}

impl fmt::Write for TextHasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}
