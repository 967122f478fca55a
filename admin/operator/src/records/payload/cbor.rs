//! Decodes CBOR (RFC 8949). A tag is dropped, and the tagged content is kept.

use serde_json::{Map, Value};

use super::{PayloadReader, binary, insert, single, string};

/// The byte that ends an item of indefinite length.
const BREAK: u8 = 0xff;

/// Reads an item's head: the major type, the additional information, and the argument, which is
/// `None` for an indefinite length.
fn head(input: &mut PayloadReader<'_>) -> Option<(u8, u8, Option<u64>)> {
    let [first] = input.array()?;
    let info = first & 0x1f;
    let argument = match info {
        0..=23 => Some(u64::from(info)),
        24..=27 => Some(input.unsigned(1 << (info - 24))?),
        31 => None,
        _ => return None,
    };
    Some((first >> 5, info, argument))
}

/// Whether a container has another element. `left` counts the remaining elements, and is `None` for
/// an indefinite length.
fn has_next(input: &mut PayloadReader<'_>, left: &mut Option<u64>) -> bool {
    match left {
        Some(0) => false,
        Some(count) => {
            *count -= 1;
            true
        }
        None => match input.rest.strip_prefix(&[BREAK]) {
            Some(rest) => {
                input.rest = rest;
                false
            }
            None => true,
        },
    }
}

/// Reads the content of a byte string or a text string, which may be chunked.
fn content(input: &mut PayloadReader<'_>, major: u8, length: Option<u64>) -> Option<Vec<u8>> {
    if let Some(length) = length {
        return input.take(length).map(<[u8]>::to_vec);
    }
    let mut bytes = Vec::new();
    while has_next(input, &mut None) {
        let (_, _, length) = head(input).filter(|(kind, ..)| *kind == major)?;
        bytes.extend_from_slice(input.take(length?)?);
    }
    Some(bytes)
}

fn half(bits: u16) -> Value {
    let exponent = i32::from((bits >> 10) & 0x1f);
    let fraction = f64::from(bits & 0x3ff);
    let size = match exponent {
        0 => fraction * 2_f64.powi(-24),
        31 => return Value::Null,
        _ => (fraction + 1024.0) * 2_f64.powi(exponent - 25),
    };
    Value::from(if bits >> 15 == 0 { size } else { -size })
}

/// Decodes one item with at most `depth` levels of nesting.
pub(super) fn item(input: &mut PayloadReader<'_>, depth: usize) -> Option<Value> {
    input.count_item()?;
    let (major, info, mut argument) = head(input)?;
    Some(match (major, info) {
        (0, _) => Value::from(argument?),
        (1, _) => match i64::try_from(argument?) {
            Ok(number) => Value::from(-1 - number),
            Err(_) => Value::from(-1.0 - argument? as f64),
        },
        (2, _) => binary(&content(input, major, argument)?),
        (3, _) => string(&content(input, major, argument)?)?,
        (4, _) => {
            let depth = depth.checked_sub(1)?;
            let mut items = Vec::new();
            while has_next(input, &mut argument) {
                items.push(item(input, depth)?);
            }
            Value::Array(items)
        }
        (5, _) => {
            let depth = depth.checked_sub(1)?;
            let mut map = Map::new();
            while has_next(input, &mut argument) {
                insert(&mut map, &item(input, depth)?, item(input, depth)?)?;
            }
            Value::Object(map)
        }
        (6, 0..=27) => item(input, depth.checked_sub(1)?)?,
        (7, 20 | 21) => Value::Bool(info == 21),
        (7, 22 | 23) => Value::Null,
        (7, 25) => half(u16::try_from(argument?).ok()?),
        (7, 26) => single(f32::from_bits(u32::try_from(argument?).ok()?)),
        (7, 27) => Value::from(f64::from_bits(argument?)),
        _ => return None,
    })
}
