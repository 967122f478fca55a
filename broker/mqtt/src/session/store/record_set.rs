//! The undecoded records of one stored session, sorted by key.
//!
//! Every node holds the records of every session, so their layout decides a large fleet's memory.
//! A small set is a single allocation, which each change replaces:
//!
//! ```text
//! key length u16, value length u16, key, value, key length u16, ...
//! ```
//!
//! A set that outgrows [`INLINE_BYTES_MAX`] becomes a tree, so that a change copies one record.

use std::{borrow::Borrow, cmp::Ordering, collections::BTreeSet, ops::Bound};

/// The size in bytes up to which a session's records share one allocation.
const INLINE_BYTES_MAX: usize = 2048;
/// The size of the two lengths that precede each record of a shared allocation.
const INLINE_HEADER_BYTES: usize = 2 * size_of::<u16>();
/// The size of the prefix that gives the key's length in a [`TreeRecord`].
const KEY_LENGTH_BYTES: usize = size_of::<u32>();

const _: () = assert!(INLINE_BYTES_MAX <= u16::MAX as usize);
const _: () = assert!(size_of::<RecordSet>() == size_of::<Box<[u8]>>());

/// One stored record of a session. The key lacks the client id.
#[derive(Clone, Copy)]
pub(super) struct Record<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// The records of one session, with at most one record for each key.
pub(super) enum RecordSet {
    Inline(Box<[u8]>),
    #[expect(
        clippy::box_collection,
        reason = "the box halves the size of every session's slot in the table"
    )]
    Tree(Box<BTreeSet<TreeRecord>>),
}

/// A record in an allocation of its own: the key's length, the key and the value. Records are
/// compared by key.
pub(super) struct TreeRecord(Box<[u8]>);

/// Iterates over the records of a [`RecordSet::Inline`].
fn inline_records(mut rest: &[u8]) -> impl Iterator<Item = Record<'_>> {
    std::iter::from_fn(move || {
        let (key_bytes, after) = rest.split_first_chunk()?;
        let (value_bytes, after) = after.split_first_chunk()?;
        let (key, after) = after.split_at(u16::from_ne_bytes(*key_bytes).into());
        let (value, after) = after.split_at(u16::from_ne_bytes(*value_bytes).into());
        rest = after;
        Some(Record { key, value })
    })
}

/// Returns a copy of the `inline` records in which `key` has `value`, or has no record. Returns
/// `None` if the copy would exceed [`INLINE_BYTES_MAX`].
fn inline_with(inline: &[u8], key: &[u8], value: Option<&[u8]>) -> Option<Box<[u8]>> {
    let lower = inline_records(inline).take_while(|record| record.key < key);
    let (before, rest) = inline.split_at(lower.map(Record::inline_bytes).sum());
    let former = inline_records(rest)
        .next()
        .filter(|record| record.key == key);
    let after = &rest[former.map_or(0, Record::inline_bytes)..];

    let Some(value) = value else {
        return Some([before, after].concat().into());
    };
    if before.len() + (Record { key, value }).inline_bytes() + after.len() > INLINE_BYTES_MAX {
        return None;
    }

    let key_bytes = u16::try_from(key.len()).ok()?.to_ne_bytes();
    let value_bytes = u16::try_from(value.len()).ok()?.to_ne_bytes();
    let parts = [before, &key_bytes, &value_bytes, key, value, after];
    Some(parts.concat().into())
}

// === impl Record ===

impl Record<'_> {
    fn inline_bytes(self) -> usize {
        INLINE_HEADER_BYTES + self.key.len() + self.value.len()
    }
}

// === impl RecordSet ===

impl Default for RecordSet {
    fn default() -> Self {
        Self::Inline(Box::default())
    }
}

impl RecordSet {
    /// Returns the first record whose key is not below `key`.
    pub(super) fn first_from(&self, key: &[u8]) -> Option<Record<'_>> {
        match self {
            Self::Inline(inline) => inline_records(inline).find(|record| record.key >= key),
            Self::Tree(tree) => {
                let range = (Bound::Included(key), Bound::Unbounded);
                tree.range::<[u8], _>(range).next().map(TreeRecord::record)
            }
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let record = self.first_from(key)?;
        (record.key == key).then_some(record.value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first_from(&[]).is_none()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        let (inline, tree) = match self {
            Self::Inline(inline) => (&**inline, None),
            Self::Tree(tree) => (&[][..], Some(&**tree)),
        };
        inline_records(inline).chain(tree.into_iter().flatten().map(TreeRecord::record))
    }

    /// Sets the record of `key`, or removes the record if `value` is `None`.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        if let Self::Inline(inline) = self {
            *self = match inline_with(inline, key, value) {
                Some(changed) => Self::Inline(changed),
                None => Self::Tree(Box::new(
                    inline_records(inline).map(TreeRecord::new).collect(),
                )),
            };
        }
        if let Self::Tree(tree) = self {
            match value {
                Some(value) => tree.replace(TreeRecord::new(Record { key, value })),
                None => tree.take(key),
            };
        }
    }
}

// === impl TreeRecord ===

impl TreeRecord {
    fn new(record: Record<'_>) -> Self {
        // A key is part of a batch, which is far shorter than 4 GiB.
        let length = (record.key.len() as u32).to_ne_bytes();
        Self([&length, record.key, record.value].concat().into())
    }

    fn record(&self) -> Record<'_> {
        let length = u32::from_ne_bytes(std::array::from_fn(|at| self.0[at]));
        let (key, value) = self.0[KEY_LENGTH_BYTES..].split_at(length as usize);
        Record { key, value }
    }
}

impl Borrow<[u8]> for TreeRecord {
    fn borrow(&self) -> &[u8] {
        self.record().key
    }
}

impl Ord for TreeRecord {
    fn cmp(&self, other: &Self) -> Ordering {
        self.record().key.cmp(other.record().key)
    }
}

impl PartialOrd for TreeRecord {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TreeRecord {
    fn eq(&self, other: &Self) -> bool {
        self.record().key == other.record().key
    }
}

impl Eq for TreeRecord {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_holds_what_a_map_holds_whether_inline_or_a_tree(
            changes in prop::collection::vec(
                (
                    prop::collection::vec(0..3u8, 1..3),
                    prop::option::of(prop_oneof![20 => 0..300usize, 1 => 0..70_000usize]),
                ),
                1..60,
            ),
        ) {
            let mut set = RecordSet::default();
            let mut expected = BTreeMap::new();
            for ((key, value_bytes), fill) in changes.into_iter().zip(0..u8::MAX) {
                let value = value_bytes.map(|bytes| vec![fill; bytes]);
                set.set(&key, value.as_deref());
                prop_assert_eq!(set.get(&key), value.as_deref());
                match value {
                    Some(value) => expected.insert(key, value),
                    None => expected.remove(&key),
                };
                let held = set.iter().map(|record| (record.key, record.value));
                let wanted = expected.iter().map(|(key, value)| (&key[..], &value[..]));
                prop_assert!(held.eq(wanted));
                prop_assert_eq!(set.is_empty(), expected.is_empty());
            }
        }
    }
}
