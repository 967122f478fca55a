//! Encodes a publish as a Kafka record, with the headers that the cluster's feature level and the
//! configuration call for.

use mainstem_broker_core::LoginRights;
use mainstem_broker_mapping::{
    Encode, HeaderFormat, MessageProperties, User, encode, encode_birth, sparkplug,
};
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection};
use mainstem_config::UserHeader;
use mainstem_log::{Ack, Append, Qos2Id};
use mainstem_record::{TimestampMs, TimestampType};

use super::{Destination, Publisher};

/// The most bytes that a Kafka record adds around the encoded key, value and headers of a publish:
/// the length, attributes and deltas.
pub(crate) const RECORD_FRAME_BYTES_MAX: usize = 21;

/// The client that sent a publish, as the record names the client.
#[derive(Clone, Copy)]
pub(crate) struct PublishAuthor<'a> {
    pub(crate) client_id: &'a str,
    pub(crate) user: Option<&'a User>,
    pub(crate) login_rights: Option<&'a LoginRights>,
}

// === impl Publisher ===

impl Publisher {
    /// Encodes a publish as an append. Fails if the record is too large for the topic.
    pub(crate) fn append_of(
        &self,
        publish: &Publish,
        destination: &Destination,
        author: PublishAuthor<'_>,
        qos2: Option<Qos2Id>,
        ack: Ack,
    ) -> Result<Append, PublishError> {
        let timestamp = TimestampMs(self.core.env.wall_ms());
        let message = Encode {
            key: destination.key(&publish.topic),
            payload: &publish.payload,
            qos: publish.qos,
            retain: publish.retain,
            properties: &publish.properties,
            client_id: author.client_id,
            user: self.author_of(author.user),
            always_names_user: self.always_names_user(),
            login_rights: author.login_rights,
            qos2,
            age_ms: self.age_ms(&publish.properties, destination, timestamp),
        };

        let format = self.header_format();
        let (record, attributes) = if self.names_user_of_birth(&publish.topic, destination) {
            encode_birth(format, message, destination.stored())
        } else {
            encode(format, &message, destination.stored())
        };
        if !destination.takes(record.size_bytes()) {
            return Err(Rejection::TooLarge.into());
        }

        Ok(Append::Record {
            record,
            attributes,
            timestamp,
            qos2,
            ack,
        })
    }

    /// Returns the milliseconds by which to backdate the record of a publish that a link has copied,
    /// or `None` if the record gets the time of its `arrival`.
    #[inline]
    pub(crate) fn age_ms(
        &self,
        properties: &MessageProperties,
        destination: &Destination,
        arrival: TimestampMs,
    ) -> Option<u64> {
        let origin_ms = properties.origin_ms?;
        let config = self.core.partitions.topic_config(&destination.topic);
        if config.message_timestamp_type == TimestampType::LogAppendTime {
            return None;
        }

        // A negative timestamp means none.
        let age_ms = arrival.0.saturating_sub(origin_ms.max(0));
        Some(u64::try_from(age_ms.min(config.timestamp_before_max_ms)).unwrap_or(0))
    }

    /// Returns the header format of new records, which decides the headers that are text.
    pub(crate) fn header_format(&self) -> HeaderFormat {
        HeaderFormat::of(self.core.config.mqtt.header_format)
    }

    /// Whether the record of every publish names its user.
    #[inline]
    pub(crate) fn always_names_user(&self) -> bool {
        self.core.config.mqtt.header_user == UserHeader::All
    }

    /// Returns the user that a record may name as its publisher, or `None` without security.
    #[inline]
    pub(crate) fn author_of<'a>(&'a self, user: Option<&'a User>) -> Option<&'a User> {
        self.rules.as_ref().map(|rules| rules.author_of(user))
    }

    /// Whether a publish is a Sparkplug birth whose record must name the user for the certificate.
    /// A birth never has the user's name alone, because a certificate may be derived from it later.
    #[inline]
    fn names_user_of_birth(&self, mqtt_topic: &str, destination: &Destination) -> bool {
        self.rules.is_some()
            && sparkplug::is_birth(mqtt_topic)
            && (self.core.config.mqtt.sparkplug_certificates || self.always_names_user())
            && !destination.is_dead_letter()
    }
}
