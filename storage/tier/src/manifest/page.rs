//! Pages, which hold the older entries of a manifest. The manifest keeps one summary for each page.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use mainstem_record::{Offset, TimestampMs};

use super::entry::{Entry, Part, SEGMENT_BYTES_MAX, are_in_order};
use crate::{
    format::{self, Fields, Flaw, ObjectError, frame, put_count, put_key, unframe},
    key::{Key, Kind},
    store::Store,
};

/// The number of entries in a page.
pub const PAGE_ENTRIES: usize = 256;

/// The maximum size of a page that is read. A full page has 44 KiB.
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// A manifest's summary of a page.
///
/// A page is never rewritten. Once the first entries are trimmed, the summary covers only the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageSummary {
    pub key: Key,
    /// The size and digest of the page's object.
    pub object: Part,
    /// The first offset of the covered entries.
    pub base: Offset,
    /// The offset after the covered entries.
    pub end: Offset,
    /// The number of covered entries.
    pub segments: u32,
    /// The total size of the covered entries' batches.
    pub bytes: u64,
    /// The highest timestamp of the covered entries.
    pub max_timestamp: TimestampMs,
    /// The highest [`Entry::newest_ms`] of the covered entries.
    pub newest_ms: i64,
}

/// A source of pages: the store itself, or a cache in front of the store.
pub trait PageSource: Sync {
    /// The error of a failed load.
    type Error;

    /// Loads a page, and returns the result of [`PageSummary::decode`]. The result may be cached by
    /// the page's key.
    fn page(
        &self,
        summary: &PageSummary,
    ) -> impl Future<Output = Result<Arc<[Entry]>, Self::Error>> + Send;
}

impl PageSource for dyn Store + '_ {
    type Error = ObjectError;

    async fn page(&self, summary: &PageSummary) -> Result<Arc<[Entry]>, ObjectError> {
        let decode = |bytes: &[u8]| summary.decode(bytes);
        format::load(self, summary.key, summary.object.bytes, decode).await
    }
}

// === impl PageSummary ===

impl PageSummary {
    /// Builds the summary of a page's `entries`. Returns `None` if `entries` is empty.
    pub fn of(key: Key, object: Part, entries: &[Entry]) -> Option<Self> {
        Some(Self {
            key,
            object,
            base: entries.first()?.base,
            end: entries.last()?.end,
            segments: u32::try_from(entries.len()).ok()?,
            bytes: entries.iter().map(|entry| entry.bytes).sum(),
            max_timestamp: entries.iter().map(|entry| entry.max_timestamp).max()?,
            newest_ms: entries.iter().map(|entry| entry.newest_ms).max()?,
        })
    }

    /// Checks the page against the summary's digest, and returns all entries, including trimmed
    /// ones.
    pub fn decode(&self, bytes: &[u8]) -> Result<Arc<[Entry]>, Flaw> {
        if Part::of(bytes) != self.object {
            return Err(Flaw::Digest);
        }
        let entries: Vec<Entry> = unframe(Kind::Page, bytes, |fields| fields.list(Entry::decode))?;
        let is_sound = entries.len() <= PAGE_ENTRIES
            && are_in_order(&entries, self.key)
            && Self::of(self.key, self.object, self.covered(&entries)) == Some(*self);
        is_sound.then(|| entries.into()).ok_or(Flaw::Malformed)
    }

    /// Returns the page's entries that are not trimmed.
    pub fn covered<'a>(&self, page: &'a [Entry]) -> &'a [Entry] {
        let trimmed = page.partition_point(|entry| entry.base < self.base);
        page.get(trimmed..).unwrap_or_default()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_key(out, self.key);
        out.put_u64_le(self.object.bytes);
        out.put_u128_le(self.object.digest);
        out.put_i64_le(self.base.0);
        out.put_i64_le(self.end.0);
        out.put_u32_le(self.segments);
        out.put_u64_le(self.bytes);
        out.put_i64_le(self.max_timestamp.0);
        out.put_i64_le(self.newest_ms);
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let summary = Self {
            key: fields.key(Kind::Page)?,
            object: Part {
                bytes: fields.up_to(PAGE_BYTES_MAX)?,
                digest: fields.u128()?,
            },
            base: fields.offset()?,
            end: fields.offset()?,
            segments: fields.u32()?,
            bytes: fields.up_to(PAGE_ENTRIES as u64 * SEGMENT_BYTES_MAX)?,
            max_timestamp: TimestampMs(fields.i64()?),
            newest_ms: fields.i64()?,
        };
        (summary.base < summary.end).then_some(summary)
    }
}

/// Encodes a page.
pub(super) fn encode(entries: &[Entry]) -> Bytes {
    frame(Kind::Page, |out| put_entries(out, entries))
}

pub(super) fn put_entries(out: &mut Vec<u8>, entries: &[Entry]) {
    put_count(out, entries.len());
    for entry in entries {
        entry.encode(out);
    }
}
