//! Chooses the next read of a follower that is behind. The partitions take turns.

use std::time::Duration;

use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{LogFollower, NO_END};

/// The interval at which a partition that waits at a change of the routes is checked again. The
/// awaited tails may pass the change without a record for this follower, and then cause no wake-up.
const ROUTE_PAUSE: Duration = Duration::from_millis(500);

/// The read that a follower needs next, or the time for which it needs none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextRead {
    /// The owner must do this read, and pass the matching records to [`LogFollower::read`].
    Read(ReadRequest),
    /// No read is needed before this time. With `None`, no read is needed until the follower
    /// changes.
    Wait(Option<Duration>),
}

/// One read for a follower that is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    pub partition: PartitionId,
    /// The first offset to read.
    pub from: Offset,
    /// The offset from which records would not be offered yet.
    pub end: Offset,
    /// The tail's reader has seen the records below this offset.
    pub tail: Offset,
}

// === impl ReadRequest ===

impl ReadRequest {
    /// Creates a request without an end, for a read that no follower has asked for, such as a
    /// count.
    pub fn unbounded(partition: PartitionId, from: Offset) -> Self {
        Self {
            partition,
            from,
            end: NO_END,
            tail: from,
        }
    }
}

// === impl LogFollower ===

impl LogFollower {
    /// Asks for no read of a partition before `until`, or before [`LogFollower::resume`].
    pub fn pause(&mut self, partition: PartitionId, until: Duration) {
        self.cursors.pause(partition, until);
    }

    /// Ends all pauses.
    pub fn resume(&mut self) {
        self.cursors.resume();
    }

    /// Makes `partition` the next one to read, if the follower is behind there.
    pub fn prefer(&mut self, partition: PartitionId) {
        self.cursors.prefer(partition);
    }

    /// Returns the next read. The partitions that are behind take turns, and a partition that has
    /// reached the tail stays there.
    pub fn next_read(&mut self, image: &Image, now: Duration) -> NextRead {
        if self.is_caught_up() {
            return NextRead::Wait(None);
        }

        let handovers = self.handovers(image);
        let mut earliest = Duration::MAX;
        for _ in 0..self.cursors.behind_count() {
            let partition = self.cursors.first_behind();
            let Some(tail) = self.tail(partition) else {
                unreachable!("a partition that is behind is followed");
            };
            let mut cursor = self.cursors.at(tail);
            let begun = tail.begun();
            if cursor.next >= begun {
                cursor.is_behind = false;
                if cursor.is_redundant(tail) {
                    self.cursors.remove_first_behind();
                } else {
                    self.set_cursor(partition, cursor);
                }
                continue;
            }

            self.cursors.pass_turn();
            let limit = handovers.as_ref().and_then(|all| all.limit(partition));
            let end = limit.unwrap_or(NO_END);
            if cursor.paused_until > now {
                earliest = earliest.min(cursor.paused_until);
            } else if cursor.next >= end {
                earliest = earliest.min(now + ROUTE_PAUSE);
            } else {
                return NextRead::Read(ReadRequest {
                    partition,
                    from: cursor.next,
                    end,
                    tail: begun,
                });
            }
        }

        self.shrink();
        NextRead::Wait((earliest < Duration::MAX).then_some(earliest))
    }
}
