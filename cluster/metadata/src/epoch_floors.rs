//! The leader epochs that deleted topics, a lost majority or the source of a restore have used.
//!
//! Kafka clients ignore metadata whose leader epoch is lower than one that they have seen under the same
//! topic name. Every roll raises the epoch, so a topic that reuses a name must start above its
//! predecessor, or running consumers would never find its leader.

use imbl::OrdMap;
use mainstem_record::LeaderEpoch;
use serde::{Deserialize, Serialize};

/// The maximum number of names that have their own floor. Beyond the limit, all names share the
/// highest floor.
const NAMES_MAX: usize = 10_000;
/// The distance that epochs jump after a lost majority.
const JUMP: i32 = 1 << 20;

/// The first leader epoch of a new topic, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EpochFloors {
    /// The floor that applies to every name.
    shared: i32,
    by_name: OrdMap<String, LeaderEpoch>,
}

// === impl EpochFloors ===

impl EpochFloors {
    /// An epoch above every epoch that a deleted topic of this name has had.
    pub(crate) fn of(&self, name: &str) -> LeaderEpoch {
        let listed = self.by_name.get(name).copied();
        LeaderEpoch(listed.map_or(self.shared, |epoch| epoch.0.max(self.shared)))
    }

    /// Records the deletion of a topic whose highest epoch was `last`.
    pub(crate) fn deleted(&mut self, name: &str, last: LeaderEpoch) {
        let floor = last.next().max(self.of(name));
        self.by_name.insert(name.to_owned(), floor);
        if self.by_name.len() > NAMES_MAX {
            let forgotten = std::mem::take(&mut self.by_name);
            self.shared = forgotten
                .values()
                .map(|floor| floor.0)
                .fold(self.shared, i32::max);
        }
    }

    /// Drops the floor of a name that is in use again, because the new topic's partitions carry the
    /// floor.
    pub(crate) fn created(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    /// Puts the floor of every name far above `highest`, beyond the epochs that a lost majority has used.
    pub(crate) fn jump(&mut self, highest: LeaderEpoch) {
        let forgotten = std::mem::take(&mut self.by_name);
        let highest = forgotten
            .values()
            .map(|floor| floor.0)
            .fold(self.shared.max(highest.0), i32::max);
        self.shared = highest.saturating_add(JUMP);
    }

    /// Raises the floor of every name to at least `epoch`.
    pub(crate) fn raise(&mut self, epoch: LeaderEpoch) {
        self.shared = self.shared.max(epoch.0);
    }

    /// The lowest epoch of a segment that an unclean recovery opens.
    pub(crate) fn shared(&self) -> LeaderEpoch {
        LeaderEpoch(self.shared)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floors_stay_bounded_and_never_fall() {
        let mut floors = EpochFloors::default();
        floors.deleted("busy", LeaderEpoch(70));
        assert_eq!(floors.of("busy"), LeaderEpoch(71));
        assert_eq!(floors.of("other"), LeaderEpoch(0));
        for number in 0..NAMES_MAX + 5 {
            floors.deleted(&format!("t{number}"), LeaderEpoch(2));
            assert!(floors.by_name.len() <= NAMES_MAX);
        }
        for name in ["busy", "t0", "t10004"] {
            assert_eq!(floors.of(name), LeaderEpoch(71), "{name}");
        }
    }
}
