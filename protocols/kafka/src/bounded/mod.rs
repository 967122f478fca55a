//! The gate before the message codec. Every array, string, byte field and tagged field of a request
//! is checked against the bytes that are really there, before the codec may allocate memory.
//!
//! The codec (`kafka-protocol`) reserves memory by the counts that a request claims. Five bytes
//! could make the codec ask for hundreds of gigabytes, which ends the process. A walker traverses
//! the request by the table in [`schema`], allocates nothing, and adds up the size of the decoded
//! form. Only a request that passes goes on to the codec. Produce has its own decoder, but passes
//! the same gate, so that there is one rule.

pub(crate) mod responses;
pub(crate) mod schema;
mod share_groups;

use schema::{Scalar, Struct, Type};

use crate::{
    api::Api,
    wire::{DecodeError, Reader},
};

/// The most that a decoded request may take, as a multiple of the encoded size.
const COST_FACTOR_MAX: usize = 32;
/// The decoded size that is allowed for any request, because small requests of short strings are
/// legitimate.
const COST_BYTES_FLOOR: usize = 1 << 20;
/// The decoded size that no request may exceed.
const COST_BYTES_MAX: usize = 64 << 20;

/// The size of a decoded struct without its fields, which is the map of unknown tagged fields.
const STRUCT_BYTES: usize = 24;
/// The largest inline size of a decoded field, which is that of a string, byte field or vector.
const FIELD_BYTES: usize = 32;
/// The size of an unknown tagged field in its map.
const TAG_BYTES: usize = 64;

/// The byte before a nullable struct.
const NULL_STRUCT: u8 = 0xff;
const PRESENT_STRUCT: u8 = 1;

/// Walks one request.
struct Walker<'a> {
    reader: Reader<'a>,
    version: i16,
    flexible: bool,
    cost: usize,
    cost_max: usize,
}

/// Checks the body of a request of `api`. Returns an upper estimate of the bytes that the decoded
/// form takes in addition to the body.
pub(crate) fn check(api: &Api, version: i16, body: &[u8]) -> Result<usize, DecodeError> {
    check_message(api.schema, version, version >= api.flexible_from, body)
}

/// As [`check`], for any message: the responses of another cluster pass the same gate.
pub(crate) fn check_message(
    schema: &Struct,
    version: i16,
    flexible: bool,
    body: &[u8],
) -> Result<usize, DecodeError> {
    let mut walker = Walker {
        reader: Reader::new(body),
        version,
        flexible,
        cost: 0,
        cost_max: body
            .len()
            .saturating_mul(COST_FACTOR_MAX)
            .clamp(COST_BYTES_FLOOR, COST_BYTES_MAX),
    };
    walker.structure(schema)?;
    // Bytes after the last field are ignored, as in Kafka.
    Ok(walker.cost)
}

// === impl Walker ===

impl Walker<'_> {
    fn structure(&mut self, schema: &Struct) -> Result<(), DecodeError> {
        for field in schema.fields {
            if (field.min..=field.max).contains(&self.version) {
                self.field(field.kind)?;
            }
        }
        if self.flexible {
            self.tags(schema)?;
        }
        Ok(())
    }

    fn field(&mut self, kind: Type) -> Result<(), DecodeError> {
        match kind {
            Type::One(scalar) => self.scalar(scalar),
            Type::Nested(schema) => self.structure(schema),
            Type::Nullable(schema) => match self.reader.take(1)? {
                [NULL_STRUCT] => Ok(()),
                [PRESENT_STRUCT] => self.structure(schema),
                // The codec and Kafka disagree on the other values.
                _ => Err(DecodeError::Codec(
                    "invalid marker of a nullable struct".to_owned(),
                )),
            },
            Type::Many(scalar) => {
                let Some(count) = self.reader.count(self.flexible)? else {
                    return Ok(());
                };
                self.charge(count, scalar_bytes(scalar))?;
                match fixed_bytes(scalar) {
                    Some(size) => self.skip(count, size),
                    None => (0..count).try_for_each(|_| self.scalar(scalar)),
                }
            }
            Type::Structs(schema) => {
                let Some(count) = self.reader.count(self.flexible)? else {
                    return Ok(());
                };
                self.charge(count, STRUCT_BYTES + FIELD_BYTES * schema.fields.len())?;
                (0..count).try_for_each(|_| self.structure(schema))
            }
        }
    }

    fn scalar(&mut self, scalar: Scalar) -> Result<(), DecodeError> {
        let length = match scalar {
            Scalar::Str => self.reader.string_length(self.flexible)?,
            Scalar::Bytes => self.reader.long_length(self.flexible)?,
            _ => fixed_bytes(scalar),
        };
        self.skip(1, length.unwrap_or(0))
    }

    fn tags(&mut self, schema: &Struct) -> Result<(), DecodeError> {
        let count = self.reader.varint()? as usize;
        let remaining = self.reader.remaining();
        if count > remaining {
            return Err(DecodeError::Count { count, remaining });
        }
        self.charge(count, TAG_BYTES)?;

        for _ in 0..count {
            let tag = self.reader.varint()?;
            let size = self.reader.varint()? as usize;
            let Some(known) = schema.tags.iter().find(|known| known.tag == tag) else {
                self.skip(1, size)?;
                continue;
            };

            // The codec reads a known tag by type and ignores the declared size, so both must
            // agree.
            let start = self.reader.position();
            if self.version < known.min || size > self.reader.remaining() {
                return Err(DecodeError::Tag(tag));
            }
            self.field(known.kind)?;
            if self.reader.position() - start != size {
                return Err(DecodeError::Tag(tag));
            }
        }
        Ok(())
    }

    fn skip(&mut self, count: usize, size: usize) -> Result<(), DecodeError> {
        let bytes = count.checked_mul(size).ok_or(DecodeError::Truncated)?;
        self.reader.take(bytes).map(|_| ())
    }

    fn charge(&mut self, count: usize, size: usize) -> Result<(), DecodeError> {
        self.cost = self.cost.saturating_add(count.saturating_mul(size));
        if self.cost > self.cost_max {
            return Err(DecodeError::Cost {
                cost: self.cost,
                cost_max: self.cost_max,
            });
        }
        Ok(())
    }
}

/// The encoded size of a fixed-size type, or `None` for a variable-size type.
const fn fixed_bytes(scalar: Scalar) -> Option<usize> {
    match scalar {
        Scalar::Bool | Scalar::I8 => Some(1),
        Scalar::I16 => Some(2),
        Scalar::I32 => Some(4),
        Scalar::I64 => Some(8),
        Scalar::Uuid => Some(16),
        Scalar::Str | Scalar::Bytes => None,
    }
}

/// The decoded size of an array element.
const fn scalar_bytes(scalar: Scalar) -> usize {
    match fixed_bytes(scalar) {
        Some(size) => size,
        None => FIELD_BYTES,
    }
}

#[cfg(test)]
mod tests;
