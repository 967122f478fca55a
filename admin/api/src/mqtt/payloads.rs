//! Encodes MQTT payloads from JSON, and decodes them to JSON.

use mainstem_admin_types::{
    common::{Binary, Page},
    mqtt::{
        Message, RetainedValue,
        payloads::{NewMessage, NewPayload, WithDecoded},
    },
};

use crate::{call::Call, reply::Rejection};

/// The maximum size of a payload that a listing decodes, and of the JSON that the listing shows.
const LISTED_PAYLOAD_BYTES_MAX: usize = 16 << 10;
const LISTED_JSON_BYTES_MAX: usize = 256;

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

/// Encodes a payload that is given as JSON, by the schema of the message's topic.
pub(super) async fn encode(message: NewMessage, call: &Call) -> Result<Message, Rejection> {
    let payload = match message.payload {
        NewPayload::Text(text) => Binary::Text(text),
        NewPayload::Base64(text) => Binary::Base64(text),
        NewPayload::Encode(json) => Binary::of(
            &call
                .operator()?
                .encode(&call.caller, &message.topic, json)
                .await?,
        ),
    };
    Ok(Message {
        topic: message.topic,
        payload,
        qos: message.qos,
        retain: message.retain,
        properties: message.properties,
    })
}
