//! Confluent's prefix, which names the schema of a Kafka record's value.
//!
//! ```text
//! 0x00 | id: u32, big-endian | only for Protobuf: count, index... (zigzag varints) | payload
//! ```
//!
//! The indexes lead from the root file through nested messages. A count of 0 is short for the
//! single index 0.

use crate::{Format, limits::DEPTH_MAX, wire};

/// Returns the schema id if the value begins like a prefix. A bare payload can begin so too.
pub fn framed_id(value: &[u8]) -> Option<u32> {
    let id = value.strip_prefix(&[0])?.first_chunk()?;
    Some(u32::from_be_bytes(*id))
}

/// Returns the size of a framed value's prefix, or `None` if the prefix is malformed.
pub fn prefix_len(format: Format, value: &[u8]) -> Option<usize> {
    strip(format, value, drop).map(|bare| value.len() - bare.len())
}

/// Returns the bare payload, and passes each message index to `on_index`.
pub(crate) fn strip(
    format: Format,
    value: &[u8],
    mut on_index: impl FnMut(usize),
) -> Option<&[u8]> {
    let mut rest = value.strip_prefix(&[0])?.get(size_of::<u32>()..)?;
    if format == Format::Protobuf {
        let mut next = || usize::try_from(wire::unzigzag(wire::varint(&mut rest).ok()?)).ok();
        let count = next().filter(|count| *count <= DEPTH_MAX)?;
        if count == 0 {
            on_index(0);
        }
        for _ in 0..count {
            on_index(next()?);
        }
    }
    Some(rest)
}

pub(crate) fn prefix(id: u32, indexes: &[usize]) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.extend(id.to_be_bytes());
    match indexes {
        [] => {}
        [0] => prefix.push(0),
        _ => {
            for number in [indexes.len()].iter().chain(indexes) {
                wire::put_varint(&mut prefix, wire::zigzag(*number as i64));
            }
        }
    }
    prefix
}
