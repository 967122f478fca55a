//! Lag as time, for shared subscriptions and for Kafka's groups. This module does no I/O.
//!
//! The lag time is the age of the first unfinished record, in the partition where that record is
//! oldest. Producers choose the timestamps, so an implausible timestamp counts as unknown. The trend
//! compares the lag time with a sample that the group's coordinator has taken earlier.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_core::gauges::count;
use prometheus::{IntGaugeVec, core::Collector as _};

/// The pause between two samples of a group's lag time.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a sampler reads an unfinished record again, because compaction may have
/// removed the record.
pub const REREAD_INTERVAL: Duration = Duration::from_secs(60);

/// The period over which the trend is measured.
const TREND_PERIOD: Duration = Duration::from_secs(120);
/// The shortest period in which the lag time of a stopped group changes too much to be steady.
const TREND_PERIOD_MIN: Duration = Duration::from_secs(15);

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
