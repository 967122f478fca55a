//! A cache of recently read retained messages, which subscribers share. The cache does no I/O.

use std::collections::{HashMap, VecDeque};

use mainstem_env::{MemoryLease, MemoryShare};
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
    lease: MemoryLease,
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
    pub(super) fn new(bytes_max: usize, share: &MemoryShare) -> Self {
        Self {
            cached: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            bytes_max,
            lease: share.lease(),
        }
    }

    /// Whether there is room for `count` messages whose entries have `stored_bytes` in all.
    pub(super) fn could_hold(&self, count: usize, stored_bytes: u64) -> bool {
        2 * stored_bytes + (count * OVERHEAD_BYTES) as u64 <= self.capacity() as u64
    }

    fn capacity(&self) -> usize {
        self.bytes_max.min(self.lease.share().bytes_max())
    }

    pub(super) fn get(&mut self, location: Location) -> Option<RetainedEntry> {
        let cached = self.cached.get_mut(&location)?;
        cached.is_used = true;
        Some(cached.entry.clone())
    }

    /// Caches an entry, unless the entry is larger than the cache.
    pub(super) fn insert(&mut self, location: Location, entry: &RetainedEntry) {
        let bytes = cost(entry);
        if bytes > self.capacity() || self.cached.contains_key(&location) {
            return;
        }
        self.bytes += bytes;
        self.trim();
        let entry = entry.clone();
        let is_used = false;
        self.cached.insert(location, Cached { entry, is_used });
        self.order.push_back(location);
    }

    /// Evicts what exceeds the cache's limit or the node's share for caches. The cache may keep an
    /// eighth of that share, so that the caches that were filled first do not keep it empty.
    pub(super) fn trim(&mut self) {
        self.lease.set(self.bytes);
        let share = self.lease.share();
        let within_share = self.bytes.saturating_sub(share.excess());
        let bytes_max = within_share.max(share.bytes_max() / 8).min(self.bytes_max);
        while self.bytes > bytes_max
            && let Some(oldest) = self.order.pop_front()
        {
            let cached = self.cached.get_mut(&oldest);
            if cached.is_some_and(|cached| std::mem::take(&mut cached.is_used)) {
                self.order.push_back(oldest);
            } else if let Some(evicted) = self.cached.remove(&oldest) {
                self.bytes -= cost(&evicted.entry);
            }
        }
        self.lease.set(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::{Memory, MemoryKind};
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
        let share = Memory::unlimited().share(MemoryKind::Cache);
        let mut cache = Cache::new(3 * cost(&small), &share);
        for offset in 0..100 {
            cache.insert(at(offset), &small);
            assert!(cache.get(at(0)).is_some());
            assert!(cache.bytes <= cache.bytes_max && cache.cached.len() <= 3);
        }
        assert!(cache.get(at(99)).is_some() && cache.get(at(1)).is_none());
        cache.insert(at(100), &entry(&[0; 10_000]));
        assert!(cache.get(at(100)).is_none() && cache.cached.len() == 3);
    }

    #[test]
    fn gives_back_what_other_kinds_need() {
        let memory = Memory::new(1 << 20);
        let share = memory.share(MemoryKind::Cache);
        let mut cache = Cache::new(usize::MAX, &share);
        for offset in 0..200 {
            cache.insert((PartitionIndex(0), Offset(offset)), &entry(&[0; 10_000]));
            assert_eq!((share.used(), share.excess()), (cache.bytes, 0));
        }
        assert!(share.used() > 900_000);
        let mut other = memory.share(MemoryKind::Input).lease();
        other.set(600_000);
        cache.trim();
        assert!(memory.used() <= memory.bytes_max());
        drop(cache);
        assert_eq!(share.used(), 0);
    }
}
