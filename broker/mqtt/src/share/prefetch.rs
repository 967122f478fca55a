//! The unassigned rest of a group's last read. A member may have credit for only one record at a
//! time, and one read per record would cost far more than the record. So the group keeps the rest
//! of a read.

use std::{collections::VecDeque, ops::ControlFlow};

use mainstem_env::{MemoryLease, MemoryShare};
use mainstem_record::{Offset, PartitionId};

use super::assign::Candidate;
use crate::{
    limits::{SHARE_PREFETCH_BYTES, SMALL_DELIVERY_BYTES},
    session::inbox::budget::{cost_of, is_tight},
};

/// The buffered result of a shared subscription's log read: all matching records of a partition,
/// from the first candidate up to `end`. Records that members hold are included, because those
/// records may be released.
pub(super) struct Prefetched {
    pub(super) partition: PartitionId,
    pub(super) candidates: VecDeque<Candidate>,
    pub(super) end: Offset,
    bytes: usize,
    bytes_max: usize,
    /// The memory of the records, from when the group keeps them.
    lease: MemoryLease,
}

/// Returns the bytes that a group may read at once, given the node's `share` for delivery.
pub(super) fn prefetch_bytes(share: &MemoryShare) -> usize {
    if is_tight(share) {
        SMALL_DELIVERY_BYTES
    } else {
        SHARE_PREFETCH_BYTES
    }
}

impl Prefetched {
    /// Creates an empty buffer for a shared subscription's read of `partition` up to the offset
    /// `end`.
    pub(super) fn new(partition: PartitionId, end: Offset, share: &MemoryShare) -> Self {
        Self {
            partition,
            candidates: VecDeque::new(),
            end,
            bytes: 0,
            bytes_max: prefetch_bytes(share),
            lease: share.lease(),
        }
    }

    /// Buffers the next matching record of a shared subscription's log read. If the buffer is full,
    /// breaks and ends the read before that record.
    pub(super) fn push(&mut self, candidate: Candidate) -> ControlFlow<()> {
        self.bytes += candidate.message.queued_bytes();
        if self.bytes > self.bytes_max && !self.candidates.is_empty() {
            self.end = candidate.offset;
            return ControlFlow::Break(());
        }
        self.candidates.push_back(candidate);
        ControlFlow::Continue(())
    }

    /// Keeps the records from `offset` on, which the shared subscription has not passed. Returns
    /// `None` if the node's share for delivery has no room for them.
    pub(super) fn keep_from(mut self, offset: Offset) -> Option<Self> {
        let passed = self.candidates.partition_point(|one| one.offset < offset);
        let dropped: usize = self
            .candidates
            .drain(..passed)
            .map(|one| cost_of(&one.message))
            .sum();
        if self.lease.bytes() > 0 {
            self.lease.set(self.lease.bytes().saturating_sub(dropped));
            return Some(self);
        }
        let cost = self
            .candidates
            .iter()
            .map(|one| cost_of(&one.message))
            .sum();
        self.lease.try_grow(cost).then_some(self)
    }

    /// Whether the shared subscription's first buffered record is the one at `from` in `partition`.
    pub(super) fn starts_at(&self, partition: PartitionId, from: Offset) -> bool {
        let first = self.candidates.front();
        self.partition == partition && first.is_some_and(|first| first.offset == from)
    }
}
