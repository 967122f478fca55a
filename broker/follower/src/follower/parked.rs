//! The positions that a follower keeps in partitions that it does not follow at present.

use mainstem_record::{Offset, PartitionId};

/// Positions in the order of their partitions. A session with a leading wildcard parks and resumes
/// all of them at each visit, which a sorted list does far more cheaply than a tree.
#[derive(Debug, Default)]
pub(super) struct Parked {
    /// A removed position leaves `None` behind, so that the others need not move.
    slots: Vec<(PartitionId, Option<Offset>)>,
    len: usize,
}

impl Parked {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.slots
            .iter()
            .filter_map(|&(id, next)| Some((id, next?)))
    }

    pub(super) fn get(&self, partition: PartitionId) -> Option<Offset> {
        self.slots[self.place_of(partition).ok()?].1
    }

    pub(super) fn insert(&mut self, partition: PartitionId, next: Offset) {
        let place = self.place_of(partition).unwrap_or_else(|place| {
            self.slots.insert(place, (partition, None));
            place
        });
        if self.slots[place].1.replace(next).is_none() {
            self.len += 1;
        }
    }

    /// Inserts `positions`. That takes one pass if they are sorted and follow the present ones.
    pub(super) fn extend(&mut self, positions: &[(PartitionId, Offset)]) {
        self.slots.reserve(positions.len());
        for &(partition, next) in positions {
            if self.slots.last().is_none_or(|(last, _)| *last < partition) {
                self.slots.push((partition, Some(next)));
                self.len += 1;
            } else {
                self.insert(partition, next);
            }
        }
    }

    pub(super) fn remove(&mut self, partition: PartitionId) {
        if let Ok(place) = self.place_of(partition)
            && self.slots[place].1.take().is_some()
        {
            self.len -= 1;
            if self.len * 2 < self.slots.len() {
                self.retain(|_| true);
            }
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(PartitionId) -> bool) {
        self.slots.retain(|(id, next)| next.is_some() && keep(*id));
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
