//! Divides the memory that the node's budget leaves to caches among the caches of the log and of
//! the tier.
//!
//! Each cache has a fixed part of that memory, so a cache that nobody uses any more cannot starve a
//! busy one. A cache evicts down to its limit whenever it inserts, and at a periodic tick.
//!
//! A cache of indexes or chunks keeps its newest entry even if that is larger than the limit. A
//! batch is copied when it would otherwise keep a much larger buffer in memory, such as a request,
//! a frame from the leader or a download.

use mainstem_env::{Memory, MemoryKind, MemoryLease};

/// A cache of the log or of the tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheKind {
    /// The recent batches of all partitions.
    Tail,
    /// The indexes, plans and decoded batches of selecting reads.
    Labels,
    /// The offset indexes of open sealed segments.
    Indexes,
    /// The idle buffers for reads from files.
    Buffers,
    /// The chunks that were downloaded from the object store.
    TierChunks,
    /// The parsed manifests and indexes of tiered segments.
    TierIndexes,
}

/// The memory that one cache holds, and the rule for how much it may hold.
#[derive(Debug)]
pub struct CacheLease {
    lease: MemoryLease,
    bytes_min: usize,
    bytes_max: usize,
    /// The cache may hold the share of all caches divided by this number.
    divisor: usize,
}

// === impl CacheKind ===

impl CacheKind {
    /// The kind may hold the share of all caches divided by this number.
    fn divisor(self) -> usize {
        match self {
            Self::Tail => 3,
            Self::Labels => 4,
            Self::TierChunks => 6,
            Self::Indexes | Self::TierIndexes => 16,
            Self::Buffers => 32,
        }
    }

    /// The bytes that the kind may hold with any budget. With less, two readers of large segments
    /// would evict each other's index at every read, and a read of the tier that is repeated after
    /// a timeout would get no further.
    fn bytes_min(self) -> usize {
        match self {
            Self::Tail | Self::Labels | Self::Buffers => 0,
            Self::TierIndexes => 4 << 20,
            Self::Indexes | Self::TierChunks => 8 << 20,
        }
    }
}

// === impl CacheLease ===

impl CacheLease {
    /// Creates the empty lease of a cache that never holds more than `bytes_max`.
    pub fn new(memory: &Memory, kind: CacheKind, bytes_max: usize) -> Self {
        Self {
            lease: memory.share(MemoryKind::Cache).lease(),
            bytes_min: kind.bytes_min(),
            bytes_max,
            divisor: kind.divisor(),
        }
    }

    /// Narrows the lease to that of a cache which has one of `count` equal parts of its kind.
    pub(crate) fn one_of(mut self, count: usize) -> Self {
        self.bytes_min /= count;
        self.bytes_max /= count;
        self.divisor *= count;
        self
    }

    /// Returns the bytes that the cache may hold now. The limit falls as the node's other users of
    /// memory grow.
    pub fn limit(&self) -> usize {
        let share = self.lease.share();
        let all = share.bytes_max();
        let other_caches = share.used().saturating_sub(self.lease.bytes());
        let part = (all / self.divisor).min(all.saturating_sub(other_caches));
        part.max(self.bytes_min).min(self.bytes_max)
    }

    /// Returns the limit without regard to what the other caches hold.
    pub(crate) fn part(&self) -> usize {
        let part = self.lease.share().bytes_max() / self.divisor;
        part.max(self.bytes_min).min(self.bytes_max)
    }

    /// Charges the budget for the `bytes` that the cache holds.
    pub fn set(&mut self, bytes: usize) {
        self.lease.set(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn limit_follows_the_free_memory_within_the_bounds_of_the_cache() {
        let memory = Memory::new(96 * MIB);
        let limit = |kind, bytes_max| CacheLease::new(&memory, kind, bytes_max).limit();
        assert_eq!(limit(CacheKind::Tail, usize::MAX), 32 * MIB);
        assert_eq!(limit(CacheKind::Tail, MIB), MIB);
        let mut delivery = memory.share(MemoryKind::Delivery).lease();
        delivery.set(84 * MIB);
        assert_eq!(limit(CacheKind::Tail, usize::MAX), 4 * MIB);
        let mut other_cache = memory.share(MemoryKind::Cache).lease();
        other_cache.set(11 * MIB);
        assert_eq!(limit(CacheKind::Tail, usize::MAX), MIB);
        assert_eq!(limit(CacheKind::TierChunks, usize::MAX), 8 * MIB);
    }
}
