//! The record of the cluster's clock steps and long downtimes, which keeps them from ageing data
//! after a restart.

use imbl::Vector;
use serde::{Deserialize, Serialize};

/// The most steps that the metadata keeps, and the most downtimes.
pub const CLOCK_STEPS_MAX: usize = 1024;

/// The most that one downtime of the whole cluster ages data. No node can tell a longer downtime
/// from a clock that is ahead, and no reader could read meanwhile.
const DOWNTIME_COUNTED_MS_MAX: i64 = 86_400_000;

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
    /// The latest downtimes of over a day, oldest first. From feature level 8.
    #[serde(default, skip_serializing_if = "Vector::is_empty")]
    pub downtimes: Vector<Downtime>,
}

/// The part of a downtime of the whole cluster that ages no data: all but the first day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Downtime {
    pub from_ms: i64,
    pub to_ms: i64,
    /// The value of [`ClockRecord::steps_total`] at that time.
    pub steps_before: u64,
}

impl ClockRecord {
    /// Returns the downtime that a start of the cluster at `started_ms` has to record. Returns
    /// `None` if the last recorded time is at most a day earlier.
    pub fn downtime_until(&self, started_ms: i64) -> Option<Downtime> {
        let from_ms = self.seen_ms?.saturating_add(DOWNTIME_COUNTED_MS_MAX);
        (from_ms < started_ms).then_some(Downtime {
            from_ms,
            to_ms: started_ms,
            steps_before: self.steps_total,
        })
    }

    /// Returns the times before and after each step and each downtime, in the order in which they
    /// happened.
    pub fn steps_and_downtimes(&self) -> Vec<(i64, i64)> {
        let mut all: Vec<_> = self.steps.iter().copied().collect();

        // Places are counted from the end, because a restore inserts steps at the front. The newest
        // downtime goes first, so that no insertion moves the place of the next.
        for downtime in self.downtimes.iter().rev() {
            let steps_since = self.steps_total.saturating_sub(downtime.steps_before);
            let steps_since = usize::try_from(steps_since).unwrap_or(usize::MAX);
            if let Some(place) = self.steps.len().checked_sub(steps_since) {
                all.insert(place, (downtime.from_ms, downtime.to_ms));
            }
        }

        all
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.seen_ms.is_none()
    }
}
