//! Restores the positions of a subscriber that follows many topics, in one pass over them.

use std::{ops::Range, sync::Arc};

use mainstem_record::{Offset, PartitionId};

use super::{LogFollower, SharedTails, StartAt, topics::Topics};

impl LogFollower {
    /// Like [`LogFollower::park_at`] for each of `positions`.
    pub fn park_all(&mut self, positions: &[(PartitionId, Offset)]) {
        self.moves = None;
        if self.topics.is_empty() {
            return self.parked.extend(positions);
        }
        for &(partition, next) in positions {
            self.park_at(partition, next);
        }
    }

    /// Starts to follow `topics`. Returns false and does nothing if the
    /// follower already follows a topic. The subscriber must already be known to the tails' readers.
    ///
    /// `has_none` gets the place of a partition among all partitions of `topics`, and the offsets
    /// from the parked position to the tail. If it rules out a matching record there, the follower
    /// is at that tail at once. All other partitions are deferred to [`LogFollower::follow`].
    pub fn resume_all(
        &mut self,
        topics: &Arc<SharedTails>,
        mut has_none: impl FnMut(usize, Range<Offset>) -> bool,
    ) -> bool {
        if !self.topics.is_empty() {
            return false;
        }

        self.topics = Topics::Shared(topics.clone());
        self.moves = None;
        self.passed_routes = 0;

        let former = std::mem::take(&mut self.parked);
        let positions = former.list();
        let mut parked = positions.iter().peekable();
        let mut kept: Vec<(PartitionId, Offset)> = Vec::new();
        for (place, (id, tail)) in topics.partitions().iter().enumerate() {
            let position = parked.next_if(|(other, _)| other == id).or_else(|| {
                while let Some(unfollowed) = parked.next_if(|(other, _)| other < id) {
                    kept.push(*unfollowed);
                }
                parked.next_if(|(other, _)| other == id)
            });

            let is_quiet = position
                .zip(tail.as_ref())
                .is_some_and(|(&(_, next), tail)| {
                    // A reader that is at work may have matched records without this subscriber, or may
                    // still push QoS 0 from the time without a connection.
                    let end = tail.known_end();
                    end == tail.done()
                        && (next == end || (next < end && has_none(place, next..end)))
                });
            if !is_quiet {
                kept.extend(position);
                self.deferred.insert(*id, StartAt::Resumed);
            }
        }

        kept.extend(parked);
        self.parked.extend(&kept);
        true
    }
}
