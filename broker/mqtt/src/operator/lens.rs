//! Shows records of the log as a subscriber with an operator's rights would get them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_admin_types::{
    common::{Binary, Error},
    mqtt::{MqttView, Properties},
};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{
    self as mapping, MessageProperties, Source, TopicOf, View, replay::ALL_REPLAYS, topic,
};
use mainstem_broker_mqtt_base::{is_guarded_certificate, is_readable, is_reserved_for_presence};
use mainstem_broker_security::MqttRights;
use mainstem_env::BoxFuture;
use mainstem_log::Chunk;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{PartitionId, RecordView};

use super::{AdminParts, MqttAdmin, check_filter};
use crate::SparkplugBirths;

/// Shows Kafka records to an operator as the MQTT messages that a subscriber would get. The lens
/// holds a snapshot of the routes and of the operator's rights.
pub struct Lens {
    parts: Arc<AdminParts>,
    image: Arc<Image>,
    /// The ACL rights of the operator who views Kafka records as MQTT messages. `None` without
    /// security.
    rights: Option<MqttRights>,
}

// An operator may publish as many user properties as a client.
const _: () = assert!(
    mainstem_admin_types::mqtt::USER_PROPERTIES_MAX == mainstem_broker_mapping::USER_PROPERTIES_MAX
);

/// Converts the properties of a message to the form that operators see.
pub(super) fn shown_properties(properties: MessageProperties) -> Properties {
    Properties {
        payload_format: properties.payload_format,
        expiry_seconds: properties.expiry_s,
        content_type: properties.content_type,
        response_topic: properties.response_topic,
        correlation_data: properties.correlation_data.as_deref().map(Binary::of),
        user_properties: properties.user,
    }
}

impl MqttAdmin {
    /// Returns a view of the records as a subscriber with the current rights of `caller` would see
    /// them.
    pub fn lens(&self, caller: &Caller) -> Lens {
        let parts = self.0.clone();
        Lens {
            image: parts.core.image(),
            rights: parts.rules.as_ref().map(|rules| rules.compile(caller)),
            parts,
        }
    }
}

impl Lens {
    /// Returns the Kafka topics that may hold messages that a replay of `filter` would give the
    /// caller, ordered by name. Fails if the filter is invalid or denied.
    pub fn topics(&self, caller: &Caller, filter: &str) -> Result<Vec<Arc<Topic>>, Error> {
        check_filter(filter)?;
        if topic::is_reserved(filter) {
            let text = "$SYS and the broker's other topics are not stored; instead of $replay, give \
                        the plain filter and a time to read from";
            return Err(Error::Invalid(text.to_owned()));
        }

        let rights = self.rights.as_ref();
        let allowed =
            rights.map_or_else(|| vec![filter.to_owned()], |rights| rights.narrow(filter));
        if allowed.is_empty()
            && let Some(rules) = &self.parts.rules
        {
            rules.audit_denial(caller, "read", filter);
            let principal = &caller.principal;
            let text = format!("{principal} is not allowed to subscribe to this filter");
            return Err(Error::Denied(text));
        }
        if let Some((rules, rights)) = self.parts.rules.as_ref().zip(rights)
            && !rights.may_replay_some(filter)
        {
            rules.audit_denial(caller, "read", ALL_REPLAYS);
            let principal = &caller.principal;
            return Err(Error::Denied(format!(
                "{principal} is not allowed to read stored messages, which needs Read on the MQTT \
                 filter {ALL_REPLAYS} or on their Kafka topic"
            )));
        }

        let parts = &self.parts;
        let image = &self.image;
        let topics = image
            .topics
            .values()
            .filter_map(|id| image.topic_by_id(*id))
            .filter(|topic| {
                allowed
                    .iter()
                    .any(|granted| parts.router.is_relevant(image, granted, topic))
                    && self.shows(topic)
                    && rights.is_none_or(|rights| rights.may_replay(&topic.name))
            });
        Ok(topics.cloned().collect())
    }

    /// Whether MQTT subscribers may get the records of a Kafka topic.
    pub fn shows(&self, topic: &Topic) -> bool {
        is_readable(&self.parts.core, topic)
    }

    /// Writes the MQTT topic of a record to `name`. Returns `false` if no subscriber gets the
    /// record.
    pub fn name(
        &self,
        topic: &Topic,
        partition: PartitionId,
        record: &RecordView<'_>,
        is_mqtt: bool,
        name: &mut String,
    ) -> bool {
        let topic_of = TopicOf {
            kafka_topic: &topic.name,
            partition,
            image: &self.image,
            is_mqtt,
        };
        topic_of.write(record, name)
            && !(is_mqtt && is_reserved_for_presence(&self.parts.core, name))
            && (is_mqtt || !is_guarded_certificate(&self.parts.core, name))
            && !(self.rights.is_some() && mapping::is_misrouted(&self.image, name, &topic.name))
    }

    /// Whether the caller may read the MQTT topic `name` from `topic`.
    pub fn may_read(&self, name: &str, topic: &Topic) -> bool {
        self.rights
            .as_ref()
            .is_none_or(|rights| rights.may_read(name, Some(&topic.name)))
    }

    /// Whether a Deny covers a record by a key that its MQTT topic `name` does not show.
    pub fn denies_key(&self, record: &RecordView<'_>, is_mqtt: bool, name: &str) -> bool {
        self.rights.as_ref().is_some_and(|rights| {
            let key = View::new(record, is_mqtt).hidden_key(name);
            key.is_some_and(|key| rights.denies_key(name, &key))
        })
    }

    /// Finds the births that name the aliases in a chunk of `topic`, as far as the caller may read them.
    pub fn sparkplug_births<'a>(
        &'a self,
        topic: &'a Topic,
        id: PartitionId,
        chunk: &'a Chunk,
        deadline: Duration,
    ) -> BoxFuture<'a, SparkplugBirths> {
        let may_read = move |birth: &str| self.may_read(birth, topic);
        Box::pin(SparkplugBirths::find(
            &self.parts.starts,
            &self.parts.birth_searches,
            id,
            chunk,
            deadline,
            may_read,
        ))
    }

    /// Returns the subscriber's view of a record whose MQTT topic is `name`.
    pub fn view(record: &RecordView<'_>, is_mqtt: bool, name: &str) -> MqttView {
        let batch = &Bytes::new();
        let (message, _) = View::new(record, is_mqtt).message(name, &Source { batch });
        MqttView {
            qos: message.qos as u8,
            retain: message.retain,
            properties: shown_properties(message.properties),
            topic: message.topic,
        }
    }
}
