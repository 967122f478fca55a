//! A least-recently-used map of the byte ranges of objects.

use std::collections::BTreeMap;

use crate::Key;

/// A position in an object.
pub(super) type ObjectPosition = (Key, u64);

/// Values for non-overlapping ranges. The sum of the values' costs is bounded.
pub(super) struct Lru<V> {
    capacity: u64,
    used: u64,
    slots: BTreeMap<ObjectPosition, Slot<V>>,
    /// The ranges in eviction order.
    order: BTreeMap<Rank, ObjectPosition>,
    ticks: u64,
}

/// A range's eviction rank: whether the range is still wanted, and the tick of the last use.
type Rank = (bool, u64);

struct Slot<V> {
    value: V,
    bytes: u64,
    cost: u64,
    rank: Rank,
}

/// Returns the start and the value of the range that holds `place`. `bytes` returns a value's
/// length.
pub(super) fn covering<V>(
    ranges: &BTreeMap<ObjectPosition, V>,
    place: ObjectPosition,
    bytes: impl FnOnce(&V) -> u64,
) -> Option<(ObjectPosition, &V)> {
    let (start, value) = ranges.range((place.0, 0)..=place).next_back()?;
    (place.1 - start.1 < bytes(value)).then_some((*start, value))
}

// === impl Lru ===

impl<V> Lru<V> {
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            used: 0,
            slots: BTreeMap::new(),
            order: BTreeMap::new(),
            ticks: 0,
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.capacity
    }

    /// The sum of the costs.
    pub(super) fn used(&self) -> u64 {
        self.used
    }

    /// Whether a range holds `place`. The call does not count as a use.
    pub(super) fn contains(&self, place: ObjectPosition) -> bool {
        self.start_of(place).is_some()
    }

    /// Returns the start and the value of the range that holds `place`, and makes that range the
    /// last to be evicted.
    pub(super) fn get(&mut self, place: ObjectPosition) -> Option<(u64, &V)> {
        let start = self.start_of(place)?;
        Some((start.1, self.rank(start, true)?))
    }

    /// Returns the value of the range that begins at `start`. The call does not count as a use.
    pub(super) fn peek_mut(&mut self, start: ObjectPosition) -> Option<&mut V> {
        self.slots.get_mut(&start).map(|slot| &mut slot.value)
    }

    /// Marks the range that ends at `end` for eviction before all ranges that are still wanted.
    pub(super) fn demote(&mut self, end: ObjectPosition) {
        let before = end
            .1
            .checked_sub(1)
            .and_then(|last| self.start_of((end.0, last)));
        if let Some(start) = before.filter(|start| self.start_of(end) != Some(*start)) {
            self.rank(start, false);
        }
    }

    /// Adds a range of `bytes`, and returns the evicted values. A range that costs more than the
    /// capacity is kept alone.
    pub(super) fn insert(
        &mut self,
        start: ObjectPosition,
        bytes: u64,
        cost: u64,
        value: V,
    ) -> Vec<V> {
        let mut evicted = Vec::from_iter(self.remove(start));
        self.make_room(cost, &mut evicted);
        self.ticks += 1;
        let rank = (true, self.ticks);
        let slot = Slot {
            value,
            bytes,
            cost,
            rank,
        };
        self.used += cost;
        self.order.insert(rank, start);
        self.slots.insert(start, slot);
        evicted
    }

    /// Changes the capacity, and returns the values that no longer fit. A range that is alone stays.
    pub(super) fn resize(&mut self, capacity: u64) -> Vec<V> {
        let mut evicted = Vec::new();
        self.capacity = capacity;
        if self.slots.len() > 1 {
            self.make_room(0, &mut evicted);
        }
        evicted
    }

    fn make_room(&mut self, cost: u64, evicted: &mut Vec<V>) {
        while self.used.saturating_add(cost) > self.capacity
            && let Some((_, oldest)) = self.order.pop_first()
        {
            evicted.extend(self.remove(oldest));
        }
    }

    pub(super) fn remove(&mut self, start: ObjectPosition) -> Option<V> {
        let slot = self.slots.remove(&start)?;
        self.order.remove(&slot.rank);
        self.used -= slot.cost;
        Some(slot.value)
    }

    fn start_of(&self, place: ObjectPosition) -> Option<ObjectPosition> {
        covering(&self.slots, place, |slot| slot.bytes).map(|(start, _)| start)
    }

    fn rank(&mut self, start: ObjectPosition, is_wanted: bool) -> Option<&V> {
        let slot = self.slots.get_mut(&start)?;
        self.ticks += 1;
        self.order.remove(&slot.rank);
        slot.rank = (is_wanted, self.ticks);
        self.order.insert(slot.rank, start);
        Some(&slot.value)
    }
}
