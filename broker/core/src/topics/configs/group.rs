//! Describing and changing the configs of one group.

use mainstem_config::{ConfigKind, broker_key};
use mainstem_metadata::{Command, GROUP_CONFIGS_MAX, GROUP_NAME_BYTES_MAX, Image};

use super::{AlterOp, ConfigEntry, ConfigSource};
use crate::{
    core::Core,
    error_code::ErrorCode,
    topics::{
        TopicError,
        configs::group_keys::{GROUP_KEYS, GroupKey, HEARTBEAT_INTERVAL, SESSION_TIMEOUT},
    },
};

// === impl Core ===

impl Core {
    /// Every config of a group, on this broker.
    pub(super) fn group_entries(
        &self,
        image: &Image,
        group: &str,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        check_name(group)?;
        let entries = GROUP_KEYS.iter().map(|key| {
            let own = image.group_config(group, key.name);
            let value = key.in_force(&self.config.group, own).to_string();
            let inherited = broker_key(key.broker_key).map(|key| self.broker_synonyms(image, key));
            let mut synonyms = inherited.unwrap_or_default();
            if own.is_some() {
                let source = ConfigSource::DynamicGroup;
                synonyms.insert(0, (key.name.to_owned(), Some(value.clone()), source));
            }
            ConfigEntry {
                name: key.name.to_owned(),
                value: Some(value),
                read_only: false,
                source: super::describe::source_of(&synonyms),
                sensitive: false,
                kind: ConfigKind::Int.code(),
                doc: key.doc,
                synonyms,
            }
        });
        Ok(entries.collect())
    }

    /// The command that changes a group's configs.
    pub(super) fn group_command(
        &self,
        image: &Image,
        group: &str,
        ops: Vec<(String, AlterOp, Option<String>)>,
    ) -> Result<Command, TopicError> {
        check_name(group)?;
        let invalid = |message: String| Err(TopicError::new(ErrorCode::InvalidConfig, message));
        let config = &self.config.group;
        let (mut set, mut delete) = (std::collections::BTreeMap::new(), Vec::new());
        for (name, op, value) in ops {
            let value = value.and_then(|text| text.trim().parse::<i32>().ok());
            let key = GROUP_KEYS.iter().find(|key| key.name == name);
            match (op, key.map(|key| (key.bounds)(config)), value) {
                (AlterOp::Delete, Some(_), _) => delete.push(name),
                (AlterOp::Delete, None, _) => {}
                (_, None, _) => return invalid(format!("unknown group config {name}")),
                (AlterOp::Set, Some(bounds), Some(value)) if bounds.contains(&value) => {
                    set.insert(name, value.to_string());
                }
                (_, Some(bounds), _) => {
                    let (min, max) = bounds.into_inner();
                    return invalid(format!(
                        "{name} must be set to an integer from {min} to {max}"
                    ));
                }
            }
        }
        let after = |key: &GroupKey| {
            let is_kept = !delete.iter().any(|name| name == key.name);
            let kept = image.group_config(group, key.name).filter(|_| is_kept);
            key.in_force(config, set.get(key.name).map(String::as_str).or(kept))
        };
        if after(&SESSION_TIMEOUT) <= after(&HEARTBEAT_INTERVAL) {
            let (session, interval) = (SESSION_TIMEOUT.name, HEARTBEAT_INTERVAL.name);
            return invalid(format!("{session} must be greater than {interval}"));
        }
        let is_new = !set.is_empty() && !image.group_configs.contains_key(group);
        if is_new && image.group_configs.len() >= GROUP_CONFIGS_MAX {
            return invalid(format!(
                "at most {GROUP_CONFIGS_MAX} groups may have configs"
            ));
        }
        let group = group.to_owned();
        let command = Command::AlterGroupConfigs { group, set, delete };
        if command.feature_level() > image.feature_level {
            return invalid("group configs need all nodes of the cluster to be upgraded".into());
        }
        Ok(command)
    }
}

fn check_name(group: &str) -> Result<(), TopicError> {
    if (1..=GROUP_NAME_BYTES_MAX).contains(&group.len()) {
        return Ok(());
    }
    let message = format!("a group with configs needs an id of 1 to {GROUP_NAME_BYTES_MAX} bytes");
    Err(TopicError::new(ErrorCode::InvalidRequest, message))
}
