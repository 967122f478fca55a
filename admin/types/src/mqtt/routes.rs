//! The requests and responses for the routes from MQTT topics to Kafka topics.

use serde::{Deserialize, Serialize};

/// The body of `/mqtt/routes/add`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddRoute {
    pub filter: String,
    pub topic: String,
    pub key: Option<String>,
    pub partitions: Option<i32>,
    #[serde(default)]
    pub from_now: bool,
}

/// The body of `/mqtt/routes/remove`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRoute {
    pub filter: String,
}

/// The query of `/mqtt/routes/test`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestQuery {
    /// An MQTT topic.
    pub topic: String,
}

/// A route, as it is listed, added and removed.
#[derive(Debug, Serialize, Deserialize)]
pub struct MqttRoute {
    pub filter: String,
    pub topic: String,
    /// The key template. `None` means the whole MQTT topic.
    pub key: Option<String>,
    pub partitions: i32,
    pub from_now: bool,
    /// True for the route of an import, which hides no producer's record in another Kafka topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub admits_producers: bool,
}

/// The answer of `/mqtt/routes/test`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tested {
    pub mqtt_topic: String,
    /// The Kafka topic.
    pub topic: String,
    pub key: Option<String>,
    pub partition: i32,
    /// `route`, `default` or `overflow`.
    pub rule: String,
    pub route: Option<MqttRoute>,
    pub reason: String,
}
