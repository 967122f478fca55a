//! Lets the leader of a partition omit from a tail the records that no subscriber of the tail's
//! node wants.
//!
//! A node may have hundreds of thousands of MQTT filters, which change all the time. So each filter
//! is reduced to a [`Shape`] and a [`Key`], and a leader keeps one bit for each key
//! ([`TailFilter`]). The node sends only the changes, before its next tail request.
//!
//! The leader's copy is always somewhat outdated, and nothing relies on the copy. Instead, a
//! *partial* answer lists the keys of the omitted records ([`Omitted`]), and each reader compares
//! those keys with its present filters (I-MQTT-14). A reader that may want an omitted record reads
//! from a replica.
//!
//! A dispatcher compares all filters of its node, while it holds the locks under which they change.
//! A read with filters compares its own, and any other read never gets a partial answer.
//! Transaction markers are omitted too. So at `read_committed`, an answer with transactional
//! records is read again from a replica, which knows their outcome.
//!
//! A tail asks for all records if a filter covers the whole topic, if the node's filters have too
//! many shapes, if a link or a gateway's Kafka consumer reads the partition, or if a read has just
//! needed omitted records. A leader holds an answer without wanted records for a moment, so the
//! node's end offsets may lag by that time.

mod keys;
mod selection;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, RwLock};

pub use self::keys::Omitted;
use self::keys::{Key, SHAPES_MAX, Shape};
pub(super) use self::{
    selection::{Selection, TailFilter},
    wire::{InterestUpdate, TailAnswer, TailMessage, decode_tail_answer},
};

/// The most keys in one [`InterestUpdate`].
const UPDATE_KEYS_MAX: usize = 16 << 10;

/// The keys that have appeared or disappeared since the last update of one leader. A key that has
/// done both is absent, so the set of an idle stream does not grow with the churn.
type ToggledKeys = Mutex<BTreeSet<Key>>;

/// The shapes and keys of the filters that this node's dispatchers match records against.
#[derive(Default)]
pub(super) struct Interest(RwLock<FilterCounts>);

#[derive(Default)]
struct FilterCounts {
    shapes: BTreeMap<Shape, u32>,
    keys: HashMap<Key, u32>,
    feeds: Vec<Weak<ToggledKeys>>,
}

/// Keeps the [`TailFilter`] at the other end of one stream up to date.
pub(super) struct InterestFeed {
    sent_shapes: Vec<Shape>,
    toggled: Arc<ToggledKeys>,
}

// === impl Interest ===

impl Interest {
    /// Counts one more use of an MQTT filter.
    pub(super) fn add(&self, filter: &str) {
        let shape = Shape::of(filter);
        let key = shape.key(filter.as_bytes());
        let mut counts = self.0.write();
        *counts.shapes.entry(shape).or_default() += 1;
        let count = counts.keys.entry(key).or_default();
        *count += 1;
        if *count == 1 {
            counts.toggle(key);
        }
    }

    /// Reverts one [`Interest::add`].
    ///
    /// # Panics
    /// If the filter was not added. Wrong counts could hide the records of another filter.
    pub(super) fn remove(&self, filter: &str) {
        let shape = Shape::of(filter);
        let key = shape.key(filter.as_bytes());
        let mut counts = self.0.write();
        if decrement(counts.shapes.get_mut(&shape)) == 0 {
            counts.shapes.remove(&shape);
        }
        if decrement(counts.keys.get_mut(&key)) == 0 {
            counts.keys.remove(&key);
            counts.toggle(key);
        }
    }

    /// Whether filtering the records of a Kafka topic is worthwhile. It is not if a filter such as
    /// `#` or `cmd/#` wants the whole topic, or if each record would need too many keys.
    pub(super) fn is_selective(&self, kafka_topic: &str) -> bool {
        let whole_topic = Shape::FIRST_LEVEL.key(kafka_topic.as_bytes());
        let counts = self.0.read();
        let has = |shape| counts.shapes.contains_key(&shape);
        let wants_all =
            has(Shape::ANY) || (has(Shape::FIRST_LEVEL) && counts.keys.contains_key(&whole_topic));
        counts.shapes.len() <= SHAPES_MAX && !wants_all
    }

    /// Whether no filter can match a label of an omitted record.
    pub(super) fn excludes(&self, omitted: &Omitted) -> bool {
        let counts = self.0.read();
        counts
            .shapes
            .keys()
            .all(|shape| omitted.shapes.contains(shape))
            && !omitted.keys.iter().any(|key| counts.keys.contains_key(key))
    }

    /// Returns a feed for a leader that knows no filter yet.
    pub(super) fn feed(&self) -> InterestFeed {
        let mut counts = self.0.write();
        let toggled = Arc::new(Mutex::new(counts.keys.keys().copied().collect()));
        counts.feeds.retain(|feed| feed.strong_count() > 0);
        counts.feeds.push(Arc::downgrade(&toggled));
        InterestFeed {
            sent_shapes: Vec::new(),
            toggled,
        }
    }
}

/// Lowers the count of a shape or a key, and returns the new count.
fn decrement(count: Option<&mut u32>) -> u32 {
    let Some(count) = count else {
        unreachable!("I-MQTT-14: only a filter that was added is removed");
    };
    *count -= 1;
    *count
}

// === impl FilterCounts ===

impl FilterCounts {
    fn toggle(&self, key: Key) {
        for feed in self.feeds.iter().filter_map(Weak::upgrade) {
            let mut toggled = feed.lock();
            if !toggled.remove(&key) {
                toggled.insert(key);
            }
        }
    }
}

// === impl InterestFeed ===

impl InterestFeed {
    /// Returns the changes since the last call, all of which must be sent in order.
    pub(super) fn take_updates(&mut self, interest: &Interest) -> Vec<InterestUpdate> {
        let toggled = std::mem::take(&mut *self.toggled.lock());
        let counts = interest.0.read();
        let shapes = counts.shapes.keys().take(SHAPES_MAX);
        if toggled.is_empty() && shapes.clone().eq(&self.sent_shapes) {
            return Vec::new();
        }
        self.sent_shapes = shapes.copied().collect();
        drop(counts);
        let update = |keys: &[Key]| InterestUpdate {
            shapes: self.sent_shapes.clone(),
            toggled: keys.to_vec(),
        };
        if toggled.is_empty() {
            return vec![update(&[])];
        }
        let toggled = Vec::from_iter(toggled);
        toggled.chunks(UPDATE_KEYS_MAX).map(update).collect()
    }
}
