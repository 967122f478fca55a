//! Tracks which keys were set explicitly, as opposed to left at the default.

use std::collections::BTreeSet;

use crate::{node::Config, table::broker_key};

/// The broker keys that the file, the environment or the command line has set, even if to the
/// default value. Comparisons ignore this set, so configurations with the same values are equal.
#[derive(Debug, Clone, Default)]
pub struct ExplicitKeys(pub(crate) BTreeSet<&'static str>);

impl PartialEq for ExplicitKeys {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The keys that change a rule by being set, even to their default values.
pub const KEYS_THAT_COUNT_IF_SET: [&str; 18] = [
    "mainstem.groups.max",
    "mainstem.journal.bytes",
    "mainstem.journal.total.bytes",
    "mainstem.low.space.bytes",
    "mainstem.open.files.max",
    "mainstem.scheduler",
    "mainstem.security.enable",
    "min.insync.replicas",
    "mqtt.created.topics.disk.percent",
    "mqtt.linger.ms",
    "mqtt.max.connections",
    "mqtt.max.inflight",
    "mqtt.max.session.expiry.interval",
    "mqtt.max.sessions",
    "mqtt.max.subscriber.lag",
    "mqtt.persistent.client.expiration",
    "mqtt.write.stall.ms",
    "offsets.retention.minutes",
];

// === impl Config ===

impl Config {
    /// Whether one of [`KEYS_THAT_COUNT_IF_SET`] is set. A rule that depends on that must ask here, so
    /// that `config show` knows the key.
    pub fn is_set(&self, name: &str) -> bool {
        debug_assert!(
            KEYS_THAT_COUNT_IF_SET.contains(&name),
            "{name} is not listed"
        );
        self.configured_value_of(name).is_some()
    }

    /// Returns the value of a broker key as text if the key was set, or derived from a key that was
    /// set. This corresponds to Kafka's source `STATIC_BROKER_CONFIG`.
    pub fn configured_value_of(&self, name: &str) -> Option<String> {
        let key = broker_key(name)?;
        let value = (key.get)(self);
        (value != key.default || self.explicit.0.contains(name)).then_some(value)
    }
}
