//! The topic of MQTT presence, from feature level 3. The broker creates and writes the topic, but
//! the topic is not internal: clients read it like any other topic, and backups include it.

use std::sync::Arc;

use super::{Image, Topic, TopicOrigin};

/// The Kafka topic that has the connects and disconnects of MQTT clients.
pub const PRESENCE_TOPIC: &str = "mqtt.presence";

impl Topic {
    /// Returns whether this is the broker's [`PRESENCE_TOPIC`], and not a user's topic of that
    /// name.
    #[inline]
    pub fn is_presence(&self) -> bool {
        self.origin == TopicOrigin::Internal && self.name == PRESENCE_TOPIC
    }

    /// Returns whether only the broker may write to the topic.
    #[inline]
    pub fn is_brokers_own(&self) -> bool {
        self.internal || self.is_presence()
    }
}

impl Image {
    /// The broker's [`PRESENCE_TOPIC`], if it exists.
    pub fn presence_topic(&self) -> Option<&Arc<Topic>> {
        self.topic(PRESENCE_TOPIC)
            .filter(|topic| topic.is_presence())
    }

    /// Returns whether a user's topic has the name [`PRESENCE_TOPIC`].
    pub fn has_foreign_presence_topic(&self) -> bool {
        let topic = self.topic(PRESENCE_TOPIC);
        topic.is_some_and(|topic| !topic.is_presence())
    }
}
