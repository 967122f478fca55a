//! The config keys of a group. A group's configs are stored in the metadata, even if the group does
//! not exist.

use std::ops::RangeInclusive;

use mainstem_config::GroupConfig;

use super::share;

/// An integer config of a group, whose bounds come from the broker's configuration.
pub struct GroupKey {
    /// The key's name in Kafka's config APIs.
    pub name: &'static str,
    /// The broker config that provides the default.
    pub(crate) broker_key: &'static str,
    pub(crate) doc: &'static str,
    pub(crate) default: fn(&GroupConfig) -> i32,
    pub(crate) bounds: fn(&GroupConfig) -> RangeInclusive<i32>,
}

/// The interval between the heartbeats of a consumer group's member.
pub const HEARTBEAT_INTERVAL: GroupKey = GroupKey {
    name: "consumer.heartbeat.interval.ms",
    broker_key: "group.consumer.heartbeat.interval.ms",
    doc: "Milliseconds between the heartbeats of a member that uses the consumer protocol.",
    default: |config| config.consumer_heartbeat_ms,
    bounds: |config| config.consumer_heartbeat_ms_min..=config.consumer_heartbeat_ms_max,
};

/// The time for which a member of a consumer group may send no heartbeat.
pub const SESSION_TIMEOUT: GroupKey = GroupKey {
    name: "consumer.session.timeout.ms",
    broker_key: "group.consumer.session.timeout.ms",
    doc: "Milliseconds without a heartbeat after which a member that uses the consumer protocol is \
          removed.",
    default: |config| config.consumer_session_ms,
    bounds: |config| config.consumer_session_ms_min..=config.consumer_session_ms_max,
};

/// All integer configs of a group.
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
    /// Returns the effective value for a group whose override is `own`. The override is clamped,
    /// because the bounds may have changed since.
    pub fn in_force(&self, config: &GroupConfig, own: Option<&str>) -> i32 {
        let bounds = (self.bounds)(config);
        match own.and_then(|text| text.trim().parse::<i32>().ok()) {
            Some(value) => value.max(*bounds.start()).min(*bounds.end()),
            None => (self.default)(config),
        }
    }
}
