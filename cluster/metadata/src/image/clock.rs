//! The record of the cluster's clock steps, which keeps a step from ageing data after a restart.

use imbl::Vector;
use serde::{Deserialize, Serialize};

/// The most steps that the metadata keeps.
pub const CLOCK_STEPS_MAX: usize = 1024;

/// The steps of the cluster's time. All times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClockRecord {
    /// The time before and after each of the latest steps, oldest first.
    pub steps: Vector<(i64, i64)>,
    /// The number of all steps, including those that are no longer kept.
    pub steps_total: u64,
    /// The last time that was recorded. A start before this time is a step back.
    pub seen_ms: Option<i64>,
}

impl ClockRecord {
    pub(crate) fn is_unused(&self) -> bool {
        self.seen_ms.is_none()
    }
}
