//! Validates the values of topic configs before the values are stored in the metadata.

use std::collections::BTreeMap;

use mainstem_config::validate_topic;
use mainstem_metadata::apply::CONFIG_VALUE_BYTES_MAX;

use crate::{error_code::ErrorCode, topics::TopicError};

/// Validates a topic's configs as a whole. The error's message names every fault.
pub(crate) fn check_values(configs: &BTreeMap<String, String>) -> Result<(), TopicError> {
    if let Some((name, _)) = configs
        .iter()
        .find(|(_, value)| value.len() > CONFIG_VALUE_BYTES_MAX)
    {
        let message = format!("the value of {name} exceeds {CONFIG_VALUE_BYTES_MAX} bytes");
        return Err(TopicError::new(ErrorCode::InvalidConfig, message));
    }
    validate_topic(configs).map_err(|faults| {
        let faults: Vec<String> = faults
            .iter()
            .map(|fault| format!("{} = '{}': {}", fault.key, fault.value, fault.reason))
            .collect();
        TopicError::new(ErrorCode::InvalidConfig, faults.join("; "))
    })
}
