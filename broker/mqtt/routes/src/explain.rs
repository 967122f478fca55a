//! Explains where a publish would be stored and why, for `mainstem mqtt route test`.

use mainstem_broker_mapping::{RecordKey, may_have_own_topic, presence, topic};
use mainstem_broker_mqtt_base::is_reserved_for_presence;
use mainstem_broker_security::AdminError;
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{Image, PRESENCE_TOPIC};

use super::{RouteInfo, Router, admin::invalid};

/// The destination that a publish would have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteDecision {
    /// The rule that chooses the destination.
    pub rule: RouteRule,
    pub topic: String,
    pub key: Option<String>,
    pub partition: i32,
    /// A human-readable explanation.
    pub reason: String,
}

/// The rule that sends a publish to a Kafka topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteRule {
    /// An operator's route matches.
    Route(RouteInfo),
    /// The first level names the Kafka topic.
    Default,
    /// The first level has no Kafka topic.
    Overflow,
}

impl Router {
    /// Returns the Kafka topic whose ACLs decide who may read an MQTT topic, or `None` if the MQTT
    /// topic is not stored.
    pub fn read_from<'a>(&self, image: &'a Image, mqtt_topic: &'a str) -> Option<&'a str> {
        if presence::holds(image, mqtt_topic) {
            return Some(PRESENCE_TOPIC);
        }
        (!topic::is_reserved(mqtt_topic)).then(|| self.planned_route(image, mqtt_topic))
    }

    pub(super) fn explain(&self, mqtt_topic: &str) -> Result<RouteDecision, AdminError> {
        let levels_max = self.core.config.mqtt.topic_levels_max;
        if !topic::is_safe_name(mqtt_topic) || topic::level_count(mqtt_topic) > levels_max {
            return Err(invalid(format!(
                "not a valid MQTT topic name: a publish has no wildcards or control characters, and \
                 at most {levels_max} levels"
            )));
        }
        if topic::is_reserved(mqtt_topic) || is_reserved_for_presence(&self.core, mqtt_topic) {
            return Err(invalid("only the broker publishes to this topic"));
        }

        let image = self.core.image();
        let name = self.planned_route(&image, mqtt_topic);
        let (rule, key, mut reason) = match image.mqtt_routes.find(mqtt_topic) {
            Some(route) => (
                RouteRule::Route(RouteInfo::of(&image, route)),
                RecordKey::routed(&route.pattern, mqtt_topic),
                format!("{} is the first route that matches", route.pattern.filter()),
            ),
            None if name == OVERFLOW_TOPIC => (
                RouteRule::Overflow,
                RecordKey::plain(Some(mqtt_topic)),
                format!(
                    "no route matches, and it goes to the overflow topic because {}; add a route \
                     to choose a topic",
                    self.why_overflow(&image, mqtt_topic)
                ),
            ),
            None => (
                RouteRule::Default,
                RecordKey::plain(topic::split_first_level(mqtt_topic).1),
                "no route matches, so by default the first level is the Kafka topic and the rest \
                 is the key"
                    .to_owned(),
            ),
        };

        let existing = image.topic(name);
        reason += match existing.map(|topic| self.access(topic)) {
            None => "; the first publish creates the topic",
            Some(MqttAccess::Read | MqttAccess::None) if rule != RouteRule::Overflow => {
                "; but its config mqtt.access rejects publishes"
            }
            Some(_) => "",
        };
        let (level, _) = topic::split_first_level(mqtt_topic);
        if rule == RouteRule::Default
            && !existing.is_some_and(|topic| self.takes_level(topic))
            && !image.routes.contains_key(level)
            && self.may_have_overflowed(&image)
        {
            reason += "; but the first level stays in the overflow topic if that has its messages";
        }

        let partitions = match (&rule, existing) {
            (_, Some(topic)) => topic.partitions.len(),
            (RouteRule::Route(route), None) => usize::try_from(route.partitions).unwrap_or(1),
            (_, None) => 1,
        };
        Ok(RouteDecision {
            rule,
            topic: name.to_owned(),
            partition: key.partition(partitions).0,
            key: key.text().map(str::to_owned),
            reason,
        })
    }

    fn why_overflow(&self, image: &Image, mqtt_topic: &str) -> &'static str {
        let (level, _) = topic::split_first_level(mqtt_topic);
        match image.topic(level) {
            _ if !may_have_own_topic(level) => "its first level cannot name a Kafka topic",
            Some(own) if self.access(own) == MqttAccess::None => {
                "the Kafka topic of its first level is closed to MQTT"
            }
            None if !self.may_create(image) => {
                "mqtt.created.topics.max or mainstem.partitions.max is reached"
            }
            _ if image.routes.contains_key(level) => "its first level was sent there before",
            _ => "no further first level can be recorded",
        }
    }
}
