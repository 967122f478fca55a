//! Tracks the partitions in which a follower has moved by itself.
//!
//! A follower of thousands of partitions gets records in few of them. In the others it only moves
//! with the tails, past records that it does not want. A stored position there may lag without a
//! record being repeated, so a checkpoint has to store only the tracked partitions.

use mainstem_record::PartitionId;

use super::LogFollower;

/// The number of partitions beyond which tracking ends.
const PARTITIONS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Moves {
    /// The sorted partitions in which the follower has been offered a record, or has left the tail.
    partitions: Vec<PartitionId>,
    /// The [`LogFollower::followed_count`], which cannot change without ending the tracking.
    pub(super) followed_count: usize,
}

impl LogFollower {
    /// Starts to track moves anew, with the sorted `partitions` already counted as moved. These must
    /// include [`LogFollower::off_tail`].
    pub fn track_moves(&mut self, partitions: Vec<PartitionId>) {
        let moves = Moves {
            partitions,
            followed_count: self.followed_count(),
        };
        self.moves = Some(Box::new(moves));
    }

    /// The sorted partitions in which the follower has been offered a record or has left the tail
    /// since [`LogFollower::track_moves`]. Returns `None` if those are too many, or if the followed
    /// or parked partitions may have changed.
    pub fn moved(&self) -> Option<&[PartitionId]> {
        Some(&self.moves.as_ref()?.partitions)
    }

    pub(super) fn note_move(&mut self, partition: PartitionId) {
        if let Some(moves) = &mut self.moves
            && let Err(place) = moves.partitions.binary_search(&partition)
        {
            moves.partitions.insert(place, partition);
            if moves.partitions.len() > PARTITIONS_MAX {
                self.moves = None;
            }
        }
    }
}
