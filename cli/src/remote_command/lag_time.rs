//! Formats the lag time of groups and shared subscriptions.

use std::time::Duration;

use mainstem_admin_types::lag_time::{LagTime, LagTrend};

use crate::units::readable_duration;

/// Formats a lag time for a terminal. A `+` marks a lower bound.
pub(super) fn readable(lag: Option<LagTime>) -> String {
    match lag {
        None => "-".to_owned(),
        Some(LagTime::UNKNOWN) => "unknown".to_owned(),
        Some(lag) => {
            let mark = if lag.complete { "" } else { "+" };
            readable_duration(Duration::from_secs(lag.seconds)) + mark
        }
    }
}

/// Formats a lag time for a script, which gets a lower bound as a plain number.
pub(super) fn seconds(lag: Option<LagTime>) -> String {
    match lag {
        None | Some(LagTime::UNKNOWN) => "-".to_owned(),
        Some(lag) => lag.seconds.to_string(),
    }
}

/// Names the trend, unless the group has `lost` offsets to a deletion, which shortens the lag too.
pub(super) fn trend(lag: Option<LagTime>, lost: i64) -> &'static str {
    if lost > 0 {
        return "may-have-lost";
    }

    match lag.and_then(|lag| lag.trend) {
        None => "-",
        Some(LagTrend::Growing) => "growing",
        Some(LagTrend::Steady) => "steady",
        Some(LagTrend::Shrinking) => "shrinking",
    }
}
