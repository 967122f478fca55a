//! What a read of the log leaves for later. A member of a round-robin group may have credit for only one
//! record at a time, and a read for each would cost far more than the record.

use std::collections::VecDeque;

use mainstem_record::{Offset, PartitionId};

use super::Candidate;
use crate::limits::SHARE_PREFETCH_BYTES;

/// All records of a partition that match, from the first of them up to `end`. Those that members hold are
/// among them, because they may be released.
pub(super) struct Prefetched {
    pub(super) partition: PartitionId,
    pub(super) candidates: VecDeque<Candidate>,
    pub(super) end: Offset,
    bytes: usize,
}

// === impl Prefetched ===

impl Prefetched {
    /// Begins with the record at which a read that goes up to `end` is blocked.
    pub(super) fn new(partition: PartitionId, first: Candidate, end: Offset) -> Self {
        Self {
            partition,
            bytes: first.message.queued_bytes(),
            candidates: VecDeque::from([first]),
            end,
        }
    }

    /// Adds the next record of the read. Returns `false`, and ends before that record, if it is full.
    pub(super) fn push(&mut self, candidate: Candidate) -> bool {
        self.bytes += candidate.message.queued_bytes();
        let fits = self.bytes <= SHARE_PREFETCH_BYTES;
        match fits {
            true => self.candidates.push_back(candidate),
            false => self.end = candidate.offset,
        }
        fits
    }

    /// Whether it has what a read from `from` on would find first.
    pub(super) fn starts_at(&self, partition: PartitionId, from: Offset) -> bool {
        let first = self.candidates.front();
        self.partition == partition && first.is_some_and(|first| first.offset == from)
    }
}
