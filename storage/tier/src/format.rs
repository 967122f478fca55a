//! The frame, the fields and the errors that packs, manifests and pages share.
//!
//! ```text
//! magic [4]  version u32  body  crc32c u32
//! ```
//! Numbers are little-endian, and the checksum covers all preceding bytes.

use std::ops::{Deref, DerefMut, Range};

use bytes::{BufMut, Bytes};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId, fields};
use twox_hash::XxHash3_128;
use uuid::Uuid;

use crate::{
    key::{Key, Kind},
    store::{Store, StoreError},
};

const VERSION: u32 = 1;

/// The size of a frame without the body.
pub(crate) const FRAME_BYTES: usize = 12;

/// The size of an encoded [`Key`].
pub(crate) const KEY_BYTES: usize = 16 + 4 + 8 + 16;

/// The highest offset or sequence number that is accepted, so that sums of such numbers cannot
/// overflow.
pub(crate) const NUMBER_MAX: i64 = 1 << 62;

/// A defect of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The store answers that the object does not exist.
    #[error("missing")]
    Missing,
    /// The object ends too early.
    #[error("truncated")]
    Truncated,
    /// Another version of Mainstem wrote the object.
    #[error("unsupported format version {0}: this version reads only {VERSION}")]
    Version(u32),
    /// The object's own checksum is wrong.
    #[error("checksum mismatch")]
    Checksum,
    /// The object does not have the digest that the metadata or the manifest records.
    #[error("digest mismatch")]
    Digest,
    /// The object's fields are invalid, or belong to another object.
    #[error("malformed")]
    Malformed,
    /// A part of one segment in a pack is truncated, or has the wrong digest.
    #[error("corrupt {part} of the segment at offset {base}")]
    Segment {
        /// The segment's first offset.
        base: Offset,
        /// `header`, `batches`, `index` or `dictionary`.
        part: &'static str,
    },
}

/// An error in reading or writing an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// The store did not answer, so the object's state is unknown.
    #[error("{0}")]
    Unavailable(String),
    /// The store answered, but the object is missing or corrupt.
    #[error("{key}: {flaw}")]
    Damaged { key: Key, flaw: Flaw },
}

/// A reader of a body's fields, which adds this format's fields to the common ones.
pub(crate) struct Fields<'a>(fields::Fields<'a>);

// === impl Flaw ===

impl Flaw {
    /// Returns the error for the object `key` with this flaw.
    pub fn of(self, key: Key) -> ObjectError {
        ObjectError::Damaged { key, flaw: self }
    }
}

// === impl ObjectError ===

impl ObjectError {
    /// The error of a failed request for `key`.
    pub fn of_request(key: Key, error: StoreError) -> Self {
        match error {
            StoreError::NotFound => Flaw::Missing.of(key),
            StoreError::Unavailable(why) => Self::Unavailable(why),
        }
    }
}

/// The digest of a manifest, a page, an index or a dictionary.
pub(crate) fn digest(bytes: &[u8]) -> u128 {
    XxHash3_128::oneshot(bytes)
}

/// Reads a range of an object.
pub(crate) async fn get(
    store: &dyn Store,
    key: Key,
    range: Range<u64>,
) -> Result<Bytes, ObjectError> {
    let read = store.get(&key.to_string(), range).await;
    read.map_err(|error| ObjectError::of_request(key, error))
}

/// Reads and decodes the first `bytes_max` bytes of an object. One bad read does not prove
/// corruption, so a read that fails to decode is repeated once.
pub(crate) async fn load<T>(
    store: &dyn Store,
    key: Key,
    bytes_max: u64,
    decode: impl Fn(&[u8]) -> Result<T, Flaw>,
) -> Result<T, ObjectError> {
    let first = get(store, key, 0..bytes_max).await?;
    if let Ok(decoded) = decode(&first) {
        return Ok(decoded);
    }
    let second = get(store, key, 0..bytes_max).await?;
    decode(&second).map_err(|flaw| flaw.of(key))
}

/// Writes a small object, and verifies the write by reading the object back.
pub(crate) async fn put_verified(
    store: &dyn Store,
    key: Key,
    bytes: Bytes,
) -> Result<(), ObjectError> {
    let put = store.put(&key.to_string(), bytes.clone()).await;
    put.map_err(|error| ObjectError::Unavailable(error.to_string()))?;
    if get(store, key, 0..bytes.len() as u64 + 1).await? == bytes {
        Ok(())
    } else {
        Err(Flaw::Digest.of(key))
    }
}

fn magic(kind: Kind) -> [u8; 4] {
    match kind {
        Kind::Manifest => *b"MSMF",
        Kind::Page => *b"MSPG",
        Kind::Pack => *b"MSPK",
    }
}

/// Builds a frame around the bytes that `body` writes.
pub(crate) fn frame(kind: Kind, body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut out = magic(kind).to_vec();
    out.put_u32_le(VERSION);
    body(&mut out);
    out.put_u32_le(crc32c::crc32c(&out));
    out.into()
}

/// Checks a frame, and returns the value that `body` reads. Fails unless `body` consumes the whole
/// body.
pub(crate) fn unframe<T>(
    kind: Kind,
    bytes: &[u8],
    body: impl FnOnce(&mut Fields<'_>) -> Option<T>,
) -> Result<T, Flaw> {
    if bytes.len() < FRAME_BYTES {
        return Err(Flaw::Truncated);
    }
    let (covered, crc) = bytes.split_last_chunk::<4>().ok_or(Flaw::Truncated)?;
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return Err(Flaw::Checksum);
    }

    let mut fields = Fields(fields::Fields(covered));
    if fields.take() != Some(magic(kind)) {
        return Err(Flaw::Malformed);
    }
    match fields.u32().ok_or(Flaw::Truncated)? {
        VERSION => {}
        other => return Err(Flaw::Version(other)),
    }

    let value = body(&mut fields).ok_or(Flaw::Malformed)?;
    if !fields.0.0.is_empty() {
        return Err(Flaw::Malformed);
    }
    Ok(value)
}

pub(crate) fn put_key(out: &mut Vec<u8>, key: Key) {
    out.put_slice(key.partition.topic.0.as_bytes());
    out.put_i32_le(key.partition.index.0);
    out.put_u64_le(key.seq);
    out.put_slice(key.id.as_bytes());
}

/// Writes a count or a length. The value fits into a `u32`, because an object of this format has
/// far less than 4 GiB.
pub(crate) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.put_u32_le(u32::try_from(count).unwrap_or(u32::MAX));
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_count(out, text.len());
    out.put_slice(text.as_bytes());
}

// === impl Fields ===

impl<'a> Deref for Fields<'a> {
    type Target = fields::Fields<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Fields<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Fields<'_> {
    pub(crate) fn uuid(&mut self) -> Option<Uuid> {
        self.take().map(Uuid::from_bytes)
    }

    /// Reads a `u64` of at most `max`.
    pub(crate) fn up_to(&mut self, max: u64) -> Option<u64> {
        self.u64().filter(|value| *value <= max)
    }

    /// Reads a number from 0 to [`NUMBER_MAX`].
    pub(crate) fn number(&mut self) -> Option<i64> {
        self.i64().filter(|value| (0..=NUMBER_MAX).contains(value))
    }

    pub(crate) fn offset(&mut self) -> Option<Offset> {
        self.number().map(Offset)
    }

    pub(crate) fn key(&mut self, kind: Kind) -> Option<Key> {
        Some(Key {
            partition: PartitionId {
                topic: TopicId(self.uuid()?),
                index: PartitionIndex(self.i32().filter(|index| *index >= 0)?),
            },
            seq: self.number()?.unsigned_abs(),
            id: self.uuid()?,
            kind,
        })
    }

    pub(crate) fn text(&mut self) -> Option<String> {
        let length = self.u32()? as usize;
        str::from_utf8(self.slice(length)?).ok().map(str::to_owned)
    }

    /// Reads a count and that many items. Memory grows with the items that are read, not with the
    /// count.
    pub(crate) fn list<T, C: FromIterator<T>>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<C> {
        (0..self.u32()?).map(|_| item(self)).collect()
    }
}
