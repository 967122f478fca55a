//! The checks of publishes and wills. Each comes before anything is created or routed.

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{User, topic};
use mainstem_broker_security::{MqttRights, PublishKind};
use mainstem_metadata::Image;

use crate::{ConnectError, PublishError, Rejection, Will, drops::Dropped, hub::Hub};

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
    /// A will needs Write at CONNECT. With `mqtt.allow.denied.will`, one that is denied is taken out of
    /// `will` instead, so that not even the session stores it.
    pub(crate) fn authorize_will(
        &self,
        caller: &Caller,
        will: &mut Option<Will>,
    ) -> Result<(), ConnectError> {
        let Some(denied) = will.take_if(|will| !self.may_leave_will(caller, will)) else {
            return Ok(());
        };
        if let Some(rules) = &self.rules {
            rules.audit_denial(caller, "write", &denied.topic);
        }
        if !self.core.config.security.mqtt_allow_denied_will {
            return Err(ConnectError::WillDenied);
        }
        let why = PublishError::Rejected(Rejection::NotAuthorized);
        self.metrics
            .record_drop(Dropped::Will, &caller.client_id, 1, &why);
        Ok(())
    }

    fn may_leave_will(&self, caller: &Caller, will: &Will) -> bool {
        let (name, kind) = (will.topic.as_str(), PublishKind::new(will.qos, will.retain));
        let name = self.publisher.delayed.topics.target(name);
        !topic::is_reserved(name)
            && !crate::presence::is_reserved(&self.core, name)
            && self.rules.as_ref().is_none_or(|rules| {
                let image = self.core.image();
                let stored_in = self.router.planned_route(&image, name);
                rules.compile(caller).may_publish(name, stored_in, kind)
            })
    }

    /// Whether a client's will is to be dropped, because its user is removed or it is banned.
    pub(crate) fn is_will_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        let rules = self.rules.as_ref();
        self.is_removed(user) || rules.is_some_and(|rules| rules.is_banned(caller))
    }
}
