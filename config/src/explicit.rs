//! Which keys were set, as opposed to left at their defaults.

use std::collections::BTreeSet;

use crate::{node::Config, table::broker_key};

/// The broker keys that the file, the environment or the command line has set, to whatever value.
/// It takes no part in comparisons: configurations with the same values are equal.
#[derive(Debug, Clone, Default)]
pub struct ExplicitKeys(pub(crate) BTreeSet<&'static str>);

impl PartialEq for ExplicitKeys {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

// === impl Config ===

impl Config {
    /// The value of a broker key as text if it was set, or follows from another key that was:
    /// Kafka's source `STATIC_BROKER_CONFIG`.
    pub fn configured_value_of(&self, name: &str) -> Option<String> {
        let key = broker_key(name)?;
        let value = (key.get)(self);
        (value != key.default || self.explicit.0.contains(name)).then_some(value)
    }
}
