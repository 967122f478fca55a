//! The configs of one group. They are in the metadata, and need not belong to a group that exists.

use std::ops::RangeInclusive;

use mainstem_config::GroupConfig;

use super::share;

/// A config of a group: an integer within bounds of the broker.
pub struct GroupKey {
    /// Its name in Kafka's config APIs.
    pub name: &'static str,
    /// The broker config that is its default.
    pub(crate) broker_key: &'static str,
    pub(crate) doc: &'static str,
    pub(crate) default: fn(&GroupConfig) -> i32,
    pub(crate) bounds: fn(&GroupConfig) -> RangeInclusive<i32>,
}

/// How often a member of a consumer group sends a heartbeat.
pub const HEARTBEAT_INTERVAL: GroupKey = GroupKey {
    name: "consumer.heartbeat.interval.ms",
    broker_key: "group.consumer.heartbeat.interval.ms",
    doc: "Milliseconds between the heartbeats of a member that uses the consumer protocol.",
    default: |config| config.consumer_heartbeat_ms,
    bounds: |config| config.consumer_heartbeat_ms_min..=config.consumer_heartbeat_ms_max,
};

/// How long a member of a consumer group may be silent.
pub const SESSION_TIMEOUT: GroupKey = GroupKey {
    name: "consumer.session.timeout.ms",
    broker_key: "group.consumer.session.timeout.ms",
    doc: "Milliseconds without a heartbeat after which a member that uses the consumer protocol is \
          removed.",
    default: |config| config.consumer_session_ms,
    bounds: |config| config.consumer_session_ms_min..=config.consumer_session_ms_max,
};

/// All configs of a group that are integers.
pub(crate) const GROUP_KEYS: [GroupKey; 7] = [
    HEARTBEAT_INTERVAL,
    SESSION_TIMEOUT,
    share::DELIVERIES,
    share::HEARTBEAT_INTERVAL,
    share::LOCKS,
    share::LOCK_DURATION,
    share::SESSION_TIMEOUT,
];

// === impl GroupKey ===

impl GroupKey {
    /// The value for a group that has set `own`. The bounds may have changed since it was set.
    pub fn in_force(&self, config: &GroupConfig, own: Option<&str>) -> i32 {
        let bounds = (self.bounds)(config);
        match own.and_then(|text| text.trim().parse::<i32>().ok()) {
            Some(value) => value.max(*bounds.start()).min(*bounds.end()),
            None => (self.default)(config),
        }
    }
}
