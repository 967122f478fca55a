//! EMQX's special topics `$delayed/...` and `$queue/...`, which `mqtt.emqx.topics` turns on. This
//! module parses the topics, and logs a hint when a client uses one while the setting is off.

use std::sync::atomic::{AtomicBool, Ordering};

use mainstem_broker_mapping::topic;

use crate::SubscribeFilter;

const DELAYED_LEVEL: &str = "$delayed";
const QUEUE_PREFIX: &str = "$queue/";

/// The largest SECONDS that is an interval. A larger number is a Unix time in seconds, as in EMQX.
const INTERVAL_S_MAX: i64 = 42_949_669;

/// The node's handling of EMQX's special topics, as set by `mqtt.emqx.topics`.
#[derive(Debug)]
pub struct EmqxTopics {
    is_on: bool,
    has_hinted_delayed: AtomicBool,
    has_hinted_queue: AtomicBool,
}

/// A parsed `$delayed/SECONDS/TOPIC`.
#[derive(Debug, PartialEq, Eq)]
pub struct Delay<'a> {
    seconds: i64,
    /// The topic that the message is published to when it is due.
    pub topic: &'a str,
}

fn is_delayed(name: &str) -> bool {
    topic::split_first_level(name).0 == DELAYED_LEVEL
}

fn hint(has_hinted: &AtomicBool, client_id: &str, topic: &str) {
    if !has_hinted.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            %client_id,
            %topic,
            hint = "set mqtt.emqx.topics=true for delayed publishes and $queue subscriptions",
            "one of EMQX's special topics is used as an ordinary topic"
        );
    }
}

// === impl EmqxTopics ===

impl EmqxTopics {
    /// Creates the handler. `is_on` is the value of `mqtt.emqx.topics`.
    pub fn new(is_on: bool) -> Self {
        Self {
            is_on,
            has_hinted_delayed: AtomicBool::new(false),
            has_hinted_queue: AtomicBool::new(false),
        }
    }

    /// Whether a publish to `name` asks for a delay, in a valid form or not.
    pub fn delays(&self, name: &str) -> bool {
        self.is_on && is_delayed(name)
    }

    /// Returns the topic that a publish to `name` is authorized against: TOPIC for a valid delayed
    /// publish, and otherwise `name`.
    pub fn target<'a>(&self, name: &'a str) -> &'a str {
        if !self.is_on {
            return name;
        }

        Delay::parse(name).map_or(name, |delay| delay.topic)
    }

    /// Logs the hint about `mqtt.emqx.topics` for the first ordinary publish to `$delayed/...`.
    pub fn note_publish(&self, client_id: &str, name: &str) {
        if is_delayed(name) {
            hint(&self.has_hinted_delayed, client_id, name);
        }
    }

    /// Returns the shared subscription that `$queue/FILTER` stands for. Returns `None` for other
    /// filters, or if the setting is off.
    pub fn shared(&self, filter: &str) -> Option<String> {
        (self.is_on && filter.starts_with(QUEUE_PREFIX)).then(|| format!("$share/{filter}"))
    }

    /// Replaces each `$queue/FILTER` of a SUBSCRIBE by its shared subscription.
    pub fn share_queues(&self, client_id: &str, filters: &mut [SubscribeFilter]) {
        for asked in filters {
            if let Some(shared) = self.shared(&asked.filter) {
                (asked.filter, asked.no_local) = (shared, false);
            } else if asked.filter.starts_with(QUEUE_PREFIX) {
                hint(&self.has_hinted_queue, client_id, &asked.filter);
            }
        }
    }
}

// === impl Delay ===

impl<'a> Delay<'a> {
    /// Parses `$delayed/SECONDS/TOPIC`. Returns `None` unless SECONDS is a decimal number and TOPIC
    /// is neither empty nor itself delayed.
    pub fn parse(name: &'a str) -> Option<Self> {
        let rest = name.strip_prefix(DELAYED_LEVEL)?.strip_prefix('/')?;
        let (seconds, topic) = rest.split_once('/')?;
        let is_number = !seconds.is_empty() && seconds.bytes().all(|byte| byte.is_ascii_digit());
        (is_number && !topic.is_empty() && !is_delayed(topic)).then(|| Self {
            seconds: seconds.parse().unwrap_or(i64::MAX),
            topic,
        })
    }

    /// Whether SECONDS is an interval rather than a Unix time.
    pub fn is_interval(&self) -> bool {
        self.seconds <= INTERVAL_S_MAX
    }

    /// Returns the due time of a message that is accepted at `now_ms`. Returns `None` if the due
    /// time is more than `seconds_max` ahead, or so long ago that an interval must have been meant.
    pub fn due_ms(&self, now_ms: i64, seconds_max: i64) -> Option<i64> {
        let ms = self.seconds.checked_mul(1000)?;
        let delay_ms = if self.is_interval() {
            ms
        } else {
            ms.checked_sub(now_ms)?
        };
        // Add 1 ms, because a part of the current millisecond has already passed.
        (-INTERVAL_S_MAX * 1000..=seconds_max * 1000)
            .contains(&delay_ms)
            .then(|| now_ms + delay_ms.max(0) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_a_number_and_a_topic() {
        let (seconds, topic) = (15, "a//b");
        assert_eq!(
            Delay::parse("$delayed/015/a//b"),
            Some(Delay { seconds, topic })
        );
        for bad in [
            "",
            "/",
            "/5",
            "/5/",
            "//a",
            "/+5/a",
            "/-5/a",
            "/1.5/a",
            "/5/$delayed/5/a",
        ] {
            assert_eq!(Delay::parse(&format!("$delayed{bad}")), None, "{bad}");
        }
    }

    #[test]
    fn large_numbers_are_times_and_all_are_bounded() {
        let now_ms = 1_800_000_000_500;
        for (seconds, delay_ms) in [
            ("0", Some(1)),
            ("3600", Some(3_600_001)),
            ("3601", None),
            ("42949670", None),
            ("1800000010", Some(9_501)),
            ("1799999000", Some(1)),
            ("1800003601", None),
            ("99999999999999999999999", None),
        ] {
            let name = format!("$delayed/{seconds}/a");
            let due_ms = Delay::parse(&name).expect("valid").due_ms(now_ms, 3600);
            assert_eq!(due_ms.map(|due_ms| due_ms - now_ms), delay_ms, "{seconds}");
        }
    }
}
