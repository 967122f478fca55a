//! Rejects the publishes that no client may send, whatever its rights and the routes.

use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection, is_reserved_for_presence};

use super::Publisher;

// === impl Publisher ===

impl Publisher {
    /// Rejects a publish whose topic is reserved or invalid, whose payload contradicts the format
    /// indicator, whose properties subscribers would not get, or whose retained payload is too
    /// large.
    pub(crate) fn check_publish(&self, publish: &Publish) -> Result<(), PublishError> {
        self.check_topic(&publish.topic)?;
        if !publish.properties.describe(&publish.payload) {
            return Err(Rejection::PayloadFormat.into());
        }
        if !publish.properties.are_deliverable() {
            return Err(Rejection::Property.into());
        }
        if publish.retain && publish.payload.len() > self.core.config.mqtt.retained_bytes_max {
            return Err(Rejection::TooLarge.into());
        }
        Ok(())
    }

    /// Rejects a topic that no client may publish to.
    pub(crate) fn check_topic(&self, name: &str) -> Result<(), Rejection> {
        if topic::is_reserved(name) || is_reserved_for_presence(&self.core, name) {
            return Err(Rejection::NotAuthorized);
        }
        let levels_max = self.core.config.mqtt.topic_levels_max;
        if !topic::is_safe_name(name) || topic::level_count(name) > levels_max {
            return Err(Rejection::TopicNameInvalid);
        }
        Ok(())
    }
}
