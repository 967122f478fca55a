//! The rate limit of events that clients cause: those with both the fields `client_id` and `reason`.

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

/// Lines of one call site and reason that pass at once.
pub(super) const BURST: u32 = 10;
/// After those, one passes in each such time.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Reasons with a limit of their own. They are labels, and far fewer; any more share one per call site.
pub(super) const REASONS_MAX: usize = 1024;

pub(super) struct Limiter {
    clock: Arc<dyn Clock>,
    /// By call site and the hash of the reason.
    buckets: Mutex<HashMap<(Identifier, Option<u64>), Bucket>>,
}

#[derive(Default)]
struct Bucket {
    /// When the whole burst is available again.
    full_at: Duration,
    suppressed: u64,
}

/// Hashes what is formatted, without allocating.
struct TextHasher(DefaultHasher);

// === impl Limiter ===

impl Limiter {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            buckets: Mutex::default(),
        }
    }

    /// `None` if the event is suppressed; else how many like it were since the last one that passed.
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
                // A part of the text will do.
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
