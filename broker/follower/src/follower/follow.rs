//! Starts and stops following topics, and parks the positions in the topics that are left.

use std::{sync::Arc, time::Duration};

use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

use super::{LogFollower, cursors::Cursor, parked::Parked};
use crate::TopicTails;

/// The reason for which a subscriber begins to follow a partition. A later variant skips more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartAt {
    /// The subscriber continues at its parked position, or at the start of its subscriptions.
    Left,
    /// Like `Left`, after a time without a connection.
    Resumed,
    /// The subscriber skips to the end.
    End,
}

/// The start of a subscriber in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Begin {
    /// The first offset that the subscriber is offered.
    pub next: Offset,
    /// QoS 0 below this offset was published while the subscriber had no connection, and is skipped.
    pub online_from: Offset,
}

impl LogFollower {
    /// Starts to follow the partitions of a topic that are not followed yet.
    ///
    /// The subscriber must already be known to the tails' readers. `begin` is called with each such
    /// partition and its parked position. If `begin` returns `None`, or the partition has no tail,
    /// the partition is deferred to a later call. No record is offered until the owner calls
    /// [`LogFollower::next_read`], so the owner can deliver retained messages first.
    pub fn follow(
        &mut self,
        tails: &Arc<TopicTails>,
        start: StartAt,
        mut begin: impl FnMut(PartitionId, Option<Offset>, StartAt) -> Option<Begin>,
    ) {
        self.moves = None;
        let place = self.place_of(tails.topic());
        let former = place.ok().map(|place| self.topics[place].clone());

        // Another caller may already have passed newer tails.
        let has_tail = |id: PartitionId| tails.get(id.index).is_some();
        let mut known = former.iter().flat_map(|former| former.partitions());
        let is_newest = known.all(|(id, tail)| tail.is_none() || has_tail(id));
        let tails = match &former {
            Some(former) if !is_newest => former,
            _ => tails,
        };
        self.topics.put(place, tails);
        if former.is_none() {
            self.cursors.reserve(tails.partition_count());
        }

        for (partition, tail) in tails.partitions() {
            let deferred = self.deferred.remove(&partition);
            let had_tail = former
                .as_ref()
                .and_then(|former| former.get(partition.index));
            if deferred.is_none() && had_tail.is_some() {
                continue;
            }

            self.passed_routes = 0;
            let start = deferred.map_or(start, |deferred| deferred.max(start));
            let parked = self.parked.get(partition);
            let begun = tail.and_then(|_| begin(partition, parked, start));
            let Some(Begin { next, online_from }) = begun else {
                self.deferred.insert(partition, start);
                continue;
            };

            self.parked.remove(partition);
            let cursor = Cursor {
                next,
                online_from,
                is_behind: true,
                paused_until: Duration::ZERO,
            };
            self.set_cursor(partition, cursor);
        }
    }

    /// Stops following the topics that `keep` rejects, and parks the positions in those topics.
    pub fn park(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.moves = None;
        // Cursors that the tails have passed would cost a look-up in every partition.
        self.shrink();
        let mut positions = self.positions();
        positions.retain(|(id, _)| !keep(id.topic) || self.tail(*id).is_none());
        positions.shrink_to_fit();
        self.parked = Parked::from_sorted(positions);
        self.unfollow(keep);
    }

    /// Forgets the topics that `keep` rejects, with their parked positions.
    pub fn forget(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.moves = None;
        self.parked.retain(|id| keep(id.topic));
        self.unfollow(keep);
    }

    fn unfollow(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.topics.retain(&keep);
        self.deferred.retain(|id, _| keep(id.topic));
        self.cursors.retain(&keep);
        self.shrink();
    }

    /// Sets the position in a partition that is not currently followed.
    pub fn park_at(&mut self, partition: PartitionId, next: Offset) {
        if self.tail(partition).is_none() {
            self.moves = None;
            self.parked.insert(partition, next);
        }
    }

    /// The topics that are followed or have parked positions, in order.
    pub fn topics(&self) -> Vec<TopicId> {
        let followed = self.topics.iter().map(|tails| tails.topic());
        let mut all: Vec<_> = followed
            .chain(self.parked.iter().map(|(id, _)| id.topic))
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether the follower has begun in the first `count` partitions of a topic.
    pub fn follows_all(&self, topic: TopicId, count: usize) -> bool {
        let is_known = |place: usize| self.topics[place].partition_count() >= count;
        let index = PartitionIndex(0);
        let deferred = self.deferred.range(PartitionId { topic, index }..).next();
        self.place_of(topic).is_ok_and(is_known) && deferred.is_none_or(|(id, _)| id.topic != topic)
    }

    /// The number of partitions in which the follower has begun.
    pub fn followed_count(&self) -> usize {
        match &self.moves {
            Some(moves) => moves.followed_count,
            None => self.topics.partition_count() - self.deferred.len(),
        }
    }

    /// The partitions of followed topics in which the follower has not begun yet, in order.
    pub fn deferred(&self) -> impl Iterator<Item = PartitionId> {
        self.deferred.keys().copied()
    }
}
