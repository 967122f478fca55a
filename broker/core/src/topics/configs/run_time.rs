//! Validates the broker keys of [`mainstem_config::RUN_TIME_KEYS`].

use mainstem_config::broker_key;
use mainstem_metadata::{FeatureLevel, Image};

use super::ConfigAdmin;
use crate::{BrokerError, error_code::ErrorCode, topics::TopicError};

const PRESENCE_ENABLE: &str = "mqtt.presence.enable";

/// Validates a new value, and returns the spelling that [`crate::node::in_force`] parses.
pub(super) fn normalize(image: &Image, name: &str, value: &str) -> Result<String, TopicError> {
    let reason = match broker_key(name).map(|key| key.normalize(value)) {
        // An older node would describe the value without applying it.
        _ if image.feature_level < FeatureLevel::V3 => {
            "it cannot be updated dynamically until all nodes are upgraded".to_owned()
        }
        Some(Ok(value)) if name == "max.connections" && value == "0" => {
            "no client could connect to change it again".to_owned()
        }
        Some(Ok(value))
            if name == PRESENCE_ENABLE && value == "true" && image.has_foreign_presence_topic() =>
        {
            BrokerError::PresenceTopicTaken.to_string()
        }
        Some(Ok(value)) => return Ok(value),
        Some(Err(expected)) => expected,
        None => "unknown broker config".to_owned(),
    };
    let message = format!("cannot set {name}: {reason}");
    Err(TopicError::new(ErrorCode::InvalidRequest, message))
}

impl ConfigAdmin {
    /// Whether `mqtt.presence.enable` is in force at this node.
    pub(crate) fn wants_presence(&self) -> bool {
        self.node
            .in_force(PRESENCE_ENABLE, self.node.config.mqtt.presence_enable)
    }
}
