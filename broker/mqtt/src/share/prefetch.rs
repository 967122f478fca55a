//! The unassigned rest of a group's last read. A member may have credit for only one record at a
//! time, and one read per record would cost far more than the record. So the group keeps the rest
//! of a read.

use std::{collections::VecDeque, ops::ControlFlow};

use mainstem_record::{Offset, PartitionId};

use super::assign::Candidate;
use crate::limits::SHARE_PREFETCH_BYTES;

/// The buffered result of a shared subscription's log read: all matching records of a partition,
/// from the first candidate up to `end`. Records that members hold are included, because those
/// records may be released.
pub(super) struct Prefetched {
    pub(super) partition: PartitionId,
    pub(super) candidates: VecDeque<Candidate>,
    pub(super) end: Offset,
    bytes: usize,
}

impl Prefetched {
    /// Creates an empty buffer for a shared subscription's read of `partition` up to the offset
    /// `end`.
    pub(super) fn new(partition: PartitionId, end: Offset) -> Self {
        Self {
            partition,
            candidates: VecDeque::new(),
            end,
            bytes: 0,
        }
    }

    /// Buffers the next matching record of a shared subscription's log read. If the buffer is full,
    /// breaks and ends the read before that record.
    pub(super) fn push(&mut self, candidate: Candidate) -> ControlFlow<()> {
        self.bytes += candidate.message.queued_bytes();
        if self.bytes > SHARE_PREFETCH_BYTES && !self.candidates.is_empty() {
            self.end = candidate.offset;
            return ControlFlow::Break(());
        }
        self.candidates.push_back(candidate);
        ControlFlow::Continue(())
    }

    /// Drops the buffered records below `offset`, which the shared subscription has passed.
    pub(super) fn drop_below(&mut self, offset: Offset) {
        let passed = self.candidates.partition_point(|one| one.offset < offset);
        self.candidates.drain(..passed);
    }

    /// Whether the shared subscription's first buffered record is the one at `from` in `partition`.
    pub(super) fn starts_at(&self, partition: PartitionId, from: Offset) -> bool {
        let first = self.candidates.front();
        self.partition == partition && first.is_some_and(|first| first.offset == from)
    }
}
