//! The tail cache: recent batches in memory, so that readers at the tail never touch a file.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use mainstem_record::Offset;

use super::tail_share::{TailLimits, TailShare};
use crate::{
    metrics::Metrics,
    partition::{
        read::{Chunk, Read},
        shared::{SharedPartition, Status},
    },
};

/// Bookkeeping per cached batch, in bytes: the entry, its run, and the buffer's reference count.
const ENTRY_BYTES: usize = 128;

/// The most batches that one read returns, since the shard waits for the cache lock during a read.
const READ_BATCHES_MAX: usize = 4096;

/// The age beyond which batches are evicted once the shard's cache exceeds its reserve. Readers
/// at the log end have already read older batches, so a modest load does not fill the whole limit.
const RECENT: Duration = Duration::from_secs(5);

/// The most runs that the removal of a partition visits, on average.
const RUNS_PER_REMOVAL: usize = 64;

/// A batch is copied if its buffer has more than one unused byte for this many used ones.
const USED_PER_UNUSED_MIN: usize = 8;

/// The cached batches of one partition: contiguous, the newest last.
#[derive(Debug, Default)]
pub(crate) struct TailCache {
    batches: VecDeque<Cached>,
}

#[derive(Debug)]
struct Cached {
    base: Offset,
    next: Offset,
    bytes: Bytes,
}

/// The eviction queue of all batches that a shard has cached.
pub(crate) struct ShardCache {
    share: TailShare,
    bytes: usize,
    queue: VecDeque<Run>,
    /// The partitions that were removed since the queue was last searched for their runs.
    removals: usize,
}

/// Batches of one partition that were cached together.
struct Run {
    shared: Arc<SharedPartition>,
    /// The offset after the last batch. A count would not work: a hole or a truncation may already
    /// have removed these batches, and as many later batches would be evicted instead, again and
    /// again.
    end: Offset,
    bytes: usize,
    cached_at: Duration,
}

/// Returns a batch in memory of about its size. The cache counts only a batch's length, but holds
/// its whole buffer, such as the request that it came in.
pub(crate) fn fitted(mut batch: BytesMut) -> BytesMut {
    let unused = batch.capacity() - batch.len();
    // More room can be reclaimed only if at least the batch's length is unused before the batch.
    if unused > batch.len() / USED_PER_UNUSED_MIN || batch.try_reclaim(unused + 1) {
        BytesMut::from(&batch[..])
    } else {
        batch
    }
}

// === impl TailCache ===

impl TailCache {
    fn push(&mut self, base: Offset, next: Offset, bytes: Bytes) {
        // After a hole in the chain, the older batches are no longer contiguous with the new batch.
        if self.batches.back().is_some_and(|last| last.next != base) {
            self.batches.clear();
        }
        self.batches.push_back(Cached { base, next, bytes });
    }

    /// Evicts the batches that begin below `end`.
    pub(crate) fn pop(&mut self, end: Offset) {
        let count = self.batches.partition_point(|cached| cached.base < end);
        self.batches.drain(..count);
        // Idle partitions must cost nothing.
        if self.batches.is_empty() {
            self.batches = VecDeque::new();
        } else if self.batches.len() < self.batches.capacity() / 4 {
            self.batches.shrink_to(2 * self.batches.len());
        }
    }

    /// Evicts the batches that begin at or above `end`.
    pub(crate) fn cut(&mut self, end: Offset) {
        let stays = self.batches.partition_point(|cached| cached.base < end);
        self.batches.truncate(stays);
        if self.batches.is_empty() {
            self.batches = VecDeque::new();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.batches = VecDeque::new();
    }

    /// Returns the cached batches from `read.from` on that begin below `bound`. Returns `None` if
    /// `read.from` is not cached.
    pub(crate) fn read(&self, read: &Read, bound: Offset) -> Option<Chunk> {
        if self.batches.front()?.base > read.from || self.batches.back()?.next <= read.from {
            return None;
        }
        let first = self.batches.partition_point(|c| c.next <= read.from);
        let mut chunk = Chunk::empty(read.from);
        for cached in self.batches.range(first..).take(READ_BATCHES_MAX) {
            let bytes = chunk.bytes + cached.bytes.len();
            let wanted =
                bytes <= read.bytes_max || (chunk.batches.is_empty() && read.at_least_one_batch);
            if cached.base >= bound || !wanted {
                break;
            }
            chunk.bytes = bytes;
            chunk.next = cached.next;
            chunk.batches.push(cached.bytes.clone());
        }
        Some(chunk)
    }
}

// === impl ShardCache ===

impl ShardCache {
    pub(crate) fn new(share: TailShare) -> Self {
        Self {
            share,
            bytes: 0,
            queue: VecDeque::new(),
            removals: 0,
        }
    }

    /// Caches batches of one partition, each with base and next offset, and evicts the shard's
    /// oldest batches as needed.
    pub(crate) fn push(
        &mut self,
        shared: &Arc<SharedPartition>,
        batches: impl Iterator<Item = (Offset, Offset, Bytes)>,
        now: Duration,
        metrics: &Metrics,
    ) {
        let limits = self.share.limits();
        if limits.max == 0 {
            return self.trim(now, metrics);
        }
        let mut run = Run {
            shared: shared.clone(),
            end: Offset::ZERO,
            bytes: 0,
            cached_at: now,
        };
        let mut cache = shared.cache.lock();
        for (base, next, bytes) in batches {
            run.end = next;
            run.bytes += bytes.len() + ENTRY_BYTES;
            cache.push(base, next, bytes);
        }
        drop(cache);
        self.bytes += run.bytes;
        metrics.cache_bytes.add(run.bytes as i64);
        self.queue.push_back(run);
        self.evict(limits, now, metrics);
    }

    /// Evicts the batches for which the node's memory has no room any more, and the old ones that
    /// take the room of other shards.
    pub(crate) fn trim(&mut self, now: Duration, metrics: &Metrics) {
        let limits = self.share.limits();
        self.evict(limits, now, metrics);
        self.queue.shrink_to(2 * self.queue.len());
    }

    /// Evicts the oldest runs down to the limit, and those that are not recent down to the reserve.
    fn evict(&mut self, limits: TailLimits, now: Duration, metrics: &Metrics) {
        let is_surplus = |bytes, run: &Run| {
            bytes > limits.max || (bytes > limits.reserved && now > run.cached_at + RECENT)
        };

        let before = self.bytes;
        while self
            .queue
            .front()
            .is_some_and(|oldest| is_surplus(self.bytes, oldest))
            && let Some(oldest) = self.queue.pop_front()
        {
            self.bytes -= oldest.bytes;
            oldest.shared.cache.lock().pop(oldest.end);
        }

        self.share.set(self.bytes, limits);
        metrics.cache_bytes.sub((before - self.bytes) as i64);
    }

    /// Evicts the batches of a removed partition. The partition's runs keep its state in memory, and
    /// are dropped once enough removals share the cost of finding them.
    pub(crate) fn remove(&mut self, shared: &SharedPartition, metrics: &Metrics) {
        shared.cache.lock().clear();
        self.removals += 1;
        if self.removals * RUNS_PER_REMOVAL < self.queue.len() {
            return;
        }
        self.removals = 0;
        let before = self.bytes;
        self.queue
            .retain(|run| run.shared.status() != Status::Removed);
        self.bytes = self.queue.iter().map(|run| run.bytes).sum();
        self.share.set(self.bytes, self.share.limits());
        metrics.cache_bytes.sub((before - self.bytes) as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(from: i64, bytes_max: usize, at_least_one_batch: bool) -> Read {
        Read {
            from: Offset(from),
            bytes_max,
            at_least_one_batch,
            end: Offset(i64::MAX),
        }
    }

    #[test]
    fn batch_is_copied_only_out_of_a_much_larger_buffer() {
        for (part, is_copied) in [(100..10_000, false), (0..100, true), (9_900..10_000, true)] {
            let request = Bytes::from((0..10_000).map(|at| at as u8).collect::<Vec<u8>>());
            let (buffer, expected) = (request.as_ptr_range(), request[part.clone()].to_vec());
            let batch = request.slice(part);
            drop(request);
            let batch = fitted(batch.try_into_mut().expect("unique"));
            assert_eq!(batch, expected);
            assert_eq!(!buffer.contains(&batch.as_ptr()), is_copied);
        }
    }

    #[test]
    fn reads_are_whole_batches_within_bounds() {
        let mut cache = TailCache::default();
        for i in 0..4 {
            cache.push(
                Offset(i * 10),
                Offset(i * 10 + 10),
                Bytes::from(vec![0; 100]),
            );
        }
        let bound = Offset(30);
        let next = |r: Read| cache.read(&r, bound).map(|c| (c.batches.len(), c.next.0));
        assert_eq!(next(read(15, 1000, false)), Some((2, 30)));
        assert_eq!(next(read(15, 100, false)), Some((1, 20)));
        assert_eq!(next(read(15, 99, false)), Some((0, 15)));
        assert_eq!(next(read(15, 1, true)), Some((1, 20)));
        assert_eq!(next(read(40, 1, true)), None);
        cache.pop(Offset(10));
        assert!(cache.read(&read(9, 1, true), bound).is_none());
        cache.push(Offset(100), Offset(101), Bytes::new());
        assert!(cache.read(&read(20, 1, true), bound).is_none());
        // The turn of what the hole has taken already.
        cache.pop(Offset(20));
        assert!(cache.read(&read(100, 1, true), bound).is_some());
    }
}
