//! Validates the topic configs that admin requests set.

use std::collections::BTreeMap;

use super::{TopicConfig, topic_key};
use crate::value::ConfigKind;

/// The maximum length of a value that an error quotes.
const QUOTED_CHARS_MAX: usize = 1024;

/// An unknown topic config, or an invalid value for a topic config.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid value {value:?} for {key}: {reason}")]
pub struct InvalidValue {
    /// The key as given.
    pub key: String,
    /// The value as given, or the start of a very long one.
    pub value: String,
    /// The fault, and the allowed values.
    pub reason: String,
}

/// Validates a topic's overrides for CreateTopics and IncrementalAlterConfigs. The error lists
/// every unknown key and invalid value, in key order.
pub fn validate_topic(overrides: &BTreeMap<String, String>) -> Result<(), Vec<InvalidValue>> {
    let mut scratch = TopicConfig::default();
    let mut invalid = Vec::new();
    for (key, value) in overrides {
        let result = match topic_key(key) {
            Some(known) => (known.set)(&mut scratch, value),
            None => Err("unknown topic config".to_owned()),
        };
        if let Err(reason) = result {
            invalid.push(InvalidValue {
                key: key.clone(),
                value: value.chars().take(QUOTED_CHARS_MAX).collect(),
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

/// Strips the suffix from a double such as `0.5d` or `0.5f`, which Java and therefore Kafka accept.
pub(super) fn without_java_suffix(kind: ConfigKind, text: &str) -> &str {
    if kind != ConfigKind::Double {
        return text;
    }

    text.trim_end()
        .strip_suffix(['d', 'D', 'f', 'F'])
        .unwrap_or(text)
}
