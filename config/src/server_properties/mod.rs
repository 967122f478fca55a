//! Handles the keys of Kafka's `server.properties` that Mainstem does not share.
//!
//! Ignoring a key about data locations, node addresses or access could lose data or open the
//! broker. Such a key is therefore translated to Mainstem keys, or is an error. The other keys tune
//! parts that Mainstem does not have, and cause only a warning.

mod keys;
mod listeners;
mod security;

pub(crate) use self::keys::{TRANSLATED, Treatment, treatment};
use crate::{
    address::is_loopback_text,
    error::{Place, Problem},
    load::Loader,
    table::broker_key,
};

/// The value of a Kafka key, kept for translation after all layers are read.
#[derive(Debug, Clone)]
pub(crate) struct KafkaSetting {
    name: &'static str,
    text: String,
    pub(crate) place: Place,
}

// === impl KafkaSetting ===

impl KafkaSetting {
    fn items(&self) -> impl Iterator<Item = &str> {
        let items = self.text.split(',').map(str::trim);
        items.filter(|item| !item.is_empty())
    }
}

fn is_among(text: &str, values: &str) -> bool {
    let text = text.replace(' ', "");
    values
        .split(' ')
        .any(|value| value.eq_ignore_ascii_case(&text))
}

// === impl Loader ===

impl Loader {
    /// Applies the treatment `how` to a Kafka key. Messages never include the value, which may be a
    /// password.
    pub(crate) fn set_kafka(&mut self, name: &str, how: Treatment, text: &str, place: Place) {
        let text = text.trim();
        match how {
            Treatment::Translated(name) => {
                let text = text.to_owned();
                self.kafka.insert(name, KafkaSetting { name, text, place });
            }
            Treatment::Rejected { unless, .. } if text.is_empty() || is_among(text, unless) => {}
            Treatment::Rejected { why, .. } => {
                // Kafka's prefixes, such as `security.`, also match Mainstem's keys without theirs.
                let problem = match broker_key(&format!("mainstem.{name}")) {
                    Some(key) => Problem::UnknownKey {
                        suggestion: Some(key.name.to_owned()),
                    },
                    None => Problem::Other(why.to_owned()),
                };
                self.fail(name, place, problem);
            }
            Treatment::Ignored(why) => self.warn(name, place, Problem::Ignored(why.to_owned())),
        }
    }

    /// Translates the collected Kafka keys to Mainstem keys.
    pub(crate) fn translate_kafka(&mut self) {
        if let Some(id) = self.kafka_value("broker.id").filter(|id| id.text != "-1") {
            self.translate(&id, "node.id", &id.text);
        }

        let dirs = self.kafka_value("log.dirs");
        if let Some(dirs) = dirs.or_else(|| self.kafka_value("log.dir")) {
            match dirs.items().collect::<Vec<_>>()[..] {
                [dir] => self.translate(&dirs, "data.dir", dir),
                _ if self.is_overridden(&dirs, "data.dir") => {}
                _ => self.reject(&dirs, "a node has one data directory: set data.dir"),
            }
        }

        let own_voter = self.translate_quorum();
        self.translate_listeners(own_voter);
        self.check_authorizer();

        if let Some(zookeeper) = self.kafka_value("zookeeper.connect") {
            let why = "Mainstem does not use ZooKeeper; nodes find each other by cluster.seeds";
            let hosts = zookeeper.text.split('/').next().unwrap_or_default();
            // A remote ZooKeeper without seeds is an error, or each broker of a real cluster would
            // silently become a separate cluster.
            if is_loopback_text(hosts) || self.places.contains_key("cluster.seeds") {
                self.warn(
                    zookeeper.name,
                    zookeeper.place,
                    Problem::Ignored(why.to_owned()),
                );
            } else {
                self.reject(&zookeeper, why);
            }
        }
    }

    /// Translates the controller quorum to `cluster.seeds`. Returns this node's entry among the
    /// static voters, if any.
    fn translate_quorum(&mut self) -> Option<KafkaSetting> {
        let voters = self.kafka_value("controller.quorum.voters");
        let Some(voters) = voters else {
            let servers = self.kafka_value("controller.quorum.bootstrap.servers")?;
            self.translate(&servers, "cluster.seeds", &servers.text);
            return None;
        };

        let entries = voters.items().map(|voter| {
            let (id, address) = voter.split_once('@')?;
            Some((id.parse::<i32>().ok()?, address))
        });
        let Some(entries) = entries.collect::<Option<Vec<_>>>() else {
            self.reject(
                &voters,
                "expected ID@HOST:PORT entries; or set cluster.seeds",
            );
            return None;
        };

        let seeds: Vec<&str> = entries.iter().map(|(_, address)| *address).collect();
        self.translate(&voters, "cluster.seeds", &seeds.join(","));

        let (_, own) = entries.iter().find(|(id, _)| *id == self.config.node_id)?;
        let is_seed = self.config.cluster.seeds.iter().any(|seed| seed == own);
        is_seed.then(|| KafkaSetting {
            text: (*own).to_owned(),
            ..voters.clone()
        })
    }

    /// Returns the value of a Kafka key, or `None` if the key is unset or empty.
    pub(crate) fn kafka_value(&self, name: &str) -> Option<KafkaSetting> {
        let written = self.kafka.get(name);
        written.filter(|value| !value.text.is_empty()).cloned()
    }

    /// Whether the Mainstem key `key` is set in the same layer as the Kafka key `from`, or in a
    /// higher layer.
    fn is_overridden(&self, from: &KafkaSetting, key: &str) -> bool {
        self.place_of(key).layer() >= from.place.layer()
    }

    fn translate(&mut self, from: &KafkaSetting, key: &'static str, text: &str) {
        if !self.is_overridden(from, key) {
            self.set(key, text, from.place.clone());
        } else if self.place_of(key).layer() == from.place.layer()
            && self.config.value_of(key).as_deref() != Some(text)
        {
            let problem = Problem::Other(format!("overridden by {key}"));
            self.warn(from.name, from.place.clone(), problem);
        }
    }

    fn reject(&mut self, written: &KafkaSetting, why: impl Into<String>) {
        let problem = Problem::Other(why.into());
        self.fail(written.name, written.place.clone(), problem);
    }
}
