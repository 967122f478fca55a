//! The mapping between MQTT messages and Kafka records. No I/O.
//!
//! By default, *MQTT topic = Kafka topic + `/` + key*. An MQTT topic that has no Kafka topic of its
//! own goes to the overflow topic, with the whole MQTT topic as the key. This crate has both
//! directions of the mapping, the exposure of Kafka topics (`mqtt.access`), and the record's
//! headers and attributes. The operator's routes, which take precedence, and the decisions about
//! first levels are metadata, which callers pass in.

pub mod filter;
mod handover;
mod header_format;
mod hidden_key;
mod limits;
mod message;
pub mod presence;
mod properties;
mod reach;
mod record;
pub mod replay;
pub mod resent;
pub mod sparkplug;
pub mod topic;
mod topic_of;
mod user;

use mainstem_broker_core::{
    core::is_legal_topic_name, internal_topics, topics::mqtt::configured_mqtt_access,
};
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC, TopicConfig};
use mainstem_metadata::{
    Image, PRESENCE_TOPIC, RouteTarget, Topic, TopicOrigin, mqtt_routes::MqttRoute,
};
use mainstem_record::{Offset, PartitionId};

pub use handover::{Handovers, loses_topics, must_settle_before, shares_topics, topics_near};
pub use header_format::HeaderFormat;
pub use hidden_key::HiddenKey;
pub use limits::{
    REPLAY_FILTER_BYTES_MAX, SENT_TOPIC_LEVELS_MAX, SHARED_BATCH_BYTES_MAX, SHARED_PAYLOAD_PART,
    USER_PROPERTIES_MAX,
};
pub use message::{Message, MessageProperties, QUEUED_OVERHEAD_BYTES, QoS};
pub use properties::HEADER_VALUE_SCHEMA;
pub use reach::{first_offset, is_routed_to, matches_whole_topic, shares_first_level};
pub use record::{
    Encode, RecordKey, Source, Stored, View, encode, encode_birth, encode_into, is_at_most_once,
    is_retained,
};
pub use topic_of::{KeyPrefix, TopicOf, routes_fingerprint};
pub use user::{Author, User, UserId};

/// The header that holds the MQTT topic when the key does not.
pub(crate) const HEADER_TOPIC: &str = "mqtt.topic";
/// The header that holds the reason why a dead letter does not fit its schema.
pub const HEADER_ERROR: &str = "mqtt.error";
/// An empty header that marks a publish whose route has used the whole MQTT topic as the key.
const HEADER_ROUTED: &str = "mqtt.routed";
/// The prefix of the broker's own headers.
const RESERVED_PREFIX: &str = "mqtt.";

/// The first level whose route marks the time at which other levels began to overflow. Messages of
/// this level always go to the overflow topic.
pub const MARK_LEVEL: &str = OVERFLOW_TOPIC;

/// The destination of an MQTT topic's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place<'a> {
    /// The Kafka topic called `level`, with `key` as the record key.
    Own {
        /// The first level.
        level: &'a str,
        /// The rest of the MQTT topic. `None` for a topic without a slash.
        key: Option<&'a str>,
    },
    /// The overflow topic, with the whole MQTT topic as the key.
    Overflow,
}

/// Returns the destination of `mqtt_topic` by name alone. The route of a first level that could
/// have a Kafka topic may still send that level to the overflow topic.
pub fn place(mqtt_topic: &str) -> Place<'_> {
    let (level, key) = topic::split_first_level(mqtt_topic);
    if may_have_own_topic(level) {
        Place::Own { level, key }
    } else {
        Place::Overflow
    }
}

/// Whether a first level can be the name of a Kafka topic that MQTT reaches without configuration.
pub fn may_have_own_topic(level: &str) -> bool {
    is_legal_topic_name(level) && level != OVERFLOW_TOPIC && !level.starts_with('_')
}

/// Whether `mqtt_topic` goes to the overflow topic unless an operator's route matches it.
pub fn goes_to_overflow(image: &Image, mqtt_topic: &str) -> bool {
    match place(mqtt_topic) {
        Place::Overflow => true,
        Place::Own { level, .. } => image
            .routes
            .get(level)
            .is_some_and(|route| route.target == RouteTarget::Overflow),
    }
}

/// Whether `level` has its own Kafka topic, and no publish went to another topic before that.
pub fn was_always_own(image: &Image, level: &str) -> bool {
    image.routes.get(level).is_some_and(|route| {
        let mark = image.routes.get(MARK_LEVEL);
        matches!(route.target, RouteTarget::OwnTopic(_))
            && mark.is_none_or(|mark| route.since_version < mark.since_version)
            && !image.mqtt_routes.moved_levels().contains_key(level)
    })
}

/// Whether new records of `mqtt_topic` belong in another topic than `kafka_topic`.
pub fn is_routed_away(image: &Image, mqtt_topic: &str, kafka_topic: &str) -> bool {
    if presence::holds(image, mqtt_topic) {
        return kafka_topic != PRESENCE_TOPIC;
    }
    if let Some(route) = image.mqtt_routes.find(mqtt_topic) {
        return route.topic != kafka_topic;
    }
    // A Kafka topic such as `_x` holds the Kafka producers' records of that level, while publishes
    // go to the overflow topic.
    let is_own = topic::split_first_level(mqtt_topic).0 == kafka_topic;
    !(is_own || (kafka_topic == OVERFLOW_TOPIC && goes_to_overflow(image, mqtt_topic)))
}

/// Whether a record of `mqtt_topic` was written before a change of a route that matches that topic.
pub fn precedes_route_change(
    image: &Image,
    mqtt_topic: &str,
    partition: PartitionId,
    offset: Offset,
) -> bool {
    let is_later = |route: &MqttRoute| offset < route.last_change().offset(partition);
    image.mqtt_routes.first(mqtt_topic, is_later).is_some()
}

/// Whether publishes to `mqtt_topic` go to the overflow topic, although a producer's record in
/// `kafka_topic` has that topic. The rules for writing `mqtt_topic` do not bind such a producer.
pub fn is_misrouted(image: &Image, mqtt_topic: &str, kafka_topic: &str) -> bool {
    let routes = &image.mqtt_routes;
    may_have_own_topic(kafka_topic)
        && goes_to_overflow(image, kafka_topic)
        && !presence::holds(image, mqtt_topic)
        && routes
            .first(mqtt_topic, |route| route.topic == kafka_topic)
            .is_none()
}

/// Returns the access that MQTT clients have to a Kafka topic.
pub fn access(topic: &Topic, config: &TopicConfig) -> MqttAccess {
    fixed_access(topic).unwrap_or_else(|| configured_mqtt_access(&topic.name, config))
}

/// Returns the access to one of the broker's own topics, which no config changes.
fn fixed_access(topic: &Topic) -> Option<MqttAccess> {
    // Older releases allow clients to create a topic with the name of an internal topic.
    if topic.internal || internal_topics::find(&topic.name).is_some() {
        return Some(MqttAccess::None);
    }
    if topic.origin == TopicOrigin::DeadLetters {
        return Some(MqttAccess::None);
    }
    topic.is_presence().then_some(MqttAccess::Read)
}

/// Whether the publishes of the first level of a topic's name are rejected, because only
/// `mqtt.access=auto` closes the topic. Nobody has chosen the overflow topic for them then. A level
/// that goes to the overflow topic already is not rejected.
pub fn rejects_by_default(image: &Image, topic: &Topic, config: &TopicConfig) -> bool {
    config.mqtt_access.is_none()
        && fixed_access(topic).is_none()
        && access(topic, config) == MqttAccess::None
        && !goes_to_overflow(image, &topic.name)
        && image.mqtt_routes.active_closure(&topic.name).is_none()
}

/// Whether subscribers may see a Kafka topic's records.
pub fn is_readable(access: MqttAccess) -> bool {
    matches!(access, MqttAccess::Read | MqttAccess::Both)
}

#[cfg(test)]
mod tests;
