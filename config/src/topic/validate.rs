//! Checks of the configs that admin requests set.

use std::collections::BTreeMap;

use super::{TopicConfig, TopicKey, topic_key};
use crate::value::{Allowed, ConfigKind};

/// A topic config that cannot be taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value {value:?} for {key}: {reason}")]
pub struct InvalidValue {
    /// The key as given.
    pub key: String,
    /// The value as given.
    pub value: String,
    /// What is wrong and what is allowed.
    pub reason: String,
}

/// Checks the overrides of a topic, as CreateTopics and IncrementalAlterConfigs need it: every
/// unknown key and every invalid value, in the order of the keys.
pub fn validate_topic(overrides: &BTreeMap<String, String>) -> Result<(), Vec<InvalidValue>> {
    let mut scratch = TopicConfig::default();
    let mut invalid = Vec::new();
    for (key, value) in overrides {
        let result = match topic_key(key) {
            Some(known) if is_kafka_syntax(known, value) => (known.set)(&mut scratch, value),
            Some(known) => Err(format!("expected {}", known.allowed)),
            None => Err("unknown topic config".to_owned()),
        };
        if let Err(reason) = result {
            invalid.push(InvalidValue {
                key: key.clone(),
                value: value.clone(),
                reason,
            });
        }
    }
    if invalid.is_empty() && scratch.min_compaction_lag_ms > scratch.max_compaction_lag_ms {
        invalid.push(InvalidValue {
            key: "max.compaction.lag.ms".to_owned(),
            value: scratch.max_compaction_lag_ms.to_string(),
            reason: format!(
                "expected at least min.compaction.lag.ms, which is {}",
                scratch.min_compaction_lag_ms
            ),
        });
    }
    if invalid.is_empty() {
        Ok(())
    } else {
        Err(invalid)
    }
}

/// Whether Kafka would parse the value. A configuration file may have units and any letter case;
/// what a request sets is stored as text, which clients and nodes of other versions read back.
fn is_kafka_syntax(key: &TopicKey, value: &str) -> bool {
    let value = value.trim();
    match (key.kind, key.allowed) {
        (ConfigKind::Short | ConfigKind::Int | ConfigKind::Long, _) => value.parse::<i64>().is_ok(),
        (ConfigKind::Boolean, _) => ["true", "false"]
            .iter()
            .any(|word| word.eq_ignore_ascii_case(value)),
        (ConfigKind::List, _) => !value.contains(char::is_uppercase),
        (_, Allowed::OneOf(words)) => words.contains(&value),
        _ => true,
    }
}
