//! Lag as time, for shared subscriptions and for Kafka's groups. This module does no I/O.
//!
//! The lag time is the age of the first unfinished record, in the partition where that record is
//! oldest. Producers choose the timestamps, so an implausible timestamp counts as unknown. The trend
//! compares the lag time with a sample that the group's coordinator has taken earlier.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mainstem_broker_core::gauges::count;
use mainstem_env::Timeline;
use mainstem_record::TimestampMs;
use prometheus::{IntGaugeVec, core::Collector as _};
use serde::{Deserialize, Serialize};

/// The pause between two samples of a group's lag time.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a sampler reads an unfinished record again, because compaction may have
/// removed the record.
pub const REREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The period over which the trend is measured.
const TREND_PERIOD: Duration = Duration::from_secs(120);
/// The shortest period in which the lag time of a stopped group changes by more than `STEADY_SECONDS`.
const TREND_PERIOD_MIN: Duration = Duration::from_secs(15);
/// The largest change that counts as steady. Consumers commit every 5 s by default, so the lag time
/// of a healthy group varies by that much.
const STEADY_SECONDS: u64 = 10;

/// A time in 1973. A lower timestamp is absent, counts seconds, or comes from a clock that was never set.
const TIMESTAMP_MS_MIN: i64 = 100_000_000_000;
/// The time by which a producer's clock may be ahead.
const CLOCK_SKEW_MS_MAX: i64 = 10_000;

/// The age of a group's oldest unfinished record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LagTime {
    pub seconds: u64,
    /// False if the age is unknown in some partition, so that `seconds` is a lower bound.
    pub complete: bool,
    /// The recent change of `seconds`. `None` without two complete measurements.
    pub trend: Option<LagTrend>,
}

/// The direction in which a [`LagTime`] has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LagTrend {
    /// The group falls further behind.
    Growing,
    /// The lag time has hardly changed, or is zero.
    Steady,
    /// The group catches up.
    Shrinking,
}

/// The samples of one group within the period of the trend, each with its monotonic time.
#[derive(Debug, Default)]
pub struct LagHistory<T>(VecDeque<(Duration, T)>);

/// Sets each label's longest known lag time, and removes the other labels. A reset of the gauge would
/// let a concurrent scrape miss a group, which restarts the group's alerts.
pub fn set_gauge(gauge: &IntGaugeVec, lags: impl IntoIterator<Item = (String, LagTime)>) {
    let mut longest = BTreeMap::new();
    for (label, lag) in lags.into_iter().filter(|(_, lag)| *lag != LagTime::UNKNOWN) {
        let seconds = longest.entry(label).or_default();
        *seconds = lag.seconds.max(*seconds);
    }
    for family in gauge.collect() {
        for metric in family.get_metric() {
            if let [label] = metric.get_label()
                && !longest.contains_key(label.value())
            {
                let _ = gauge.remove_label_values(&[label.value()]);
            }
        }
    }
    for (label, seconds) in longest {
        gauge.with_label_values(&[label]).set(count(seconds));
    }
}

// === impl LagTime ===

impl LagTime {
    /// The lag time of a group that has no unfinished record.
    pub const ZERO: Self = Self {
        seconds: 0,
        complete: true,
        trend: None,
    };

    /// The lag time of a group that could not be measured.
    pub const UNKNOWN: Self = Self {
        complete: false,
        ..Self::ZERO
    };

    /// Returns the lag time of a partition whose first unfinished record has this timestamp.
    pub fn since(timestamp: TimestampMs, time: &Timeline) -> Self {
        if timestamp.0 < TIMESTAMP_MS_MIN {
            return Self::UNKNOWN;
        }
        let age_ms = time.age_ms(timestamp.0);
        if age_ms < -CLOCK_SKEW_MS_MAX {
            return Self::UNKNOWN;
        }
        Self {
            seconds: u64::try_from(age_ms / 1000).unwrap_or(0),
            ..Self::ZERO
        }
    }

    /// Combines the lag times of two parts of a group.
    #[must_use]
    pub fn longest(self, other: Self) -> Self {
        Self {
            seconds: self.seconds.max(other.seconds),
            complete: self.complete && other.complete,
            trend: None,
        }
    }

    /// Sets the trend by a comparison with the [`LagHistory::baseline`].
    #[must_use]
    pub fn with_trend(self, baseline: Option<Self>) -> Self {
        let baseline = baseline.filter(|baseline| baseline.complete && self.complete);
        let trend = baseline.map(|baseline| {
            if self.seconds == 0 || self.seconds.abs_diff(baseline.seconds) <= STEADY_SECONDS {
                LagTrend::Steady
            } else if self.seconds > baseline.seconds {
                LagTrend::Growing
            } else {
                LagTrend::Shrinking
            }
        });
        Self { trend, ..self }
    }
}

impl Default for LagTime {
    fn default() -> Self {
        Self::UNKNOWN
    }
}

// === impl LagHistory ===

impl<T> LagHistory<T> {
    /// Adds a sample, and drops the samples that are too old for the trend.
    pub fn push(&mut self, now: Duration, sample: T) {
        self.0.retain(|(taken, _)| now < *taken + TREND_PERIOD);
        self.0.push_back((now, sample));
    }

    /// Returns the oldest sample of the period, unless that sample is too recent to show a trend.
    pub fn baseline(&self, now: Duration) -> Option<&T> {
        let (taken, sample) = self
            .0
            .iter()
            .find(|(taken, _)| now < *taken + TREND_PERIOD)?;
        (now >= *taken + TREND_PERIOD_MIN).then_some(sample)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_from_before_the_period_gives_no_trend() {
        let mut history = LagHistory::default();
        history.push(Duration::ZERO, 1);
        assert_eq!(history.baseline(TREND_PERIOD_MIN), Some(&1));
        assert_eq!(history.baseline(TREND_PERIOD), None);
    }
}
