//! Confluent's prefix, which names the schema of a Kafka record's value.
//!
//! ```text
//! 0x00 | id: u32, big-endian | only for Protobuf: count, index... (zigzag varints) | payload
//! ```
//!
//! The indexes lead from the root file through nested messages. A count of 0 is short for the
//! single index 0.
//!
//! KafkaJS writes no indexes, so the byte after the id may also be the tag of a field. A count of
//! up to 3 cannot be a tag, because no field has the number 0. Only the schema can tell a larger
//! count from a tag, and a value that can be read both ways is taken to have no prefix.

use crate::{
    Compiled, Format, Schema,
    limits::DEPTH_MAX,
    protobuf::{Descriptors, Message},
    wire::{self, Fields},
};

/// The size of a prefix without message indexes.
pub const ID_PREFIX_BYTES: usize = 5;

/// The smallest byte with which a Protobuf message can begin.
const TAG_MIN: u8 = 1 << 3;

/// Returns the schema id if the value begins like a prefix. A bare payload can begin so too.
pub fn framed_id(value: &[u8]) -> Option<u32> {
    let id = value.strip_prefix(&[0])?.first_chunk()?;
    Some(u32::from_be_bytes(*id))
}

/// Returns the size of a framed value's prefix, or `None` if the prefix is malformed.
pub fn prefix_len(format: Format, value: &[u8]) -> Option<usize> {
    strip(format, value, drop).map(|bare| value.len() - bare.len())
}

/// Returns the size of a framed value's prefix, if no schema is needed to find the prefix's end.
#[inline]
pub fn evident_prefix_len(format: Format, value: &[u8]) -> Option<usize> {
    framed_id(value)?;
    match (format, value.get(ID_PREFIX_BYTES)) {
        (Format::Protobuf, Some(0)) => Some(ID_PREFIX_BYTES + 1),
        (Format::Protobuf, Some(TAG_MIN..)) => None,
        (Format::Protobuf, Some(_)) => prefix_len(format, value),
        _ => Some(ID_PREFIX_BYTES),
    }
}

impl Schema {
    /// Returns the size of the prefix of a value that has this schema's id. The prefix may name any
    /// message. Returns `None` if the prefix's end is uncertain.
    pub fn prefix_len_with_own_id(&self, value: &[u8]) -> Option<usize> {
        let evident = evident_prefix_len(self.format(), value);
        let (None, Compiled::Protobuf(descriptors)) = (evident, &self.0) else {
            return evident;
        };
        match (
            named_message(descriptors, value),
            self.fits_behind_id(value),
        ) {
            (Some((_, bare)), false) => Some(value.len() - bare.len()),
            (None, true) => Some(ID_PREFIX_BYTES),
            (Some(_), true) | (None, false) => None,
        }
    }

    /// Returns the size of the prefix of a value that has another id, if the payload is one of this
    /// schema all the same. Bare Avro can begin like a prefix, so Avro always gives `None`.
    pub fn prefix_len_with_other_id(&self, value: &[u8]) -> Option<usize> {
        // Registries count from 1.
        framed_id(value).filter(|id| *id != 0)?;
        let descriptors = match &self.0 {
            Compiled::Avro(_) => return None,
            Compiled::Json(_) => return self.fits_behind_id(value).then_some(ID_PREFIX_BYTES),
            Compiled::Protobuf(descriptors) => descriptors,
        };
        let (message, bare) = named_message(descriptors, value)?;
        // Any message fits as a set of unknown fields.
        let mut fields = Fields::new(bare).flatten();
        let has_known_field = fields.any(|(number, _)| message.position(number).is_some());
        let is_own = std::ptr::eq(message, descriptors.root())
            && (bare.is_empty() || has_known_field)
            && self.check(bare).is_ok()
            && !self.fits_behind_id(value);
        is_own.then_some(value.len() - bare.len())
    }

    /// Whether all bytes behind a value's id are a valid payload.
    fn fits_behind_id(&self, value: &[u8]) -> bool {
        let rest = value.get(ID_PREFIX_BYTES..);
        rest.is_some_and(|rest| self.check(rest).is_ok())
    }
}

/// Returns the message that a value's indexes name, and the payload behind the indexes.
fn named_message<'a>(
    descriptors: &'a Descriptors,
    value: &'a [u8],
) -> Option<(&'a Message, &'a [u8])> {
    let mut indexes = Vec::new();
    let bare = strip(Format::Protobuf, value, |index| indexes.push(index))?;
    Some((descriptors.by_indexes(&indexes)?, bare))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Source, SourceFile};

    const FILE: &str = "syntax = 'proto3';
        message Command { int32 a = 1; int32 b = 2; int32 c = 3; }
        message A { message B { message C { message D { int32 d = 1; } } } }
        message E { message F { message G { message H { message I { bytes i = 1; } } } } }";

    fn compile(format: Format, text: &str, message: Option<&str>) -> Schema {
        let file = SourceFile {
            name: "file".to_owned(),
            text: text.to_owned(),
        };
        let source = Source {
            format,
            files: vec![file],
            message: message.map(str::to_owned),
        };
        Schema::compile(&source).unwrap()
    }

    /// Returns the sizes of the prefix if the id is the schema's, and if it is another.
    fn lengths(schema: &Schema, behind_id: &[u8]) -> (Option<usize>, Option<usize>) {
        let value = [b"\0\0\0\0\x07", behind_id].concat();
        (
            schema.prefix_len_with_own_id(&value),
            schema.prefix_len_with_other_id(&value),
        )
    }

    #[test]
    fn another_id_needs_the_topics_message_and_a_known_field() {
        let schema = compile(Format::Protobuf, FILE, None);
        assert_eq!(lengths(&schema, b"\0\x08\x07"), (Some(6), Some(6)));
        assert_eq!(lengths(&schema, b"\0"), (Some(6), Some(6)));
        assert_eq!(lengths(&schema, b"\x02\0\x08\x07"), (Some(7), Some(7)));
        assert_eq!(lengths(&schema, b"\0\x48\x01\x08\x07"), (Some(6), Some(6)));
        assert_eq!(lengths(&schema, b"\0\x48\x01"), (Some(6), None));
        assert_eq!(lengths(&schema, b"\0\x0a\x01x"), (Some(6), None));
        assert_eq!(lengths(&schema, b"\0\x08\x07\x10"), (Some(6), None));
        assert_eq!(lengths(&schema, b"\x02\x02\x08\x07"), (Some(7), None));
        assert_eq!(schema.prefix_len_with_other_id(&[0; 6]), None);
    }

    #[test]
    fn a_payload_is_never_taken_for_indexes() {
        let schema = compile(Format::Protobuf, FILE, None);
        for whole in [
            &b""[..],
            b"\x08\x07",
            b"\x08\x07\x10\x01\x18\x32",
            b"\x08\x02\x10\x02\x18\x32",
        ] {
            assert_eq!(lengths(&schema, whole), (Some(5), None), "{whole:?}");
        }
        assert_eq!(lengths(&schema, b"\x08\x02\x10\x02\x18"), (None, None));
    }

    #[test]
    fn the_schema_tells_a_deep_message_from_a_field() {
        let value = b"\x08\x02\0\0\0\x08\x07";
        let first = compile(Format::Protobuf, FILE, None);
        assert_eq!(lengths(&first, value), (Some(10), None));
        let deep = compile(Format::Protobuf, FILE, Some("A.B.C.D"));
        assert_eq!(lengths(&deep, value), (Some(10), Some(10)));
        // These indexes are also a field of four bytes.
        let deeper = compile(Format::Protobuf, FILE, Some("E.F.G.H.I"));
        assert_eq!(lengths(&deeper, b"\x0a\x04\0\0\0\0"), (None, None));
    }

    #[test]
    fn json_under_another_id_must_fit_and_avro_never_does() {
        let json = compile(Format::Json, r#"{"required": ["a"]}"#, None);
        assert_eq!(lengths(&json, br#"{"a":1}"#), (Some(5), Some(5)));
        assert_eq!(lengths(&json, b"{}"), (Some(5), None));
        assert_eq!(lengths(&json, b""), (Some(5), None));
        let avro = compile(Format::Avro, r#""int""#, None);
        assert_eq!(lengths(&avro, b"\x08"), (Some(5), None));
    }
}
