//! The newest offset of each key, in bounded memory.

use std::hash::{DefaultHasher, Hasher};

use mainstem_record::{BatchHeader, Offset, RecordView};

use crate::RESENT_HEADER;

const SLOT_BYTES: usize = size_of::<Slot>();

/// The highest load factor, in tenths. Probe sequences become long above this load.
const LOAD_TENTHS: usize = 9;

/// The smallest table size, so that at least one key always fits.
const SLOTS_MIN: usize = 16;

/// The two halves of a key's hash, then the key's offset plus one. A zero there marks a free slot.
type Slot = [u64; 3];

/// The two kinds of records, for each of which a key has an entry of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Ordinary,
    /// An MQTT publish with [`RESENT_HEADER`]. A Kafka producer's record is always ordinary, because
    /// a stream processor copies the headers of its input to its output, even to a tombstone.
    Resent,
}

/// An open-addressing table that identifies each key only by a 128-bit keyed hash.
///
/// The hash secrets are drawn anew for each pass, so a producer cannot choose two keys that
/// collide. A collision would lose a record.
pub(crate) struct OffsetMap {
    slots: Vec<Slot>,
    used: usize,
    secrets: [u64; 2],
}

// === impl RecordKind ===

impl RecordKind {
    pub(crate) fn of(batch: &BatchHeader, record: &RecordView<'_>) -> Self {
        if batch.attributes.is_mqtt() && record.headers.last(RESENT_HEADER.as_bytes()).is_some() {
            Self::Resent
        } else {
            Self::Ordinary
        }
    }
}

// === impl OffsetMap ===

impl OffsetMap {
    /// Creates a map that is sized for `keys_max` keys, but takes at most `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize, keys_max: u64, secrets: [u64; 2]) -> Self {
        let keys_max = usize::try_from(keys_max).unwrap_or(usize::MAX);
        let needed = keys_max.saturating_add(keys_max / 4).saturating_add(1);
        let slots = (bytes_max / SLOT_BYTES).min(needed).max(SLOTS_MIN);
        Self {
            slots: vec![[0; 3]; slots],
            used: 0,
            secrets,
        }
    }

    /// Stores a key's offset, which must exceed all earlier offsets. Returns false if the key is
    /// new and the map is full.
    pub(crate) fn put(&mut self, key: &[u8], kind: RecordKind, offset: Offset) -> bool {
        let hash = self.hash(key, kind);
        let full = self.used >= self.slots.len() * LOAD_TENTHS / 10;
        let at = self.slot_of(hash);
        let Some(slot) = self.slots.get_mut(at) else {
            return false;
        };
        let [_, _, taken] = slot;
        if *taken == 0 {
            if full {
                return false;
            }
            self.used += 1;
        }
        *slot = [hash[0], hash[1], offset.0.cast_unsigned().wrapping_add(1)];
        true
    }

    /// Returns the newest offset of a record that replaces the key's earlier records of this kind.
    /// An ordinary record replaces both kinds, and a resent one only its own.
    pub(crate) fn newest(&self, key: &[u8], kind: RecordKind) -> Option<Offset> {
        let ordinary = self.get(key, RecordKind::Ordinary);
        match kind {
            RecordKind::Ordinary => ordinary,
            RecordKind::Resent => ordinary.max(self.get(key, kind)),
        }
    }

    fn get(&self, key: &[u8], kind: RecordKind) -> Option<Offset> {
        let slot = self.slots.get(self.slot_of(self.hash(key, kind)))?;
        let [_, _, taken] = slot;
        (*taken != 0).then(|| Offset(taken.wrapping_sub(1).cast_signed()))
    }

    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Returns the slot that holds `hash`, or the free slot for `hash`. A free slot always exists.
    fn slot_of(&self, hash: [u64; 2]) -> usize {
        let count = self.slots.len();
        let mut at = ((u128::from(hash[0]) * count as u128) >> 64) as usize;
        while let Some([first, second, taken]) = self.slots.get(at) {
            if *taken == 0 || [*first, *second] == hash {
                break;
            }
            at = (at + 1) % count;
        }
        at
    }

    fn hash(&self, key: &[u8], kind: RecordKind) -> [u64; 2] {
        self.secrets.map(|secret| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u64(secret);
            hasher.write_u8(kind as u8);
            hasher.write(key);
            hasher.finish()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::{RecordKind::Ordinary, *};

    proptest! {
        #[test]
        fn map_knows_the_newest_offset_of_every_key_that_fitted(
            keys in prop::collection::vec(0u16..40, 1..200),
            slots in 1usize..60,
        ) {
            let mut map = OffsetMap::new(slots * SLOT_BYTES, 1 << 40, [7, 9]);
            let mut model: HashMap<u16, i64> = HashMap::new();
            for (offset, key) in (0..).zip(keys) {
                if map.put(&key.to_le_bytes(), Ordinary, Offset(offset)) {
                    model.insert(key, offset);
                } else {
                    prop_assert!(!model.contains_key(&key), "a known key always fits");
                    prop_assert!(map.len() >= SLOTS_MIN * LOAD_TENTHS / 10);
                }
            }
            prop_assert_eq!(map.len(), model.len());
            for key in 0..40u16 {
                let expected = model.get(&key).map(|offset| Offset(*offset));
                prop_assert_eq!(map.newest(&key.to_le_bytes(), Ordinary), expected);
            }
        }
    }

    #[test]
    fn memory_is_bounded_by_budget_and_by_need() {
        let slots = |bytes, keys| OffsetMap::new(bytes, keys, [1, 2]).slots.len();
        assert_eq!(slots(2400, u64::MAX), 100);
        assert_eq!(slots(1 << 30, 100), 126);
        assert_eq!(slots(0, 0), SLOTS_MIN);
        let mut map = OffsetMap::new(1 << 30, 1000, [1, 2]);
        assert!((0..1000u32).all(|key| map.put(&key.to_le_bytes(), Ordinary, Offset(key.into()))));
    }
}
