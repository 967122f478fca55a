//! What a manifest says of one segment.

use std::ops::Range;

use bytes::{BufMut, Bytes};
use mainstem_log::{SegmentDictionary, SegmentIndex};
use mainstem_record::{LeaderEpoch, Offset, SegmentId, TimestampMs};

use crate::{
    format::{FRAME_BYTES, Fields, Flaw, KEY_BYTES, digest, put_key},
    key::{Key, Kind},
};

/// Bytes of an encoded [`Entry`].
const ENTRY_BYTES: usize = 16 + 8 + 8 + 4 + 8 + 8 + KEY_BYTES + 8 + 3 * (8 + 16);

/// Bytes of the header that precedes each segment in a pack: its entry, in a frame.
pub(crate) const HEADER_BYTES: u64 = (FRAME_BYTES + ENTRY_BYTES) as u64;

/// The largest segment, index and dictionary, as the log limits them.
pub(crate) const SEGMENT_BYTES_MAX: u64 = u32::MAX as u64;
const INDEX_BYTES_MAX: u64 = 512 << 20;
const DICTIONARY_BYTES_MAX: u64 = 64 << 20;

/// The highest position in a pack; S3 limits an object to 5 TiB.
const POSITION_MAX: u64 = 1 << 48;

/// A segment in the store. It is never empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its identity.
    pub id: SegmentId,
    /// Its first offset.
    pub base: Offset,
    /// The offset after its last record.
    pub end: Offset,
    /// The leader epoch of its batches; in a compacted segment that of the last ones.
    pub epoch: LeaderEpoch,
    /// Its highest timestamp; [`TimestampMs::NONE`] if it has none.
    pub max_timestamp: TimestampMs,
    /// The time from which it ages: its highest timestamp, or else its last write.
    pub newest_ms: i64,
    /// The pack that holds it.
    pub pack: Key,
    /// Where its header begins in the pack.
    pub position: u64,
    /// The size of its batches.
    pub bytes: u64,
    /// Their digest, as in the metadata.
    pub digest: u128,
    /// Its index, which follows the batches.
    pub index: Part,
    /// Its dictionary, which follows the index; of 0 bytes if it has none.
    pub dictionary: Part,
}

/// The size and the digest of an index or a dictionary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// Its size.
    pub bytes: u64,
    /// Its XXH3-128.
    pub digest: u128,
}

// === impl Entry ===

impl Entry {
    /// Where its batches are in the pack. Chunks count from the start of this range.
    pub fn log_range(&self) -> Range<u64> {
        let start = self.position + HEADER_BYTES;
        start..start + self.bytes
    }

    /// Where its index is in the pack.
    pub fn index_range(&self) -> Range<u64> {
        let start = self.log_range().end;
        start..start + self.index.bytes
    }

    /// Where its dictionary is in the pack, if it has one.
    pub fn dictionary_range(&self) -> Option<Range<u64>> {
        Some(self.index_range().end..self.pack_range().end).filter(|range| !range.is_empty())
    }

    /// Where all of it is in the pack, its header included.
    pub fn pack_range(&self) -> Range<u64> {
        self.position..self.index_range().end + self.dictionary.bytes
    }

    /// Checks the bytes of [`Entry::index_range`] against their digest. Hashes them.
    pub fn check_index(&self, bytes: &[u8]) -> Result<(), Flaw> {
        match Part::of(bytes) == self.index {
            true => Ok(()),
            false => Err(self.corrupt("index")),
        }
    }

    /// Checks and parses the bytes of [`Entry::index_range`]. The digests of its chunks are then those
    /// of [`Entry::digest`].
    pub fn parse_index(&self, bytes: &[u8]) -> Result<SegmentIndex, Flaw> {
        self.check_index(bytes)?;
        let is_ours = |index: &SegmentIndex| {
            (index.id(), index.offsets()) == (self.id, self.base..self.end)
                && (index.bytes(), index.digest()) == (self.bytes, self.digest)
        };
        let index = SegmentIndex::parse(bytes).filter(is_ours);
        index.ok_or(self.corrupt("index"))
    }

    /// Checks and parses the bytes of [`Entry::dictionary_range`].
    pub fn parse_dictionary(&self, bytes: Bytes) -> Result<SegmentDictionary, Flaw> {
        let checked = Some(bytes).filter(|bytes| Part::of(bytes) == self.dictionary);
        let dictionary = checked.and_then(SegmentDictionary::parse);
        dictionary.ok_or(self.corrupt("dictionary"))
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

/// Whether entries follow each other without overlap, in packs of the partition of `holder` that were
/// written no later than it.
pub(crate) fn are_in_order(entries: &[Entry], holder: Key) -> bool {
    let is_ours = |it: &Entry| it.pack.partition == holder.partition && it.pack.seq <= holder.seq;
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
