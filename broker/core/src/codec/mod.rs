//! The encoding of Mainstem's records in the internal topics: big-endian integers, varints and
//! length-prefixed strings. A reader never panics, and never allocates according to a length that
//! the input claims.
//!
//! The broker's services use the same format for their bodies, and declare them with [`layout!`].

mod bodies;

use bytes::Bytes;
pub use mainstem_peers::{
    codec::{Decode, Encode, Input, Output},
    layout,
};
use mainstem_record::{
    Offset, PartitionId, PartitionIndex, TopicId,
    fields::{read_array, read_slice},
    varint::read_uvarlong,
};
use uuid::Uuid;

pub(crate) use self::bodies::values;
pub use self::bodies::{Varint, decode, decode_shared, encode};

/// Builds a key or a value.
#[derive(Debug, Default)]
pub struct Writer(Vec<u8>);

/// Parses a key or a value. A method returns `None` if the input is corrupt.
#[derive(Debug)]
pub struct Reader<'a>(
    /// The unread bytes.
    &'a [u8],
    /// The whole body, if decoded [`Bytes`] share its memory.
    Option<&'a Bytes>,
);

// === impl Writer ===

impl Writer {
    pub fn new(first: u8) -> Self {
        Self(vec![first])
    }

    /// Reserves capacity for `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.0.reserve(bytes);
    }

    #[inline]
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.0.push(value);
        self
    }

    pub fn u16(&mut self, value: u16) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn i64(&mut self, value: i64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    /// Writes `value` as LEB128.
    #[inline]
    pub fn varint(&mut self, mut value: u64) -> &mut Self {
        while value >= 0x80 {
            self.0.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.u8(value as u8)
    }

    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.varint(bytes.len() as u64).raw(bytes)
    }

    pub fn text(&mut self, text: &str) -> &mut Self {
        self.bytes(text.as_bytes())
    }

    #[inline]
    pub fn partition(&mut self, id: PartitionId) -> &mut Self {
        self.raw(id.topic.0.as_bytes())
            .varint(u64::from(id.index.0.unsigned_abs()))
    }

    #[inline]
    pub fn offset(&mut self, offset: Offset) -> &mut Self {
        self.varint(offset.0.max(0).unsigned_abs())
    }

    pub fn optional<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) -> &mut Self {
        match value {
            None => {
                self.u8(0);
            }
            Some(value) => {
                self.u8(1);
                write(self, value);
            }
        }
        self
    }

    /// The number of bytes written.
    #[expect(clippy::len_without_is_empty, reason = "only sizes are asked for")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn finish(self) -> Bytes {
        self.0.into()
    }
}

// === impl Reader ===

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes, None)
    }

    /// Returns a reader positioned after the first byte, or `None` if that byte is not `version`.
    pub fn versioned(bytes: &'a [u8], version: u8) -> Option<Self> {
        bytes.strip_prefix(&[version]).map(Self::new)
    }

    /// As [`Self::versioned`], but decoded [`Bytes`] are slices of `body` instead of copies.
    pub(crate) fn shared(body: &'a Bytes, version: u8) -> Option<Self> {
        Some(Self(body.strip_prefix(&[version])?, Some(body)))
    }

    /// Returns the unread bytes.
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    #[inline]
    pub fn raw(&mut self, count: usize) -> Option<&'a [u8]> {
        read_slice(&mut self.0, count)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        read_array(&mut self.0)
    }

    pub fn id(&mut self) -> Option<[u8; 16]> {
        self.array()
    }

    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    #[inline]
    pub fn varint(&mut self) -> Option<u64> {
        read_uvarlong(&mut self.0).ok()
    }

    /// Reads a number of items. Each item takes at least one byte, so a number above the remaining
    /// length is rejected.
    #[inline]
    pub fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.varint()?).ok()?;
        (count <= self.0.len()).then_some(count)
    }

    pub fn bytes(&mut self) -> Option<&'a [u8]> {
        let count = self.count()?;
        self.raw(count)
    }

    pub fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    #[inline]
    pub fn partition(&mut self) -> Option<PartitionId> {
        let topic = TopicId(Uuid::from_bytes(self.array()?));
        let index = PartitionIndex(i32::try_from(self.varint()?).ok()?);
        Some(PartitionId { topic, index })
    }

    #[inline]
    pub fn offset(&mut self) -> Option<Offset> {
        i64::try_from(self.varint()?).ok().map(Offset)
    }

    pub fn bool(&mut self) -> Option<bool> {
        match self.u8()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    pub fn optional<T>(&mut self, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        if self.bool()? {
            read(self).map(Some)
        } else {
            Some(None)
        }
    }

    pub fn list<T>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.count()?;
        let mut list = Vec::new();
        for _ in 0..count {
            list.push(read(self)?);
        }
        Some(list)
    }
}
