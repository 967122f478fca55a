//! The bodies in which an MQTT payload is encoded from JSON, or decoded to JSON.

use mainstem_broker::{
    mqtt_api::{Binary, Message, Page, Properties, RetainedValue},
    operator_api::Decoded,
};
use serde::{Deserialize, Serialize};

use crate::{call::Call, reply::Rejection};

/// The maximum size of a payload that a listing decodes, and of the JSON that the listing shows.
const LISTED_PAYLOAD_BYTES_MAX: usize = 16 << 10;
const LISTED_JSON_BYTES_MAX: usize = 256;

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

/// Decodes the retained message that `value_of` finds in each item of a page.
pub(super) async fn decode_page<T>(
    call: &Call,
    page: Page<T>,
    value_of: fn(&T) -> Option<&RetainedValue>,
) -> Result<Page<WithDecoded<T>>, Rejection> {
    let operator = call.operator()?;
    let mut items = Vec::new();
    for item in page.items {
        let mut decoded = None;
        if let Some(RetainedValue {
            retained,
            payload: Some(start),
        }) = value_of(&item)
            && retained.payload_bytes <= LISTED_PAYLOAD_BYTES_MAX
        {
            let topic = &retained.topic;
            decoded = operator
                .decode_retained(&call.caller, topic, start, LISTED_JSON_BYTES_MAX)
                .await;
        }
        items.push(WithDecoded { item, decoded });
    }
    Ok(Page {
        items,
        next: page.next,
        unreachable: page.unreachable,
    })
}

impl NewMessage {
    pub(super) async fn encode(self, call: &Call) -> Result<Message, Rejection> {
        let payload = match self.payload {
            NewPayload::Text(text) => Binary::Text(text),
            NewPayload::Base64(text) => Binary::Base64(text),
            NewPayload::Encode(json) => Binary::of(
                &call
                    .operator()?
                    .encode(&call.caller, &self.topic, json)
                    .await?,
            ),
        };
        Ok(Message {
            topic: self.topic,
            payload,
            qos: self.qos,
            retain: self.retain,
            properties: self.properties,
        })
    }
}
