//! Shows Protobuf without a schema, by field numbers.
//!
//! The wire format does not name types, so this module guesses. A varint is a signed integer. A
//! fixed value is a floating-point number if its magnitude is plausible. Bytes are text if they are
//! printable, else a message if they parse as one, else base64.

use std::ops::Range;

use serde_json::{Map, Value};

use crate::{
    PayloadError,
    limits::{Budget, OBJECT_BYTES, VALUE_BYTES, descend},
    scalar,
    wire::{Fields, Wire},
};

const PLAUSIBLE_MAGNITUDES: Range<f64> = 1e-12..1e16;

/// Decodes a payload by field numbers. Returns `None` if the payload is empty, is printable text,
/// or is not Protobuf.
pub fn decode_by_numbers(payload: &[u8]) -> Option<Value> {
    let mut memory = Budget::memory();
    memory.spend(payload.len()).ok()?;
    if printable(payload).is_some() || !is_message(payload) {
        return None;
    }
    message(payload, &mut memory, 0).ok()
}

fn printable(bytes: &[u8]) -> Option<&str> {
    let is_binary = |character: char| character.is_control() && !character.is_ascii_whitespace();
    std::str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

fn is_message(bytes: &[u8]) -> bool {
    Fields::new(bytes).all(|field| field.is_ok())
}

fn message(bytes: &[u8], memory: &mut Budget, depth: usize) -> Result<Value, PayloadError> {
    let depth = descend(depth)?;
    memory.spend(OBJECT_BYTES)?;
    let mut object = Map::new();
    for field in Fields::new(bytes) {
        let (number, wire) = field?;
        add(&mut object, number, wire, memory, depth)?;
    }
    Ok(object.into())
}

/// Adds a field to `object` under its number. A field that occurs again becomes an array.
pub(super) fn add(
    object: &mut Map<String, Value>,
    number: u32,
    wire: Wire<'_>,
    memory: &mut Budget,
    depth: usize,
) -> Result<(), PayloadError> {
    memory.spend(VALUE_BYTES)?;
    let is_plausible = |float: f64| PLAUSIBLE_MAGNITUDES.contains(&float.abs());
    let value = match wire {
        Wire::Fixed64(bits) if is_plausible(f64::from_bits(bits)) => f64::from_bits(bits).into(),
        Wire::Fixed32(bits) if is_plausible(f32::from_bits(bits).into()) => {
            scalar::from_float(f32::from_bits(bits))
        }
        Wire::Varint(bits) | Wire::Fixed64(bits) => (bits as i64).into(),
        Wire::Fixed32(bits) => (bits as i32).into(),
        Wire::Bytes(bytes) => match printable(bytes) {
            Some(text) => text.into(),
            None if is_message(bytes) => message(bytes, memory, depth)?,
            None => scalar::from_bytes(bytes),
        },
    };
    match object.entry(number.to_string()).or_insert(Value::Null) {
        absent @ Value::Null => *absent = value,
        Value::Array(values) => values.push(value),
        first => *first = vec![first.take(), value].into(),
    }
    Ok(())
}
