//! Reports a follower's positions and lag, and moves the follower to other positions.

use std::sync::Arc;

use mainstem_record::{Offset, PartitionId};

use super::{LogFollower, StartAt, topics::Topics};
use crate::TailPosition;

impl LogFollower {
    /// The first offset of a partition that the follower has not passed, whether the partition is
    /// followed or parked.
    pub fn position(&self, partition: PartitionId) -> Option<Offset> {
        match self.tail(partition) {
            Some(tail) => Some(self.cursors.at(tail).next),
            None => self.parked.get(partition),
        }
    }

    /// [`LogFollower::position`] of every partition that has one, in order.
    pub fn positions(&self) -> Vec<(PartitionId, Offset)> {
        let mut all = Vec::with_capacity(self.followed_count() + self.parked.len());
        if let Topics::Shared(shared) = &self.topics
            && self.cursors.is_empty()
            && self.deferred.is_empty()
        {
            // Without look-ups in the loop, the processor loads many tails at a time.
            all.extend(shared.partitions().iter().map(|(id, tail)| match tail {
                Some(tail) => (*id, tail.done()),
                None => unreachable!("a partition without a tail is deferred"),
            }));
        } else {
            all.extend(self.followed());
        }

        all.extend_from_slice(&self.parked.list());
        if self.parked.len() > 0 && !self.topics.is_empty() {
            all.sort_unstable();
        }
        all
    }

    /// The position of each followed partition in which the follower is at the tail.
    pub fn at_tail(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.followed().filter(|(id, _)| !self.is_behind(*id))
    }

    /// The partitions in which the follower has a position and is not at the tail.
    pub fn off_tail(&self) -> impl Iterator<Item = PartitionId> {
        let parked = self.parked.iter().map(|(id, _)| id);
        self.cursors.behind().chain(parked)
    }

    /// For each followed partition, the offset from which every record will be offered, QoS 0 too.
    pub fn complete_from(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.tails().map(|tail| {
            let cursor = self.cursors.at(tail);
            let from = cursor.next.max(cursor.online_from).max(tail.begun());
            (tail.partition(), from)
        })
    }

    /// The partitions in which the follower skips QoS 0 records from a time without a connection,
    /// each with its [`Begin::online_from`](super::Begin::online_from). That offset is `None` until
    /// the follower has begun there.
    pub fn online_from(&self) -> impl Iterator<Item = (PartitionId, Option<Offset>)> {
        let begun = self
            .cursors
            .iter()
            .filter(|(_, cursor)| cursor.online_from > Offset::ZERO)
            .map(|(id, cursor)| (*id, Some(cursor.online_from)));
        let deferred = self
            .deferred
            .iter()
            .filter(|(_, start)| **start != StartAt::Left);
        begun.chain(deferred.map(|(id, _)| (*id, None)))
    }

    /// Whether the follower is at the tail of every followed partition.
    #[inline]
    pub fn is_caught_up(&self) -> bool {
        self.cursors.is_caught_up()
    }

    /// Whether the follower reads `partition` by itself, so that no records need to be pushed.
    #[inline]
    pub fn is_behind(&self, partition: PartitionId) -> bool {
        !self.is_caught_up() && self.cursors.get(partition).is_some_and(|at| at.is_behind)
    }

    /// The tail and the follower's position, for each partition in which the follower is behind.
    pub fn behind(&self) -> impl Iterator<Item = (&TailPosition, Offset)> {
        self.cursors
            .behind()
            .filter_map(|id| self.tail(id))
            .map(|tail| (&**tail, self.cursors.at(tail).next))
    }

    /// The follower's largest lag in any partition, in records.
    pub fn lag(&self) -> i64 {
        self.behind()
            .map(|(tail, next)| tail.lag(next))
            .max()
            .unwrap_or(0)
    }

    /// Leaves the tail of a partition, so that further records are read instead of pushed. Returns
    /// the position, or `None` if the follower was not at that tail.
    pub fn fall_behind(&mut self, partition: PartitionId) -> Option<Offset> {
        let cursor = self.cursors.at(self.tail(partition)?);
        let next = (!cursor.is_behind).then_some(cursor.next)?;
        self.seek(partition, next);
        Some(next)
    }

    /// Leaves the tails of all partitions.
    pub fn fall_behind_everywhere(&mut self) {
        let positions: Vec<_> = self.at_tail().collect();
        for (partition, next) in positions {
            self.seek(partition, next);
        }
    }

    /// Continues reading a followed partition at `next`, which may be above or below the current
    /// position.
    pub fn seek(&mut self, partition: PartitionId, next: Offset) {
        let Some(mut cursor) = self.tail(partition).map(|tail| self.cursors.at(tail)) else {
            return;
        };

        if next < cursor.next {
            self.passed_routes = 0;
        }
        cursor.next = next;
        cursor.is_behind = true;
        self.set_cursor(partition, cursor);
    }

    fn tails(&self) -> impl Iterator<Item = &Arc<TailPosition>> {
        self.topics
            .tails()
            .filter(|tail| !self.deferred.contains_key(&tail.partition()))
    }

    fn followed(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.tails()
            .map(|tail| (tail.partition(), self.cursors.at(tail).next))
    }
}
