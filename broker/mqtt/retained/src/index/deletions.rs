//! The places of recent deletions, so that an earlier message that arrives late does not return.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use crate::{
    Place,
    limits::{RETAINED_DELETIONS_BYTES_MAX, RETAINED_DELETIONS_MAX},
};

#[derive(Debug, Default)]
pub(super) struct Deletions {
    places: HashMap<Arc<str>, Place>,
    /// The deletions, oldest first. A topic appears once for each deletion.
    order: VecDeque<(Arc<str>, Place)>,
    /// The bytes of the topics in `order`.
    bytes: usize,
    /// The count of deletions that have left `order`, which is also the number of the first
    /// deletion in `order`.
    forgotten: usize,
}

// === impl Deletions ===

impl Deletions {
    pub(super) fn get(&self, topic: &str) -> Option<Place> {
        self.places.get(topic).copied()
    }

    pub(super) fn insert(&mut self, topic: &str, place: Place) {
        let topic = Arc::<str>::from(topic);
        if self.places.insert(topic.clone(), place) == Some(place) {
            return;
        }
        self.bytes += topic.len();
        self.order.push_back((topic, place));
        while (self.order.len() > RETAINED_DELETIONS_MAX
            || self.bytes > RETAINED_DELETIONS_BYTES_MAX)
            && let Some((oldest, place)) = self.order.pop_front()
        {
            self.bytes -= oldest.len();
            self.forgotten += 1;
            if self.get(&oldest) == Some(place) {
                self.places.remove(&oldest);
            }
        }
    }

    /// The number of the next deletion.
    pub(super) fn end(&self) -> usize {
        self.forgotten + self.order.len()
    }

    /// Returns the deletions from the number `from` on that are still in effect, with their
    /// numbers.
    pub(super) fn since(&self, from: usize) -> impl Iterator<Item = (usize, &str, Place)> {
        let all = self.order.iter().enumerate();
        all.skip(from.saturating_sub(self.forgotten))
            .filter(|(_, (topic, place))| self.get(topic) == Some(*place))
            .map(|(at, (topic, place))| (self.forgotten + at, &**topic, *place))
    }

    /// Forgets the deletion of a topic that has a message again.
    pub(super) fn remove(&mut self, topic: &str) {
        self.places.remove(topic);
    }
}
