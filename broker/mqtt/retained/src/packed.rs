//! A sorted map of short byte strings, with an overhead of about 10 bytes per entry. A `BTreeMap`
//! of boxed keys has an overhead of about 60 bytes.
//!
//! Entries lie back to back in blocks, and a tree finds the block.
//!
//! ```text
//! entry: key length u16 | value length u8 | key | value
//! ```

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

/// A block that grows beyond this many bytes is split. A lookup scans one block.
const BLOCK_BYTES: usize = 1024;
/// Blocks grow and shrink in steps of this many bytes.
const GROWTH_BYTES: usize = 128;
const HEADER_BYTES: usize = 3;

/// A sorted map whose keys have at most 65,535 bytes, and whose values have at most 255.
#[derive(Debug, Default)]
pub(super) struct PackedMap {
    /// The blocks, each under a key that is at most the block's first key and above all keys of
    /// earlier blocks.
    blocks: BTreeMap<Box<[u8]>, Vec<u8>>,
    len: usize,
    bytes: usize,
}

/// One entry of a block.
struct BlockEntry<'a> {
    key: &'a [u8],
    value: &'a [u8],
    range: Range<usize>,
}

fn entries(block: &[u8]) -> impl Iterator<Item = BlockEntry<'_>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let (&[low, high, value_len], rest) = block.get(at..)?.split_first_chunk()?;
        let (key, rest) = rest.split_at(usize::from(u16::from_le_bytes([low, high])));
        let value = &rest[..usize::from(value_len)];
        let start = at;
        at += HEADER_BYTES + key.len() + value.len();
        Some(BlockEntry {
            key,
            value,
            range: start..at,
        })
    })
}

/// Returns the range of the entry of `key` in a block, or the empty range where the entry belongs.
fn locate(block: &[u8], key: &[u8]) -> Range<usize> {
    match entries(block).find(|entry| entry.key >= key) {
        Some(entry) if entry.key == key => entry.range,
        Some(entry) => entry.range.start..entry.range.start,
        None => block.len()..block.len(),
    }
}

/// Returns the range of the keys up to and including `key`.
pub(super) fn up_to(key: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Unbounded, Bound::Included(key))
}

/// Resizes `range` of a block to `len` bytes, and returns the resized range.
fn resize_range(block: &mut Vec<u8>, range: Range<usize>, len: usize) -> &mut [u8] {
    let old_len = block.len();
    let new_len = block.len() - range.len() + len;
    let capacity = new_len.next_multiple_of(GROWTH_BYTES);
    if new_len > old_len {
        block.reserve_exact(capacity - old_len);
        block.resize(new_len, 0);
    }
    block.copy_within(range.end..old_len, range.start + len);
    block.truncate(new_len);
    block.shrink_to(capacity + GROWTH_BYTES);
    &mut block[range.start..range.start + len]
}

/// Moves the upper half of a block's entries to a new block. Returns the new block and its first
/// key.
fn split(block: &mut Vec<u8>) -> Option<(Box<[u8]>, Vec<u8>)> {
    let half = block.len() / 2;
    let first = entries(block)
        .skip(1)
        .find(|entry| entry.range.end > half)?;
    let key = first.key.into();
    let at = first.range.start;
    let upper = block.split_off(at);
    // Copy the block, because shrinking in place leaves holes that are too small for growing
    // blocks.
    *block = block.as_slice().into();
    Some((key, upper))
}

// === impl PackedMap ===

impl PackedMap {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The bytes of all entries.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let (_, block) = self.blocks.range::<[u8], _>(up_to(key)).next_back()?;
        let entry = entries(block).find(|entry| entry.key >= key)?;
        (entry.key == key).then_some(entry.value)
    }

    /// Sets the value of a key.
    ///
    /// # Panics
    /// If the key or the value is too long.
    pub(super) fn insert(&mut self, key: &[u8], value: &[u8]) {
        let key_len = u16::try_from(key.len()).expect("the caller bounds keys");
        let value_len = u8::try_from(value.len()).expect("the caller bounds values");
        let block = match self.blocks.range_mut::<[u8], _>(up_to(key)).next_back() {
            Some((_, block)) => block,
            None => self.blocks.entry(Box::default()).or_default(),
        };
        let range = locate(block, key);
        let len = HEADER_BYTES + key.len() + value.len();
        self.len += usize::from(range.is_empty());
        self.bytes = self.bytes - range.len() + len;
        let (header, rest) = resize_range(block, range, len).split_at_mut(HEADER_BYTES);
        let [low, high] = key_len.to_le_bytes();
        header.copy_from_slice(&[low, high, value_len]);
        rest[..key.len()].copy_from_slice(key);
        rest[key.len()..].copy_from_slice(value);
        if block.len() > BLOCK_BYTES
            && let Some((first, upper)) = split(block)
        {
            self.blocks.insert(first, upper);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some((bound, block)) = self.blocks.range_mut::<[u8], _>(up_to(key)).next_back() else {
            return;
        };
        let range = locate(block, key);
        self.len -= usize::from(!range.is_empty());
        self.bytes -= range.len();
        resize_range(block, range, 0);
        if block.is_empty() {
            let bound = bound.clone();
            self.blocks.remove(&bound);
        }
    }

    /// Iterates in order over the keys and values from `from` on.
    pub(super) fn iter_from(&self, from: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_> {
        let first = self
            .blocks
            .range::<[u8], _>(up_to(from))
            .next_back()
            .map(|(_, block)| &block[locate(block, from).start..]);
        let later = (Bound::Excluded(from), Bound::Unbounded);
        let later = self.blocks.range::<[u8], _>(later);
        first
            .into_iter()
            .chain(later.map(|(_, block)| block.as_slice()))
            .flat_map(entries)
            .map(|entry| (entry.key, entry.value))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let padding = prop_oneof![8 => 0..3usize, 4 => Just(100), 1 => Just(2 * BLOCK_BYTES)];
        ("[a-d]{0,3}", padding).prop_map(|(name, pad)| (name + &"x".repeat(pad)).into_bytes())
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(
            changes in prop::collection::vec((key(), prop::option::of(0..=255usize)), 1..300),
            from in key(),
        ) {
            let (mut map, mut model) = (PackedMap::default(), BTreeMap::new());
            for (number, (key, value_len)) in changes.into_iter().enumerate() {
                match value_len.map(|len| vec![number as u8; len]) {
                    Some(value) => {
                        map.insert(&key, &value);
                        model.insert(key.clone(), value);
                    }
                    None => {
                        map.remove(&key);
                        model.remove(&key);
                    }
                }
                prop_assert_eq!(map.get(&key), model.get(&key).map(Vec::as_slice));
                prop_assert_eq!(map.len(), model.len());
            }
            let expected = model.range(from.clone()..).map(|(k, v)| (k.as_slice(), v.as_slice()));
            prop_assert!(map.iter_from(&from).eq(expected));
            let bytes = model.iter().map(|(k, v)| HEADER_BYTES + k.len() + v.len());
            prop_assert_eq!(map.bytes(), bytes.sum::<usize>());
            for key in model.keys() {
                map.remove(key);
            }
            prop_assert!(map.blocks.is_empty());
        }
    }

    #[test]
    fn blocks_have_little_spare_capacity() {
        let mut map = PackedMap::default();
        for number in 0..5000_u32 {
            let key = format!(
                "fleet/device-{:010}/state",
                number.wrapping_mul(2_654_435_761)
            );
            map.insert(key.as_bytes(), &[0; 16]);
        }
        let capacity: usize = map.blocks.values().map(Vec::capacity).sum();
        assert!(capacity < map.bytes() * 6 / 5, "{capacity} bytes");
    }
}
