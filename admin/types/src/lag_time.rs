//! Lag as time, for shared subscriptions and for Kafka's groups.

use mainstem_env::Timeline;
use mainstem_record::TimestampMs;
use serde::{Deserialize, Serialize};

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
