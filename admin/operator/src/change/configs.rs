//! Reads and changes the configs of topics, groups and brokers. Values may have units, and a change
//! warns about any records that the new values delete.

use std::collections::BTreeMap;

use mainstem_admin_types::{
    common::Error,
    operator::{AlterBrokers, AlterTopic, Config, ConfigOverride, ConfigsAltered},
};
use mainstem_broker_core::{
    AlterOp, Caller, ConfigEntry, ConfigResource, ConfigSource, TopicError,
    partition::maintenance::disk_share::SHARED_RETENTION_BYTES,
    rights::{UNCHECKED, op},
    topics::configs::choices::keeps_more,
};
use mainstem_broker_security::{Operation, Resource};
use mainstem_config::{broker_key, plain_value, readable_value, topic_key};
use mainstem_metadata::ConfigLayers;
use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::Task;
use crate::{
    Operator,
    rpc::{Answer, unexpected},
    topics::{config, count_choices_as_own},
};

/// A validated set of config changes for one topic, group or broker, or for the cluster's default.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Edit {
    /// The new value of each config key, with units converted to plain numbers. `None` unsets the
    /// key.
    values: BTreeMap<String, Option<String>>,
    dry_run: bool,
}

impl Edit {
    fn new(
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        dry_run: bool,
    ) -> Result<Self, Error> {
        if let Some(name) = unset.iter().find(|name| set.contains_key(*name)) {
            return Err(Error::Invalid(format!("{name} is both set and unset")));
        }
        let mut values: BTreeMap<_, _> = unset.into_iter().map(|name| (name, None)).collect();
        values.extend(Operator::plain_configs(set)?);
        if values.is_empty() {
            Err(Error::Invalid("no config to set or unset".to_owned()))
        } else {
            Ok(Self { values, dry_run })
        }
    }

    /// Rejects unsetting a key that cannot be set. Kafka allows that, but here it would hide a
    /// typo.
    fn check_unset(&self, can_be_set: impl Fn(&str) -> bool) -> Result<(), Error> {
        let unknown = self
            .values
            .iter()
            .find(|(name, value)| value.is_none() && !can_be_set(name));
        match unknown {
            Some((name, _)) => Err(Error::Invalid(format!(
                "cannot unset {name}: no config of this name can be set here"
            ))),
            None => Ok(()),
        }
    }
}

/// Returns the value and source that a config `entry` would inherit if it were unset in `layer` and
/// in all layers of higher precedence.
fn inherited(entry: &ConfigEntry, layer: ConfigSource) -> (Option<String>, ConfigSource) {
    let below = entry
        .synonyms
        .iter()
        .find(|(_, _, source)| (*source as i8) > (layer as i8));
    match below {
        Some((_, value, source)) => (value.clone(), *source),
        None => (None, ConfigSource::Default),
    }
}

/// Returns the broker's choice for a topic's retention and the default, if the choice keeps more.
fn longer_choice(entry: &ConfigEntry) -> Option<(&str, &str)> {
    let mut below = entry.synonyms.iter();
    let (name, choice, _) = below.find(|(_, _, source)| *source != ConfigSource::DynamicTopic)?;
    if *name != entry.name {
        return None;
    }

    let (_, default, _) = below.next()?;
    let (choice, default) = choice.as_deref().zip(default.as_deref())?;
    let is_retention = ConfigLayers::RETENTIONS.contains(&name.as_str());
    (is_retention && keeps_more(choice, default)).then_some((choice, default))
}

/// Returns the value that a config `entry` has once it is unset in `layer`.
fn value_once_unset(entry: &ConfigEntry, layer: ConfigSource) -> Option<String> {
    if !ConfigLayers::RETENTIONS.contains(&entry.name.as_str()) {
        return inherited(entry, layer).0;
    }
    if let Some((choice, _)) = longer_choice(entry) {
        return Some(choice.to_owned());
    }
    let (_, default, _) = entry
        .synonyms
        .iter()
        .find(|(name, ..)| *name != entry.name)?;
    default.clone()
}

/// Explains an unset retention of a topic that keeps its value, or that does not get the default.
fn unset_note(entry: &ConfigEntry) -> Option<String> {
    let name = &entry.name;
    let shown = |value: &str| readable_value(name, value).unwrap_or_else(|| value.to_owned());
    let new = value_once_unset(entry, ConfigSource::DynamicTopic)?;
    let stays = entry.value.as_ref() == Some(&new);
    let new = shown(&new);
    let Some((_, default)) = longer_choice(entry) else {
        return stays.then(|| format!("{name} stays at {new}, which is the default"));
    };
    let verb = if stays { "stays at" } else { "returns to" };
    let default = shown(default);
    Some(format!(
        "{name} {verb} {new}, which the broker has chosen for this topic, because the default of \
         {default} would keep less"
    ))
}

/// Describes the records that are deleted when a config changes from `old` to `new`, if any.
pub fn loss(name: &str, old: &str, new: &str) -> Option<String> {
    let limit = |text: &str| {
        let limit = text.trim().parse::<u64>().ok();
        limit.filter(|limit| *limit < SHARED_RETENTION_BYTES)
    };
    let is_lower = limit(new).is_some_and(|new| limit(old).is_none_or(|old| new < old));
    let gains = |policy: &str| new.contains(policy) && !old.contains(policy);
    let shown = |unit: &str| readable_value(name, new).unwrap_or_else(|| format!("{new} {unit}"));

    let lost = match name.strip_prefix("log.").unwrap_or(name) {
        "retention.ms" if is_lower => format!("records that are older than {}", shown("ms")),
        "retention.bytes" if is_lower => {
            format!(
                "the oldest records of a partition beyond {}",
                shown("bytes")
            )
        }
        "cleanup.policy" if gains("compact") => "all but the latest record of each key".to_owned(),
        "cleanup.policy" if gains("delete") => "records beyond the retention".to_owned(),
        "remote.storage.enable" if old == "true" && !new.trim().eq_ignore_ascii_case("true") => {
            "the records that are only in the object store".to_owned()
        }
        _ => return None,
    };

    Some(if name.starts_with("log.") {
        format!("this {name} deletes {lost}, in every topic that inherits it")
    } else {
        format!("this {name} deletes {lost}")
    })
}

impl Operator {
    /// Converts sizes and durations with units to the plain numbers that are stored.
    pub(crate) fn plain_configs(
        configs: BTreeMap<String, String>,
    ) -> Result<Vec<(String, Option<String>)>, Error> {
        let plain = |(name, text): (String, String)| match plain_value(&name, &text) {
            Ok(value) => Ok((name, Some(value))),
            Err(reason) => Err(Error::Invalid(format!("{name} = '{text}': {reason}"))),
        };
        configs.into_iter().map(plain).collect()
    }

    /// Changes configs of a topic as IncrementalAlterConfigs does.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Invalid`] for a bad key or value.
    pub async fn alter_topic(
        &self,
        caller: &Caller,
        alter: AlterTopic,
    ) -> Result<ConfigsAltered, Error> {
        let name = &alter.name;
        self.find_topic(caller, Operation::AlterConfigs, name)
            .await?;
        let edit = Edit::new(alter.set, alter.unset, alter.dry_run)?;
        edit.check_unset(|name| topic_key(name).is_some())?;
        let resource = ConfigResource::Topic(name.clone());
        let altered = Box::pin(self.edit_configs(resource, edit)).await?;
        if !altered.dry_run {
            self.audit(caller, "alter-configs", Resource::Topic(name));
        }
        Ok(altered)
    }

    /// Returns the configs of a group. The group need not exist.
    ///
    /// # Errors
    /// [`Error::Denied`], or [`Error::Invalid`] for a bad id.
    pub async fn group_configs(&self, caller: &Caller, id: &str) -> Result<Vec<Config>, Error> {
        self.authorize(caller, Operation::DescribeConfigs, Resource::Group(id))?;
        self.core().cluster_admin.newest_image().await?;
        let entries = self.config_entries(&ConfigResource::Group(id.to_owned()))?;
        Ok(entries.into_iter().map(config).collect())
    }

    /// Changes configs of a group as IncrementalAlterConfigs does.
    ///
    /// # Errors
    /// [`Error::Denied`], or [`Error::Invalid`] for a bad id, key or value.
    pub async fn alter_group(
        &self,
        caller: &Caller,
        alter: AlterTopic,
    ) -> Result<ConfigsAltered, Error> {
        let id = &alter.name;
        self.authorize(caller, Operation::AlterConfigs, Resource::Group(id))?;
        let mut set = alter.set;
        // A group's config has the unit of the broker config that it overrides.
        for (name, text) in &mut set {
            let plain = plain_value(&format!("group.{name}"), text);
            *text = plain.map_err(|why| Error::Invalid(format!("{name} = '{text}': {why}")))?;
        }
        let edit = Edit::new(set, alter.unset, alter.dry_run)?;
        let resource = ConfigResource::Group(id.clone());
        let known = self.config_entries(&resource)?;
        edit.check_unset(|name| known.iter().any(|entry| entry.name == name))?;
        let altered = Box::pin(self.edit_configs(resource, edit)).await?;
        if !altered.dry_run {
            self.audit(caller, "alter-configs", Resource::Group(id));
        }
        Ok(altered)
    }

    /// Returns all configs of one node. Without `node`, returns the cluster defaults that can
    /// change at run time.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Unavailable`] if the node does not
    /// respond.
    pub async fn broker_configs(
        &self,
        caller: &Caller,
        node: Option<i32>,
    ) -> Result<Vec<Config>, Error> {
        self.authorize(caller, Operation::DescribeConfigs, Resource::Cluster)?;
        let Some(node) = node else {
            let entries = self.config_entries(&ConfigResource::Broker(String::new()))?;
            let mut configs: Vec<_> = entries.into_iter().map(config).collect();
            for config in &mut configs {
                config.overrides = self.overrides(&config.name);
            }
            return Ok(configs);
        };
        match self.ask_broker(node, Task::DescribeOwnConfigs).await? {
            Answer::Configs(configs) => Ok(configs),
            _ => Err(unexpected()),
        }
    }

    /// Changes configs of one node, or the default of all, as IncrementalAlterConfigs does.
    ///
    /// # Errors
    /// As [`Operator::broker_configs`], or [`Error::Invalid`] for a bad key or value.
    pub async fn alter_brokers(
        &self,
        caller: &Caller,
        alter: AlterBrokers,
    ) -> Result<ConfigsAltered, Error> {
        self.authorize(caller, Operation::AlterConfigs, Resource::Cluster)?;
        let edit = Edit::new(alter.set, alter.unset, alter.dry_run)?;
        edit.check_unset(|name| broker_key(name).is_some_and(|key| !key.read_only))?;
        let altered = match alter.node {
            Some(node) => match self.ask_broker(node, Task::AlterOwnConfigs(edit)).await? {
                Answer::ConfigsAltered(altered) => altered,
                _ => return Err(unexpected()),
            },
            None => {
                let resource = ConfigResource::Broker(String::new());
                let names: Vec<_> = edit.values.keys().cloned().collect();
                let mut altered = Box::pin(self.edit_configs(resource, edit)).await?;
                for name in names {
                    for own in self.overrides(&name) {
                        altered.notes.push(own.note(&name));
                    }
                }
                altered
            }
        };
        if !altered.dry_run {
            self.audit(caller, "alter-configs", Resource::Cluster);
        }
        Ok(altered)
    }

    /// Returns the nodes that have their own value of the broker config `name`.
    fn overrides(&self, name: &str) -> Vec<ConfigOverride> {
        let image = self.core().image();
        image
            .per_broker_configs
            .iter()
            .filter(|(node, _)| image.brokers.contains_key(*node))
            .filter_map(|(node, configs)| {
                let value = configs.get(name)?;
                Some(ConfigOverride {
                    node: node.0,
                    display: readable_value(name, value).unwrap_or_else(|| value.clone()),
                })
            })
            .collect()
    }

    /// Sends a config task to `node`, because only a node knows its own configuration file.
    async fn ask_broker(&self, node: i32, task: Task) -> Result<Answer, Error> {
        let image = self.core().image();
        let found = image.brokers.get(&BrokerId(node));
        if !found.is_some_and(|broker| broker.roles.serves_clients() && !broker.lost) {
            let text = format!("node {node} is not a broker or gateway of this cluster");
            return Err(Error::NotFound(text));
        }
        self.delegate(BrokerId(node), task).await
    }

    pub(super) fn own_resource(&self) -> ConfigResource {
        ConfigResource::Broker(self.core().node_id().0.to_string())
    }

    pub(super) fn own_configs(&self) -> Result<Vec<Config>, Error> {
        let entries = self.config_entries(&self.own_resource())?;
        Ok(entries.into_iter().map(config).collect())
    }

    /// Returns the config entries, sorted by name. Unlike in DescribeConfigs, the cluster default
    /// includes the keys that are not set.
    fn config_entries(&self, resource: &ConfigResource) -> Result<Vec<ConfigEntry>, TopicError> {
        let is_default = matches!(resource, ConfigResource::Broker(name) if name.is_empty());
        let own = self.own_resource();
        let described = if is_default { &own } else { resource };
        let permit = UNCHECKED.configs(op::DescribeConfigs, described)?;
        let mut entries = self.core().config_admin.describe_configs(permit, None)?;
        if let ConfigResource::Topic(name) = resource
            && let Some(topic) = self.core().image().topic(name)
        {
            count_choices_as_own(&mut entries, topic);
        }
        entries.retain(|entry| !(is_default && entry.read_only));
        for entry in &mut entries {
            if is_default && entry.source == ConfigSource::DynamicBroker {
                (entry.value, entry.source) = inherited(entry, ConfigSource::DynamicBroker);
            }
        }
        entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(entries)
    }

    pub(super) async fn edit_configs(
        &self,
        resource: ConfigResource,
        Edit { values, dry_run }: Edit,
    ) -> Result<ConfigsAltered, Error> {
        let layer = match &resource {
            ConfigResource::Broker(name) if name.is_empty() => ConfigSource::DynamicDefaultBroker,
            ConfigResource::Broker(_) => ConfigSource::DynamicBroker,
            _ => ConfigSource::DynamicTopic,
        };

        // The warnings compare against the current values, which another node may have just
        // changed.
        self.core().cluster_admin.newest_image().await?;
        let before = self.config_entries(&resource)?;
        let warnings = before
            .iter()
            .filter_map(|entry| {
                let new = values
                    .get(&entry.name)?
                    .clone()
                    .or_else(|| value_once_unset(entry, layer));
                loss(
                    &entry.name,
                    entry.value.as_deref()?,
                    &new.unwrap_or_default(),
                )
            })
            .collect();

        let is_unset_retention = |entry: &&ConfigEntry| {
            matches!(resource, ConfigResource::Topic(_))
                && entry.name.contains("retention.")
                && values.get(&entry.name) == Some(&None)
        };
        let unset = before.iter().filter(is_unset_retention);
        let notes = unset.filter_map(unset_note).collect();

        let ops = values
            .iter()
            .map(|(name, value)| match value {
                Some(_) => (name.clone(), AlterOp::Set, value.clone()),
                None => (name.clone(), AlterOp::Delete, None),
            })
            .collect();
        let permit = UNCHECKED
            .configs(op::AlterConfigs, &resource)
            .map_err(TopicError::from)?;
        self.core()
            .config_admin
            .alter_configs(permit, ops, dry_run)
            .await?;

        let mut after = self.config_entries(&resource)?;
        after.retain(|entry| values.contains_key(&entry.name));
        Ok(ConfigsAltered {
            dry_run,
            configs: after.into_iter().map(config).collect(),
            warnings,
            notes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_deletes_records_has_a_warning() {
        for (name, kept, lost) in [
            ("retention.ms", "-1", "1000"),
            ("log.retention.ms", "1000", "999"),
            ("retention.bytes", "-1", "0"),
            ("cleanup.policy", "delete", "compact,delete"),
            ("cleanup.policy", "compact", "compact,delete"),
            ("remote.storage.enable", "true", "false"),
        ] {
            assert!(loss(name, kept, lost).is_some(), "{name}");
            assert_eq!(loss(name, lost, kept), None, "{name}");
            assert_eq!(loss(name, lost, lost), None, "{name}");
        }
    }
}
