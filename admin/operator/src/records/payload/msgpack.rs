//! Decodes MessagePack. An extension becomes an object with the fields `type` and `base64`.

use serde_json::{Map, Value, json};

use super::{PayloadReader, binary, insert, single, string};

fn array(input: &mut PayloadReader<'_>, count: u64, depth: usize) -> Option<Value> {
    let depth = depth.checked_sub(1)?;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(item(input, depth)?);
    }
    Some(Value::Array(items))
}

fn object(input: &mut PayloadReader<'_>, count: u64, depth: usize) -> Option<Value> {
    let depth = depth.checked_sub(1)?;
    let mut map = Map::new();
    for _ in 0..count {
        insert(&mut map, &item(input, depth)?, item(input, depth)?)?;
    }
    Some(Value::Object(map))
}

fn extension(input: &mut PayloadReader<'_>, length: u64) -> Option<Value> {
    let kind = i8::from_be_bytes(input.array()?);
    let bytes = binary(input.take(length)?);
    Some(json!({ "type": kind, "base64": bytes }))
}

/// Decodes one item with at most `depth` levels of nesting.
pub(super) fn item(input: &mut PayloadReader<'_>, depth: usize) -> Option<Value> {
    input.count_item()?;
    let [first] = input.array()?;
    // The markers of one kind are consecutive, and each has twice the width of the previous marker.
    let width = |narrowest: u8| 1_u64 << (first - narrowest);
    Some(match first {
        0x00..=0x7f | 0xe0..=0xff => Value::from(first.cast_signed()),
        0x80..=0x8f => object(input, u64::from(first & 0x0f), depth)?,
        0x90..=0x9f => array(input, u64::from(first & 0x0f), depth)?,
        0xa0..=0xbf => string(input.take(u64::from(first & 0x1f))?)?,
        0xc0 => Value::Null,
        0xc1 => return None,
        0xc2 | 0xc3 => Value::Bool(first == 0xc3),
        0xc4..=0xc6 => binary(input.prefixed(width(0xc4))?),
        0xc7..=0xc9 => {
            let length = input.unsigned(width(0xc7))?;
            extension(input, length)?
        }
        0xca => single(f32::from_be_bytes(input.array()?)),
        0xcb => Value::from(f64::from_be_bytes(input.array()?)),
        0xcc..=0xcf => Value::from(input.unsigned(width(0xcc))?),
        0xd0 => Value::from(i8::from_be_bytes(input.array()?)),
        0xd1 => Value::from(i16::from_be_bytes(input.array()?)),
        0xd2 => Value::from(i32::from_be_bytes(input.array()?)),
        0xd3 => Value::from(i64::from_be_bytes(input.array()?)),
        0xd4..=0xd8 => extension(input, width(0xd4))?,
        0xd9..=0xdb => string(input.prefixed(width(0xd9))?)?,
        0xdc | 0xdd => {
            let count = input.unsigned(2 * width(0xdc))?;
            array(input, count, depth)?
        }
        0xde | 0xdf => {
            let count = input.unsigned(2 * width(0xde))?;
            object(input, count, depth)?
        }
    })
}
