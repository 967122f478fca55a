//! Describes and changes the configs of one group.

use mainstem_config::{ConfigKind, GroupConfig, broker_key};
use mainstem_metadata::{Command, GROUP_CONFIGS_MAX, GROUP_NAME_BYTES_MAX, Image};

use super::{
    AlterOp, ConfigAdmin, ConfigEntry, ConfigSource,
    share::{self, WORD_KEYS},
};
use crate::{
    error_code::ErrorCode,
    topics::{
        TopicError,
        configs::group_keys::{GROUP_KEYS, GroupKey, HEARTBEAT_INTERVAL, SESSION_TIMEOUT},
    },
};

// === impl ConfigAdmin ===

impl ConfigAdmin {
    /// Describes every config of a group, on this broker.
    pub(super) fn group_entries(
        &self,
        image: &Image,
        group: &str,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        check_name(group)?;

        let entries = GROUP_KEYS.iter().map(|key| {
            let own = image.group_config(group, key.name);
            let value = key.in_force(&self.node.config.group, own).to_string();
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

        let words = WORD_KEYS.iter().map(|key| {
            let own = image.group_config(group, key.name);
            let set = own.map(|value| (value, ConfigSource::DynamicGroup));
            let default = (key.default, ConfigSource::Default);
            let (value, source) = set.unwrap_or(default);
            let synonym =
                |(value, source): (&str, _)| (key.name.to_owned(), Some(value.to_owned()), source);
            ConfigEntry {
                name: key.name.to_owned(),
                value: Some(value.to_owned()),
                read_only: false,
                source,
                sensitive: false,
                kind: key.kind.code(),
                doc: key.doc,
                synonyms: set.into_iter().chain([default]).map(synonym).collect(),
            }
        });

        let mut entries: Vec<_> = entries.chain(words).collect();
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Builds the command that changes a group's configs.
    pub(super) fn group_command(
        &self,
        image: &Image,
        group: &str,
        ops: Vec<(String, AlterOp, Option<String>)>,
    ) -> Result<Command, TopicError> {
        check_name(group)?;
        let invalid = |message: String| Err(TopicError::new(ErrorCode::InvalidConfig, message));
        let config = &self.node.config.group;

        let mut set = std::collections::BTreeMap::new();
        let mut delete = Vec::new();
        for (name, op, value) in ops {
            let value = match value {
                Some(value) if op == AlterOp::Set => value,
                _ => String::new(),
            };
            match (op, normalize(config, &name, value.trim())) {
                (AlterOp::Delete, Some(_)) => delete.push(name),
                (AlterOp::Delete, None) => {}
                (_, None) => return invalid(format!("unknown group config {name}")),
                (_, Some(Err(allowed))) => {
                    return invalid(format!("{name} must be set to {allowed}"));
                }
                (_, Some(Ok(value))) => {
                    set.insert(name, value);
                }
            }
        }

        let after = |key: &GroupKey| {
            let is_deleted = delete.iter().any(|name| name == key.name);
            let kept = if is_deleted {
                None
            } else {
                image.group_config(group, key.name)
            };
            key.in_force(config, set.get(key.name).map(String::as_str).or(kept))
        };
        for (session, interval) in [
            (SESSION_TIMEOUT, HEARTBEAT_INTERVAL),
            (share::SESSION_TIMEOUT, share::HEARTBEAT_INTERVAL),
        ] {
            if after(&session) <= after(&interval) {
                let session = session.name;
                let interval = interval.name;
                return invalid(format!("{session} must be greater than {interval}"));
            }
        }

        let is_new = !set.is_empty() && !image.group_configs.contains_key(group);
        if is_new && image.group_configs.len() >= GROUP_CONFIGS_MAX {
            return invalid(format!(
                "at most {GROUP_CONFIGS_MAX} groups may have configs"
            ));
        }

        let group = group.to_owned();
        Ok(Command::AlterGroupConfigs { group, set, delete })
    }
}

/// Returns the value in stored form, or an error that describes the allowed values. Returns `None`
/// if there is no such config.
fn normalize(config: &GroupConfig, name: &str, text: &str) -> Option<Result<String, String>> {
    if let Some(key) = WORD_KEYS.iter().find(|key| key.name == name) {
        return Some((key.normalize)(text).ok_or_else(|| key.allowed.to_owned()));
    }
    let key = GROUP_KEYS.iter().find(|key| key.name == name)?;
    let (min, max) = (key.bounds)(config).into_inner();
    Some(match text.parse::<i32>() {
        Ok(value) if (min..=max).contains(&value) => Ok(value.to_string()),
        _ => Err(format!("an integer from {min} to {max}")),
    })
}

fn check_name(group: &str) -> Result<(), TopicError> {
    if (1..=GROUP_NAME_BYTES_MAX).contains(&group.len()) {
        return Ok(());
    }
    let message = format!("a group with configs needs an id of 1 to {GROUP_NAME_BYTES_MAX} bytes");
    Err(TopicError::new(ErrorCode::InvalidRequest, message))
}
