//! A manifest's entry for one segment.

use std::ops::Range;

use bytes::BufMut;
use mainstem_log::SegmentIndex;
use mainstem_record::{LeaderEpoch, Offset, SegmentId, TimestampMs};

use crate::{
    format::{FRAME_BYTES, Fields, Flaw, KEY_BYTES, digest, put_key},
    key::{Key, Kind},
};

/// The size of an encoded [`Entry`].
const ENTRY_BYTES: usize = 16 + 8 + 8 + 4 + 8 + 8 + KEY_BYTES + 8 + 3 * (8 + 16);

/// The size of the header that precedes each segment in a pack. The header is the segment's entry
/// in a frame.
pub(crate) const HEADER_BYTES: u64 = (FRAME_BYTES + ENTRY_BYTES) as u64;

/// The maximum sizes of a segment, an index and a dictionary, which equal the log's limits.
pub(crate) const SEGMENT_BYTES_MAX: u64 = u32::MAX as u64;
const INDEX_BYTES_MAX: u64 = 512 << 20;
const DICTIONARY_BYTES_MAX: u64 = 64 << 20;

/// The highest position in a pack. S3 limits an object to 5 TiB.
const POSITION_MAX: u64 = 1 << 48;

/// A segment in the store. Such a segment is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub id: SegmentId,
    /// The segment's first offset.
    pub base: Offset,
    /// The offset after the segment's last record.
    pub end: Offset,
    /// The leader epoch of the batches. In a compacted segment, the epoch of the last batches.
    pub epoch: LeaderEpoch,
    /// The highest timestamp, or [`TimestampMs::NONE`] if the segment has none.
    pub max_timestamp: TimestampMs,
    /// The time from which the segment ages: the later of the highest timestamp and the last
    /// write. Below feature level 8, the last write counts only without a timestamp.
    pub newest_ms: i64,
    /// The pack that holds the segment.
    pub pack: Key,
    /// The position of the segment's header in the pack.
    pub position: u64,
    /// The size of the batches.
    pub bytes: u64,
    /// The digest of the batches, as in the metadata.
    pub digest: u128,
    /// The segment's index, which follows the batches.
    pub index: Part,
    /// The segment's dictionary, which follows the index. The size is 0 if there is no dictionary.
    pub dictionary: Part,
}

/// The size and the digest of an index or a dictionary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub bytes: u64,
    /// The XXH3-128 of the part.
    pub digest: u128,
}

// === impl Entry ===

impl Entry {
    /// Returns the range of the batches in the pack. Chunks count from the start of this range.
    pub fn log_range(&self) -> Range<u64> {
        let start = self.position + HEADER_BYTES;
        start..start + self.bytes
    }

    /// Returns the range of the index in the pack.
    pub fn index_range(&self) -> Range<u64> {
        let start = self.log_range().end;
        start..start + self.index.bytes
    }

    /// Returns the range of the dictionary in the pack, or `None` if the segment has no dictionary.
    pub fn dictionary_range(&self) -> Option<Range<u64>> {
        Some(self.index_range().end..self.pack_range().end).filter(|range| !range.is_empty())
    }

    /// Returns the range of the whole segment in the pack, including the header.
    pub fn pack_range(&self) -> Range<u64> {
        self.position..self.index_range().end + self.dictionary.bytes
    }

    /// Hashes the bytes of [`Entry::index_range`], and checks the result against the index's
    /// digest.
    pub fn check_index(&self, bytes: &[u8]) -> Result<(), Flaw> {
        if Part::of(bytes) == self.index {
            Ok(())
        } else {
            Err(self.corrupt("index"))
        }
    }

    /// Checks and parses the bytes of [`Entry::index_range`]. On success, the index's chunk digests
    /// belong to the batches with [`Entry::digest`].
    pub fn parse_index(&self, bytes: &[u8]) -> Result<SegmentIndex, Flaw> {
        self.check_index(bytes)?;
        let is_ours = |index: &SegmentIndex| {
            (index.id(), index.offsets()) == (self.id, self.base..self.end)
                && (index.bytes(), index.digest()) == (self.bytes, self.digest)
        };
        let index = SegmentIndex::parse(bytes).filter(is_ours);
        index.ok_or(self.corrupt("index"))
    }

    pub(crate) fn corrupt(&self, part: &'static str) -> Flaw {
        let base = self.base;
        Flaw::Segment { base, part }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(self.id.0.as_bytes());
        out.put_i64_le(self.base.0);
        out.put_i64_le(self.end.0);
        out.put_i32_le(self.epoch.0);
        out.put_i64_le(self.max_timestamp.0);
        out.put_i64_le(self.newest_ms);
        put_key(out, self.pack);
        out.put_u64_le(self.position);
        out.put_u64_le(self.bytes);
        out.put_u128_le(self.digest);
        for part in [self.index, self.dictionary] {
            out.put_u64_le(part.bytes);
            out.put_u128_le(part.digest);
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let entry = Self {
            id: SegmentId(fields.uuid()?),
            base: fields.offset()?,
            end: fields.offset()?,
            epoch: LeaderEpoch(fields.i32()?),
            max_timestamp: TimestampMs(fields.i64()?),
            newest_ms: fields.i64()?,
            pack: fields.key(Kind::Pack)?,
            position: fields.up_to(POSITION_MAX)?,
            bytes: fields.up_to(SEGMENT_BYTES_MAX)?,
            digest: fields.u128()?,
            index: Part::decode(fields, INDEX_BYTES_MAX)?,
            dictionary: Part::decode(fields, DICTIONARY_BYTES_MAX)?,
        };
        (entry.base < entry.end).then_some(entry)
    }
}

/// Whether `entries` follow each other without overlap, and lie in packs of the partition of
/// `holder` that were written no later than `holder`.
pub(crate) fn are_in_order(entries: &[Entry], holder: Key) -> bool {
    let is_ours =
        |listed: &Entry| listed.pack.partition == holder.partition && listed.pack.seq <= holder.seq;
    entries.iter().all(is_ours) && entries.is_sorted_by(|one, next| one.end <= next.base)
}

// === impl Part ===

impl Part {
    /// Hashes `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            bytes: bytes.len() as u64,
            digest: digest(bytes),
        }
    }

    fn decode(fields: &mut Fields<'_>, bytes_max: u64) -> Option<Self> {
        Some(Self {
            bytes: fields.up_to(bytes_max)?,
            digest: fields.u128()?,
        })
    }
}
