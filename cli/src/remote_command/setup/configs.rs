//! Reads the configs of topics and of the cluster, and gives equal values one spelling.

use std::collections::BTreeMap;

use mainstem_config::{
    TopicConfig, broker_key, plain_value, readable_value, topic_key, validate_topic,
};

use super::document::{Mistake, Node, Value, mistake};

pub(super) type Configs = BTreeMap<String, String>;

pub(super) const RETENTION_MS: &str = "retention.ms";
pub(super) const RETENTION_BYTES: &str = "retention.bytes";
/// The value of a topic's `retention.ms` that stands for `topic alter --unset retention.ms`.
pub(super) const UNSET: &str = "unset";

#[derive(Clone, Copy)]
pub(super) enum Scope {
    Topic,
    Cluster,
}

/// Whether the retention `value` keeps more than `other`. A negative retention is unlimited.
pub(super) fn keeps_more(value: &str, other: &str) -> bool {
    let limit = |text: &str| text.parse().unwrap_or(u64::MAX);
    limit(value) > limit(other)
}

/// Collects values under their dotted keys, which TOML turns into nested tables unless they are
/// quoted.
fn flatten(prefix: &str, entries: Vec<(String, Node)>, found: &mut Vec<(String, Node)>) {
    for (key, node) in entries {
        let key = format!("{prefix}{}", key.to_ascii_lowercase());
        match node.value {
            Value::Table(nested) => flatten(&format!("{key}."), nested.into_entries(), found),
            _ => found.push((key, node)),
        }
    }
}

impl Scope {
    /// Checks a value, and returns its one spelling.
    fn parse(self, key: &str, text: &str) -> Result<String, String> {
        if matches!(self, Self::Topic) && key == RETENTION_MS && text.eq_ignore_ascii_case(UNSET) {
            return Ok(UNSET.to_owned());
        }

        let plain = plain_value(key, text)?;
        match self {
            Self::Topic => {
                topic_key(key).ok_or("unknown topic config")?;
                let alone = BTreeMap::from([(key.to_owned(), plain.clone())]);
                validate_topic(&alone).map_err(|faults| faults[0].reason.clone())?;
                let only = std::iter::once((key, plain.as_str()));
                let resolved = TopicConfig::resolve(&TopicConfig::default(), only);
                Ok(resolved.value_of(key).unwrap_or(plain))
            }
            Self::Cluster => match broker_key(key) {
                None => Err("unknown broker config".to_owned()),
                Some(known) if known.read_only => {
                    Err("each node has this key in its own configuration".to_owned())
                }
                Some(known) => known.normalize(&plain),
            },
        }
    }

    pub(super) fn read(self, entries: Vec<(String, Node)>) -> Result<Configs, Mistake> {
        let mut found = Vec::new();
        flatten("", entries, &mut found);

        let mut configs = Configs::new();
        for (key, node) in found {
            let value = self
                .parse(&key, &node.texts(&key)?.join(","))
                .map_err(|reason| mistake(node.line, format!("{key}: {reason}")))?;
            if configs.insert(key.clone(), value).is_some() {
                return Err(mistake(node.line, format!("`{key}` is given twice")));
            }
        }
        Ok(configs)
    }

    /// Gives stored values the spelling of [`Self::read`].
    pub(super) fn respell(self, configs: &mut Configs) {
        for (key, value) in configs {
            if let Ok(parsed) = self.parse(key, value) {
                *value = parsed;
            }
        }
    }

    /// Formats a value with its unit, if that reads back as the same value.
    pub(super) fn show(self, key: &str, value: &str) -> String {
        let is_same = |text: &String| self.parse(key, text).is_ok_and(|parsed| parsed == value);
        let readable = readable_value(key, value).filter(is_same);
        readable.unwrap_or_else(|| value.to_owned())
    }
}
