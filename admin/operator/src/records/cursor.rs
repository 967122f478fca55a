//! A reader's position in each partition. The caller holds the encoded cursor, so any node can
//! serve the next page. The module does no I/O.

use std::{collections::BTreeMap, ops::Range};

use mainstem_admin_types::{common::Error, operator::Origin};
use mainstem_broker_core::query::page::{decode_cursor, encode_cursor};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use serde::{Deserialize, Serialize};

use crate::ends::{Bounds, Ends};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Direction {
    /// Records are read oldest first, and the cursor's position is the next offset to read.
    Forward,
    /// Records are read newest first, and the cursor's position is the offset after the next one to
    /// read.
    Backward,
}

pub(super) struct Cursor {
    pub(super) direction: Direction,
    pub(super) origin: Origin,
    /// The number of partition scans that this read of records has made so far, which rotates the
    /// order of the partitions so that none starves.
    pub(super) rotation: usize,
    /// The reader's offset in each partition. `None` means the read's starting point, which is not
    /// resolved to an offset yet. A partition without an entry was not selected when the cursor was
    /// created.
    positions: BTreeMap<PartitionId, Option<Offset>>,
    /// The record timestamp at the reader's position in each partition. Used only while a backward
    /// read has more partitions than one page scans.
    pub(super) times_ms: BTreeMap<PartitionId, i64>,
}

/// A record cursor's offset in each partition of one topic, by partition index.
type Positions = Vec<(PartitionIndex, Option<Offset>)>;

/// The serialised form of the [`Cursor`] that pages through records. The last field is empty, or
/// has a timestamp for each position.
#[derive(Serialize, Deserialize)]
struct Encoded(
    Direction,
    Origin,
    usize,
    Vec<(TopicId, Positions)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")] Vec<Option<i64>>,
);

impl Cursor {
    pub(super) fn new(direction: Direction, origin: Origin, partitions: &[PartitionId]) -> Self {
        Self {
            direction,
            origin,
            rotation: 0,
            positions: partitions.iter().map(|id| (*id, None)).collect(),
            times_ms: BTreeMap::new(),
        }
    }

    pub(super) fn decode(text: &str) -> Result<Self, Error> {
        let Encoded(direction, origin, rotation, topics, times) = decode_cursor(text)?;
        let positions: BTreeMap<_, _> = topics
            .into_iter()
            .flat_map(|(topic, positions)| {
                positions
                    .into_iter()
                    .map(move |(index, position)| (PartitionId { topic, index }, position))
            })
            .collect();
        let times_ms = positions
            .keys()
            .zip(times)
            .filter_map(|(id, time)| Some((*id, time?)))
            .collect();

        Ok(Self {
            direction,
            origin,
            rotation,
            positions,
            times_ms,
        })
    }

    pub(super) fn encode(&self) -> String {
        let mut topics: Vec<(TopicId, Positions)> = Vec::new();
        for (id, position) in &self.positions {
            match topics.last_mut().filter(|(topic, _)| *topic == id.topic) {
                Some((_, positions)) => positions.push((id.index, *position)),
                None => topics.push((id.topic, vec![(id.index, *position)])),
            }
        }

        let mut times = Vec::new();
        if !self.times_ms.is_empty() {
            times.extend(
                self.positions
                    .keys()
                    .map(|id| self.times_ms.get(id).copied()),
            );
        }

        encode_cursor(&Encoded(
            self.direction,
            self.origin,
            self.rotation,
            topics,
            times,
        ))
    }

    /// Returns an upper bound on the timestamp of a partition's next record in a backward read.
    pub(super) fn newest_ms(&self, id: PartitionId) -> i64 {
        self.times_ms.get(&id).copied().unwrap_or(i64::MAX)
    }

    /// Updates the record cursor to cover exactly `partitions`, and clamps each position to the
    /// partition's current `ends`.
    pub(super) fn follow(&mut self, partitions: &[PartitionId], ends: &Ends) {
        let position = |id: &PartitionId| {
            // A new partition starts at offset 0, so a forward read gets all records and a backward
            // read none.
            let known = self
                .positions
                .get(id)
                .copied()
                .unwrap_or(Some(Offset::ZERO));
            let Some(bounds) = ends.get(id) else {
                return known;
            };

            let is_empty = bounds.start >= bounds.stable;
            let placed = || bounds.place(self.origin, bounds.stable);
            let position = known.or_else(placed).or(is_empty.then_some(bounds.start))?;
            Some(match self.direction {
                Direction::Forward => position.max(bounds.start),
                Direction::Backward => position.min(bounds.stable),
            })
        };
        self.positions = partitions.iter().map(|id| (*id, position(id))).collect();
    }

    /// Lowers the partitions' `ends` to this cursor's positions, so that a read of records stops at
    /// the cursor.
    pub(super) fn cap(&self, ends: &mut Ends) {
        for (id, bounds) in ends {
            let position = self.positions.get(id).unwrap_or(&Some(Offset::ZERO));
            let end = position.unwrap_or(bounds.stable);
            bounds.stable = bounds.stable.min(end).max(bounds.start);
        }
    }

    pub(super) fn position(&self, id: PartitionId) -> Option<Offset> {
        self.positions.get(&id).copied().flatten()
    }

    pub(super) fn advance(&mut self, id: PartitionId, position: Offset) {
        self.positions.insert(id, Some(position));
    }

    /// Returns the unread offsets of a partition. Until the origin is resolved, all offsets count
    /// as unread.
    pub(super) fn remaining(&self, id: PartitionId, bounds: &Bounds) -> Range<Offset> {
        match (self.position(id), self.direction) {
            (None, _) => bounds.start..bounds.stable,
            (Some(position), Direction::Forward) => position..bounds.stable,
            (Some(position), Direction::Backward) => bounds.start..position,
        }
    }

    /// Whether a partition may have more to read.
    pub(super) fn has_more(&self, id: PartitionId, bounds: &Bounds) -> bool {
        let is_left = |position| self.direction.is_before(position, bounds);
        self.position(id).is_none_or(is_left)
    }
}

impl Direction {
    /// Whether a reader at `position` has more to read within `bounds`.
    pub(super) fn is_before(self, position: Offset, bounds: &Bounds) -> bool {
        match self {
            Self::Forward => position < bounds.stable,
            Self::Backward => position > bounds.start,
        }
    }

    /// Returns the position at which the record at `offset` is the next to be read.
    pub(super) fn at(self, offset: Offset) -> Offset {
        match self {
            Self::Forward => offset,
            Self::Backward => offset.next(),
        }
    }

    /// Returns the position after reading the record at `offset`.
    pub(super) fn past(self, offset: Offset) -> Offset {
        match self {
            Self::Forward => offset.next(),
            Self::Backward => offset,
        }
    }
}
