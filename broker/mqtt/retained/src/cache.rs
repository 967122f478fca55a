//! A cache of recently read retained messages, which subscribers share. The cache does no I/O.

use std::collections::{HashMap, VecDeque};

use mainstem_record::{Offset, PartitionIndex};

use super::RetainedEntry;

/// The memory overhead of one cached message, in bytes.
const OVERHEAD_BYTES: usize = 384;

/// The position of an entry in `__mqtt_retained`. The record at a position never changes, so the
/// cache needs no invalidation.
pub(super) type Location = (PartitionIndex, Offset);

/// A second-chance cache: the oldest message is evicted, unless that message was used again.
#[derive(Debug)]
pub(super) struct Cache {
    cached: HashMap<Location, Cached>,
    order: VecDeque<Location>,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Cached {
    entry: RetainedEntry,
    is_used: bool,
}

/// Returns the memory that an entry costs. The contents count twice, because a delivered message
/// also keeps its encoded packet.
fn cost(entry: &RetainedEntry) -> usize {
    2 * entry.message.queued_bytes() + entry.topic.len() + entry.publisher.len() + OVERHEAD_BYTES
}

// === impl Cache ===

impl Cache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            cached: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Whether there is room for `count` messages whose entries have `stored_bytes` in all.
    pub(super) fn could_hold(&self, count: usize, stored_bytes: u64) -> bool {
        2 * stored_bytes + (count * OVERHEAD_BYTES) as u64 <= self.bytes_max as u64
    }

    pub(super) fn get(&mut self, location: Location) -> Option<RetainedEntry> {
        let cached = self.cached.get_mut(&location)?;
        cached.is_used = true;
        Some(cached.entry.clone())
    }

    /// Caches an entry, unless the entry is larger than the cache.
    pub(super) fn insert(&mut self, location: Location, entry: &RetainedEntry) {
        let bytes = cost(entry);
        if bytes > self.bytes_max || self.cached.contains_key(&location) {
            return;
        }
        self.bytes += bytes;
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            let cached = self.cached.get_mut(&oldest);
            if cached.is_some_and(|cached| std::mem::take(&mut cached.is_used)) {
                self.order.push_back(oldest);
            } else if let Some(evicted) = self.cached.remove(&oldest) {
                self.bytes -= cost(&evicted.entry);
            }
        }
        let entry = entry.clone();
        let is_used = false;
        self.cached.insert(location, Cached { entry, is_used });
        self.order.push_back(location);
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionId, TimestampMs, TopicId};

    use super::*;
    use crate::{Place, records::Entry};

    fn entry(payload: &[u8]) -> RetainedEntry {
        let place = Place {
            is_certificate: false,
            partition: PartitionId {
                topic: TopicId(uuid::Uuid::nil()),
                index: PartitionIndex(0),
            },
            offset: Offset::ZERO,
            timestamp: TimestampMs(0),
        };
        let entry = Entry {
            payload,
            ..Entry::deletion(place)
        };
        entry.into_retained("t", Offset::ZERO)
    }

    #[test]
    fn stays_within_its_bytes_and_keeps_what_is_used() {
        let at = |offset| (PartitionIndex(0), Offset(offset));
        let small = entry(b"x");
        let mut cache = Cache::new(3 * cost(&small));
        for offset in 0..100 {
            cache.insert(at(offset), &small);
            assert!(cache.get(at(0)).is_some());
            assert!(cache.bytes <= cache.bytes_max && cache.cached.len() <= 3);
        }
        assert!(cache.get(at(99)).is_some() && cache.get(at(1)).is_none());
        cache.insert(at(100), &entry(&[0; 10_000]));
        assert!(cache.get(at(100)).is_none() && cache.cached.len() == 3);
    }
}
