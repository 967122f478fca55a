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

// === impl Config ===

impl Config {
    /// Returns the value of a broker key as text if the key was set, or derived from a key that was
    /// set. This corresponds to Kafka's source `STATIC_BROKER_CONFIG`.
    pub fn configured_value_of(&self, name: &str) -> Option<String> {
        let key = broker_key(name)?;
        let value = (key.get)(self);
        (value != key.default || self.explicit.0.contains(name)).then_some(value)
    }
}
