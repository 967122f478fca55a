//! The state of one subscriber's follower.
//!
//! [`follow`] chooses the topics, and [`positions`] reports and changes the place in each partition.
//! While the follower is behind, [`schedule`] chooses the next read. [`offer`] passes the records to
//! the owner, as far as [`routes`] allows.

mod cursors;
mod follow;
mod moves;
mod offer;
mod parked;
mod positions;
mod resume;
mod routes;
mod schedule;
mod topics;

use std::{collections::BTreeMap, sync::Arc};

use mainstem_record::{Offset, PartitionId, TopicId};

use self::{
    cursors::{Cursor, Cursors},
    moves::Moves,
    parked::Parked,
    topics::Topics,
};
pub use self::{
    follow::{Begin, StartAt},
    offer::{Advance, Fate, Record},
    schedule::{NextRead, ReadRequest},
    topics::SharedTails,
};
use crate::TailPosition;

/// An offset above every record.
const NO_END: Offset = Offset(i64::MAX);

/// The positions of one subscriber in the partitions that it follows.
#[derive(Debug)]
pub struct LogFollower {
    topics: Topics,
    /// The partitions of `topics` in which the follower has not begun yet.
    deferred: BTreeMap<PartitionId, StartAt>,
    cursors: Cursors,
    /// The positions in partitions that are not currently followed.
    parked: Parked,
    /// `None` unless the follower's moves are being tracked.
    moves: Option<Box<Moves>>,
    /// The version of the routes whose changes the follower has passed in all partitions.
    passed_routes: u64,
    /// False if the records have no MQTT topics, so that routes do not order them.
    follows_routes: bool,
    /// The number of records by which the follower may lag before QoS 0 is shed.
    lag_max: i64,
}

impl LogFollower {
    /// A follower of MQTT messages, which sheds QoS 0 that is more than `lag_max` records behind the tail.
    pub fn new(lag_max: i64) -> Self {
        Self {
            topics: Topics::Own(Vec::new()),
            deferred: BTreeMap::new(),
            cursors: Cursors::default(),
            parked: Parked::default(),
            moves: None,
            passed_routes: 0,
            follows_routes: true,
            lag_max,
        }
    }

    /// A follower of Kafka records, whose partitions never wait for each other.
    pub fn without_routes() -> Self {
        Self {
            follows_routes: false,
            ..Self::new(i64::MAX)
        }
    }

    /// Drops the cursors that the tails have passed.
    pub fn shrink(&mut self) {
        if !self.cursors.may_shrink() {
            return;
        }

        let mut cursors = std::mem::take(&mut self.cursors);
        cursors.shrink(|id, cursor| self.tail(id).is_some_and(|tail| !cursor.is_redundant(tail)));
        self.cursors = cursors;
    }

    fn place_of(&self, topic: TopicId) -> Result<usize, usize> {
        self.topics
            .binary_search_by_key(&topic, |tails| tails.topic())
    }

    /// The tail of a partition in which the follower has begun.
    fn tail(&self, partition: PartitionId) -> Option<&Arc<TailPosition>> {
        let tails = &self.topics[self.place_of(partition.topic).ok()?];
        let tail = tails.get(partition.index)?;
        if self.deferred.contains_key(&partition) {
            return None;
        }

        Some(tail)
    }

    fn set_cursor(&mut self, partition: PartitionId, cursor: Cursor) {
        self.note_move(partition);
        self.cursors.set(partition, cursor);
    }
}

#[cfg(test)]
pub(crate) mod tests;
