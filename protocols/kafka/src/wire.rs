//! Kafka's primitive encodings, read with bounds and written into a growing buffer.
//!
//! Nothing here allocates memory for a length that exceeds the actual bytes.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use mainstem_record::{
    fields::{read_array, read_slice},
    varint::{VarintError, read_uvarint},
};

/// The reason why the bytes of a request violate the protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A field reaches past the end.
    #[error("request is truncated: a field extends past its end")]
    Truncated,
    /// A varint is longer than five bytes or than 32 bits.
    #[error("varint is too long")]
    Varint,
    /// A length or count is below -1, or a string's length does not fit an INT16.
    #[error("invalid length {0}")]
    Length(i32),
    /// An array claims more elements than there are bytes left.
    #[error("array of {count} elements does not fit in the remaining {remaining} bytes")]
    Count {
        /// The claimed number of elements.
        count: usize,
        /// The remaining bytes.
        remaining: usize,
    },
    /// The decoded request would take too much memory for its size.
    #[error("decoded request would use {cost} bytes of memory, exceeding the limit of {cost_max}")]
    Cost {
        /// The estimate, in bytes.
        cost: usize,
        /// The limit, in bytes.
        cost_max: usize,
    },
    /// A tagged field's size does not match its type, or the tag is unknown in this version.
    #[error("tagged field {0} is malformed")]
    Tag(u32),
    /// A string is not UTF-8.
    #[error("string is not valid UTF-8")]
    Utf8,
    /// A non-nullable field is null.
    #[error("non-nullable field is null")]
    Null,
    /// The message codec rejected a request that passed the gate.
    #[error("malformed request: {0}")]
    Codec(String),
    /// This API or version is not served.
    #[error("unsupported API key {key} version {version}{}", crate::api::version_hint(*key, *version))]
    Unsupported { key: i16, version: i16 },
}

/// A cursor over the bytes of a request.
#[derive(Debug, Clone)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    total: usize,
}

/// Appends an unsigned varint.
pub(crate) fn put_varint(out: &mut BytesMut, mut value: u32) {
    while value >= 0x80 {
        out.put_u8((value as u8 & 0x7f) | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

// === impl Reader ===

impl<'a> Reader<'a> {
    /// A cursor at the start of `bytes`.
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            total: bytes.len(),
        }
    }

    /// The number of bytes that were read.
    pub(crate) fn position(&self) -> usize {
        self.total - self.rest.len()
    }

    /// The number of bytes that are left.
    pub(crate) fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads the next `count` bytes.
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], DecodeError> {
        read_slice(&mut self.rest, count).ok_or(DecodeError::Truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        read_array(&mut self.rest).ok_or(DecodeError::Truncated)
    }

    /// An INT16.
    pub(crate) fn i16(&mut self) -> Result<i16, DecodeError> {
        Ok(i16::from_be_bytes(self.array()?))
    }

    /// An INT32.
    pub(crate) fn i32(&mut self) -> Result<i32, DecodeError> {
        Ok(i32::from_be_bytes(self.array()?))
    }

    /// An unsigned varint of at most 32 bits.
    pub(crate) fn varint(&mut self) -> Result<u32, DecodeError> {
        read_uvarint(&mut self.rest).map_err(|error| match error {
            VarintError::Truncated => DecodeError::Truncated,
            VarintError::TooLong => DecodeError::Varint,
        })
    }

    /// The length of a STRING (`compact`: COMPACT_STRING); `None` is null.
    pub(crate) fn string_length(&mut self, compact: bool) -> Result<Option<usize>, DecodeError> {
        if compact {
            // Kafka applies the INT16 limit too, although a varint could encode more.
            return match self.compact_length()? {
                Some(length) if i16::try_from(length).is_err() => Err(DecodeError::Length(
                    i32::try_from(length).unwrap_or(i32::MAX),
                )),
                length => Ok(length),
            };
        }
        let length = self.i16()?;
        signed_length(i32::from(length))
    }

    /// The length of BYTES or of an array (`compact`: their compact forms); `None` is null.
    pub(crate) fn long_length(&mut self, compact: bool) -> Result<Option<usize>, DecodeError> {
        if compact {
            return self.compact_length();
        }
        let length = self.i32()?;
        signed_length(length)
    }

    fn compact_length(&mut self) -> Result<Option<usize>, DecodeError> {
        Ok((self.varint()? as usize).checked_sub(1))
    }

    /// Reads the count of an array, which may not exceed the remaining bytes. `None` is null.
    pub(crate) fn count(&mut self, compact: bool) -> Result<Option<usize>, DecodeError> {
        let Some(count) = self.long_length(compact)? else {
            return Ok(None);
        };
        let remaining = self.remaining();
        if count > remaining {
            return Err(DecodeError::Count { count, remaining });
        }
        Ok(Some(count))
    }

    /// Skips the next `length` bytes, and returns their range.
    pub(crate) fn range(&mut self, length: usize) -> Result<Range<usize>, DecodeError> {
        let start = self.position();
        self.take(length)?;
        Ok(start..self.position())
    }

    /// Skips all tagged fields of a struct.
    pub(crate) fn skip_tags(&mut self) -> Result<(), DecodeError> {
        let count = self.varint()? as usize;
        let remaining = self.remaining();
        if count > remaining {
            return Err(DecodeError::Count { count, remaining });
        }
        for _ in 0..count {
            self.varint()?;
            let size = self.varint()? as usize;
            self.take(size)?;
        }
        Ok(())
    }
}

fn signed_length(length: i32) -> Result<Option<usize>, DecodeError> {
    match length {
        -1 => Ok(None),
        length => usize::try_from(length)
            .map(Some)
            .map_err(|_| DecodeError::Length(length)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_come_back_as_written() {
        for value in [0, 1, 127, 128, 300, 16_383, 16_384, u32::MAX] {
            let mut out = BytesMut::new();
            put_varint(&mut out, value);
            assert_eq!(Reader::new(&out).varint(), Ok(value));
        }
    }

    #[test]
    fn overlong_and_oversized_varints_are_refused() {
        assert_eq!(Reader::new(&[0x80; 6]).varint(), Err(DecodeError::Varint));
        assert_eq!(
            Reader::new(&[0xff, 0xff, 0xff, 0xff, 0x7f]).varint(),
            Err(DecodeError::Varint)
        );
    }

    #[test]
    fn counts_are_bounded_by_what_is_left() {
        let mut bytes = 1_000_000i32.to_be_bytes().to_vec();
        bytes.push(0);
        assert_eq!(
            Reader::new(&bytes).count(false),
            Err(DecodeError::Count {
                count: 1_000_000,
                remaining: 1
            })
        );
    }

    #[test]
    fn negative_lengths_other_than_null_are_refused() {
        assert_eq!(
            Reader::new(&(-2i16).to_be_bytes()).string_length(false),
            Err(DecodeError::Length(-2))
        );
        assert_eq!(Reader::new(&(-1i32).to_be_bytes()).count(false), Ok(None));
    }

    #[test]
    fn compact_strings_are_no_longer_than_others_can_be() {
        for (length, expected) in [
            (0x7fff, Ok(Some(0x7fff))),
            (0x8000, Err(DecodeError::Length(0x8000))),
        ] {
            let mut bytes = BytesMut::new();
            put_varint(&mut bytes, length + 1);
            assert_eq!(Reader::new(&bytes).string_length(true), expected);
        }
    }
}
