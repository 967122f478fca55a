//! Decodes a JSON, CBOR or MessagePack payload into a JSON value. The module does no I/O.
//!
//! Types that JSON lacks are converted: bytes to base64 text, map keys to text, and non-finite
//! numbers to null. A declared length is never trusted for an allocation, and the size of the
//! payload bounds the work. A one-byte item can take hundreds of bytes in memory, so the binary
//! encodings also limit the number of items.

mod cbor;
mod msgpack;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_admin_types::operator::Encoding;
use serde_json::{Map, Value};

/// The maximum size of a payload that is decoded.
pub(super) const BYTES_MAX: usize = 256 << 10;
/// The maximum nesting in CBOR and MessagePack. The JSON parser has a separate limit of 128.
const DEPTH_MAX: usize = 32;
/// The maximum number of items in CBOR and MessagePack. Each key, value and container counts as
/// one.
const ITEMS_MAX: usize = 32_768;

struct PayloadReader<'a> {
    /// The bytes of the CBOR or MessagePack payload that are not decoded yet.
    rest: &'a [u8],
    items_left: usize,
}

/// Decodes a payload, and returns the actual encoding and the value. Returns `None` if the payload
/// is invalid or exceeds a limit.
pub(super) fn decode(bytes: &[u8], encoding: Encoding) -> Option<(Encoding, Value)> {
    if bytes.len() > BYTES_MAX {
        return None;
    }

    let whole = |item: fn(&mut PayloadReader<'_>, usize) -> Option<Value>| {
        let mut input = PayloadReader {
            rest: bytes,
            items_left: ITEMS_MAX,
        };
        let value = item(&mut input, DEPTH_MAX)?;
        if !input.rest.is_empty() {
            return None;
        }
        Some(value)
    };

    let value = match encoding {
        Encoding::Auto => return detect(bytes),
        Encoding::Json => serde_json::from_slice(bytes).ok(),
        Encoding::Cbor => whole(cbor::item),
        Encoding::Msgpack => whole(msgpack::item),
        _ => None,
    };
    Some((encoding, value?))
}

/// Decodes a payload that fits exactly one encoding.
fn detect(bytes: &[u8]) -> Option<(Encoding, Value)> {
    let mut readings = readings(bytes);
    let first = readings.next()?;
    readings.next().is_none().then_some(first)
}

/// Whether a payload fits two encodings. For example, the CBOR array `[100, "a"]` is also the
/// MessagePack map `{24: 100, 97: 97}`.
pub(super) fn is_ambiguous(bytes: &[u8]) -> bool {
    readings(bytes).nth(1).is_some()
}

/// Decodes a payload in each encoding that it fits. Almost any short byte sequence is a valid binary
/// scalar, so only binary maps and arrays are recognised.
fn readings(bytes: &[u8]) -> impl Iterator<Item = (Encoding, Value)> {
    let candidates: &[Encoding] = match bytes {
        [0x80..=0x9f, ..] => &[Encoding::Msgpack, Encoding::Cbor],
        [0xa0..=0xbf, ..] | [0xd9, 0xd9, 0xf7, ..] => &[Encoding::Cbor],
        [0xdc..=0xdf, ..] => &[Encoding::Msgpack],
        _ => &[Encoding::Json],
    };
    candidates.iter().filter_map(move |one| decode(bytes, *one))
}

/// Returns the value at a path such as `cells.0.volts`. The path `.` is the whole value.
pub(super) fn field<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    if path == "." {
        return Some(value);
    }
    let child = |name: &str| match value {
        Value::Array(items) => items.get(name.parse::<usize>().ok()?),
        _ => value.get(name),
    };
    // A key may itself contain dots, as the full name of an Avro type does.
    child(path).or_else(|| {
        let mut dots = path.match_indices('.');
        dots.find_map(|(dot, _)| field(child(&path[..dot])?, &path[dot + 1..]))
    })
}

/// Formats a string without quotes, and any other value as JSON.
pub(super) fn text(value: &Value) -> Cow<'_, str> {
    match value {
        Value::String(text) => Cow::Borrowed(text),
        other => Cow::Owned(other.to_string()),
    }
}

/// Returns the value as a number. A number inside a string is accepted, because many devices send
/// that form.
pub(super) fn number(value: &Value) -> Option<serde_json::Number> {
    match value {
        Value::Number(number) => Some(number.clone()),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}

/// Adds an entry to a map, with the key as text. A repeated key is rejected, because it would hide
/// a value. So is a map or an array as a key, whose text would be escaped again at each level and
/// double in size.
fn insert(map: &mut Map<String, Value>, key: &Value, value: Value) -> Option<()> {
    if key.is_object() || key.is_array() {
        return None;
    }

    let hidden = map.insert(text(key).into_owned(), value);
    hidden.is_none().then_some(())
}

fn binary(bytes: &[u8]) -> Value {
    STANDARD.encode(bytes).into()
}

fn string(bytes: &[u8]) -> Option<Value> {
    std::str::from_utf8(bytes).ok().map(Value::from)
}

/// Widens an `f32` through the shortest decimal form, so that 21.3 does not become
/// 21.299999237060547.
fn single(number: f32) -> Value {
    let widened = number.to_string().parse::<f64>();
    widened.map_or(Value::Null, Value::from)
}

// === impl PayloadReader ===

impl<'a> PayloadReader<'a> {
    /// Counts one decoded CBOR or MessagePack item against the payload's limit. Returns `None` if
    /// the limit is exceeded.
    fn count_item(&mut self) -> Option<()> {
        self.items_left = self.items_left.checked_sub(1)?;
        Some(())
    }

    fn take(&mut self, length: u64) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(usize::try_from(length).ok()?)?;
        self.rest = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N as u64)?.try_into().ok()
    }

    /// Reads a big-endian number of up to eight bytes.
    fn unsigned(&mut self, length: u64) -> Option<u64> {
        let number = self
            .take(length)?
            .iter()
            .fold(0, |number, byte| (number << 8) | u64::from(*byte));
        Some(number)
    }

    /// Reads bytes that follow a length prefix of `width` bytes.
    fn prefixed(&mut self, width: u64) -> Option<&'a [u8]> {
        let length = self.unsigned(width)?;
        self.take(length)
    }
}
