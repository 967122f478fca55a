//! The topic of MQTT presence. The broker creates and writes it, yet it is not internal: clients read it as
//! any other topic, and backups hold it. From feature level 3.

use std::sync::Arc;

use super::{Image, Topic, TopicOrigin};

/// The Kafka topic that has the connects and disconnects of MQTT clients.
pub const PRESENCE_TOPIC: &str = "mqtt.presence";

impl Topic {
    /// Whether it is the broker's [`PRESENCE_TOPIC`], and not a user's topic of that name.
    #[inline]
    pub fn is_presence(&self) -> bool {
        self.origin == TopicOrigin::Internal && self.name == PRESENCE_TOPIC
    }

    /// Whether only the broker writes it.
    #[inline]
    pub fn is_brokers_own(&self) -> bool {
        self.internal || self.is_presence()
    }
}

impl Image {
    /// The broker's [`PRESENCE_TOPIC`], if it exists.
    pub fn presence_topic(&self) -> Option<&Arc<Topic>> {
        self.topic(PRESENCE_TOPIC).filter(|it| it.is_presence())
    }

    /// Whether a user's topic has its name.
    pub fn has_foreign_presence_topic(&self) -> bool {
        let topic = self.topic(PRESENCE_TOPIC);
        topic.is_some_and(|it| !it.is_presence())
    }
}
