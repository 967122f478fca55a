//! A cache of values that each cover a range of a segment, bounded by bytes and by idle time.
//!
//! Keys name the segment's id, and the committed records of a segment never change. So nothing is
//! invalidated: the entries of a replaced or deleted segment are no longer asked for, and expire.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
    time::Duration,
};

use mainstem_record::{PartitionId, SegmentId};
use parking_lot::Mutex;
use prometheus::IntGauge;

use crate::cache_lease::CacheLease;

/// The bookkeeping of one entry, in bytes.
pub(super) const ENTRY_BYTES: usize = 256;

/// A set of entries whose ranges are looked up together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Scope {
    pub(super) segment: SegmentId,
    pub(super) partition: PartitionId,
    /// Separates the sets of one segment.
    pub(super) tag: u64,
}

/// A scope, and the end of a range.
type Key = (Scope, i64);

pub(super) struct RangeCache<V> {
    idle_max: Duration,
    gauge: IntGauge,
    state: Mutex<CacheState<V>>,
}

struct CacheState<V> {
    entries: BTreeMap<Key, Entry<V>>,
    bytes: usize,
    lease: CacheLease,
    /// The clock hand: eviction cycles through the entries downwards, and continues below this key.
    /// Readers move upwards, so an upward hand would evict each entry just before the next reader
    /// needs the entry.
    hand: Option<Key>,
    /// The time of the last [`RangeCache::expire`].
    now: Duration,
}

struct Entry<V> {
    start: i64,
    value: Arc<V>,
    bytes: usize,
    /// True if the entry was used since the hand last passed.
    is_referenced: bool,
    used_at: Duration,
}

impl<V> RangeCache<V> {
    pub(super) fn new(
        lease: CacheLease,
        idle_max: Duration,
        gauge: IntGauge,
        now: Duration,
    ) -> Self {
        let state = CacheState {
            entries: BTreeMap::new(),
            bytes: 0,
            lease,
            hand: None,
            now,
        };
        Self {
            idle_max,
            gauge,
            state: Mutex::new(state),
        }
    }

    /// The bytes that the cache may hold now.
    pub(super) fn bytes_max(&self) -> usize {
        self.state.lock().lease.limit()
    }

    /// The size of all entries.
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Evicts entries until `bytes` of the limit are unused, or the cache is empty.
    pub(super) fn leave_free(&self, bytes: usize) {
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        state.make_room(bytes, &mut evicted);
        self.report_size(&mut state);
    }

    /// The value of the first range that ends above `at`, if that range holds `at`.
    pub(super) fn get(&self, scope: Scope, at: i64) -> Option<Arc<V>> {
        let mut state = self.state.lock();
        let now = state.now;
        let ((found, _), entry) = state.entries.range_mut(above((scope, at))).next()?;
        if *found != scope || entry.start > at {
            return None;
        }
        entry.is_referenced = true;
        entry.used_at = now;
        Some(entry.value.clone())
    }

    /// The size of the entries of a scope.
    pub(super) fn bytes_of(&self, scope: Scope) -> usize {
        let state = self.state.lock();
        let entries = state.entries.range((scope, i64::MIN)..=(scope, i64::MAX));
        entries.map(|(_, entry)| entry.bytes).sum()
    }

    /// The range around `at` that no entry covers, given that none holds `at`.
    pub(super) fn gap(&self, scope: Scope, at: i64) -> Range<i64> {
        let state = self.state.lock();
        let mut before = state.entries.range((scope, i64::MIN)..=(scope, at));
        let start = before.next_back().map_or(i64::MIN, |((_, end), _)| *end);
        let after = state
            .entries
            .range(above((scope, at)))
            .next()
            .filter(|((found, _), _)| *found == scope);
        start..after.map_or(i64::MAX, |(_, entry)| entry.start)
    }

    /// Adds a value of `bytes`, in place of one with the same end. A value above the limit is kept alone.
    pub(super) fn insert(&self, scope: Scope, range: Range<i64>, value: Arc<V>, bytes: usize) {
        let bytes = bytes + ENTRY_BYTES;
        let key = (scope, range.end);
        // Declared first, so that the values are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut state = self.state.lock();
        evicted.extend(state.remove(&key));
        state.make_room(bytes, &mut evicted);
        let entry = Entry {
            start: range.start,
            value,
            bytes,
            is_referenced: true,
            used_at: state.now,
        };
        state.entries.insert(key, entry);
        state.bytes += bytes;
        self.report_size(&mut state);
    }

    /// Removes the range that ends at `end`.
    pub(super) fn remove(&self, scope: Scope, end: i64) {
        let mut state = self.state.lock();
        state.remove(&(scope, end));
        self.report_size(&mut state);
    }

    /// Removes the entries that have been idle for too long, or that exceed the limit.
    pub(super) fn expire(&self, now: Duration) {
        let mut expired = Vec::new();
        let mut state = self.state.lock();
        state.now = now;
        let idle: Vec<Key> = state
            .entries
            .iter()
            .filter(|(_, entry)| now.saturating_sub(entry.used_at) > self.idle_max)
            .map(|(key, _)| *key)
            .collect();
        expired.extend(idle.iter().filter_map(|key| state.remove(key)));
        state.make_room(0, &mut expired);
        self.report_size(&mut state);
    }

    fn report_size(&self, state: &mut CacheState<V>) {
        state.lease.set(state.bytes);
        self.gauge.set(state.bytes as i64);
    }
}

impl<V> CacheState<V> {
    /// Moves values to `evicted` until `bytes` more fit, or the cache is empty.
    fn make_room(&mut self, bytes: usize, evicted: &mut Vec<Arc<V>>) {
        let bytes_max = self.lease.limit();
        while self.bytes + bytes > bytes_max
            && let Some(victim) = self.victim()
        {
            evicted.extend(self.remove(&victim));
        }
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<V>> {
        let entry = self.entries.remove(key)?;
        self.bytes -= entry.bytes;
        Some(entry.value)
    }

    /// Returns the next entry that was not used since the hand last passed.
    fn victim(&mut self) -> Option<Key> {
        while !self.entries.is_empty() {
            let end = self.hand.take().map_or(Bound::Unbounded, Bound::Excluded);
            for (key, entry) in self.entries.range_mut((Bound::Unbounded, end)).rev() {
                if !std::mem::take(&mut entry.is_referenced) {
                    self.hand = Some(*key);
                    return self.hand;
                }
            }
        }
        None
    }
}

fn above(key: Key) -> (Bound<Key>, Bound<Key>) {
    (Bound::Excluded(key), Bound::Unbounded)
}
