//! Kafka's primitive types, as the records of Kafka's internal topics encode them.
//!
//! Integers are big-endian. A string follows an `i16` length, and a byte string or an array follows
//! an `i32` length. A length of -1 means null. In flexible versions, a length is an unsigned varint
//! that is one above the count, and a struct ends with tagged fields.

use bytes::{BufMut, Bytes, BytesMut};
use mainstem_record::{
    fields::{read_array, read_slice},
    varint::{VarintError, read_uvarint},
};

/// An error in reading or writing a record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The bytes end too early.
    #[error("record is truncated")]
    Truncated,
    /// A length is negative where null is not allowed, or below -1.
    #[error("invalid length {0}")]
    Length(i32),
    /// A string is not UTF-8.
    #[error("string is not valid UTF-8")]
    Utf8,
    /// The record comes from a newer release, or is corrupt.
    #[error("unknown {what} schema version {version}")]
    Version {
        /// The part of the record that has the unknown version.
        what: &'static str,
        version: i16,
    },
    /// Bytes follow the end of the record.
    #[error("{0} unexpected trailing bytes")]
    LeftOver(usize),
    /// A value is too long for the length field.
    #[error("value of {bytes} bytes is too long for its length field")]
    TooLong { bytes: usize },
}

/// A reader of Kafka's primitive types. The reader never reads beyond the end, and never allocates
/// according to a length that the input claims.
pub struct Reader<'a> {
    rest: &'a [u8],
}

/// A writer that appends Kafka's primitive types to a buffer.
#[derive(Default)]
pub struct Writer {
    buffer: BytesMut,
}

// === impl Reader ===

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], FormatError> {
        read_slice(&mut self.rest, count).ok_or(FormatError::Truncated)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], FormatError> {
        read_array(&mut self.rest).ok_or(FormatError::Truncated)
    }

    pub fn i8(&mut self) -> Result<i8, FormatError> {
        self.array().map(i8::from_be_bytes)
    }

    pub fn i16(&mut self) -> Result<i16, FormatError> {
        self.array().map(i16::from_be_bytes)
    }

    pub fn i32(&mut self) -> Result<i32, FormatError> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, FormatError> {
        self.array().map(i64::from_be_bytes)
    }

    pub fn nullable_string(&mut self) -> Result<Option<String>, FormatError> {
        let length = self.i16()?;
        if length == -1 {
            return Ok(None);
        }
        let length = usize::try_from(length).map_err(|_| FormatError::Length(length.into()))?;
        let text = std::str::from_utf8(self.take(length)?).map_err(|_| FormatError::Utf8)?;
        Ok(Some(text.to_owned()))
    }

    pub fn string(&mut self) -> Result<String, FormatError> {
        self.nullable_string()?.ok_or(FormatError::Length(-1))
    }

    /// Reads a byte string. Null is read as empty, because the two are equivalent for subscriptions
    /// and assignments.
    pub fn bytes(&mut self) -> Result<Bytes, FormatError> {
        let length = self.i32()?;
        if length == -1 {
            return Ok(Bytes::new());
        }
        let length = usize::try_from(length).map_err(|_| FormatError::Length(length))?;
        self.take(length).map(Bytes::copy_from_slice)
    }

    fn uvarint(&mut self) -> Result<u32, FormatError> {
        read_uvarint(&mut self.rest).map_err(|error| match error {
            VarintError::Truncated => FormatError::Truncated,
            VarintError::TooLong => FormatError::Length(-1),
        })
    }

    /// Reads the length of a compact array or string. Null is read as empty.
    pub fn compact_count(&mut self) -> Result<usize, FormatError> {
        Ok(self.uvarint()?.saturating_sub(1) as usize)
    }

    pub fn compact_bytes(&mut self) -> Result<&'a [u8], FormatError> {
        let length = self.compact_count()?;
        self.take(length)
    }

    pub fn compact_nullable_string(&mut self) -> Result<Option<&'a str>, FormatError> {
        let Some(length) = self.uvarint()?.checked_sub(1) else {
            return Ok(None);
        };
        let text = std::str::from_utf8(self.take(length as usize)?);
        text.map(Some).map_err(|_| FormatError::Utf8)
    }

    /// Reads a compact string. Null is read as empty.
    pub fn compact_string(&mut self) -> Result<&'a str, FormatError> {
        Ok(self.compact_nullable_string()?.unwrap_or_default())
    }

    /// Passes each tagged field to `each`, which must ignore unknown tags.
    pub fn tags(
        &mut self,
        mut each: impl FnMut(u32, &mut Self) -> Result<(), FormatError>,
    ) -> Result<(), FormatError> {
        for _ in 0..self.uvarint()? {
            let tag = self.uvarint()?;
            let length = self.uvarint()?;
            each(tag, &mut Self::new(self.take(length as usize)?))?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<(), FormatError> {
        match self.rest.len() {
            0 => Ok(()),
            left => Err(FormatError::LeftOver(left)),
        }
    }
}

// === impl Writer ===

impl Writer {
    pub fn i8(&mut self, value: i8) {
        self.buffer.put_i8(value);
    }

    pub fn i16(&mut self, value: i16) {
        self.buffer.put_i16(value);
    }

    pub fn i32(&mut self, value: i32) {
        self.buffer.put_i32(value);
    }

    pub fn i64(&mut self, value: i64) {
        self.buffer.put_i64(value);
    }

    pub fn string(&mut self, value: &str) -> Result<(), FormatError> {
        let too_long = FormatError::TooLong { bytes: value.len() };
        self.i16(i16::try_from(value.len()).map_err(|_| too_long)?);
        self.buffer.put_slice(value.as_bytes());
        Ok(())
    }

    pub fn nullable_string(&mut self, value: Option<&str>) -> Result<(), FormatError> {
        match value {
            Some(value) => self.string(value),
            None => {
                self.i16(-1);
                Ok(())
            }
        }
    }

    pub fn count(&mut self, count: usize) -> Result<(), FormatError> {
        let too_long = FormatError::TooLong { bytes: count };
        self.i32(i32::try_from(count).map_err(|_| too_long)?);
        Ok(())
    }

    pub fn bytes(&mut self, value: &[u8]) -> Result<(), FormatError> {
        self.count(value.len())?;
        self.buffer.put_slice(value);
        Ok(())
    }

    fn uvarint(&mut self, value: usize) -> Result<(), FormatError> {
        let mut rest = u32::try_from(value).map_err(|_| FormatError::TooLong { bytes: value })?;
        while rest >= 0x80 {
            self.buffer.put_u8((rest & 0x7f) as u8 | 0x80);
            rest >>= 7;
        }
        self.buffer.put_u8((rest & 0x7f) as u8);
        Ok(())
    }

    pub fn compact_count(&mut self, count: usize) -> Result<(), FormatError> {
        self.uvarint(count + 1)
    }

    pub fn array<const N: usize>(&mut self, value: [u8; N]) {
        self.buffer.put_slice(&value);
    }

    pub fn compact_bytes(&mut self, value: &[u8]) -> Result<(), FormatError> {
        self.compact_count(value.len())?;
        self.buffer.put_slice(value);
        Ok(())
    }

    pub fn compact_string(&mut self, value: &str) -> Result<(), FormatError> {
        self.compact_bytes(value.as_bytes())
    }

    pub fn compact_nullable_string(&mut self, value: Option<&str>) -> Result<(), FormatError> {
        match value {
            Some(value) => self.compact_string(value),
            None => self.uvarint(0),
        }
    }

    /// Writes the tagged fields that end a struct. `fields` must be in ascending order of tags.
    pub fn tags(&mut self, fields: &[(u32, Vec<u8>)]) -> Result<(), FormatError> {
        self.uvarint(fields.len())?;
        for (tag, bytes) in fields {
            self.uvarint(*tag as usize)?;
            self.uvarint(bytes.len())?;
            self.buffer.put_slice(bytes);
        }
        Ok(())
    }

    pub fn finish(self) -> Bytes {
        self.buffer.freeze()
    }
}
