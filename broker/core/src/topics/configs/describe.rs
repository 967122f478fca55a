//! Serves DescribeConfigs: reports each effective value, and the layers that the value was chosen
//! from.

use std::collections::BTreeMap;

use mainstem_config::{
    BrokerKey, ConfigKind, LOG_LEVEL_KEY, TopicConfig, TopicKey, broker_key, broker_keys,
    topic_key_of_synonym, topic_keys,
};
use mainstem_metadata::{ConfigLayers, Image, TopicOrigin};

use super::{
    ConfigAdmin, ConfigEntry, ConfigResource, ConfigSource, INTERNAL_SEGMENT_BYTES, Scope, choices,
};
use crate::{
    TopicRef,
    error_code::ErrorCode,
    rights::{Permit, op},
    topics::{TopicError, check_name},
};

/// Kafka's aliases of Mainstem's keys, which Kafka's tools read. Each entry is the alias,
/// Mainstem's key and Kafka's type.
const ALIASES: [(&str, &str, ConfigKind); 3] = [
    ("broker.id", "node.id", ConfigKind::Int),
    ("log.dir", "data.dir", ConfigKind::List),
    ("log.dirs", "data.dir", ConfigKind::List),
];

/// Kafka's type code for a value without a type.
const KIND_UNKNOWN: i8 = 0;

/// A setting in one layer: the key's name in that layer, the value and the layer.
type Synonym = (String, Option<String>, ConfigSource);

// === impl ConfigAdmin ===

impl ConfigAdmin {
    /// Describes all configs of a resource, or only the existing configs among `keys`. The cluster
    /// default lists only the configs that were set.
    pub fn describe_configs(
        &self,
        permit: Permit<op::DescribeConfigs, &ConfigResource>,
        keys: Option<&[String]>,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        let image = self.node.image();
        let mut entries = match permit.get() {
            ConfigResource::Topic(name) => {
                check_name(name)?;
                let topic = TopicRef::Name(name).resolve(&image)?;
                let layers = choices::layers_of(&self.partitions, &image, &topic);
                self.topic_config_entries(&layers, topic.internal)
            }
            ConfigResource::Broker(name) => match self.scope(name)? {
                Scope::Cluster => cluster_entries(&image),
                Scope::Broker(_) => self.broker_entries(&image),
            },
            ConfigResource::Group(name) => self.group_entries(&image, name)?,
            ConfigResource::BrokerLogger(name) if self.scope(name)? == Scope::Cluster => {
                let message = "the broker id of a logger must not be empty";
                return Err(TopicError::new(ErrorCode::InvalidRequest, message));
            }
            ConfigResource::BrokerLogger(_) => {
                let dynamic = image.dynamic_config(self.node.node_id(), LOG_LEVEL_KEY);
                logger_entries(dynamic.unwrap_or(&self.node.config.log_level))
            }
        };

        if let Some(keys) = keys {
            entries.retain(|entry| keys.contains(&entry.name));
        }
        Ok(entries)
    }

    /// Describes every config of a topic with these layers, on this broker.
    pub(crate) fn topic_config_entries(
        &self,
        layers: &ConfigLayers,
        is_internal: bool,
    ) -> Vec<ConfigEntry> {
        let image = self.node.image();
        let layers = choices::in_force(layers, &self.partitions.topic_defaults());
        let overrides = layers.merged();
        let resolved = self
            .partitions
            .resolve_topic_config(&overrides, is_internal);

        let is_shown = |key: &&TopicKey| {
            key.name != INTERNAL_SEGMENT_BYTES || overrides.contains_key(key.name)
        };
        let entries = topic_keys().iter().filter(is_shown).map(|key| {
            let own = synonym(
                key.name,
                layers.own.get(key.name),
                ConfigSource::DynamicTopic,
            );
            let inherited = key
                .broker_synonym
                .and_then(broker_key)
                .map(|key| self.broker_synonyms(&image, key));
            let synonyms: Vec<Synonym> = own
                .into_iter()
                .chain(synonym(
                    key.name,
                    layers.chosen.get(key.name),
                    ConfigSource::Default,
                ))
                .chain(inherited.unwrap_or_default())
                .collect();

            ConfigEntry {
                name: key.name.to_owned(),
                value: shown(key.kind, resolved.value_of(key.name), &synonyms),
                read_only: false,
                source: source_of(&synonyms),
                sensitive: false,
                kind: key.kind.code(),
                doc: key.doc,
                synonyms,
            }
        });
        entries.collect()
    }

    fn broker_entries(&self, image: &Image) -> Vec<ConfigEntry> {
        let defaults = self.partitions.topic_defaults();
        let entry = |key: &BrokerKey| {
            let value = match topic_key_of_synonym(key.name) {
                Some(of_topics) => defaults.value_of(of_topics.name),
                None => image
                    .dynamic_config(self.node.node_id(), key.name)
                    .cloned()
                    .or_else(|| self.node.config.value_of(key.name)),
            };
            let mut entry = broker_entry(key, value, self.broker_synonyms(image, key));
            if key.name == "default.replication.factor" {
                self.resolve_adaptive_factor(image, &mut entry);
            }
            entry
        };

        let aliases = ALIASES.into_iter().filter_map(|(name, ours, kind)| {
            Some(ConfigEntry {
                name: name.to_owned(),
                kind: kind.code(),
                ..entry(broker_key(ours)?)
            })
        });

        let entries = broker_keys().iter().map(entry).chain(aliases);
        entries.chain(self.derived_entries(image)).collect()
    }

    /// Replaces a replication factor of -1 with the number that -1 currently stands for. Tools
    /// create topics with the number that they read.
    fn resolve_adaptive_factor(&self, image: &Image, entry: &mut ConfigEntry) {
        let replicas = self.usual_replicas(image, TopicOrigin::Internal);
        let layers = entry.synonyms.iter_mut().map(|(_, value, _)| value);
        for value in layers.chain([&mut entry.value]) {
            if value.as_deref() == Some("-1") {
                *value = Some(replicas.to_string());
            }
        }
    }

    /// Returns the layers that have a value for a broker key, with the effective layer first.
    pub(super) fn broker_synonyms(&self, image: &Image, key: &BrokerKey) -> Vec<Synonym> {
        let own = image
            .per_broker_configs
            .get(&self.node.node_id())
            .and_then(|configs| configs.get(key.name));
        let cluster = image.broker_configs.get(key.name);
        let configured = self.node.config.configured_value_of(key.name);

        let layers = [
            (own, ConfigSource::DynamicBroker),
            (cluster, ConfigSource::DynamicDefaultBroker),
            (configured.as_ref(), ConfigSource::StaticBroker),
            (Some(&key.default), ConfigSource::Default),
        ];
        layers
            .into_iter()
            .filter_map(|(value, source)| synonym(key.name, value, source))
            .collect()
    }
}

/// Describes the configs that were set for all brokers, regardless of this broker's own overrides.
fn cluster_entries(image: &Image) -> Vec<ConfigEntry> {
    let entries = image.broker_configs.iter().filter_map(|(name, text)| {
        let value = topic_key_of_synonym(name).map_or(Some(text.clone()), |of_topics| {
            let only = std::iter::once((of_topics.name, text.as_str()));
            TopicConfig::resolve(&TopicConfig::default(), only).value_of(of_topics.name)
        });
        let layer = synonym(name, Some(text), ConfigSource::DynamicDefaultBroker)?;
        Some(broker_entry(broker_key(name)?, value, vec![layer]))
    });
    entries.collect()
}

fn broker_entry(
    key: &BrokerKey,
    mut value: Option<String>,
    mut synonyms: Vec<Synonym>,
) -> ConfigEntry {
    let layers = synonyms.iter_mut().map(|(_, value, _)| value);
    for text in layers.chain([&mut value]).flatten() {
        *text = mainstem_config::without_url_secrets(text);
    }
    ConfigEntry {
        name: key.name.to_owned(),
        value: shown(key.kind, value, &synonyms),
        read_only: key.read_only,
        source: source_of(&synonyms),
        sensitive: key.kind == ConfigKind::Password,
        kind: key.kind.code(),
        doc: key.doc,
        synonyms,
    }
}

/// The directives of `mainstem.log.level` as Kafka's loggers: `root`, and one for each module.
fn logger_entries(directives: &str) -> Vec<ConfigEntry> {
    let directives = directives.split(',').map(str::trim);
    let levels: BTreeMap<&str, &str> = directives
        .filter(|directive| !directive.is_empty())
        .map(|directive| directive.rsplit_once('=').unwrap_or(("root", directive)))
        .collect();
    let entries = levels.into_iter().map(|(logger, level)| ConfigEntry {
        name: logger.to_owned(),
        value: Some(level.to_ascii_uppercase()),
        read_only: true,
        source: ConfigSource::DynamicBrokerLogger,
        sensitive: false,
        kind: KIND_UNKNOWN,
        doc: "The log level, from `mainstem.log.level`.",
        synonyms: Vec::new(),
    });
    entries.collect()
}

fn synonym(name: &str, value: Option<&String>, source: ConfigSource) -> Option<Synonym> {
    value.map(|value| (name.to_owned(), Some(value.clone()), source))
}

pub(super) fn source_of(synonyms: &[Synonym]) -> ConfigSource {
    let first = synonyms.first();
    first.map_or(ConfigSource::Default, |(_, _, source)| *source)
}

/// Formats a value as Kafka does. Tools that reconcile configs compare this text with the value
/// that they have set.
fn shown(kind: ConfigKind, value: Option<String>, synonyms: &[Synonym]) -> Option<String> {
    match (kind, synonyms.first()) {
        (ConfigKind::List, Some((_, Some(list), source))) if *source != ConfigSource::Default => {
            Some(java_list(list))
        }
        (ConfigKind::Double, _) => value.map(java_double),
        _ => value,
    }
}

/// Formats a list as Java does: the items in the original order, without blanks and duplicates.
fn java_list(list: &str) -> String {
    let mut seen = std::collections::BTreeSet::new();
    let items = list.split(',').map(str::trim);
    let items: Vec<&str> = items.filter(|item| seen.insert(*item)).collect();
    items.join(",")
}

/// Formats a number like Java's `Double.toString`, which uses an exponent below 10^-3 and from 10^7
/// on.
fn java_double(text: String) -> String {
    match text.parse::<f64>() {
        Ok(number) if number.is_normal() && !(1e-3..1e7).contains(&number) => {
            let scientific = format!("{number:E}");
            if scientific.contains('.') {
                scientific
            } else {
                scientific.replace('E', ".0E")
            }
        }
        _ => text,
    }
}
