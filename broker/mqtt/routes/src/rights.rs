//! The checks of a publisher's rights to a Kafka topic. Each comes before anything is created or routed.

use mainstem_broker_mqtt_base::{PublishError, Rejection};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Image;

/// Whether `rights` allow a publish to be stored in the Kafka topic `stored_in`, and to create
/// that if it does not exist. Without security there are no rights, and all is allowed.
pub(super) fn check_store(
    rights: Option<&MqttRights>,
    image: &Image,
    mqtt_topic: &str,
    stored_in: &str,
) -> Result<(), PublishError> {
    check_write(rights, mqtt_topic, stored_in)?;
    let is_denied = rights.is_some_and(|rights| {
        image.topic(stored_in).is_none() && !rights.may_create(mqtt_topic, stored_in)
    });
    match is_denied {
        true => Err(Rejection::NotAuthorized.into()),
        false => Ok(()),
    }
}

/// Whether `rights` allow a publish to be stored in the existing Kafka topic `stored_in`.
pub fn check_write(
    rights: Option<&MqttRights>,
    mqtt_topic: &str,
    stored_in: &str,
) -> Result<(), PublishError> {
    match rights.is_none_or(|rights| rights.may_write(mqtt_topic, stored_in)) {
        true => Ok(()),
        false => Err(Rejection::NotAuthorized.into()),
    }
}
