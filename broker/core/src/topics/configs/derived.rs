//! Broker configs that Kafka's tools read and that Mainstem derives from its own keys.
//!
//! No derived config has a dynamic source, because tools send dynamic entries back with
//! AlterConfigs.

use mainstem_config::ConfigKind;
use mainstem_metadata::Image;

use super::{ConfigAdmin, ConfigEntry, ConfigSource};

/// The release of the `metadata.version` that ApiVersions reports.
const KAFKA_VERSION: &str = "4.0-IV3";
const HOUR_MS: u64 = 3_600_000;
/// Kafka's keys in hours, each with the corresponding key in milliseconds.
const IN_HOURS: [(&str, &str); 3] = [
    ("log.retention.hours", "log.retention.ms"),
    ("log.roll.hours", "log.roll.ms"),
    ("log.roll.jitter.hours", "log.roll.jitter.ms"),
];

/// Returns the corresponding key in milliseconds, if `name` is a key in hours.
pub(super) fn in_milliseconds(name: &str) -> Option<&'static str> {
    IN_HOURS
        .into_iter()
        .find_map(|(hours, ms)| (hours == name).then_some(ms))
}

impl ConfigAdmin {
    pub(super) fn derived_entries(&self, image: &Image) -> Vec<ConfigEntry> {
        let mut entries = vec![
            entry(
                "advertised.listeners",
                ConfigKind::List,
                self.advertised_listeners(image),
                ConfigSource::StaticBroker,
                "Where Kafka clients are told to connect, for each listener.",
            ),
            entry(
                "listeners",
                ConfigKind::List,
                self.configured_listeners(),
                ConfigSource::StaticBroker,
                "The addresses of `kafka.listen` and `kafka.listeners`.",
            ),
            entry(
                "inter.broker.protocol.version",
                ConfigKind::String,
                KAFKA_VERSION.to_owned(),
                ConfigSource::Default,
                "The Kafka version by which tools choose their features.",
            ),
        ];

        entries.extend(IN_HOURS.into_iter().filter_map(|(name, in_ms)| {
            let ms = self.node.config.value_of(in_ms)?.parse::<i64>().ok()?;
            let source = if self.node.config.configured_value_of(in_ms).is_some() {
                ConfigSource::StaticBroker
            } else {
                ConfigSource::Default
            };
            let doc = "The node's configured value in hours, rounded up. The key in milliseconds \
                       has the value in force.";
            let value = hours(ms).to_string();
            Some(entry(name, ConfigKind::Int, value, source, doc))
        }));
        entries
    }

    fn advertised_listeners(&self, image: &Image) -> String {
        let own = image.brokers.get(&self.node.node_id());
        let listeners = own
            .into_iter()
            .flat_map(|broker| &broker.listeners)
            .map(|(name, at)| {
                let host = at.host.clone();
                let port = at.port;
                listener(name, &mainstem_config::HostPort { host, port })
            });
        listeners.collect::<Vec<_>>().join(",")
    }

    fn configured_listeners(&self) -> String {
        let first = self
            .node
            .config
            .kafka_listen
            .iter()
            .map(|address| listener("kafka", address));
        let named = self
            .node
            .config
            .kafka_listeners
            .0
            .iter()
            .map(|(name, address)| listener(name, address));
        first.chain(named).collect::<Vec<_>>().join(",")
    }
}

fn listener(name: &str, address: &dyn std::fmt::Display) -> String {
    format!("{}://{address}", name.to_ascii_uppercase())
}

/// Converts milliseconds to hours, rounding up. A negative value becomes -1, which means no limit.
fn hours(ms: i64) -> i32 {
    u64::try_from(ms).map_or(-1, |ms| {
        i32::try_from(ms.div_ceil(HOUR_MS)).unwrap_or(i32::MAX)
    })
}

fn entry(
    name: &str,
    kind: ConfigKind,
    value: String,
    source: ConfigSource,
    doc: &'static str,
) -> ConfigEntry {
    ConfigEntry {
        name: name.to_owned(),
        synonyms: vec![(name.to_owned(), Some(value.clone()), source)],
        value: Some(value),
        read_only: true,
        source,
        sensitive: false,
        kind: kind.code(),
        doc,
    }
}
