//! The index of a segment that is stored outside the log. Sans-I/O.
//!
//! [`crate::Partition::export`] produces it in encoded form. The index has the format of an index
//! file, without dictionary and parity, and lists every aborted transaction that overlaps the
//! segment.

use std::ops::Range;

use mainstem_record::{LeaderEpoch, Offset, SegmentId, TimestampMs};
use twox_hash::XxHash3_128;

use crate::{
    integrity::digest::chunk_range,
    partition::read::Chunk,
    producer_state::aborted::retain_in,
    segment::{
        index::Index,
        index_file::{self, Header},
    },
};

/// The index of an exported segment. Positions count from the segment's first byte.
#[derive(Debug)]
pub struct SegmentIndex {
    header: Header,
    index: Index,
    chunks: Vec<u128>,
}

// === impl SegmentIndex ===

impl SegmentIndex {
    /// Decodes an index. Returns `None` if the bytes are corrupt.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        // The interval matters only to an index that grows.
        let contents = index_file::decode(bytes, 1, i64::MAX).ok()?;
        let header = contents.header;
        let index = contents.index;
        let is_inside = index.entries().last().is_none_or(|last| {
            u64::from(last.position) < header.bytes
                && header.base.plus(i64::from(last.offset)) < header.end
        });
        if !is_inside {
            return None;
        }

        let chunks = contents.digest.chunks()?;
        Some(Self {
            header,
            index,
            chunks,
        })
    }

    /// Returns the segment's id.
    pub fn id(&self) -> SegmentId {
        self.header.segment
    }

    /// Returns the segment's offset range.
    pub fn offsets(&self) -> Range<Offset> {
        self.header.base..self.header.end
    }

    /// Returns the leader epoch of all batches, or of the last batches in a compacted segment.
    pub fn epoch(&self) -> LeaderEpoch {
        self.header.epoch
    }

    /// Returns the total size of the segment's batches.
    pub fn bytes(&self) -> u64 {
        self.header.bytes
    }

    /// Returns the segment's highest timestamp, or [`TimestampMs::NONE`].
    pub fn max_timestamp(&self) -> TimestampMs {
        self.index.max_timestamp()
    }

    /// Returns the segment's digest, as in [`crate::SealInfo::digest`].
    pub fn digest(&self) -> u128 {
        self.header.digest
    }

    /// Returns the digest of each chunk of [`crate::CHUNK_BYTES`].
    pub fn chunks(&self) -> &[u128] {
        &self.chunks
    }

    /// Returns the byte range of chunk `number`. The range is empty beyond the last chunk.
    pub fn chunk_range(&self, number: usize) -> Range<u64> {
        chunk_range(number as u64, self.header.bytes)
    }

    /// Returns true if `bytes` hash to the digest of chunk `number`.
    pub fn is_chunk(&self, number: usize, bytes: &[u8]) -> bool {
        self.chunks.get(number) == Some(&XxHash3_128::oneshot(bytes))
    }

    /// Returns the approximate memory use in bytes.
    pub fn size_bytes(&self) -> usize {
        self.index.size_bytes() + size_of_val(self.chunks.as_slice()) + size_of::<Header>()
    }

    /// Returns the position and offset of a batch at or before the batch that holds `offset`.
    pub fn by_offset(&self, offset: Offset) -> (u64, Offset) {
        self.index.by_offset(offset)
    }

    /// Returns the position and offset of a batch at or before the first batch with a timestamp of
    /// at least `at_least`.
    pub fn by_timestamp(&self, at_least: TimestampMs) -> (u64, Offset) {
        self.index.by_timestamp(at_least)
    }

    /// Returns the offset of the first indexed batch after `position`.
    pub fn offset_after(&self, position: u64) -> Option<Offset> {
        self.index.offset_after(position)
    }

    /// Fills [`Chunk::aborted`] for a chunk of this segment that was read at `from`.
    pub fn add_aborted(&self, chunk: &mut Chunk, from: Offset) {
        chunk.aborted = self.index.aborted.overlapping(from, chunk.next).collect();
        retain_in(&mut chunk.aborted, &chunk.batches);
    }
}
