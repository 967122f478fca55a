//! Divides the memory of the tail cache among the I/O shards.
//!
//! With an even split, a single busy partition on a node with many shards would have only a sliver
//! of the cache. So a quarter of each shard's even part is reserved for it, and the rest forms a pool.
//! A shard leaves a quarter of what it finds in the pool to the others, unless it needs that to reach
//! its even part. As another shard grows, the first one therefore shrinks at its next append or tick.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::cache_lease::CacheLease;

/// A shard's reserve is its even part divided by this number.
const RESERVED_PART: usize = 4;
/// A shard leaves what it finds in the pool, divided by this number.
const LEFT_PART: usize = 4;

/// The bytes that all shards hold beyond their reserves.
#[derive(Clone, Default)]
pub(crate) struct TailPool(Arc<AtomicUsize>);

/// One shard's part of the tail cache.
pub(crate) struct TailShare {
    /// The shard's bytes, under the limit of the whole tail cache.
    lease: CacheLease,
    shards: usize,
    pool: TailPool,
    /// The bytes that this shard has added to `pool`.
    pooled: usize,
}

/// The sizes that a shard's cache may have now, in bytes.
#[derive(Clone, Copy)]
pub(super) struct TailLimits {
    /// The size that no other shard can take away.
    pub(super) reserved: usize,
    pub(super) max: usize,
}

impl TailShare {
    pub(crate) fn new(lease: CacheLease, shards: usize, pool: TailPool) -> Self {
        Self {
            lease,
            shards,
            pool,
            pooled: 0,
        }
    }

    pub(super) fn limits(&self) -> TailLimits {
        let total = self.lease.part();
        let even = total / self.shards;
        let reserved = even / RESERVED_PART;

        let others = self.pool.0.load(Relaxed).saturating_sub(self.pooled);
        let found = (total - reserved * self.shards).saturating_sub(others);
        let wanted = usize::max(even - reserved, found - found / LEFT_PART);
        TailLimits {
            reserved,
            max: self.lease.limit().min(reserved + wanted.min(found)),
        }
    }

    /// Records that the shard holds `bytes`.
    pub(super) fn set(&mut self, bytes: usize, limits: TailLimits) {
        self.lease.set(bytes);

        let pooled = bytes.saturating_sub(limits.reserved);
        if pooled > self.pooled {
            self.pool.0.fetch_add(pooled - self.pooled, Relaxed);
        } else if pooled < self.pooled {
            self.pool.0.fetch_sub(self.pooled - pooled, Relaxed);
        }
        self.pooled = pooled;
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::Memory;

    use super::*;
    use crate::cache_lease::CacheKind;

    const MIB: usize = 1 << 20;
    const TOTAL: usize = 128 * MIB;

    /// Returns the sizes of the shards' caches, after each group of `busy` shards has had many turns.
    fn sizes(shards: usize, busy: &[&[usize]]) -> Vec<usize> {
        let pool = TailPool::default();
        let lease = || CacheLease::new(Memory::unlimited(), CacheKind::Tail, TOTAL);
        let mut shares: Vec<_> = (0..shards)
            .map(|_| TailShare::new(lease(), shards, pool.clone()))
            .collect();

        let mut sizes = vec![0; shards];
        for shard in busy.iter().flat_map(|group| group.repeat(100)) {
            let limits = shares[shard].limits();
            shares[shard].set(limits.max, limits);
            sizes[shard] = limits.max;
            assert!(sizes.iter().sum::<usize>() <= TOTAL);
        }
        sizes
    }

    #[test]
    fn busy_shards_share_the_cache_of_idle_ones_evenly() {
        assert_eq!(sizes(1, &[&[0]]), [TOTAL]);
        assert_eq!(sizes(64, &[&[0]])[0] / MIB, 72);

        let two = sizes(64, &[&[0], &[0, 1]]);
        assert_eq!([two[0] / MIB, two[1] / MIB], [41, 41]);
        assert_eq!(sizes(4, &[&[0], &[0, 1, 2, 3]]), [TOTAL / 4; 4]);
    }

    #[test]
    fn a_shard_keeps_its_reserve_whatever_the_others_hold() {
        let one_by_one = sizes(4, &[&[0], &[1], &[2], &[3]]);
        assert_eq!(one_by_one[3], TOTAL / 4 / RESERVED_PART);
    }
}
