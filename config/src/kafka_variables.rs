//! The `KAFKA_` variables of a Compose file that was written for a Kafka image.
//!
//! Such a variable sets no key, because Kubernetes and other programs use the prefix too. But whoever
//! has only changed the image expects it to work. So it gets a warning, and it ends the start where
//! ignoring it could delete records or let a client in.

use crate::{
    env::{env_name, is_service_link, settable_names},
    error::{Place, Problem},
    load::{KAFKA_UNITS, Loader},
    server_properties::TRANSLATED,
};

pub(crate) const KAFKA_PREFIX: &str = "KAFKA_";
/// Bitnami's image has this after [`KAFKA_PREFIX`].
const BITNAMI_PREFIX: &str = "CFG_";

/// The words by which the name of a key shows that it concerns security or retention.
const VITAL_WORDS: [&str; 10] = [
    "acl",
    "authorizer",
    "cleanup",
    "principal",
    "reauth",
    "retention",
    "sasl",
    "security",
    "ssl",
    "super",
];

fn is_vital(key: &str, value: &str) -> bool {
    // A listener's name or protocol shows whether it was secured.
    if ["listeners", "listener.security.protocol.map"].contains(&key) {
        let value = value.to_ascii_uppercase();
        return value.contains("SSL") || value.contains("SASL");
    }

    // The interval of the checks decides nothing about what is kept.
    key != "log.retention.check.interval.ms"
        && key.split('.').any(|word| VITAL_WORDS.contains(&word))
}

/// Returns the key that a variable would set in a Kafka image, if it is one of ours too.
fn key_of(variable: &str) -> Option<&'static str> {
    let bare = variable.strip_prefix(KAFKA_PREFIX)?;
    if is_service_link(bare) {
        return None;
    }

    let bare = bare.strip_prefix(BITNAMI_PREFIX).unwrap_or(bare);
    settable_names().find(|key| key.to_ascii_uppercase().replace(['.', '-'], "_") == bare)
}

impl Loader {
    /// Reports the `KAFKA_` variables that name a key. Call this after all layers are loaded.
    pub(crate) fn report_kafka_variables(&mut self, variables: &[(String, String)]) {
        let mut named: Vec<_> = variables
            .iter()
            .filter_map(|(name, value)| Some((name, key_of(name)?, value)))
            .collect();
        named.sort();

        for (name, key, value) in named {
            let place = Place::Env { name: name.clone() };
            let ours = env_name(key);
            if is_vital(key, value) && !self.is_given(key) && !self.changes_nothing(key, value) {
                let text = format!(
                    "a Kafka image's variable has no effect here, and this one concerns security or \
                     retention: rename it to {ours}, or remove it"
                );
                self.fail("", place, Problem::Other(text));
            } else {
                let text =
                    format!("a Kafka image's variable has no effect here; rename it to {ours}");
                self.warn("", place, Problem::Ignored(text));
            }
        }
    }

    /// Whether the file, a variable or a flag sets `key`, in any unit.
    fn is_given(&self, key: &str) -> bool {
        let in_ms = KAFKA_UNITS.iter().find(|(theirs, _)| *theirs == key);
        let key = in_ms.map_or(key, |(_, ours)| ours);
        self.places.contains_key(key) || self.kafka.contains_key(key)
    }

    /// Whether a `value` of `key` asks for no more than the node does anyway.
    fn changes_nothing(&self, key: &str, value: &str) -> bool {
        if value.is_empty() {
            return true;
        }
        if TRANSLATED.contains(&key) {
            return key == "security.inter.broker.protocol" && value == "PLAINTEXT";
        }

        let mut trial = Self::over(self.config.clone());
        trial.set(key, value, Place::CommandLine);
        trial.errors.is_empty() && trial.config == self.config
    }
}
