//! The index and the dictionary of a segment that is stored outside the log. Sans-I/O.
//!
//! [`crate::Partition::export`] produces their bytes. The index has the format of an index file,
//! without dictionary and parity, and lists every aborted transaction that overlaps the segment.

use std::ops::Range;

use bytes::Bytes;
use mainstem_record::{LeaderEpoch, Offset, SegmentId, TimestampMs};
use twox_hash::XxHash3_128;

use crate::{
    integrity::digest::chunk_range,
    partition::read::Chunk,
    producer_state::aborted::retain_in,
    segment::{
        index::Index,
        index_file::{self, Dictionary, Header},
    },
};

/// The index of an exported segment. Positions count from the segment's first byte.
#[derive(Debug)]
pub struct SegmentIndex {
    header: Header,
    index: Index,
    chunks: Vec<u128>,
}

/// The label dictionary of an exported segment.
#[derive(Debug)]
pub struct SegmentDictionary(Dictionary);

// === impl SegmentIndex ===

impl SegmentIndex {
    /// `None` if the bytes are corrupt.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        // The interval matters only to an index that grows.
        let contents = index_file::decode(bytes, 1, i64::MAX).ok()?;
        let (header, index) = (contents.header, contents.index);
        let is_inside = index.entries().last().is_none_or(|last| {
            u64::from(last.position) < header.bytes
                && header.base.plus(i64::from(last.offset)) < header.end
        });
        let chunks = contents.digest.chunks().filter(|_| is_inside)?;
        Some(Self {
            header,
            index,
            chunks,
        })
    }

    /// The segment.
    pub fn id(&self) -> SegmentId {
        self.header.segment
    }

    /// Its offsets.
    pub fn offsets(&self) -> Range<Offset> {
        self.header.base..self.header.end
    }

    /// The leader epoch of its batches; in a compacted segment that of the last ones.
    pub fn epoch(&self) -> LeaderEpoch {
        self.header.epoch
    }

    /// The size of its batches.
    pub fn bytes(&self) -> u64 {
        self.header.bytes
    }

    /// Its highest timestamp; [`TimestampMs::NONE`] if it has none.
    pub fn max_timestamp(&self) -> TimestampMs {
        self.index.max_timestamp()
    }

    /// The digest of its batches, as in [`crate::SealInfo::digest`].
    pub fn digest(&self) -> u128 {
        self.header.digest
    }

    /// The digest of each chunk of [`crate::CHUNK_BYTES`].
    pub fn chunks(&self) -> &[u128] {
        &self.chunks
    }

    /// The positions of a chunk; empty beyond the last one.
    pub fn chunk_range(&self, number: usize) -> Range<u64> {
        chunk_range(number as u64, self.header.bytes)
    }

    /// Whether `bytes` are that chunk. Hashes them.
    pub fn is_chunk(&self, number: usize, bytes: &[u8]) -> bool {
        self.chunks.get(number) == Some(&XxHash3_128::oneshot(bytes))
    }

    /// Bytes of memory, about.
    pub fn size_bytes(&self) -> usize {
        self.index.size_bytes() + size_of_val(self.chunks.as_slice()) + size_of::<Header>()
    }

    /// Position and offset of a batch at or before the one that holds `offset`.
    pub fn by_offset(&self, offset: Offset) -> (u64, Offset) {
        self.index.by_offset(offset)
    }

    /// Position and offset of a batch at or before the first with a timestamp of at least `at_least`.
    pub fn by_timestamp(&self, at_least: TimestampMs) -> (u64, Offset) {
        self.index.by_timestamp(at_least)
    }

    /// The offset of the first indexed batch after `position`.
    pub fn offset_after(&self, position: u64) -> Option<Offset> {
        self.index.offset_after(position)
    }

    /// Sets [`Chunk::aborted`] of batches of this segment that were read from `from` on.
    pub fn add_aborted(&self, chunk: &mut Chunk, from: Offset) {
        chunk.aborted = self.index.aborted.overlapping(from, chunk.next).collect();
        retain_in(&mut chunk.aborted, &chunk.batches);
    }
}

// === impl SegmentDictionary ===

impl SegmentDictionary {
    /// `None` if the bytes are corrupt.
    pub fn parse(bytes: Bytes) -> Option<Self> {
        Dictionary::open(bytes).map(Self)
    }

    /// The rising positions of the batches that may have a label that `matches`; `None` if they are so
    /// many that the whole segment should be read, and for a seekable dictionary, which names no batches.
    pub fn find(&self, matches: impl FnMut(&[u8]) -> bool) -> Option<Vec<u32>> {
        self.0.find_few(matches)
    }
}
