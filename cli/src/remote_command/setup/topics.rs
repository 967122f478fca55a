//! Plans the cluster's configs and the topics.
//!
//! A topic's values depend on both, so a change is judged by the values in force: before the apply,
//! after it, and between its requests.

use std::collections::BTreeSet;

use mainstem_admin_operator::config_loss;
use mainstem_admin_types::operator::{DeclareTopic, NewTopic, NodeDefaults, StoredTopic};
use mainstem_config::{
    MqttAccess, MqttRetained, TopicConfig, topic_key, topic_key_of_synonym, topic_keys,
};
use mainstem_metadata::{
    ConfigLayers, FeatureLevel, MIN_INSYNC_CONFIG, TopicOrigin,
    schemas::{DEAD_LETTER_SUFFIX, OnInvalid},
};
use serde_json::json;

use super::{
    access::Moved,
    cluster::Cluster,
    configs::{Configs, RETENTION_MS, Scope, UNSET, keeps_more},
    file::{Listed, Topic},
    plan::{Action, Kind, Phase, Planner, differences},
};
use crate::remote_command::CommandError;

const ALTER_TOPIC: &str = "/api/v1/topics/alter";

/// Describes the records that a topic can lose when its values change from `old` to `new`.
fn loss(old: &TopicConfig, new: &TopicConfig) -> Option<String> {
    if old == new {
        return None;
    }

    let loss = topic_keys()
        .iter()
        .find_map(|key| config_loss(key.name, &old.value_of(key.name)?, &new.value_of(key.name)?));
    let compacts_sooner = new.cleanup.compact
        && (new.min_compaction_lag_ms < old.min_compaction_lag_ms
            || new.delete_retention_ms < old.delete_retention_ms);
    loss.or_else(|| compacts_sooner.then(|| "compaction deletes records sooner".to_owned()))
}

/// Returns the access that MQTT has to a topic with these values.
pub(super) fn mqtt_access(name: &str, config: &TopicConfig) -> MqttAccess {
    let is_last_value = config.mqtt_retained == MqttRetained::LastValue;
    let is_closed = name.starts_with('_') || (config.cleanup.compact && !is_last_value);
    let usual = if is_closed {
        MqttAccess::None
    } else {
        MqttAccess::Both
    };
    config.mqtt_access.unwrap_or(usual)
}

fn pairs(configs: &Configs) -> impl Iterator<Item = (&str, &str)> {
    configs
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
}

/// Returns the defaults of topic configs on a node of a cluster with these `configs`.
pub(super) fn defaults_of(node: &NodeDefaults, configs: &Configs) -> TopicConfig {
    let configured = TopicConfig::resolve(&TopicConfig::default(), pairs(&node.configured));
    [configs, &node.dynamic]
        .into_iter()
        .fold(configured, |below, layer| {
            let of_topics = pairs(layer)
                .filter_map(|(key, value)| Some((topic_key_of_synonym(key)?.name, value)));
            TopicConfig::resolve(&below, of_topics)
        })
}

/// Returns the values of a topic with these layers.
pub(super) fn in_force(layers: &ConfigLayers, defaults: &TopicConfig) -> TopicConfig {
    let mut layers = layers.clone();
    // A retention that was reset has the longer of the broker's choice and the default.
    layers.chosen.retain(|key, choice| {
        let is_longer = |default: String| config_loss(key, choice, &default).is_some();
        !layers.reset.contains(key) || defaults.value_of(key).is_some_and(is_longer)
    });
    TopicConfig::resolve(defaults, pairs(&layers.merged()))
}

/// One node's defaults of topic configs before and after an apply.
pub(super) struct Defaults {
    old: TopicConfig,
    new: TopicConfig,
}

/// The changes of a stored topic's configs.
#[derive(Default)]
struct Edit {
    set: Configs,
    unset: Vec<String>,
    /// The keys that are unset only after their defaults have changed.
    unset_later: Vec<String>,
}

impl Edit {
    fn new(cluster: &Cluster, stored: &StoredTopic, wanted: &Topic, nodes: &[Defaults]) -> Self {
        let layers = &stored.configs;
        let may_share = |retention: &str| {
            stored.origin != TopicOrigin::Admin && !keeps_more(retention, &cluster.mqtt_retention())
        };
        let has_value = |key: &str, value: &String| match layers.own.get(key) {
            Some(own) => own == value,
            None if !layers.chosen.contains_key(key) => false,
            // Setting the retention that the broker has chosen exempts a topic from the disk share.
            None if key == RETENTION_MS && may_share(&layers.chosen[key]) => false,
            None if !layers.reset.contains(key) => layers.chosen[key] == *value,
            None => nodes
                .iter()
                .flat_map(|node| [&node.old, &node.new])
                .all(|defaults| in_force(layers, defaults).value_of(key).as_ref() == Some(value)),
        };
        let mut set = wanted.configs.clone();
        set.retain(|key, value| !has_value(key, value));

        let mut omitted: BTreeSet<String> = layers
            .own
            .keys()
            .filter(|key| !wanted.configs.contains_key(*key) && topic_key(key).is_some())
            .cloned()
            .collect();
        if wanted.unsets_retention
            && layers.chosen.contains_key(RETENTION_MS)
            && !layers.reset.contains(RETENTION_MS)
        {
            omitted.insert(RETENTION_MS.to_owned());
        }

        let (unset, unset_later) = omitted.into_iter().partition(|key| {
            nodes
                .iter()
                .all(|node| node.old.value_of(key) == node.new.value_of(key))
        });
        Self {
            set,
            unset,
            unset_later,
        }
    }

    /// Returns a topic's values before the apply, and after each request that can change them.
    fn states(&self, layers: &ConfigLayers, defaults: &Defaults) -> [TopicConfig; 4] {
        let mut edited = layers.clone();
        edited.alter(&self.set, &self.unset, FeatureLevel::FLOOR);
        let mut last = edited.clone();
        last.alter(&Configs::new(), &self.unset_later, FeatureLevel::FLOOR);
        [
            in_force(layers, &defaults.old),
            in_force(&edited, &defaults.old),
            in_force(&edited, &defaults.new),
            in_force(&last, &defaults.new),
        ]
    }
}

impl Planner<'_> {
    /// Plans the cluster's configs, and returns the defaults of each node.
    pub(super) fn cluster_configs(&mut self) -> Vec<Defaults> {
        let file = self.file;
        let stored = &self.cluster.stored;

        let mut after = stored.configs.clone();
        let mut unset = Vec::new();
        for (key, value) in stored
            .configs
            .iter()
            .filter(|(key, _)| !file.configs.contains_key(*key))
        {
            // The cluster stores this value from the node's configuration, and would do so again.
            let is_of_node =
                key == MIN_INSYNC_CONFIG && stored.nodes[0].configured.get(key) == Some(value);
            if !is_of_node && self.prunes(Kind::Configs, key) {
                after.remove(key);
                unset.push(key);
            }
        }

        let mut set = file.configs.clone();
        set.retain(|key, value| stored.configs.get(key) != Some(&*value));
        for (key, value) in &set {
            let mut details = vec![Scope::Cluster.show(key, value)];
            let old = after.insert(key.clone(), value.clone());
            let action = if old.is_some() {
                Action::Change
            } else {
                Action::Add
            };
            details.extend(old.map(|old| format!("(was {})", Scope::Cluster.show(key, &old))));
            self.change(action, Kind::Configs, key, Some(file.configs_line), details);
        }

        if after != stored.configs {
            let body = json!({ "set": set, "unset": unset });
            let request =
                self.request(Phase::ClusterConfigs, "/api/v1/cluster/configs/alter", body);
            request.subject = file.at(file.configs_line, "the configs of the cluster");
            request.has_dry_run = true;
        }

        stored
            .nodes
            .iter()
            .map(|node| Defaults {
                old: defaults_of(node, &stored.configs),
                new: defaults_of(node, &after),
            })
            .collect()
    }

    /// Plans the topics, and returns those whose access from MQTT changes.
    pub(super) fn topics(&mut self, nodes: &[Defaults]) -> Result<Moved, CommandError> {
        let file = self.file;
        let stored = &self.cluster.stored.topics;
        let mut moved = Moved::default();
        for (name, topic) in stored {
            let listed = file.topics.get(name);
            let edit = listed
                .map(|listed| Edit::new(self.cluster, topic, &listed.item, nodes))
                .unwrap_or_default();
            match listed {
                Some(listed) => self.stored_topic(name, topic, listed, &edit)?,
                None if topic.origin == TopicOrigin::Admin => drop(self.prunes(Kind::Topics, name)),
                None => {}
            }

            let mut lost = None;
            for defaults in nodes {
                let [old, first, second, new] = edit.states(&topic.configs, defaults);
                let ends = [mqtt_access(name, &old), mqtt_access(name, &new)];
                let is_unsafe = |between: &TopicConfig| {
                    let loses = loss(&old, between).is_some() && loss(&new, between).is_some();
                    loses || !ends.contains(&mqtt_access(name, between))
                };
                if is_unsafe(&first) || is_unsafe(&second) {
                    let text = format!(
                        "between the changes of the topic {name} and of [configs], the topic could lose \
                     records or be open to MQTT: first give the topic all of its new values itself, \
                     and change [configs] in a second apply"
                    );
                    return Err(
                        self.reject(listed.map_or(file.configs_line, |listed| listed.line), text)
                    );
                }

                lost = lost.or_else(|| loss(&old, &new));
                if ends[0] != ends[1] {
                    moved.add_access_of(name);
                }
            }
            self.plan
                .losses
                .extend(lost.map(|loss| format!("topic {name}: {loss}")));
        }

        let changes_configs =
            self.plan.requests.iter().any(|request| {
                request.path == ALTER_TOPIC || request.phase == Phase::ClusterConfigs
            });
        if changes_configs && let Some(node) = self.cluster.stored.silent_nodes.first() {
            self.plan.losses.push(format!(
                "node {node} does not answer, and its own defaults could make the changes of configs \
                 delete records"
            ));
        }

        for (name, listed) in file
            .topics
            .iter()
            .filter(|(name, _)| !stored.contains_key(*name))
        {
            self.new_topic(name, listed);
            if nodes
                .iter()
                .any(|node| self.final_access(name, node) != mqtt_access(name, &node.old))
            {
                moved.add_access_of(name);
            }
        }

        Ok(moved)
    }

    /// Returns the access that MQTT has to a topic after the apply.
    pub(super) fn final_access(&self, name: &str, defaults: &Defaults) -> MqttAccess {
        let listed = self.file.topics.get(name).map(|topic| &topic.item.configs);
        let stored = self
            .cluster
            .stored
            .topics
            .get(name)
            .map(|topic| &topic.configs.own);
        let own = listed.or(stored).into_iter().flat_map(pairs);
        mqtt_access(name, &TopicConfig::resolve(&defaults.new, own))
    }

    /// Whether a schema of the file sends its invalid messages to the topic `name`.
    pub(super) fn takes_dead_letters(&self, name: &str) -> bool {
        name.strip_suffix(DEAD_LETTER_SUFFIX)
            .and_then(|source| self.file.schemas.get(source))
            .is_some_and(|schema| schema.item.on_invalid == OnInvalid::DeadLetter)
    }

    fn new_topic(&mut self, name: &str, Listed { line, item }: &Listed<Topic>) {
        let file = self.file;
        let route = file.routes.iter().find(|route| route.item.topic == name);
        let is_usual = route.is_some() && item.replication_factor.is_none();
        let origin = if self.takes_dead_letters(name) {
            TopicOrigin::DeadLetters
        } else if item.mqtt_defaults.unwrap_or(is_usual) {
            TopicOrigin::AutoCreated
        } else {
            TopicOrigin::Admin
        };
        // Only a topic with the broker's choices has a retention to unset.
        let unsets_retention = item.unsets_retention && origin != TopicOrigin::Admin;
        let topic = NewTopic {
            name: name.to_owned(),
            partitions: item.partitions.or_else(|| route?.item.partitions),
            replication_factor: item.replication_factor,
            configs: item.configs.clone(),
        };
        let mut details =
            Vec::from_iter(topic.partitions.map(|count| format!("partitions={count}")));
        details.extend(
            item.replication_factor
                .map(|factor| format!("replication_factor={factor}")),
        );
        let show = |key: &str, value: &String| Scope::Topic.show(key, value);
        details.extend(differences(&Configs::new(), &item.configs, show));
        if unsets_retention {
            details.push(format!("{RETENTION_MS}={UNSET}"));
        }
        self.change(Action::Add, Kind::Topics, name, Some(*line), details);
        let body = DeclareTopic {
            topic,
            origin,
            dry_run: false,
        };
        self.request(Phase::Topics, "/api/v1/setup/topic", json!(body))
            .has_dry_run = true;

        if unsets_retention {
            let body = json!({ "name": name, "unset": [RETENTION_MS] });
            self.request(Phase::Topics, ALTER_TOPIC, body);
        }
    }

    fn stored_topic(
        &mut self,
        name: &str,
        stored: &StoredTopic,
        Listed { line, item }: &Listed<Topic>,
        edit: &Edit,
    ) -> Result<(), CommandError> {
        let present = stored.partitions;
        let factor = stored.replication_factor;
        let partitions = item
            .partitions
            .map_or(present, |count| count.unsigned_abs() as usize);
        if stored.origin == TopicOrigin::Internal {
            return Err(self.reject(*line, format!("the topic {name} belongs to the broker")));
        }
        if partitions < present {
            let text =
                format!("the topic {name} has {present} partitions, and a topic cannot shrink");
            return Err(self.reject(*line, text));
        }
        // The broker raises the factor of a topic with its choices to the default.
        let may_have_grown = item.mqtt_defaults == Some(true) && stored.has_default_replication;
        if item
            .replication_factor
            .is_some_and(|wanted| wanted > factor || (wanted < factor && !may_have_grown))
        {
            let text = format!(
                "the topic {name} has the replication factor {factor}, which only `mainstem topic \
                 reassign` changes"
            );
            return Err(self.reject(*line, text));
        }

        let mut after = stored.configs.clone();
        after.alter(
            &edit.set,
            &[&edit.unset[..], &edit.unset_later[..]].concat(),
            FeatureLevel::FLOOR,
        );
        let show = |key: &str, value: &String| Scope::Topic.show(key, value);
        let mut details = differences(&stored.configs.own, &after.own, show);
        let is_newly_unset =
            after.reset.contains(RETENTION_MS) && !stored.configs.reset.contains(RETENTION_MS);
        if is_newly_unset && !stored.configs.own.contains_key(RETENTION_MS) {
            details.push(format!("{RETENTION_MS}={UNSET}"));
        }
        details.extend(
            (partitions > present).then(|| format!("partitions={partitions} (was {present})")),
        );
        if details.is_empty() {
            return Ok(());
        }

        self.change(Action::Change, Kind::Topics, name, Some(*line), details);
        if !edit.set.is_empty() || !edit.unset.is_empty() {
            let body = json!({ "name": name, "set": edit.set, "unset": edit.unset });
            self.request(Phase::SetTopicConfigs, ALTER_TOPIC, body)
                .has_dry_run = true;
        }
        if !edit.unset_later.is_empty() {
            self.request(
                Phase::Topics,
                ALTER_TOPIC,
                json!({ "name": name, "unset": edit.unset_later }),
            );
        }
        if partitions > present {
            let body = json!({ "name": name, "partitions": partitions });
            self.request(Phase::Topics, "/api/v1/topics/grow", body);
            self.plan.warnings.push(format!(
                "with more partitions, a key of the topic {name} may go to another partition than its \
                 earlier records"
            ));
        }
        Ok(())
    }
}
