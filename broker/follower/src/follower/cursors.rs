//! The cursors of a follower, and the order in which the partitions that are behind are read.
//!
//! A cursor is stored only where the follower's position differs from the tail's.

use std::{collections::VecDeque, time::Duration};

use mainstem_record::{Offset, PartitionId, TopicId};
use rustc_hash::FxHashMap;

use crate::TailPosition;

/// A follower's position in one partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursor {
    pub(super) next: Offset,
    pub(super) online_from: Offset,
    pub(super) is_behind: bool,
    /// The partition is not read before this time of the node's clock.
    pub(super) paused_until: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// The followed partitions in which the follower's position differs from the tail's.
    stored: FxHashMap<PartitionId, Cursor>,
    /// The partitions whose cursor is behind, in the order in which they are read.
    behind: VecDeque<PartitionId>,
}

// === impl Cursor ===

impl Cursor {
    /// Whether the tail's position implies this cursor, so that the cursor need not be stored.
    pub(super) fn is_redundant(&self, tail: &TailPosition) -> bool {
        !self.is_behind && self.next.max(self.online_from) <= tail.done()
    }
}

// === impl Cursors ===

impl Cursors {
    pub(super) fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    /// The stored cursors, in no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&PartitionId, &Cursor)> {
        self.stored.iter()
    }

    /// The stored cursor of a partition, if there is one.
    #[inline]
    pub(super) fn get(&self, partition: PartitionId) -> Option<&Cursor> {
        self.stored.get(&partition)
    }

    /// The cursor in the partition of `tail`. If none is stored, it is derived from the tail.
    pub(super) fn at(&self, tail: &TailPosition) -> Cursor {
        let at_tail = Cursor {
            next: tail.done(),
            online_from: Offset::ZERO,
            is_behind: false,
            paused_until: Duration::ZERO,
        };
        match self.stored.get(&tail.partition()) {
            Some(cursor) if cursor.is_behind => *cursor,
            Some(cursor) => Cursor {
                next: cursor.next.max(at_tail.next),
                online_from: cursor.online_from,
                ..at_tail
            },
            None => at_tail,
        }
    }

    /// Stores a cursor. A partition that falls behind is read last.
    pub(super) fn set(&mut self, partition: PartitionId, cursor: Cursor) {
        let former = self.stored.insert(partition, cursor);
        let was_behind = former.is_some_and(|former| former.is_behind);
        if cursor.is_behind && !was_behind {
            self.behind.push_back(partition);
        } else if was_behind && !cursor.is_behind {
            // The partition that was just read is at one end of the queue.
            if self.behind.back() == Some(&partition) {
                self.behind.pop_back();
            } else if let Some(place) = self.behind.iter().position(|id| *id == partition) {
                self.behind.remove(place);
            }
        }
    }

    /// Makes room for the cursors of `partitions` more partitions, which begin behind.
    pub(super) fn reserve(&mut self, partitions: usize) {
        self.stored.reserve(partitions);
        self.behind.reserve(partitions);
    }

    /// Drops the cursors in the topics that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.stored.retain(|id, _| keep(id.topic));
        self.behind.retain(|id| keep(id.topic));
    }

    /// Whether no partition is behind, and the cursors hold memory.
    pub(super) fn may_shrink(&self) -> bool {
        self.is_caught_up() && self.stored.capacity() > 0
    }

    /// Drops the cursors that `is_needed` rejects, and frees spare memory. No partition may be
    /// behind.
    pub(super) fn shrink(&mut self, is_needed: impl Fn(PartitionId, &Cursor) -> bool) {
        self.stored.retain(|id, cursor| is_needed(*id, cursor));
        if self.stored.capacity() > 4 * self.stored.len().max(1) {
            self.stored.shrink_to_fit();
            self.behind = VecDeque::new();
        }
    }

    #[inline]
    pub(super) fn is_caught_up(&self) -> bool {
        self.behind.is_empty()
    }

    /// The partitions that are behind, in the order in which they are read.
    pub(super) fn behind(&self) -> impl Iterator<Item = PartitionId> {
        self.behind.iter().copied()
    }

    pub(super) fn behind_count(&self) -> usize {
        self.behind.len()
    }

    /// The partition whose turn it is to be read. Some partition must be behind.
    pub(super) fn first_behind(&self) -> PartitionId {
        self.behind[0]
    }

    /// Drops the cursor of [`Cursors::first_behind`], whose position is now the tail's.
    pub(super) fn remove_first_behind(&mut self) {
        if let Some(partition) = self.behind.pop_front() {
            self.stored.remove(&partition);
        }
    }

    /// Moves [`Cursors::first_behind`] to the end of the order.
    pub(super) fn pass_turn(&mut self) {
        self.behind.rotate_left(1);
    }

    /// Makes `partition` the next one to read, if the follower is behind there.
    pub(super) fn prefer(&mut self, partition: PartitionId) {
        if let Some(place) = self.behind.iter().position(|id| *id == partition) {
            self.behind.rotate_left(place);
        }
    }

    pub(super) fn pause(&mut self, partition: PartitionId, until: Duration) {
        if let Some(cursor) = self.stored.get_mut(&partition) {
            cursor.paused_until = until;
        }
    }

    pub(super) fn resume(&mut self) {
        for partition in &self.behind {
            if let Some(cursor) = self.stored.get_mut(partition) {
                cursor.paused_until = Duration::ZERO;
            }
        }
    }
}
