//! The topic aliases of one connection. This module does no I/O.
//!
//! A remote that discards a publish does not learn the alias in that publish. So an alias replaces
//! a topic only once a publish with both is acknowledged. A topic in use keeps its alias, since
//! evicting the least recently used alias would serve none of many topics that take turns.

use std::{collections::BTreeMap, num::NonZeroU16, ops::RangeInclusive, time::Duration};

const ALIASES_MAX: u16 = 10_000;
/// The lengths of the topics that get an alias. The alias itself takes three bytes.
const TOPIC_BYTES: RangeInclusive<usize> = 4..=512;
/// Another topic may take an alias that is unused for this long.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// A publish that names a topic together with its alias.
#[derive(Clone, Copy)]
pub(super) struct Definition {
    place: usize,
    generation: u64,
}

struct Slot {
    topic: String,
    /// Counts the topics that have had this alias.
    generation: u64,
    is_known: bool,
    used_at: Duration,
}

pub(super) struct Aliases {
    max: usize,
    slots: Vec<Slot>,
    places: BTreeMap<String, usize>,
    /// The slot that was last considered for eviction, as in a clock algorithm.
    hand: usize,
}

impl Aliases {
    pub(super) fn new(granted: u16) -> Self {
        Self {
            max: usize::from(granted.min(ALIASES_MAX)),
            slots: Vec::new(),
            places: BTreeMap::new(),
            hand: 0,
        }
    }

    /// Returns the alias of a topic, with a definition as long as a publish must also name the
    /// topic.
    pub(super) fn of(
        &mut self,
        topic: &str,
        now: Duration,
    ) -> Option<(NonZeroU16, Option<Definition>)> {
        let place = match self.places.get(topic) {
            Some(place) => *place,
            None => self.assign(topic, now)?,
        };
        let slot = &mut self.slots[place];
        slot.used_at = now;
        let generation = slot.generation;
        let definition = (!slot.is_known).then_some(Definition { place, generation });
        Some((NonZeroU16::new(place as u16 + 1)?, definition))
    }

    fn assign(&mut self, topic: &str, now: Duration) -> Option<usize> {
        if self.max == 0 || !TOPIC_BYTES.contains(&topic.len()) {
            return None;
        }

        let slot = |generation| Slot {
            topic: topic.to_owned(),
            generation,
            is_known: false,
            used_at: now,
        };
        let mut place = self.slots.len();
        if place < self.max {
            self.slots.push(slot(0));
        } else {
            self.hand = (self.hand + 1) % self.max;
            place = self.hand;
            let former = &mut self.slots[place];
            if now < former.used_at + IDLE_AFTER {
                return None;
            }
            self.places.remove(&former.topic);
            *former = slot(former.generation + 1);
        }

        self.places.insert(topic.to_owned(), place);
        Some(place)
    }

    /// Records that the remote has accepted the publish with this definition.
    pub(super) fn confirm(&mut self, definition: Definition) {
        let slot = &mut self.slots[definition.place];
        slot.is_known |= slot.generation == definition.generation;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_acknowledgement_does_not_confirm_the_next_topic_of_an_alias() {
        let mut aliases = Aliases::new(1);
        let first = aliases.of("first", Duration::ZERO).unwrap().1.unwrap();
        assert!(aliases.of("second", Duration::ZERO).is_none());
        let second = aliases.of("second", IDLE_AFTER).unwrap().1.unwrap();
        aliases.confirm(first);
        assert!(aliases.of("second", IDLE_AFTER).unwrap().1.is_some());
        aliases.confirm(second);
        assert!(aliases.of("second", IDLE_AFTER).unwrap().1.is_none());
    }
}
