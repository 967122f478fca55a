//! The positions that a follower keeps in partitions that it does not follow at present.

use std::{borrow::Cow, mem::replace};

use mainstem_record::{Offset, PartitionId};

/// The value that a removed position leaves behind, so that the others need not move.
const REMOVED: Offset = Offset(i64::MIN);

/// Positions in the order of their partitions. A session with a leading wildcard parks and resumes
/// all of them at each visit, which a sorted list does far more cheaply than a tree.
#[derive(Debug, Default)]
pub(super) struct Parked {
    slots: Vec<(PartitionId, Offset)>,
    len: usize,
}

impl Parked {
    /// Takes `slots`, which must be sorted and have each partition once.
    pub(super) fn from_sorted(slots: Vec<(PartitionId, Offset)>) -> Self {
        debug_assert!(slots.is_sorted_by(|one, next| one.0 < next.0));
        let len = slots.len();
        Self { slots, len }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let slots = self.slots.iter().copied();
        slots.filter(|(_, next)| *next != REMOVED)
    }

    /// Returns all positions, without a copy unless some were removed.
    pub(super) fn list(&self) -> Cow<'_, [(PartitionId, Offset)]> {
        if self.len == self.slots.len() {
            Cow::Borrowed(&self.slots)
        } else {
            self.iter().collect()
        }
    }

    pub(super) fn get(&self, partition: PartitionId) -> Option<Offset> {
        let (_, next) = self.slots[self.place_of(partition).ok()?];
        (next != REMOVED).then_some(next)
    }

    pub(super) fn insert(&mut self, partition: PartitionId, next: Offset) {
        let place = self.place_of(partition).unwrap_or_else(|place| {
            self.slots.insert(place, (partition, REMOVED));
            place
        });
        if replace(&mut self.slots[place].1, next) == REMOVED {
            self.len += 1;
        }
    }

    /// Inserts `positions`. That takes one copy if they are the first, and sorted.
    pub(super) fn extend(&mut self, positions: &[(PartitionId, Offset)]) {
        if self.len == 0 && positions.is_sorted_by(|one, next| one.0 < next.0) {
            *self = Self::from_sorted(positions.to_vec());
            return;
        }
        for &(partition, next) in positions {
            self.insert(partition, next);
        }
    }

    pub(super) fn remove(&mut self, partition: PartitionId) {
        if let Ok(place) = self.place_of(partition)
            && replace(&mut self.slots[place].1, REMOVED) != REMOVED
        {
            self.len -= 1;
            if self.len * 2 < self.slots.len() {
                self.retain(|_| true);
            }
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(PartitionId) -> bool) {
        self.slots
            .retain(|(id, next)| *next != REMOVED && keep(*id));
        self.slots.shrink_to_fit();
        self.len = self.slots.len();
    }

    fn place_of(&self, partition: PartitionId) -> Result<usize, usize> {
        self.slots.binary_search_by_key(&partition, |(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::follower::tests::partition;

    proptest! {
        #[test]
        fn parked_positions_behave_as_a_map(
            steps in prop::collection::vec((0..12_u8, prop::option::of(0..9_i64)), 0..80),
        ) {
            let mut parked = Parked::default();
            let mut map = BTreeMap::new();
            for (index, next) in steps {
                let id = partition(index.into());
                if let Some(next) = next.map(Offset) {
                    parked.extend(&[(id, next)]);
                    map.insert(id, next);
                } else {
                    parked.remove(id);
                    map.remove(&id);
                }
                prop_assert_eq!(parked.get(id), next.map(Offset));
                prop_assert_eq!(parked.len(), map.len());
                prop_assert!(parked.iter().eq(map.clone()));
            }
        }
    }
}
