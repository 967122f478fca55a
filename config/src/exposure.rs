//! Finds valid settings that leave a node open to more people than its operator may expect.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use crate::{
    Config, ConfigKind, MQTT_LISTENERS_PREFIX, broker_key,
    check::{is_loopback, kafka_listeners},
    file::Entry,
};

/// The bit of a file's mode that lets every user read the file.
const READABLE_BY_ALL: u32 = 0o004;

/// The secret keys to which the configuration file gives a value. Comparisons ignore them, so
/// configurations with the same values are equal.
#[derive(Debug, Clone, Default)]
pub struct FileSecrets {
    path: PathBuf,
    keys: Vec<String>,
}

/// Whether the value of `key` is a secret. The suffixes cover the keys of named listeners, and
/// Kafka's keys that a node ignores.
fn is_secret(key: &str) -> bool {
    match broker_key(key) {
        Some(known) => known.kind == ConfigKind::Password,
        None => key.ends_with(".password") || key.ends_with("sasl.jaas.config"),
    }
}

// === impl FileSecrets ===

impl FileSecrets {
    pub(crate) fn of(path: &Path, entries: &[Entry]) -> Self {
        let keys = entries
            .iter()
            .filter(|entry| is_secret(&entry.key) && !entry.text.trim().is_empty())
            .map(|entry| entry.key.clone())
            .collect();
        Self {
            path: path.to_owned(),
            keys,
        }
    }

    /// Describes the secrets that every user of the machine can read. It looks at the file's current
    /// mode, so a `chmod` needs no restart.
    pub fn describe_exposed(&self) -> Option<String> {
        if self.keys.is_empty() {
            return None;
        }

        let metadata = fs::metadata(&self.path).ok()?;
        if !metadata.is_file() || metadata.permissions().mode() & READABLE_BY_ALL == 0 {
            return None;
        }

        Some(format!(
            "every user can read {}, which holds {}; give the file the node's group and run chmod 640 \
             on it",
            self.path.display(),
            self.keys.join(", ")
        ))
    }
}

impl PartialEq for FileSecrets {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

// === impl Config ===

impl Config {
    /// Lists the empty `proxy.trusted.addresses` keys of the listeners that take a PROXY header from
    /// other machines. Any client of such a listener can claim any address.
    pub fn empty_proxy_lists(&self) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();

        let is_kafka_remote = kafka_listeners(self).any(|(_, _, address)| !is_loopback(&address));
        if is_kafka_remote && self.kafka.proxy_protocol && self.kafka.proxy_trusted.is_empty() {
            keys.insert("kafka.proxy.trusted.addresses".to_owned());
        }

        for listener in self.mqtt_listeners() {
            let trusts_all = listener.proxy_protocol && listener.proxy_trusted.is_empty();
            if !trusts_all || is_loopback(&listener.address) {
                continue;
            }

            keys.insert(match listener.name {
                Some(name) => format!("{MQTT_LISTENERS_PREFIX}{name}.proxy.trusted.addresses"),
                None => "mqtt.proxy.trusted.addresses".to_owned(),
            });
        }

        keys
    }
}
