//! Classifies the objects in a listing of a partition. This module does no I/O.
//!
//! | `seq` of an object        | the manifest names it | it does not |
//! |---------------------------|-----------------------|-------------|
//! | at most the committed one | in use                | an orphan: no later manifest can name it |
//! | the next one              |                       | left over, and an orphan after the next commit; or the store is [ahead](super::ahead) |
//! | higher                    |                       | the store is ahead of the metadata |

use std::collections::{BTreeMap, BTreeSet};

use mainstem_tier::{Key, Kind};

/// The maximum number of orphans that one sweep deletes. If there are more, the next sweep follows
/// within a round.
pub(super) const ORPHANS_MAX: usize = 10_000;
/// The maximum number of missing objects that one sweep reports. The newest are reported, because
/// brokers may still have those segments.
const MISSING_MAX: usize = 16;

/// The name of a Mainstem object, or of an object's temporary file. Manifests sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::tier) struct ObjectName {
    pub(super) kind: Kind,
    seq: u64,
    pub(super) text: String,
}

/// The first [`ORPHANS_MAX`] names of a listing, in sort order.
#[derive(Default)]
pub(super) struct Orphans {
    pub(super) names: BTreeSet<ObjectName>,
    pub(super) has_more: bool,
}

/// A listing, compared with the committed manifest.
pub(super) struct Survey {
    committed: u64,
    /// The objects that the manifest names. `None` if unknown.
    named: Option<BTreeSet<Key>>,
    seen: BTreeSet<Key>,
    /// The keys and sizes of the manifests of the committed `seq`, and of all objects of the next
    /// `seq`.
    newest: BTreeMap<Key, u64>,
    highest: u64,
    orphans: Orphans,
}

// === impl ObjectName ===

impl ObjectName {
    /// Parses a name. Returns `None` if the object is not Mainstem's.
    pub(super) fn parse(text: String) -> Option<Self> {
        let Key { kind, seq, .. } = Key::parse(&text).or_else(|| Key::parse_temporary(&text))?;
        Some(Self { kind, seq, text })
    }
}

impl From<Key> for ObjectName {
    fn from(key: Key) -> Self {
        Self {
            kind: key.kind,
            seq: key.seq,
            text: key.to_string(),
        }
    }
}

// === impl Orphans ===

impl Orphans {
    pub(super) fn add(&mut self, name: ObjectName) {
        self.names.insert(name);
        if self.names.len() > ORPHANS_MAX {
            self.names.pop_last();
            self.has_more = true;
        }
    }
}

// === impl Survey ===

impl Survey {
    pub(super) fn new(committed: u64, named: Option<BTreeSet<Key>>) -> Self {
        Self {
            committed,
            named,
            seen: BTreeSet::new(),
            newest: BTreeMap::new(),
            highest: 0,
            orphans: Orphans::default(),
        }
    }

    pub(super) fn add(&mut self, name: ObjectName, bytes: u64) {
        self.highest = self.highest.max(name.seq);
        let key = Key::parse(&name.text);
        if let (Some(0), Kind::Manifest) | (Some(1), _) =
            (name.seq.checked_sub(self.committed), name.kind)
        {
            self.newest.extend(key.map(|key| (key, bytes)));
        }
        let Some(named) = &self.named else { return };
        match key.filter(|key| named.contains(key)) {
            Some(key) => drop(self.seen.insert(key)),
            None if name.seq <= self.committed => self.orphans.add(name),
            None => {}
        }
    }

    /// Returns the highest listed `seq`, if that is two or more above the committed one.
    pub(super) fn ahead(&self) -> Option<u64> {
        Some(self.highest).filter(|highest| *highest > self.committed.saturating_add(1))
    }

    /// Whether this manifest of the committed `seq` was listed.
    pub(super) fn has_manifest(&self, key: Key) -> bool {
        self.newest.contains_key(&key)
    }

    /// Returns the keys and sizes of the complete objects of the next `seq`.
    pub(super) fn next_commit(&self) -> Vec<(Key, u64)> {
        let next = self
            .newest
            .iter()
            .filter(|object| object.0.seq > self.committed);
        next.map(|(key, bytes)| (*key, *bytes)).collect()
    }

    /// Returns the `seq` that must be committed before all unnamed objects are orphans.
    pub(super) fn leftovers(&self) -> Option<u64> {
        Some(self.highest).filter(|highest| *highest > self.committed)
    }

    /// Returns objects that the manifest names and the listing lacks.
    pub(super) fn missing(&self) -> impl Iterator<Item = Key> {
        let named = self.named.iter().flatten().rev().copied();
        named
            .filter(|key| !self.seen.contains(key))
            .take(MISSING_MAX)
    }

    /// Whether all orphans fit within [`ORPHANS_MAX`].
    pub(super) fn is_complete(&self) -> bool {
        !self.orphans.has_more
    }

    pub(super) fn into_orphans(self) -> BTreeSet<ObjectName> {
        self.orphans.names
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionId, PartitionIndex, TopicId};
    use uuid::Uuid;

    use super::*;

    fn key(seq: u64, id: u128, kind: Kind) -> Key {
        let (topic, index) = (TopicId(Uuid::from_u128(1)), PartitionIndex(0));
        Key {
            partition: PartitionId { topic, index },
            seq,
            id: Uuid::from_u128(id),
            kind,
        }
    }

    fn survey(named: Option<&[Key]>, listed: impl IntoIterator<Item = String>) -> Survey {
        let mut survey = Survey::new(5, named.map(|keys| keys.iter().copied().collect()));
        for name in listed.into_iter().filter_map(ObjectName::parse) {
            survey.add(name, 0);
        }
        survey
    }

    #[test]
    fn orphans_are_ours_unnamed_and_of_a_committed_seq_manifests_first() {
        let named = [
            key(2, 1, Kind::Pack),
            key(3, 1, Kind::Pack),
            key(5, 1, Kind::Manifest),
        ];
        let orphans = [
            key(5, 2, Kind::Manifest).to_string(),
            key(1, 1, Kind::Pack).to_string(),
            format!("{}.00000000000000ff.tmp", named[0]),
        ];
        let others = [
            named[0].to_string(),
            named[0].to_string(),
            named[2].to_string(),
            key(6, 1, Kind::Pack).to_string(),
            format!("{}.bak", key(1, 1, Kind::Pack)),
        ];
        let found = survey(Some(&named), orphans.iter().rev().cloned().chain(others));
        assert_eq!((found.leftovers(), found.ahead()), (Some(6), None));
        assert_eq!(found.missing().collect::<Vec<_>>(), [named[1]]);
        let texts = found.into_orphans().into_iter().map(|name| name.text);
        assert_eq!(texts.collect::<Vec<_>>(), orphans);
    }

    #[test]
    fn without_a_manifest_nothing_is_an_orphan_but_the_store_may_be_ahead() {
        let found = survey(None, [1, 7].map(|seq| key(seq, 1, Kind::Pack).to_string()));
        assert_eq!(found.ahead(), Some(7));
        assert!(found.into_orphans().is_empty());
    }

    #[test]
    fn too_many_orphans_keep_the_manifests_among_them() {
        let packs = (0..ORPHANS_MAX as u128).map(|id| key(1, id, Kind::Pack));
        let listed = packs.chain([key(4, 1, Kind::Manifest)]);
        let found = survey(Some(&[]), listed.map(|key| key.to_string()));
        assert!(!found.is_complete());
        let orphans = found.into_orphans();
        assert_eq!(orphans.len(), ORPHANS_MAX);
        assert_eq!(orphans.first().map(|name| name.kind), Some(Kind::Manifest));
    }
}
