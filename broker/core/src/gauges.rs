//! Constants and helpers for the gauges that background tasks refresh.

use std::time::Duration;

/// The interval between two refreshes of the gauges.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of topics with a label of their own. Further topics count only in the totals.
pub const TOPIC_LABELS_MAX: usize = 200;

/// Converts a count to a gauge's value, saturating at `i64::MAX`.
pub fn count(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
