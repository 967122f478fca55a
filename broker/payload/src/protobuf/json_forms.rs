//! The forms that Protobuf's own JSON gives to names, to bytes and to Google's well-known types.

use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use chrono::DateTime;
use serde_json::{Map, Value};

use super::{Field, Message};
use crate::{
    PayloadError,
    limits::descend,
    scalar,
    wire::{self, Wire},
};

/// The first and the last second of the years 1 to 9999.
const TIMESTAMP_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
/// The seconds of 10,000 years.
const DURATION_SECONDS_MAX: i64 = 315_576_000_000;
/// The magnitude below which a double has not rounded the integer that was written.
const EXACT_INTEGER_MAX: f64 = 9e15;

/// Whether `key` is the field's `json_name`, or without that option its name in lowerCamelCase.
pub(super) fn is_json_name(field: &Field, key: &str) -> bool {
    if let Some(name) = &field.json_name {
        return **name == *key;
    }
    let mut words = field.name.split('_');
    let first = words.next().unwrap_or_default();
    let capitalized = words.flat_map(|word| {
        let initial = word
            .chars()
            .take(1)
            .map(|letter| letter.to_ascii_uppercase());
        initial.chain(word.chars().skip(1))
    });
    first.chars().chain(capitalized).eq(key.chars())
}

/// Reads base64 in the standard or the URL-safe alphabet, with or without padding.
pub(super) fn bytes(json: &Value) -> Result<Vec<u8>, PayloadError> {
    scalar::bytes(json).or_else(|error| {
        let text = json.as_str().map(|text| text.trim_end_matches('='));
        let standard = text.map(|text| text.replace('-', "+").replace('_', "/"));
        let bytes = standard.and_then(|text| STANDARD_NO_PAD.decode(text).ok());
        bytes.ok_or(error)
    })
}

/// Converts a number such as `5.0` or `1e3` to an integer.
pub(super) fn whole_number(json: &Value) -> Option<Value> {
    let number = json.as_f64()?;
    (number.fract() == 0.0 && number.abs() < EXACT_INTEGER_MAX).then(|| (number as i64).into())
}

/// Whether Google's message `name` wraps one scalar, as `BoolValue` does.
pub(super) fn is_wrapper(name: &str) -> bool {
    matches!(
        name.strip_suffix("Value"),
        Some(
            "Double"
                | "Float"
                | "Int64"
                | "UInt64"
                | "Int32"
                | "UInt32"
                | "Bool"
                | "String"
                | "Bytes"
        )
    )
}

/// Whether the JSON of Google's message `name` is something else than an object of its fields.
pub(super) fn has_own_form(name: &str) -> bool {
    is_wrapper(name)
        || matches!(
            name,
            "Any" | "Timestamp" | "Duration" | "FieldMask" | "Struct" | "Value" | "ListValue"
        )
}

/// Whether `json` looks like a `Struct`, `Value` or `ListValue` as the decoder shows it. In
/// Protobuf's own JSON, the same object would be data that happens to have a key such as `fields`.
pub(super) fn is_shown_struct(message: &Message, json: &Value) -> bool {
    let only = json.as_object().filter(|object| object.len() == 1);
    let Some((key, inner)) = only.and_then(|object| object.iter().next()) else {
        return false;
    };
    let is_field = message.fields.iter().any(|field| field.name == *key);
    let has_only_objects = |members: &Map<String, Value>| members.values().all(Value::is_object);
    match message.google_name() {
        Some("Struct") => is_field && inner.as_object().is_some_and(has_only_objects),
        Some("Value" | "ListValue") => is_field,
        _ => false,
    }
}

/// Converts a decoded `Struct`, `Value` or `ListValue` to the JSON that it stands for. Any other
/// message stays an object of its fields.
pub(super) fn natural(message: &Message, mut object: Map<String, Value>) -> Value {
    let is_dynamic = matches!(
        message.google_name(),
        Some("Struct" | "Value" | "ListValue")
    );
    if !is_dynamic {
        return object.into();
    }
    object.remove("null_value");
    message
        .fields
        .iter()
        .find_map(|field| object.remove(&field.name))
        .unwrap_or(Value::Null)
}

/// Encodes Google's message `name` from a text or from free JSON. Returns `None` if the message
/// has no such form, or if `json` is not in that form.
pub(super) fn encode(
    name: &str,
    json: &Value,
    depth: usize,
) -> Result<Option<Vec<u8>>, PayloadError> {
    let expected = |example: &str| PayloadError::new(format!("expected a text such as {example}"));
    Ok(Some(match (name, json) {
        ("Timestamp", Value::String(text)) => {
            timestamp(text).ok_or_else(|| expected("2027-01-02T03:04:05Z"))?
        }
        ("Duration", Value::String(text)) => duration(text).ok_or_else(|| expected("1.5s"))?,
        ("FieldMask", Value::String(text)) => {
            field_mask(text).ok_or_else(|| expected("fanSpeed,pump.mode"))?
        }
        ("Struct", _) => structure(scalar::object(json)?, depth)?,
        ("ListValue", _) => list(scalar::array(json)?, depth)?,
        ("Value", _) => value(json, depth)?,
        _ => return Ok(None),
    }))
}

fn seconds_and_nanos(seconds: i64, nanos: i64) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, part) in [(1, seconds), (2, nanos)] {
        if part != 0 {
            wire::put(&mut out, number, Wire::Varint(part as u64));
        }
    }
    out
}

fn timestamp(text: &str) -> Option<Vec<u8>> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    let nanos = time.timestamp_subsec_nanos();
    // A Timestamp has no leap seconds.
    let is_valid = TIMESTAMP_SECONDS.contains(&time.timestamp()) && nanos < 1_000_000_000;
    is_valid.then(|| seconds_and_nanos(time.timestamp(), nanos.into()))
}

fn duration(text: &str) -> Option<Vec<u8>> {
    let text = text.strip_suffix('s')?;
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut digits = seconds.bytes().chain(fraction.bytes());
    if fraction.len() > 9 || !digits.all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let seconds: i64 = seconds.parse().ok()?;
    let nanos: i64 = format!("{fraction:0<9}").parse().ok()?;
    (seconds <= DURATION_SECONDS_MAX).then(|| seconds_and_nanos(sign * seconds, sign * nanos))
}

fn field_mask(text: &str) -> Option<Vec<u8>> {
    let mut paths = String::new();
    for letter in text.chars() {
        match letter {
            'A'..='Z' => paths.extend(['_', letter.to_ascii_lowercase()]),
            'a'..='z' | '0'..='9' | '.' | ',' => paths.push(letter),
            _ => return None,
        }
    }
    let mut out = Vec::new();
    for path in paths.split_terminator(',') {
        wire::put(&mut out, 1, Wire::Bytes(path.as_bytes()));
    }
    Some(out)
}

fn structure(members: &Map<String, Value>, depth: usize) -> Result<Vec<u8>, PayloadError> {
    let mut out = Vec::new();
    for (key, member) in members {
        let mut entry = Vec::new();
        wire::put(&mut entry, 1, Wire::Bytes(key.as_bytes()));
        wire::put(&mut entry, 2, Wire::Bytes(&value(member, depth)?));
        wire::put(&mut out, 1, Wire::Bytes(&entry));
    }
    Ok(out)
}

fn list(items: &[Value], depth: usize) -> Result<Vec<u8>, PayloadError> {
    let mut out = Vec::new();
    for item in items {
        wire::put(&mut out, 1, Wire::Bytes(&value(item, depth)?));
    }
    Ok(out)
}

fn value(json: &Value, depth: usize) -> Result<Vec<u8>, PayloadError> {
    let depth = descend(depth)?;
    let mut out = Vec::new();
    let mut put = |number, kind: Wire<'_>| wire::put(&mut out, number, kind);
    match json {
        Value::Null => put(1, Wire::Varint(0)),
        Value::Number(_) => put(2, Wire::Fixed64(scalar::double(json)?.to_bits())),
        Value::String(text) => put(3, Wire::Bytes(text.as_bytes())),
        Value::Bool(is_true) => put(4, Wire::Varint((*is_true).into())),
        Value::Object(members) => put(5, Wire::Bytes(&structure(members, depth)?)),
        Value::Array(items) => put(6, Wire::Bytes(&list(items, depth)?)),
    }
    Ok(out)
}
