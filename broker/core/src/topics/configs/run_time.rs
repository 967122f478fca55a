//! Validates the broker keys of [`RUN_TIME_KEYS`], and looks up their effective values.

use std::str::FromStr;

use mainstem_config::{RUN_TIME_KEYS, broker_key};
use mainstem_metadata::{FeatureLevel, Image};
use mainstem_record::BrokerId;

use crate::{BrokerError, Core, error_code::ErrorCode, topics::TopicError};

const PRESENCE_ENABLE: &str = "mqtt.presence.enable";

/// Validates a new value, and returns the spelling that [`in_force`] parses.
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

/// Returns a key's dynamic value for this broker or for all brokers, or else the `configured`
/// value.
pub(crate) fn in_force<T: FromStr>(image: &Image, node: BrokerId, name: &str, configured: T) -> T {
    debug_assert!(RUN_TIME_KEYS.contains(&name), "{name} is read-only");
    let dynamic = image.dynamic_config(node, name);
    dynamic
        .and_then(|text| text.parse().ok())
        .unwrap_or(configured)
}

impl Core {
    /// Returns the effective value of one of [`RUN_TIME_KEYS`] at this node. `configured` is the
    /// value in the node's configuration.
    pub fn in_force<T: FromStr>(&self, name: &str, configured: T) -> T {
        in_force(&self.image(), self.node_id(), name, configured)
    }

    /// Whether `mqtt.presence.enable` is in force at this node.
    pub fn wants_presence(&self) -> bool {
        self.in_force(PRESENCE_ENABLE, self.config.mqtt.presence_enable)
    }
}
