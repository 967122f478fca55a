//! The bodies in which an MQTT payload is encoded from JSON, or decoded to JSON.

use serde::{Deserialize, Serialize};

use crate::{mqtt::Properties, operator::Decoded};

/// A message to publish.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewMessage {
    pub topic: String,
    pub payload: NewPayload,
    #[serde(default)]
    pub qos: u8,
    #[serde(default)]
    pub retain: bool,
    #[serde(default)]
    pub properties: Properties,
}

/// The forms of [`Binary`], or the text of JSON to encode by the topic's schema.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NewPayload {
    Text(String),
    Base64(String),
    Encode(String),
}

/// An item with its binary payload as JSON.
#[derive(Serialize, Deserialize)]
pub struct WithDecoded<T> {
    #[serde(flatten)]
    pub item: T,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Decoded>,
}
