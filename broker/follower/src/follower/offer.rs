//! Offers records to a follower's owner, whether the tail has pushed them or a read has found them.

use std::ops::Range;

use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{LogFollower, cursors::Cursor};
use crate::TailPosition;

/// A matching record, reduced to the fields that a follower needs.
pub trait Record {
    /// The record's offset.
    fn offset(&self) -> Offset;
    /// Whether the subscriber would get the record at QoS 0.
    fn is_at_most_once(&self) -> bool;
}

impl<T: Record> Record for &T {
    fn offset(&self) -> Offset {
        T::offset(self)
    }

    fn is_at_most_once(&self) -> bool {
        T::is_at_most_once(self)
    }
}

/// The follower's decision on a record, which the follower's owner carries out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The record is delivered.
    Deliver,
    /// The record is counted as dropped: it has QoS 0, and the subscriber is too far behind.
    Shed,
}

/// The result of offering some records to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance {
    /// The follower's new position.
    pub reached: Offset,
    /// Whether the owner has declined the record at that position.
    pub is_blocked: bool,
}

impl LogFollower {
    /// Whether a matching record is still to be offered, and would be delivered now.
    pub fn will_deliver(&self, partition: PartitionId, record: &impl Record) -> bool {
        self.tail(partition).is_some_and(|tail| {
            self.fate(tail, &self.cursors.at(tail), record, true) == Some(Fate::Deliver)
        })
    }

    /// Offers the matching records that the reader of `tail` has found, in order. `take` returns
    /// false if the owner is full. Returns `None` and offers nothing if the follower is not at that
    /// tail.
    pub fn push<T: Record>(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        records: impl IntoIterator<Item = T>,
        take: impl FnMut(T, Fate) -> bool,
    ) -> Option<Advance> {
        let partition = tail.partition();
        // A stopped reader may still finish its round while the next reader runs.
        self.tail(partition)
            .filter(|own| std::ptr::eq(&raw const ***own, tail))?;
        let mut cursor = self.cursors.at(tail);
        if cursor.is_behind {
            return None;
        }

        let limit = self.route_limit(image, partition);
        let (stop, is_blocked) = self.offer(tail, &mut cursor, limit, records, take);
        // The cursor is kept until the tail has passed it. A position below a record that is
        // already in flight would repeat that record after a crash.
        cursor.next = stop.unwrap_or(cursor.next);
        cursor.is_behind = stop.is_some();
        self.set_cursor(partition, cursor);

        let reached = cursor.next;
        Some(Advance {
            reached,
            is_blocked,
        })
    }

    /// Offers all matching records of `range`, which was read for a
    /// [`ReadRequest`](super::ReadRequest). `take` is as for [`LogFollower::push`]. The result is
    /// `None` if the follower has moved since the request. A range that ends below its start moves
    /// the follower back to where the log now ends.
    pub fn read<T: Record>(
        &mut self,
        image: &Image,
        partition: PartitionId,
        range: Range<Offset>,
        records: impl IntoIterator<Item = T>,
        take: impl FnMut(T, Fate) -> bool,
    ) -> Option<Advance> {
        let is_asked = |cursor: &&Cursor| cursor.is_behind && cursor.next == range.start;
        let mut cursor = *self.cursors.get(partition).filter(is_asked)?;

        let limit = self
            .route_limit(image, partition)
            .max(range.start)
            .min(range.end);
        let tail = self.tail(partition)?;
        let (stop, is_blocked) = self.offer(tail, &mut cursor, limit, records, take);
        cursor.next = stop.unwrap_or(limit);
        cursor.is_behind = is_blocked || cursor.next < tail.begun();
        self.set_cursor(partition, cursor);

        let reached = cursor.next;
        Some(Advance {
            reached,
            is_blocked,
        })
    }

    /// Offers `records` to `take`. Returns the offset at which the offering stopped early, if it
    /// did, and whether `take` declined a record.
    fn offer<T: Record>(
        &self,
        tail: &TailPosition,
        cursor: &mut Cursor,
        limit: Offset,
        records: impl IntoIterator<Item = T>,
        mut take: impl FnMut(T, Fate) -> bool,
    ) -> (Option<Offset>, bool) {
        for record in records {
            let offset = record.offset();
            if offset < cursor.next {
                continue;
            }
            if offset >= limit {
                return (Some(limit.max(cursor.next)), false);
            }
            if let Some(fate) = self.fate(tail, cursor, &record, cursor.is_behind)
                && !take(record, fate)
            {
                return (Some(offset), true);
            }
            cursor.next = offset.next();
        }
        (None, false)
    }

    /// Decides the fate of a record. Returns `None` if the record is not offered at all.
    #[inline]
    fn fate(
        &self,
        tail: &TailPosition,
        cursor: &Cursor,
        record: &impl Record,
        may_be_late: bool,
    ) -> Option<Fate> {
        let offset = record.offset();
        if offset < cursor.next || (record.is_at_most_once() && offset < cursor.online_from) {
            return None;
        }
        let is_shed = may_be_late && record.is_at_most_once() && tail.lag(offset) > self.lag_max;
        Some(if is_shed { Fate::Shed } else { Fate::Deliver })
    }
}
