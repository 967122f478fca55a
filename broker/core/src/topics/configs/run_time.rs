//! Validates the broker keys of [`RUN_TIME_KEYS`], and the log level.

use mainstem_config::{LOG_LEVEL_KEY, RUN_TIME_KEYS, broker_key, is_dynamic_log_level};
use mainstem_metadata::Image;

use super::ConfigAdmin;
use crate::{BrokerError, error_code::ErrorCode, topics::TopicError};

const PRESENCE_ENABLE: &str = "mqtt.presence.enable";

/// Whether [`normalize`] validates the key.
pub(super) fn is_key(name: &str) -> bool {
    RUN_TIME_KEYS.contains(&name) || name == LOG_LEVEL_KEY
}

/// Validates a new value, and returns the spelling that [`crate::node::in_force`] parses.
pub(super) fn normalize(image: &Image, name: &str, value: &str) -> Result<String, TopicError> {
    let reason = match broker_key(name).map(|key| key.normalize(value)) {
        Some(Ok(value)) if name == "max.connections" && value == "0" => {
            "no client could connect to change it again".to_owned()
        }
        Some(Ok(value))
            if name == PRESENCE_ENABLE && value == "true" && image.has_foreign_presence_topic() =>
        {
            BrokerError::PresenceTopicTaken.to_string()
        }
        Some(Ok(value)) if name == LOG_LEVEL_KEY && !is_dynamic_log_level(&value) => {
            "expected a level for all modules, and optional MODULE=LEVEL entries, as in \
             info,mainstem_log=debug"
                .to_owned()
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
    pub fn wants_presence(&self) -> bool {
        self.node
            .in_force(PRESENCE_ENABLE, self.node.config.mqtt.presence_enable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_level_needs_a_level_for_all_modules() {
        let accepts = |value| normalize(&Image::default(), LOG_LEVEL_KEY, value).is_ok();
        for value in ["debug", " WARN ", "info,mainstem_broker::mqtt=debug"] {
            assert!(accepts(value), "{value}");
        }
        for value in ["", "loud", "mainstem_log=debug", "info,a[b{c=(}]=debug"] {
            assert!(!accepts(value), "{value}");
        }
    }
}
