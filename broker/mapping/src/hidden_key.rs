//! The key of a Kafka producer's record that cannot be part of an MQTT topic.
//!
//! Such a record has the name of its Kafka topic as its MQTT topic. A Deny still covers the record by
//! the key's levels, so its message carries the key.

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::mqtt_routes::RouteTable;

use crate::{filter, topic::TOPIC_BYTES_MAX, topic_of::is_usable_key};

/// A key that the MQTT topic of its record does not show, as levels that filters can be compared
/// with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HiddenKey(pub Box<str>);

impl HiddenKey {
    /// Returns the key of a producer's record with the MQTT topic `topic`, if that omits the key.
    #[inline]
    pub(crate) fn of(topic: &str, key: &[u8]) -> Option<Self> {
        if topic.contains('/') || key.is_empty() {
            return None;
        }

        let fits = topic.len() + 1 + key.len() <= TOPIC_BYTES_MAX;
        if fits && std::str::from_utf8(key).is_ok_and(is_usable_key) {
            return None;
        }

        // The key's `+` and `#` are text. No filter contains NUL, so only a wildcard matches that.
        let levels = String::from_utf8_lossy(key).replace(['+', '#'], "\0");
        Some(Self(levels.into()))
    }

    /// Stands for every key, where the record's own is not known.
    pub fn any() -> Self {
        Self("#".into())
    }

    /// Returns the topics that the key would give its record in `kafka_topic` if it were legal.
    pub fn names(&self, kafka_topic: &str, routes: &RouteTable) -> Vec<String> {
        let key = &*self.0;
        let mut names = vec![format!("{kafka_topic}/{key}")];
        if kafka_topic == OVERFLOW_TOPIC {
            names.push(key.to_owned());
        }

        for route in routes.to_topic(kafka_topic) {
            names.extend(filter::intersection(route.pattern.plain(), key));

            let mut name = String::new();
            if key != "#" && route.pattern.topic_of(key, &mut name) {
                names.push(name);
            }
        }
        names
    }
}
