//! The checks of publishes and wills. Each comes before anything is created or routed.

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::User;
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Image;

use crate::{ConnectError, PublishError, Rejection, Will, hub::Hub};

/// Whether `rights` allow a publish to be stored in the Kafka topic `stored_in`, and to create
/// that if it does not exist. Without security there are no rights, and all is allowed.
pub(crate) fn check_store(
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

/// As [`check_store`], for a Kafka topic that exists.
pub(crate) fn check_write(
    rights: Option<&MqttRights>,
    mqtt_topic: &str,
    stored_in: &str,
) -> Result<(), PublishError> {
    match rights.is_none_or(|rights| rights.may_write(mqtt_topic, stored_in)) {
        true => Ok(()),
        false => Err(Rejection::NotAuthorized.into()),
    }
}

impl Hub {
    /// A will needs Write at CONNECT.
    pub(crate) fn authorize_will(&self, caller: &Caller, will: &Will) -> Result<(), ConnectError> {
        let Some(rules) = &self.rules else {
            return Ok(());
        };
        let image = self.core.image();
        let stored_in = self.router.planned_route(&image, &will.topic);
        if rules.compile(caller).may_write(&will.topic, stored_in) {
            return Ok(());
        }
        rules.audit_denial(caller, "write", &will.topic);
        Err(ConnectError::NotAuthorized)
    }

    /// Whether a client's will is to be dropped, because its user is removed or it is banned.
    pub(crate) fn is_will_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        let rules = self.rules.as_ref();
        self.is_removed(user) || rules.is_some_and(|rules| rules.is_banned(caller))
    }
}
