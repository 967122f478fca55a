//! The memory of links, which is the node's share [`MemoryKind::Link`].
//!
//! A link whose remote is dead keeps its records for days, so no link waits for another to give
//! memory back. Instead, half of the share is divided evenly among the directions of all links. A
//! direction may exceed its part while all links together hold less than the other half. A direction
//! that holds nothing may always take [`STEP_BYTES_MIN`], or one record of any size.
//!
//! One batch of a Kafka remote, and one page of retained messages, are read whole.

use mainstem_broker::LinkNode;
use mainstem_env::{MemoryKind, MemoryLease};

/// The least size of a read or a fetch.
pub(crate) const STEP_BYTES_MIN: usize = 8 << 10;
/// A record is in memory twice: once as it was read, and once encoded for its destination.
const COPIES: usize = 2;
/// The number of directions of a link.
const DIRECTIONS: usize = 2;

/// The memory of the records in one direction of one link, which is released on drop.
pub(crate) struct LinkMemory {
    node: LinkNode,
    lease: MemoryLease,
}

impl LinkMemory {
    pub(crate) fn new(node: &LinkNode) -> Self {
        Self {
            node: node.clone(),
            lease: node.env().memory().share(MemoryKind::Link).lease(),
        }
    }

    /// Records that the direction holds records of `bytes`.
    pub(crate) fn set(&mut self, bytes: usize) {
        self.lease.set(bytes * COPIES);
    }

    /// Returns the bytes of records that the direction may add now.
    pub(crate) fn room(&self) -> usize {
        let share = self.lease.share();
        let own = (self.link_bytes() / 2 / DIRECTIONS).saturating_sub(self.lease.bytes());
        let borrowed = (share.bytes_max() / 2).saturating_sub(share.used());
        own.max(borrowed) / COPIES
    }

    /// Like [`Self::room`], for records that are requested now and arrive later. All links may ask at
    /// the same time, and together ask for no more than the share.
    pub(crate) fn room_to_request(&self) -> usize {
        self.room().min(self.link_bytes() / COPIES)
    }

    /// Returns one link's even part of the share. Any link of the cluster may move to this node.
    fn link_bytes(&self) -> usize {
        self.lease.share().bytes_max() / self.node.image().links.len().max(1)
    }
}
