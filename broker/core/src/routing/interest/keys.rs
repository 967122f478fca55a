//! Reduces MQTT filters and topics to short hashes, such that a filter and each topic that the
//! filter matches have the same key in the filter's shape.
//!
//! ```text
//! filter  site/+/dev7/#       shape 0b101, key = hash(site, dev7)
//! topic   site/a/dev7/reset   in that shape, key = hash(site, dev7)
//! ```
//!
//! Nodes exchange keys, so the algorithm must not change between releases.

use mainstem_record::Offset;
use twox_hash::XxHash3_64;

/// The number of different keys. Of the records that no filter matches, about 1 % are sent for every
/// 40,000 different filters of a node.
pub(super) const KEYS: u32 = 1 << 22;

/// The most shapes by which a leader filters. Each omitted record costs one key for each shape.
pub(super) const SHAPES_MAX: usize = 16;

/// The levels of a filter that are not wildcards, as one bit for each of the first 32 levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape(pub(super) u32);

/// A hash of the levels that a [`Shape`] selects. The value is below [`KEYS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(pub(super) u32);

/// A summary of the records that a leader has omitted from a partial answer. Transaction markers are
/// omitted too, and have no keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Omitted {
    /// The first offset that the answer covers.
    pub(in crate::routing) from: Offset,
    /// The offset after the last one that the answer covers.
    pub(in crate::routing) end: Offset,
    /// The fingerprint of the routes by which the leader has labelled those offsets.
    pub(in crate::routing) fingerprint: u64,
    pub(super) shapes: Vec<Shape>,
    /// The key of each label of each omitted record in each of `shapes`, in ascending order.
    pub(super) keys: Vec<Key>,
}

// === impl Shape ===

impl Shape {
    /// The shape of `#`.
    pub(super) const ANY: Self = Self(0);
    /// The shape of `cmd/#`.
    pub(super) const FIRST_LEVEL: Self = Self(1);

    pub(super) fn of(filter: &str) -> Self {
        let levels = filter.split('/').zip(0..u32::BITS);
        let literals = levels.filter(|(level, _)| !matches!(*level, "+" | "#"));
        Self(literals.fold(0, |bits, (_, place)| bits | (1 << place)))
    }

    /// Returns the key of a topic, or of a filter that has this shape.
    pub(super) fn key(self, name: &[u8]) -> Key {
        let depth = u32::BITS - self.0.leading_zeros();
        let mut hash = u64::from(self.0);
        for (place, level) in (0..depth).zip(name.split(|byte| *byte == b'/')) {
            if self.0 & (1 << place) != 0 {
                hash = XxHash3_64::oneshot_with_seed(hash, level);
            }
        }
        Key(hash as u32 % KEYS)
    }
}

// === impl Omitted ===

impl Omitted {
    /// Whether `filter` cannot match a label of an omitted record.
    pub(in crate::routing) fn excludes(&self, filter: &str) -> bool {
        let shape = Shape::of(filter);
        let key = shape.key(filter.as_bytes());
        self.shapes.contains(&shape) && self.keys.binary_search(&key).is_err()
    }

    pub(in crate::routing) fn size_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.shapes) + size_of_val(&*self.keys)
    }
}
