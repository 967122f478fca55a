//! The request and the result of a read.

use bytes::Bytes;
use mainstem_record::{BatchHeader, Offset};

use crate::producer_state::{
    aborted::{AbortedTransaction, transactional_batches},
    transactions::is_transactional_data,
};

/// Batches are copied if their buffer has more than one unused byte for this many used ones.
const USED_PER_UNUSED_MIN: usize = 4;

/// A read request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Read {
    /// The read begins with the batch that holds this offset.
    pub from: Offset,
    /// The most bytes of batches to return.
    pub bytes_max: usize,
    /// If true, the first batch is returned even if larger than `bytes_max`.
    pub at_least_one_batch: bool,
    /// Batches that begin at or above this offset are not returned. The committed end also bounds a
    /// read.
    pub end: Offset,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Runs of whole batches, in order. The first batch holds or follows `from`.
    pub batches: Vec<Bytes>,
    /// The total length of `batches`.
    pub bytes: usize,
    /// The offset for the next read: after the last batch, or `from` if there is no batch.
    pub next: Offset,
    /// True if the batches came from the tail cache and not from a file.
    pub from_cache: bool,
    /// The aborted transactions with a batch in this chunk, sorted by first offset. Filled only by
    /// [`crate::Partition::read_committed`] and [`crate::Partition::read_with_aborted`].
    pub aborted: Vec<AbortedTransaction>,
}

// === impl Chunk ===

impl Chunk {
    /// Returns an empty chunk, after which reading continues at `next`.
    pub fn empty(next: Offset) -> Self {
        Self {
            batches: Vec::new(),
            bytes: 0,
            next,
            from_cache: true,
            aborted: Vec::new(),
        }
    }

    /// One run of batches, which are the first `length` bytes that were read from a file. The run is
    /// copied if it would hold a much larger buffer in memory, since readers count only its length.
    pub(crate) fn of_file(read: &Bytes, length: usize, next: Offset) -> Self {
        let batches = if read.len() - length > length / USED_PER_UNUSED_MIN {
            Bytes::copy_from_slice(&read[..length])
        } else {
            read.slice(..length)
        };
        Self {
            bytes: batches.len(),
            batches: vec![batches],
            next,
            from_cache: false,
            aborted: Vec::new(),
        }
    }

    /// Returns true if the chunk has a transactional batch or a marker.
    pub fn is_transactional(&self) -> bool {
        transactional_batches(&self.batches).next().is_some()
    }

    /// Returns true if the given batch of this chunk holds records of a transaction in
    /// [`Chunk::aborted`].
    pub fn is_aborted(&self, header: &BatchHeader) -> bool {
        if !is_transactional_data(header) {
            return false;
        }
        let offset = header.base_offset;
        let begun = self
            .aborted
            .partition_point(|aborted| aborted.first_offset <= offset);
        let mut newest_first = self.aborted.iter().take(begun).rev();
        let own = newest_first.find(|aborted| aborted.producer_id == header.producer_id);
        own.is_some_and(|aborted| offset < aborted.last_offset)
    }

    /// Returns true if the chunk is a single batch without records, as compaction leaves at the end
    /// of a segment. Some clients cannot advance past a response with only such batches.
    pub fn is_without_records(&self) -> bool {
        let first = self.batches.first();
        let header = first.and_then(|batch| BatchHeader::parse(batch).ok());
        header.is_some_and(|header| header.record_count == 0 && header.next_offset() == self.next)
    }
}
