//! The rules for how long, and how many, sessions and groups are kept.
//!
//! A reader's position should outlive the records that it waits for, so sessions and offsets last a
//! year. A client that leaks ids would fill a node in that time. So their number has a limit, at
//! which the *dormant* ones end early, unless the operator has chosen their expiry.

use crate::{MqttConfig, node::Config};

/// A session or group is dormant once it has been away for longer than this. Alerts and the
/// overview ignore it, and it may end to make room.
pub const DORMANT_AFTER_MS: i64 = 7 * 86_400_000;

const V3_EXPIRY_KEY: &str = "mqtt.persistent.client.expiration";
const V5_EXPIRY_KEY: &str = "mqtt.max.session.expiry.interval";

/// The memory that is allowed for each session. An offline one takes 0.8 to 2.2 kB.
const SESSION_BYTES: u64 = 4 << 10;
/// The factor by which release 0.8.0 derived a higher limit of sessions.
const FORMER_SESSIONS_FACTOR: usize = 4;
/// The memory that is allowed for each group.
const GROUP_BYTES: u64 = 8 << 10;
/// A derived limit is a multiple of this, so that machines of one size get the same limit.
const LIMIT_STEP: usize = 10_000;

impl Config {
    /// Lowers the limits on sessions and groups to suit a process that may use `memory_bytes`.
    /// Explicitly set keys are unchanged.
    pub fn fit_to_memory(&mut self, memory_bytes: u64) {
        let fitting = |bytes_each: u64| {
            let count = usize::try_from(memory_bytes / bytes_each).unwrap_or(usize::MAX);
            (count - count % LIMIT_STEP).max(LIMIT_STEP)
        };

        if !self.is_set("mqtt.max.sessions") {
            self.mqtt.sessions_max = self.mqtt.sessions_max.min(fitting(SESSION_BYTES));
        }
        if !self.is_set("mainstem.groups.max") {
            self.group.groups_max = self.group.groups_max.min(fitting(GROUP_BYTES));
        }
    }

    /// Whether dormant sessions end at the limit of sessions. A stored session does not record its
    /// MQTT version, so either key for the expiry protects all sessions.
    pub fn may_end_dormant_sessions(&self) -> bool {
        !self.is_set(V3_EXPIRY_KEY) && !self.is_set(V5_EXPIRY_KEY)
    }

    /// The number of sessions from which even those end that were offline before feature level 9. They
    /// were stored under a higher default limit.
    pub fn former_sessions_max(&self) -> usize {
        let limit = self.mqtt.sessions_max;
        if self.explicit.0.contains("mqtt.max.sessions") {
            return limit;
        }

        let former = (limit + LIMIT_STEP) * FORMER_SESSIONS_FACTOR;
        former.min(MqttConfig::default().sessions_max).max(limit)
    }

    /// Whether dormant groups are deleted at the limit of groups.
    pub fn may_end_dormant_groups(&self) -> bool {
        !self.is_set("offsets.retention.minutes")
    }

    /// Caps the expiry of MQTT 3 sessions at the maximum for MQTT 5, unless it has been set itself.
    pub(crate) fn fit_v3_expiry(&mut self) {
        if !self.is_set(V3_EXPIRY_KEY) {
            let mqtt = &mut self.mqtt;
            mqtt.v3_session_expiry_s = mqtt.v3_session_expiry_s.min(mqtt.session_expiry_s_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sources, load};

    const DAY_S: u32 = 86_400;

    fn with(keys: &[(&str, &str)]) -> Config {
        let flags = keys
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        let sources = Sources {
            flags: flags.collect(),
            ..Sources::default()
        };
        load(sources).expect("valid")
    }

    #[test]
    fn the_maximum_for_mqtt_5_caps_mqtt_3_only_if_that_has_no_expiry_of_its_own() {
        let days = |keys| with(keys).mqtt.v3_session_expiry_s / DAY_S;

        assert_eq!(days(&[]), 365);
        assert_eq!(days(&[(V3_EXPIRY_KEY, "800d")]), 800);
        assert_eq!(days(&[(V5_EXPIRY_KEY, "2d")]), 2);
        assert_eq!(days(&[(V5_EXPIRY_KEY, "800d")]), 365);
        assert_eq!(days(&[(V5_EXPIRY_KEY, "2d"), (V3_EXPIRY_KEY, "365d")]), 365);
    }

    #[test]
    fn an_expiry_that_is_set_to_its_default_protects_what_is_dormant() {
        let may_end = |keys| {
            let config = with(keys);
            (
                config.may_end_dormant_sessions(),
                config.may_end_dormant_groups(),
            )
        };

        assert_eq!(may_end(&[]), (true, true));
        assert_eq!(may_end(&[(V3_EXPIRY_KEY, "365d")]), (false, true));
        assert_eq!(may_end(&[(V5_EXPIRY_KEY, "365d")]), (false, true));
        assert_eq!(
            may_end(&[("offsets.retention.minutes", "365d")]),
            (true, false)
        );
    }

    #[test]
    fn the_limits_follow_the_memory_unless_they_are_set() {
        let limits = |keys, memory_mib: u64| {
            let mut config = with(keys);
            config.fit_to_memory(memory_mib << 20);
            (config.mqtt.sessions_max, config.group.groups_max)
        };

        assert_eq!(limits(&[], 64), (10_000, 10_000));
        assert_eq!(limits(&[], 1024), (260_000, 130_000));
        assert_eq!(limits(&[], 32_768), (5_000_000, 1_000_000));

        let set = [
            ("mqtt.max.sessions", "5000000"),
            ("mainstem.groups.max", "1000000"),
        ];
        assert_eq!(limits(&set, 64), (5_000_000, 1_000_000));
    }
}
