//! Serves IncrementalAlterConfigs and AlterConfigs. Each request changes one layer of configs
//! atomically.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_config::{
    ConfigKind, THROTTLE_KEYS, TopicConfig, TopicKey, topic_key, topic_key_of_synonym,
};
use mainstem_metadata::{Command, ConfigLayers, Image, MIN_INSYNC_CONFIG};

use super::{
    AlterOp, ConfigAdmin, ConfigResource, Scope, choices, derived, run_time, static_keys,
    tier::check_default_cleanup, validate::check_values,
};
use crate::{
    TopicRef,
    error_code::ErrorCode,
    partition::maintenance::disk_share,
    rights::{Permit, op},
    topics::{TopicError, check_name, mqtt},
};

const CLEANUP_POLICY: &str = "cleanup.policy";
const RETENTION_MS: &str = "log.retention.ms";
const PRODUCER_EXPIRY_MS: &str = "producer.id.expiration.ms";

/// A change of one config.
type Op = (String, AlterOp, Option<String>);

/// The configs that a request sets and deletes in one layer.
#[derive(Default)]
struct Changes {
    set: BTreeMap<String, String>,
    delete: Vec<String>,
}

// === impl ConfigAdmin ===

impl ConfigAdmin {
    /// Changes some configs of a resource and leaves the others.
    pub async fn alter_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        ops: Vec<Op>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        check_ops(&ops)?;

        let image = self.node.image();
        let deleted = ops.iter().filter(|(_, op, _)| *op == AlterOp::Delete);
        let deleted: Vec<String> = deleted.map(|(name, ..)| name.clone()).collect();
        let command = match permit.get() {
            ConfigResource::Topic(name) => Some(self.topic_command(&image, name, ops)?),
            ConfigResource::Broker(name) => self.broker_command(&image, self.scope(name)?, ops)?,
            ConfigResource::Group(name) => Some(self.group_command(&image, name, ops)?),
            ConfigResource::BrokerLogger(_) => {
                let message = "loggers are read-only: alter the broker config mainstem.log.level";
                return Err(TopicError::new(ErrorCode::InvalidRequest, message));
            }
        };

        if !validate_only && let Some(command) = command {
            self.commit(command).await?;
            if let ConfigResource::Topic(name) = permit.get() {
                self.log_kept_choices(name, &deleted);
            }
        }
        Ok(())
    }

    /// Logs the `deleted` retentions that do not get the default, because Kafka's responses have no
    /// place for a note.
    fn log_kept_choices(&self, name: &str, deleted: &[String]) {
        let image = self.node.image();
        let Some(layers) = image.topic(name).and_then(|topic| topic.layers.as_ref()) else {
            return;
        };
        let defaults = self.partitions.topic_defaults();
        for (config, choice, default) in chosen_retentions(layers, deleted, &defaults) {
            if choices::keeps_more(choice, &default) {
                tracing::info!(
                    topic = %name,
                    %config,
                    %choice,
                    %default,
                    "a deleted retention has the broker's choice, because the default would keep less"
                );
            }
        }
    }

    /// Replaces all configs of a resource. Configs that the request omits are removed from the
    /// resource's layer, and other layers are unchanged.
    pub async fn replace_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        configs: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        let image = self.node.image();
        let resource = permit.get();
        // A client sees the broker's choices as defaults, so omitting one deletes nothing.
        let mut own = None;
        let layer = match resource {
            ConfigResource::Topic(name) => image.topic(name).map(|topic| {
                own = Some(choices::layers_of(&self.partitions, &image, topic).own);
                &topic.configs
            }),
            ConfigResource::Broker(name) => match self.scope(name)? {
                Scope::Cluster => Some(&image.broker_configs),
                Scope::Broker(id) => image.per_broker_configs.get(&id),
            },
            ConfigResource::Group(name) => image.group_configs.get(name),
            ConfigResource::BrokerLogger(_) => None,
        };

        let mut omitted: BTreeSet<&String> = layer
            .into_iter()
            .flat_map(|configs| configs.keys())
            .filter(|name| own.as_ref().is_none_or(|own| own.contains_key(*name)))
            .collect();
        for (name, _) in &configs {
            omitted.remove(name);
        }

        if matches!(resource, ConfigResource::Broker(_))
            && omitted.iter().any(|name| *name == MIN_INSYNC_CONFIG)
        {
            // As in Kafka: changing another key must not weaken the durability of every topic.
            let message = "AlterConfigs would remove the cluster-wide min.insync.replicas: \
                           include it, or use IncrementalAlterConfigs";
            return Err(TopicError::new(ErrorCode::InvalidConfig, message));
        }

        let deleted = omitted
            .into_iter()
            .map(|name| (name.clone(), AlterOp::Delete, None));
        let set = configs
            .into_iter()
            .map(|(name, value)| (name, AlterOp::Set, value));
        let ops = set.chain(deleted).collect();
        self.alter_configs(permit, ops, validate_only).await
    }

    fn topic_command(
        &self,
        image: &Image,
        name: &str,
        ops: Vec<Op>,
    ) -> Result<Command, TopicError> {
        if name.is_empty() {
            let message = "topics have no default resource: set the default on the brokers";
            return Err(TopicError::new(ErrorCode::InvalidRequest, message));
        }
        check_name(name)?;

        let topic = TopicRef::Name(name).resolve(image);
        let mut layers = topic
            .as_ref()
            .map(|topic| choices::layers_of(&self.partitions, image, topic))
            .unwrap_or_default();
        let defaults = self.partitions.topic_defaults();
        let Changes { set, delete } = Changes::of(ops, topic_key, |key| {
            let present = layers.merged().remove(key.name);
            present.or_else(|| defaults.value_of(key.name))
        })?;

        layers.alter(&set, &delete, image.feature_level);
        let after = choices::in_force(&layers, &defaults).merged();
        // Kafka reports an invalid value before an unknown topic.
        check_values(&after)?;
        let topic = topic?;
        self.check_tiering(Some(&topic), &after)?;

        // Without an explicit policy, the topic would inherit the brokers' default.
        let policy = after.get(CLEANUP_POLICY);
        let is_compact = policy.is_some_and(|policy| policy.trim() == "compact");
        if topic.is_brokers_own() && !is_compact && policy != topic.configs.get(CLEANUP_POLICY) {
            let message = format!(
                "the cleanup.policy of internal topic '{name}' must stay compact: it holds state \
                 that must not expire"
            );
            return Err(TopicError::new(ErrorCode::InvalidConfig, message));
        }

        if let Some((name, value)) = disk_share::exemption(&self.partitions, &topic, &set, &after) {
            layers.chosen.entry(name).or_insert(value);
        }
        let before = self.partitions.topic_config(&topic);
        let after = self.partitions.resolve_topic_config(&after, topic.internal);
        layers
            .chosen
            .extend(mqtt::choice_to_stay_open(image, &topic, &before, &after));

        let topic = topic.id;
        let command = Command::AlterTopicConfigs { topic, set, delete };
        Ok(command.with_choices(layers.chosen, image.feature_level))
    }

    /// Builds the command that changes broker configs. Returns `None` if there is nothing to
    /// change.
    fn broker_command(
        &self,
        image: &Image,
        scope: Scope,
        ops: Vec<Op>,
    ) -> Result<Option<Command>, TopicError> {
        if scope != Scope::Cluster && ops.iter().any(|(name, ..)| name == MIN_INSYNC_CONFIG) {
            // The leader, the followers and the controller must agree on this value. Kafka has the
            // same rule.
            let message = "min.insync.replicas cannot be altered for one broker: set it for the \
                           topic or as the cluster default";
            return Err(TopicError::new(ErrorCode::InvalidConfig, message));
        }

        let Changes {
            mut set,
            mut delete,
        } = Changes::of(ops, topic_key_of_synonym, |key| {
            let name = key.broker_synonym?;
            let dynamic = match scope {
                Scope::Cluster => image.broker_configs.get(name),
                Scope::Broker(id) => image.dynamic_config(id, name),
            };
            dynamic.cloned().or_else(|| self.node.config.value_of(name))
        })?;

        if scope != Scope::Cluster && set.contains_key(PRODUCER_EXPIRY_MS) {
            // A replica that expires a producer early would, as the next leader, store that
            // producer's retry again.
            let message = "producer.id.expiration.ms cannot be altered for one broker: set it as \
                           the cluster default";
            return Err(TopicError::new(ErrorCode::InvalidConfig, message));
        }

        if let Some(value) = set.get_mut(RETENTION_MS) {
            normalize_retention(value)?;
        }
        for (name, value) in std::mem::take(&mut set) {
            if !static_keys::is_reload(&self.node.config, scope, &name, &value)? {
                set.insert(name, value);
            }
        }
        for (name, value) in &mut set {
            if run_time::is_key(name) {
                *value = run_time::normalize(image, name, value)?;
            } else {
                check_broker_value(image, name, value)?;
            }
        }

        if let Scope::Broker(broker) = scope {
            let is_idle = set.is_empty() && !image.per_broker_configs.contains_key(&broker);
            let command = Command::AlterPerBrokerConfigs {
                broker,
                set,
                delete,
            };
            return Ok((!is_idle).then_some(command));
        }

        // The metadata does not know the configuration file, so the file's value is stored in place
        // of a deletion.
        if let Some(at) = delete.iter().position(|name| name == MIN_INSYNC_CONFIG)
            && let Some(configured) = self.node.config.configured_value_of(MIN_INSYNC_CONFIG)
        {
            set.insert(delete.remove(at), configured);
        }
        Ok(Some(Command::AlterBrokerConfigs { set, delete }))
    }

    /// Commits a change of configs and waits for the log to apply the change, even if the caller is
    /// cancelled. A flush policy in the metadata must be in force.
    async fn commit(self: &Arc<Self>, command: Command) -> Result<(), TopicError> {
        let admin = self.clone();
        let alter = async move {
            let change = match &command {
                Command::WithChoices { command, .. } => command,
                plain => plain,
            };
            let (topic, is_for_group) = match change {
                Command::AlterTopicConfigs { topic, .. } => (Some(*topic), false),
                other => (None, matches!(other, Command::AlterGroupConfigs { .. })),
            };
            admin.node.metadata.propose(command).await?;
            match topic {
                Some(topic) => admin.partitions.settle_topic_configs(topic).await,
                None if is_for_group => {}
                None => admin.partitions.settle_configs().await,
            }
            Ok(())
        };
        self.node.to_the_end("alter configs", alter).await
    }
}

// === impl Changes ===

impl Changes {
    /// Converts `ops` to changes. `key_of` looks up a name, and `present` returns the value that a
    /// list operation starts from. The names and values to set are not validated yet.
    fn of(
        ops: Vec<Op>,
        key_of: fn(&str) -> Option<&'static TopicKey>,
        present: impl Fn(&TopicKey) -> Option<String>,
    ) -> Result<Self, TopicError> {
        let mut changes = Self::default();
        for (name, op, value) in ops {
            let value = value.unwrap_or_default();
            match (op, key_of(&name)) {
                (AlterOp::Delete, Some(_)) => changes.delete.push(name),
                (AlterOp::Delete, None)
                    if THROTTLE_KEYS.contains(&&*name) || run_time::is_key(&name) =>
                {
                    changes.delete.push(name);
                }
                // As in Kafka, deleting a config that cannot be set succeeds.
                (AlterOp::Delete, None) => {}
                (AlterOp::Set, _) => {
                    changes.set.insert(name, value);
                }
                (_, Some(key)) if key.kind == ConfigKind::List => {
                    let list = changed_list(&present(key).unwrap_or_default(), op, &value);
                    changes.set.insert(name, list);
                }
                _ => {
                    let message =
                        format!("config {name} is not a list: it can only be set or deleted");
                    return Err(TopicError::new(ErrorCode::InvalidConfig, message));
                }
            }
        }
        Ok(changes)
    }
}

/// Returns the name, the broker's choice and the default of each chosen retention among `names`.
fn chosen_retentions<'a>(
    layers: &'a ConfigLayers,
    names: &'a [String],
    defaults: &'a TopicConfig,
) -> impl Iterator<Item = (&'a String, &'a String, String)> {
    names
        .iter()
        .filter(|name| ConfigLayers::RETENTIONS.contains(&name.as_str()))
        .filter_map(|name| Some((name, layers.chosen.get(name)?, defaults.value_of(name)?)))
}

/// Checks that no key appears twice, and that every operation except a deletion has a value.
fn check_ops(ops: &[Op]) -> Result<(), TopicError> {
    let mut seen = BTreeSet::new();
    for (name, op, value) in ops {
        let message = if !seen.insert(name) {
            format!("duplicate config key {name}")
        } else if value.is_none() && *op != AlterOp::Delete {
            format!("null value is not supported for config {name}")
        } else {
            continue;
        };
        return Err(TopicError::new(ErrorCode::InvalidRequest, message));
    }
    Ok(())
}

/// Validates the value of a broker config. Kafka answers INVALID_REQUEST for a broker in the cases
/// that are INVALID_CONFIG for a topic.
fn check_broker_value(image: &Image, name: &str, value: &str) -> Result<(), TopicError> {
    let invalid = |message| TopicError::new(ErrorCode::InvalidRequest, message);
    if THROTTLE_KEYS.contains(&name) {
        return match value.trim().parse::<i64>() {
            Ok(1..) => Ok(()),
            _ => Err(invalid(format!(
                "{name} must be a number of bytes per second, at least 1"
            ))),
        };
    }

    if let Some(in_ms) = derived::in_milliseconds(name) {
        let message = format!("cannot update config {name} dynamically: set {in_ms}");
        return Err(invalid(message));
    }

    let Some(key) = topic_key_of_synonym(name) else {
        return Err(invalid(static_keys::rejection(name)));
    };
    let as_topic = BTreeMap::from([(key.name.to_owned(), value.to_owned())]);
    check_values(&as_topic).map_err(|error| invalid(error.message))?;
    if key.name == "cleanup.policy" {
        check_default_cleanup(image, value)?;
    }
    Ok(())
}

/// Validates and normalizes `log.retention.ms`. Kafka's broker key has a different range than
/// `retention.ms`: 0 is invalid, and every negative value means no limit.
fn normalize_retention(value: &mut String) -> Result<(), TopicError> {
    match value.trim().parse::<i64>() {
        Ok(0) => {
            let message = format!("{RETENTION_MS} must be at least 1, or -1 for no limit");
            return Err(TopicError::new(ErrorCode::InvalidRequest, message));
        }
        Ok(..0) => "-1".clone_into(value),
        _ => {}
    }
    Ok(())
}

fn changed_list(present: &str, op: AlterOp, value: &str) -> String {
    fn items(list: &str) -> impl Iterator<Item = &str> {
        let items = list.split(',').map(str::trim);
        items.filter(|item| !item.is_empty())
    }
    let mut list: Vec<&str> = items(present).collect();
    if op == AlterOp::Append {
        let mut seen: BTreeSet<&str> = list.iter().copied().collect();
        list.extend(items(value).filter(|item| seen.insert(*item)));
    } else {
        let removed: BTreeSet<&str> = items(value).collect();
        list.retain(|item| !removed.contains(item));
    }
    list.join(",")
}
