//! The configs of one share group.

use std::time::Duration;

use mainstem_config::{ConfigKind, GroupConfig};
use mainstem_metadata::Image;

use super::group_keys::GroupKey;

pub(super) const DELIVERIES: GroupKey = GroupKey {
    name: "share.delivery.count.limit",
    broker_key: "group.share.delivery.count.limit",
    doc: "The number of deliveries after which a share group gives up on a record.",
    default: |config| config.share_deliveries,
    bounds: |config| config.share_deliveries_min..=config.share_deliveries_max,
};

/// The interval between the heartbeats of a share group's member.
pub const HEARTBEAT_INTERVAL: GroupKey = GroupKey {
    name: "share.heartbeat.interval.ms",
    broker_key: "group.share.heartbeat.interval.ms",
    doc: "Milliseconds between the heartbeats of a member of a share group.",
    default: |config| config.share_heartbeat_ms,
    bounds: |config| config.share_heartbeat_ms_min..=config.share_heartbeat_ms_max,
};

pub(super) const LOCKS: GroupKey = GroupKey {
    name: "share.partition.max.record.locks",
    broker_key: "group.share.partition.max.record.locks",
    doc: "The maximum number of records of one partition that a share group has in flight.",
    default: |config| config.share_locks,
    bounds: |config| config.share_locks_min..=config.share_locks_max,
};

pub(super) const LOCK_DURATION: GroupKey = GroupKey {
    name: "share.record.lock.duration.ms",
    broker_key: "group.share.record.lock.duration.ms",
    doc: "Milliseconds that a member of a share group holds a record before it is delivered again.",
    default: |config| config.share_lock_ms,
    bounds: |config| config.share_lock_ms_min..=config.share_lock_ms_max,
};

/// The time for which a member of a share group may send no heartbeat.
pub const SESSION_TIMEOUT: GroupKey = GroupKey {
    name: "share.session.timeout.ms",
    broker_key: "group.share.session.timeout.ms",
    doc: "Milliseconds without a heartbeat after which a member of a share group is removed.",
    default: |config| config.share_session_ms,
    bounds: |config| config.share_session_ms_min..=config.share_session_ms_max,
};

/// A config of a group that has no broker config as its default.
pub(super) struct WordKey {
    pub(super) name: &'static str,
    pub(super) doc: &'static str,
    pub(super) kind: ConfigKind,
    pub(super) default: &'static str,
    pub(super) allowed: &'static str,
    /// Returns the value in stored form, or `None` if the value is not allowed.
    pub(super) normalize: fn(&str) -> Option<String>,
}

const OFFSET_RESET: WordKey = WordKey {
    name: "share.auto.offset.reset",
    doc: "Where a share group starts in a partition for which it has no start offset.",
    kind: ConfigKind::String,
    default: "latest",
    allowed: "latest, earliest or by_duration:PnDTnHnMn.nS, such as by_duration:PT1H",
    normalize: |text| OffsetReset::parse(text).map(|_| text.to_owned()),
};

const ISOLATION: WordKey = WordKey {
    name: "share.isolation.level",
    doc: "Whether a share group also gets the records of open and aborted transactions.",
    kind: ConfigKind::String,
    default: "read_uncommitted",
    allowed: "read_committed or read_uncommitted",
    normalize: |text| {
        matches!(text, "read_committed" | "read_uncommitted").then(|| text.to_owned())
    },
};

const RENEW: WordKey = WordKey {
    name: "share.renew.acknowledge.enable",
    doc: "Whether a member of a share group may renew the lock of a record.",
    kind: ConfigKind::Boolean,
    default: "true",
    allowed: "true or false",
    normalize: |text| {
        Some(text.to_ascii_lowercase()).filter(|word| word == "true" || word == "false")
    },
};

/// The name of the config that delays a share group's next assignment.
pub const ASSIGNMENT_INTERVAL_CONFIG: &str = "share.assignment.interval.ms";

const ASSIGNMENT_INTERVAL: WordKey = WordKey {
    name: ASSIGNMENT_INTERVAL_CONFIG,
    doc: "The least milliseconds between two assignments of a share group's partitions.",
    kind: ConfigKind::Int,
    default: "0",
    allowed: "an integer from 0 to 15000",
    normalize: |text| {
        let ms = text.parse::<u16>().ok()?;
        (ms <= 15_000).then(|| ms.to_string())
    },
};

pub(super) const WORD_KEYS: [WordKey; 4] = [ASSIGNMENT_INTERVAL, OFFSET_RESET, ISOLATION, RENEW];

/// The position at which a share group starts in a partition without a stored start offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetReset {
    /// At the end.
    Latest,
    /// At the log start.
    Earliest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

/// The configs that control the delivery of one share group's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareSettings {
    /// `share.record.lock.duration.ms`.
    pub lock_ms: i32,
    /// `share.delivery.count.limit`.
    pub delivery_count_max: i16,
    /// `share.partition.max.record.locks`.
    pub locks_max: usize,
    /// `share.auto.offset.reset`.
    pub offset_reset: OffsetReset,
    /// Whether `share.isolation.level` is `read_committed`.
    pub is_read_committed: bool,
    /// `share.renew.acknowledge.enable`.
    pub allows_renew: bool,
}

// === impl ShareSettings ===

impl ShareSettings {
    /// The settings of `group`, which need not exist.
    pub fn of(config: &GroupConfig, image: &Image, group: &str) -> Self {
        let configs = image.group_configs.get(group);
        let own = |name: &str| configs?.get(name).map(String::as_str);
        let number = |key: GroupKey| key.in_force(config, own(key.name));
        let reset = own(OFFSET_RESET.name).and_then(OffsetReset::parse);
        Self {
            lock_ms: number(LOCK_DURATION),
            delivery_count_max: i16::try_from(number(DELIVERIES)).unwrap_or(i16::MAX),
            locks_max: usize::try_from(number(LOCKS)).unwrap_or_default(),
            offset_reset: reset.unwrap_or(OffsetReset::Latest),
            is_read_committed: own(ISOLATION.name) == Some("read_committed"),
            allows_renew: own(RENEW.name) != Some("false"),
        }
    }
}

// === impl OffsetReset ===

impl OffsetReset {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "latest" => Some(Self::Latest),
            "earliest" => Some(Self::Earliest),
            _ => iso_duration(text.strip_prefix("by_duration:")?).map(Self::ByDuration),
        }
    }
}

/// Parses `PnDTnHnMn.nS` of ISO 8601, in upper or lower case. Each part is optional, but at least
/// one is required.
fn iso_duration(text: &str) -> Option<Duration> {
    let text = text.strip_prefix(['P', 'p'])?;
    let (date, time) = match text.split_once(['T', 't']) {
        Some((_, "")) => return None,
        Some(parts) => parts,
        None if text.is_empty() => return None,
        None => (text, ""),
    };
    let date = sum_of_parts(date, &[('d', 86_400)])?;
    date.checked_add(sum_of_parts(time, &[('h', 3600), ('m', 60), ('s', 1)])?)
}

/// Sums the parts of a duration. `units` has the letter and the seconds of each unit, in the order
/// in which the units may appear.
fn sum_of_parts(mut text: &str, units: &[(char, u32)]) -> Option<Duration> {
    let mut sum = Duration::ZERO;
    for &(letter, seconds) in units {
        let Some((number, rest)) = text.split_once([letter, letter.to_ascii_uppercase()]) else {
            continue;
        };
        let is_allowed = |c: char| c.is_ascii_digit() || (c == '.' && seconds == 1);
        let number = Some(number).filter(|number| number.chars().all(is_allowed))?;
        let part = Duration::try_from_secs_f64(number.parse().ok()?).ok()?;
        sum = sum.checked_add(part.checked_mul(seconds)?)?;
        text = rest;
    }
    // Timestamps are milliseconds in 64 bits.
    (text.is_empty() && sum.as_secs() < 1 << 50).then_some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_iso_8601() {
        for (text, ms) in [("PT1H", 3_600_000), ("p1dt1m0.5s", 86_460_500), ("P0D", 0)] {
            assert_eq!(
                iso_duration(text),
                Some(Duration::from_millis(ms)),
                "{text}"
            );
        }
        let huge = "P99999999999999D";
        for text in [
            "", "P", "PT", "P1DT", "1H", "P1H", "PT-1S", "PT1S1M", "PT1.5H", "PTS", huge,
        ] {
            assert_eq!(iso_duration(text), None, "{text}");
        }
    }
}
