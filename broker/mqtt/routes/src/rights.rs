//! The checks of a publisher's rights to a Kafka topic. Each check runs before anything is created
//! or routed.

use mainstem_broker_mqtt_base::{PublishError, Rejection};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Image;

/// Checks that `rights` allow storing a publish in the Kafka topic `stored_in`, and creating that
/// topic if it is missing. Without security, `rights` is `None` and everything is allowed.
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
    if is_denied {
        Err(Rejection::NotAuthorized.into())
    } else {
        Ok(())
    }
}

/// Checks that `rights` allow storing a publish in the existing Kafka topic `stored_in`.
pub fn check_write(
    rights: Option<&MqttRights>,
    mqtt_topic: &str,
    stored_in: &str,
) -> Result<(), PublishError> {
    if rights.is_none_or(|rights| rights.may_write(mqtt_topic, stored_in)) {
        Ok(())
    } else {
        Err(Rejection::NotAuthorized.into())
    }
}
