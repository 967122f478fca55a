//! A persistent map with text keys: a clone is cheap, and an edit copies only the path to the
//! entry.
//!
//! Most maps of a rule set have one or two entries, and a few have thousands. So a map starts as a
//! short list, which costs little memory and no hashing, and becomes a hash trie as it grows.

use std::sync::Arc;

/// The maximum number of entries in a list before the list is split.
const LIST_MAX: usize = 8;
/// The number of hash bits that select a child.
const BITS: u32 = 4;
const CHILDREN: usize = 1 << BITS;

/// A value that is removed from the map once it is empty.
pub(super) trait Container: Clone + Default {
    fn is_empty(&self) -> bool;
}

/// A hash trie. The iteration order is arbitrary, but the same for the same edits.
#[derive(Debug, Clone)]
pub(super) enum Map<V> {
    List(Vec<(Arc<str>, Arc<V>)>),
    Split(Arc<[Self; CHILDREN]>),
}

impl<V> Default for Map<V> {
    fn default() -> Self {
        Self::List(Vec::new())
    }
}

impl<V: Container> Map<V> {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::List(entries) if entries.is_empty())
    }

    pub(super) fn get(&self, key: &str) -> Option<&Arc<V>> {
        let mut map = self;
        let mut depth = 0;
        let mut hashed = None;
        loop {
            match map {
                Self::List(entries) => {
                    let entry = entries.iter().find(|(name, _)| **name == *key);
                    return entry.map(|(_, value)| value);
                }
                Self::Split(children) => {
                    map = &children[slot(*hashed.get_or_insert_with(|| hash(key)), depth)];
                    depth += 1;
                }
            }
        }
    }

    /// The first result that `visit` gives for an entry.
    pub(super) fn find_map<'a, R>(
        &'a self,
        visit: &mut impl FnMut(&'a str, &'a V) -> Option<R>,
    ) -> Option<R> {
        match self {
            Self::List(entries) => entries.iter().find_map(|(key, value)| visit(key, value)),
            Self::Split(children) => children.iter().find_map(|child| child.find_map(visit)),
        }
    }

    /// Edits the value of `key`, which is created if it is missing and removed if it ends up empty.
    pub(super) fn edit(&mut self, key: &str, edit: impl FnOnce(&mut V)) {
        self.edit_at(0, key, edit);
    }

    fn edit_at(&mut self, depth: u32, key: &str, edit: impl FnOnce(&mut V)) {
        match self {
            Self::Split(children) => {
                Arc::make_mut(children)[slot(hash(key), depth)].edit_at(depth + 1, key, edit);
                if children.iter().all(Self::is_empty) {
                    *self = Self::default();
                }
            }
            Self::List(entries) => {
                let found = entries.iter().position(|(name, _)| **name == *key);
                let index = found.unwrap_or_else(|| {
                    entries.reserve_exact(1);
                    entries.push((Arc::from(key), Arc::default()));
                    entries.len() - 1
                });
                edit(Arc::make_mut(&mut entries[index].1));
                if entries[index].1.is_empty() {
                    entries.remove(index);
                } else if entries.len() > LIST_MAX && depth < u64::BITS / BITS {
                    let mut lists: [Vec<_>; CHILDREN] = Default::default();
                    for entry in entries.drain(..) {
                        lists[slot(hash(&entry.0), depth)].push(entry);
                    }
                    *self = Self::Split(Arc::new(lists.map(Self::List)));
                }
            }
        }
    }
}

fn slot(hash: u64, depth: u32) -> usize {
    (hash >> (depth * BITS)) as usize % CHILDREN
}

/// FNV-1a, with the high bits folded into the low bits. Only users who may change ACLs choose the
/// keys, so the hash needs no secret.
fn hash(key: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = key.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    hash ^ (hash >> 32)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    impl Container for u8 {
        fn is_empty(&self) -> bool {
            *self == 0
        }
    }

    proptest! {
        #[test]
        fn every_version_equals_an_ordered_map(
            edits in prop::collection::vec((0..300_u16, 0..3_u8), 0..600),
        ) {
            let (mut map, mut model) = (Map::<u8>::default(), BTreeMap::new());
            let mut versions = Vec::new();
            for (step, (key, value)) in edits.into_iter().enumerate() {
                map.edit(&key.to_string(), |held| *held = value);
                model.insert(key.to_string(), value);
                if step % 100 == 0 {
                    versions.push((map.clone(), model.clone()));
                }
            }
            versions.push((map.clone(), model.clone()));
            for key in model.keys() {
                map.edit(key, |held| *held = 0);
            }
            prop_assert!(map.is_empty());
            for (map, mut model) in versions {
                for (key, value) in &model {
                    prop_assert_eq!(map.get(key).map_or(0, |held| **held), *value);
                }
                let mut listed = BTreeMap::new();
                map.find_map(&mut |key, value| listed.insert(key.to_owned(), *value));
                model.retain(|_, value| *value != 0);
                prop_assert_eq!(listed, model);
            }
        }
    }
}
