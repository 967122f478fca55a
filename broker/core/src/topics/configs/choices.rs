//! The configs that the broker chooses for a topic. They outrank every default of the brokers, but
//! Kafka's tools see them as defaults, and so neither copy nor remove them.
//!
//! A user who deletes a retention may expect the choice or the default, and the shorter of the two
//! would delete records. So from then on the topic has the longer one.

use std::collections::BTreeMap;

use mainstem_config::{HISTORY_COMPRESSION_CONFIG, MqttConfig, TopicConfig};
use mainstem_metadata::{ConfigLayers, Image, MIN_INSYNC_CONFIG, Topic, TopicOrigin};

use super::tier::REMOTE_STORAGE;
use crate::{core::Core, partition::Partitions, topics::usual_min_insync};

/// Returns the choices for a topic that a publish or a route creates. History is compressed with
/// gzip, which every Kafka client reads.
pub fn for_mqtt(config: &MqttConfig) -> BTreeMap<String, String> {
    let retention_ms = config.created_topic_retention_ms.to_string();
    BTreeMap::from([
        ("retention.ms".to_owned(), retention_ms),
        (HISTORY_COMPRESSION_CONFIG.to_owned(), "gzip".to_owned()),
    ])
}

/// Whether the retention `value` keeps more than `other`. A negative retention is unlimited.
pub fn keeps_more(value: &str, other: &str) -> bool {
    let limit = |text: &str| text.trim().parse().unwrap_or(u64::MAX);
    limit(value) > limit(other)
}

/// Returns `layers` without the reset choices that keep no more than `defaults`.
pub(crate) fn in_force(layers: &ConfigLayers, defaults: &TopicConfig) -> ConfigLayers {
    let mut in_force = layers.clone();
    in_force.chosen.retain(|name, choice| {
        !layers.reset.contains(name)
            || defaults
                .value_of(name)
                .is_none_or(|default| keeps_more(choice, &default))
    });
    in_force
}

/// Returns the configs that a topic would have if it were restored to this cluster.
pub fn resolve_restored(
    core: &Core,
    configs: &BTreeMap<String, String>,
    layers: Option<&ConfigLayers>,
) -> TopicConfig {
    match layers {
        Some(layers) if !layers.reset.is_empty() => {
            let layers = in_force(layers, &core.partitions.topic_defaults());
            core.partitions
                .resolve_topic_config(&layers.merged(), false)
        }
        _ => core.partitions.resolve_topic_config(configs, false),
    }
}

/// Returns the layers of a topic's configs, for a backup.
pub fn layers_for_backup(core: &Core, image: &Image, topic: &Topic) -> ConfigLayers {
    layers_of(&core.partitions, image, topic)
}

/// Returns the layers of a topic's configs. If the metadata does not record them, a value counts as
/// the broker's if the broker would choose it now.
pub(crate) fn layers_of(partitions: &Partitions, image: &Image, topic: &Topic) -> ConfigLayers {
    if let Some(layers) = &topic.layers {
        return ConfigLayers::clone(layers);
    }

    let config = &partitions.node.config;
    let mut routes = image.mqtt_routes.all().iter();
    let is_for_mqtt = topic.origin == TopicOrigin::Mqtt
        || (topic.origin == TopicOrigin::AutoCreated
            && routes.any(|route| route.topic == topic.name));

    let choice = |name: &str| match name {
        MIN_INSYNC_CONFIG if topic.origin == TopicOrigin::Internal => Some("2".to_owned()),
        MIN_INSYNC_CONFIG => usual_min_insync(image, topic.replication_factor),
        REMOTE_STORAGE => config.tier.new_topics.then(|| "true".to_owned()),
        // This is the record of an exemption from the disk share.
        "retention.bytes" if topic.origin == TopicOrigin::Mqtt => {
            partitions.topic_defaults().value_of(name)
        }
        _ if is_for_mqtt => for_mqtt(&config.mqtt).remove(name),
        _ => None,
    };

    ConfigLayers::split(topic.configs.clone(), |name, value| {
        choice(name).as_ref() == Some(value)
    })
}
