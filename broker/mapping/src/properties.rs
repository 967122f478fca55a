//! Converts the properties of a message to the headers of a record, and back.

use bytes::Bytes;
use mainstem_record::{AGE_HEADER, Headers};

use crate::{
    HeaderFormat, MessageProperties, RESERVED_PREFIX,
    header_format::{ShortValue, read_decimal, read_number},
    limits::USER_PROPERTIES_MAX,
    topic,
};

const CONTENT_TYPE: &str = "content-type";
const PAYLOAD_FORMAT: &str = "mqtt.payload-format";
const RESPONSE_TOPIC: &str = "mqtt.response-topic";
const CORRELATION_DATA: &str = "mqtt.correlation-data";
const EXPIRY: &str = "mqtt.expiry";
/// The publisher's client id.
pub(super) const CLIENT: &str = "mqtt.client";
/// The name of the publisher's user.
pub(super) const USER: &str = "mqtt.user";
/// The id of that user as an i64, if the user is stored.
pub(super) const USER_ID: &str = "mqtt.user-id";
/// The encoded `LoginRights` that the user's login adds to the check of Write.
pub(super) const LOGIN: &str = "mqtt.login";
/// The prefix for a user property whose name would be mistaken for one of the broker's headers.
const ESCAPE: &str = "mqtt.up.";

/// The header in which a producer can name the schema of a record's value.
pub const HEADER_VALUE_SCHEMA: &str = "__value_schema_id";
const HEADER_KEY_SCHEMA: &str = "__key_schema_id";

/// The longest string or binary value of an MQTT packet.
const VALUE_BYTES_MAX: usize = 65_535;

/// A header's name. Most names need no escape, and so no allocation.
pub(super) enum Name<'a> {
    Plain(&'a str),
    Escaped(String),
}

/// Returns the header name for a user property. A name that could be mistaken for one of the
/// broker's headers is escaped, so that a client cannot spoof such a header. In a framed record,
/// so is a header that Confluent's deserializers prefer to the prefix.
pub(super) fn user_header(name: &str, is_framed: bool) -> Name<'_> {
    let names_schema = is_framed && matches!(name, HEADER_VALUE_SCHEMA | HEADER_KEY_SCHEMA);
    if name.starts_with(RESERVED_PREFIX) || name == CONTENT_TYPE || names_schema {
        Name::Escaped(format!("{ESCAPE}{name}"))
    } else {
        Name::Plain(name)
    }
}

/// Calls `add` with each header of `properties`, except the user properties. `numbers` holds the
/// encoded numeric values.
pub(super) fn own_headers<'a>(
    properties: &'a MessageProperties,
    numbers: &'a Numbers,
    mut add: impl FnMut(&'a str, &'a [u8]),
) {
    if let Some(content_type) = &properties.content_type {
        add(CONTENT_TYPE, content_type.as_bytes());
    }
    if let Some(payload_format) = &numbers.payload_format {
        add(PAYLOAD_FORMAT, payload_format);
    }
    if let Some(response_topic) = &properties.response_topic {
        add(RESPONSE_TOPIC, response_topic.as_bytes());
    }
    if let Some(correlation_data) = &properties.correlation_data {
        add(CORRELATION_DATA, correlation_data);
    }
    if let Some(expiry) = &numbers.expiry {
        add(EXPIRY, expiry);
    }
}

/// The header values of the properties that are numbers.
pub(super) struct Numbers {
    payload_format: Option<[u8; 1]>,
    expiry: Option<ShortValue>,
}

impl Numbers {
    pub(super) fn of(properties: &MessageProperties, format: HeaderFormat) -> Self {
        let zero = if format == HeaderFormat::Text {
            b'0'
        } else {
            0
        };
        let expiry = |seconds: u32| format.number(seconds.into(), &seconds.to_be_bytes());
        Self {
            payload_format: properties
                .payload_format
                .map(|indicator| [zero | indicator]),
            expiry: properties.expiry_s.map(expiry),
        }
    }
}

/// Reads properties from headers. Also returns the number of dropped headers: malformed headers of
/// the broker, and headers that MQTT cannot carry (not UTF-8, a control character, too long, too
/// many). `is_mqtt` says whether the broker has written the headers, and not a Kafka producer.
pub(super) fn read(
    headers: &Headers<'_>,
    is_mqtt: bool,
    payload: &[u8],
    share: impl Fn(&[u8]) -> Bytes,
) -> (MessageProperties, usize) {
    let mut properties = MessageProperties::default();
    let mut dropped = 0;
    // Every publish has the client header, which is not a property.
    for (name, value) in headers
        .iter()
        .filter(|(name, _)| *name != CLIENT.as_bytes())
    {
        let value = value.unwrap_or_default();
        let is_taken = if name == EXPIRY.as_bytes() {
            properties.expiry_s = read_expiry(value, is_mqtt);
            properties.expiry_s.is_some()
        } else {
            take(&mut properties, name, value, payload, &share)
        };
        if !is_taken {
            dropped += 1;
        }
    }

    // The expiry of a backdated record counts from its arrival, also in a Kafka link's copy.
    if !is_mqtt
        && let Some(expiry_s) = &mut properties.expiry_s
        && let Some(age_ms) = headers
            .last(AGE_HEADER.as_bytes())
            .and_then(read_decimal::<u64>)
    {
        *expiry_s = expiry_s.saturating_add(u32::try_from(age_ms / 1000).unwrap_or(u32::MAX));
    }

    (properties, dropped)
}

/// Reads an expiry in seconds. A producer's four characters are text, since they would be many years
/// in the binary form. The broker never writes four digits as text.
fn read_expiry(value: &[u8], is_mqtt: bool) -> Option<u32> {
    let is_character = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    if !is_mqtt && value.iter().all(is_character) {
        return read_decimal(value);
    }
    read_number(value, u32::from_be_bytes)
}

fn take(
    properties: &mut MessageProperties,
    name: &[u8],
    value: &[u8],
    payload: &[u8],
    share: &impl Fn(&[u8]) -> Bytes,
) -> bool {
    // The escape does not count against the length of a name.
    let escaped = name.strip_prefix(ESCAPE.as_bytes());
    let Some(name) = text(escaped.unwrap_or(name)) else {
        return false;
    };
    if escaped.is_none() && name == CONTENT_TYPE {
        properties.content_type = text(value).map(str::to_owned);
        return properties.content_type.is_some();
    }
    if escaped.is_none() && name.starts_with(RESERVED_PREFIX) {
        return take_reserved(properties, name, value, payload, share);
    }

    let Some(value) = text(value) else {
        return false;
    };
    if properties.user.len() >= USER_PROPERTIES_MAX {
        return false;
    }

    properties.user.push((name.to_owned(), value.to_owned()));
    true
}

fn take_reserved(
    properties: &mut MessageProperties,
    name: &str,
    value: &[u8],
    payload: &[u8],
    share: &impl Fn(&[u8]) -> Bytes,
) -> bool {
    match name {
        PAYLOAD_FORMAT => {
            properties.payload_format = match value {
                [0 | b'0'] => Some(0),
                // A Kafka producer may claim UTF-8 wrongly, and subscribers rely on the claim.
                [1 | b'1'] if std::str::from_utf8(payload).is_ok() => Some(1),
                _ => None,
            };
            properties.payload_format.is_some()
        }
        RESPONSE_TOPIC => {
            properties.response_topic = text(value)
                .filter(|value| topic::is_legal_name(value))
                .map(str::to_owned);
            properties.response_topic.is_some()
        }
        CORRELATION_DATA if value.len() <= VALUE_BYTES_MAX => {
            properties.correlation_data = Some(share(value));
            true
        }
        // The broker's other headers are not for subscribers: the publisher, the QoS 2 identity and
        // the topic.
        _ => true,
    }
}

/// Returns `bytes` as a string if every client accepts that: UTF-8 without control characters, of
/// at most 65,535 bytes.
fn text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    (text.len() <= VALUE_BYTES_MAX && !topic::has_control_character(bytes)).then_some(text)
}
