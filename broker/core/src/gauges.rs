//! What the gauges that a task refreshes have in common.

use std::time::Duration;

/// How often the gauges are refreshed.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The most topics that get a label of their own; the rest count in the totals only.
pub const TOPIC_LABELS_MAX: usize = 200;

/// As a gauge has it.
pub fn count(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
