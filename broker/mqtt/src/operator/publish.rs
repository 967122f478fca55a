//! An operator's publish, which uses the empty client id because no client can have that id.

use std::time::Duration;

use mainstem_admin_types::{
    common::Error,
    mqtt::{Message, Properties, Published},
};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{MessageProperties, QoS, USER_PROPERTIES_MAX, topic};
use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, is_reserved_for_presence, limits::STORED_PACKET_BYTES_MAX,
};
use mainstem_env::BoxFuture;
use mainstem_record::TopicId;

use super::{MqttAdmin, STRING_BYTES_MAX, check_topic};
use crate::{limits::RETRY_PAUSE, publish::Sender};

/// The longest time that an operator's MQTT publish through the admin API may take, including
/// retries.
const PUBLISH_WAIT: Duration = Duration::from_secs(30);

fn invalid(text: &str) -> Error {
    Error::Invalid(text.to_owned())
}

/// Converts an operator's message, with the checks that the codec applies to a client's PUBLISH.
fn publish_of(message: Message) -> Result<Publish, Error> {
    check_topic(&message.topic)?;
    let payload = message
        .payload
        .into_bytes()
        .ok_or_else(|| invalid("the payload is not valid base64"))?;
    Ok(Publish {
        topic: message.topic,
        payload: payload.into(),
        qos: QoS::from_bits(message.qos).ok_or_else(|| invalid("the QoS must be 0, 1 or 2"))?,
        retain: message.retain,
        packet_id: 0,
        properties: properties_of(message.properties)?,
    })
}

fn properties_of(properties: Properties) -> Result<MessageProperties, Error> {
    let correlation_data = properties.correlation_data.map(|data| {
        data.into_bytes()
            .ok_or_else(|| invalid("the correlation data is not valid base64"))
    });
    let properties = MessageProperties {
        payload_format: properties.payload_format,
        expiry_s: properties.expiry_seconds,
        content_type: properties.content_type,
        response_topic: properties.response_topic,
        correlation_data: correlation_data.transpose()?.map(Into::into),
        user: properties.user_properties,
        ..MessageProperties::default()
    };

    let data = properties.correlation_data.as_deref().unwrap_or_default();
    let response_topic = properties.response_topic.as_deref();
    let problem = if properties.payload_format.is_some_and(|format| format > 1) {
        "the payload format must be 0 or 1".to_owned()
    } else if !response_topic.is_none_or(topic::is_safe_name) {
        "the response topic is not a valid topic name".to_owned()
    } else if properties.user.len() > USER_PROPERTIES_MAX {
        format!("a message has at most {USER_PROPERTIES_MAX} user properties")
    } else if data.len() > STRING_BYTES_MAX
        || strings(&properties).any(|text| text.len() > STRING_BYTES_MAX || text.contains('\0'))
    {
        format!("a property has at most {STRING_BYTES_MAX} bytes, and a string no U+0000")
    } else {
        return Ok(properties);
    };
    Err(Error::Invalid(problem))
}

fn strings(properties: &MessageProperties) -> impl Iterator<Item = &String> {
    properties
        .user
        .iter()
        .flat_map(|(name, value)| [name, value])
        .chain(&properties.content_type)
        .chain(&properties.response_topic)
}

/// Returns an upper bound on the size of the MQTT 5 PUBLISH packet, with each length and number at
/// its largest.
fn packet_bytes(publish: &Publish) -> usize {
    const FIXED_BYTES: usize = 5 + 2 + 2 + 4 + 2 + 5 + 3;
    let properties = &publish.properties;
    let data = properties.correlation_data.as_deref().unwrap_or_default();
    let strings: usize = strings(properties).map(|text| 3 + text.len()).sum();
    FIXED_BYTES + publish.topic.len() + strings + data.len() + publish.payload.len()
}

impl MqttAdmin {
    /// Publishes as a client of `caller`'s user would, and returns when the message is durable, at
    /// any QoS.
    ///
    /// # Errors
    /// [`Error::Unavailable`] says whether the message may be stored. After any other error, the
    /// message is not stored.
    pub fn publish<'a>(
        &'a self,
        caller: &'a Caller,
        message: Message,
    ) -> BoxFuture<'a, Result<Published, Error>> {
        Box::pin(async move {
            let publish = publish_of(message)?;
            let published = self.store(caller, publish).await?;
            self.audit(caller, "publish", "mqtt", &published.topic);
            Ok(published)
        })
    }

    /// Returns the Kafka topic that would store a publish to `name`, if that topic exists.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad name, or [`Error::Denied`] if `caller` may not publish there.
    pub fn destination(&self, caller: &Caller, name: &str) -> Result<Option<TopicId>, Error> {
        check_topic(name)?;
        let parts = &self.0;
        let image = parts.core.image();
        let name = parts.delayed.topics.target(name);
        let stored_in = parts.router.planned_route(&image, name);
        if let Some(rules) = &parts.rules
            && !rules.compile(caller).may_write(name, stored_in)
        {
            rules.audit_denial(caller, "write", name);
            let principal = &caller.principal;
            return Err(Error::Denied(format!(
                "{principal} is not allowed to publish to this topic"
            )));
        }
        Ok(image.topic(stored_in).map(|topic| topic.id))
    }

    pub(super) async fn store(
        &self,
        caller: &Caller,
        publish: Publish,
    ) -> Result<Published, Error> {
        let core = &self.0.core;
        let bytes_max = core
            .config
            .mqtt
            .packet_bytes_max
            .min(STORED_PACKET_BYTES_MAX);
        if packet_bytes(&publish) > bytes_max {
            return Err(Error::Invalid(format!(
                "the message is larger than the maximum packet size of {bytes_max} bytes"
            )));
        }

        let appending = Box::pin(self.append(caller, &publish));
        let stored = core.env.timeout(PUBLISH_WAIT, appending).await;
        stored.map_err(|_| unknown_outcome(&"timed out"))??;

        Ok(Published {
            payload_bytes: publish.payload.len(),
            warning: self.0.publisher.explain_invalid(&publish).await,
            topic: publish.topic,
        })
    }

    async fn append(&self, caller: &Caller, publish: &Publish) -> Result<(), Error> {
        let parts = &self.0;
        let env = &self.0.core.env;
        let user = parts
            .rules
            .as_ref()
            .map(|rules| rules.user_of(caller, None))
            .transpose()
            .map_err(|error| Error::Denied(error.to_string()))?;
        let sender = Sender {
            caller,
            user_id: user.flatten().and_then(|user| user.id),
            meter: None,
            must_keep_retain: true,
            empty_is_tombstone: false,
            is_quiet: false,
        };

        // Subscribers that a change of the ACLs has just admitted get the message.
        if let Some(rules) = &parts.rules {
            rules.until_granted().await;
        }

        let retry_until = env.now() + PUBLISH_WAIT / 2;
        let enqueued = loop {
            match parts.publisher.append(sender, publish.clone()).await {
                Ok(enqueued) => break enqueued,
                // Only this rejection by the schema follows the check of the caller's rights.
                Err(error @ PublishError::Rejected(Rejection::PayloadFormat))
                    if publish.properties.describe(&publish.payload) =>
                {
                    let cause = parts.publisher.explain_invalid(publish).await;
                    return Err(Error::Invalid(cause.unwrap_or_else(|| error.to_string())));
                }
                Err(PublishError::Rejected(why)) => return Err(self.rejected(caller, publish, why)),
                Err(_) if env.now() < retry_until => env.sleep(RETRY_PAUSE).await,
                Err(error) => {
                    let text = format!("{error}; the message is not stored");
                    return Err(Error::Unavailable(text));
                }
            }
        };

        // Do not retry here, because another attempt could store the message twice.
        enqueued.stored().await.map_err(|error| match error {
            PublishError::Rejected(why) => self.rejected(caller, publish, why),
            error => unknown_outcome(&error),
        })
    }

    fn rejected(&self, caller: &Caller, publish: &Publish, why: Rejection) -> Error {
        let mut text = PublishError::Rejected(why).to_string();
        if let Some(cause) = self.0.delayed.explain(&publish.topic, why) {
            text = format!("{text}: {cause}");
        }
        match why {
            Rejection::NotAuthorized
                if topic::is_reserved(&publish.topic)
                    || is_reserved_for_presence(&self.0.core, &publish.topic) =>
            {
                Error::Denied(format!("{text}: the topic is reserved for the broker"))
            }
            Rejection::NotAuthorized => {
                if let Some(rules) = &self.0.rules {
                    rules.audit_denial(caller, "write", &publish.topic);
                }
                Error::Denied(text)
            }
            Rejection::Quota => Error::Exhausted(text),
            _ => Error::Invalid(text),
        }
    }
}

fn unknown_outcome(reason: &dyn std::fmt::Display) -> Error {
    Error::Unavailable(format!("{reason}; the message may still be stored"))
}
