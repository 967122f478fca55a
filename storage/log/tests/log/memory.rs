//! The log within the node's budget of memory.

use std::sync::Arc;

use mainstem_env::{MemFs, Memory, MemoryKind};
use mainstem_log::{Flush, Log, LogOptions, OpenOptions};

use crate::{
    clock::SharedClock,
    support::{append, batch, inline_env, options, run, spec, values},
};

const BUDGET_BYTES: usize = 1 << 20;

#[test]
fn busy_shard_uses_the_tail_cache_of_idle_ones_until_its_batches_are_old() {
    run(async {
        let (clock, memory) = (SharedClock::default(), Memory::new(1 << 30));
        let mut env = inline_env(Arc::new(MemFs::new())).with_memory(memory.clone());
        env.clock = Arc::new(clock.clone());
        let tail_cache_bytes = 1 << 20;
        let options = LogOptions {
            shards: 16,
            tail_cache_bytes,
            scrub_bytes_per_second: 1 << 20,
            ..options()
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        let caches = memory.share(MemoryKind::Cache);

        let value = "v".repeat(10_000);
        for _ in 0..200 {
            let ticket = partition.append(append(batch(&[&value]))).await.unwrap();
            ticket.await.unwrap();
        }
        assert!((tail_cache_bytes / 2..tail_cache_bytes).contains(&caches.used()));

        clock.advance(10_000);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!((1..=tail_cache_bytes / 64).contains(&caches.used()));
    });
}

#[test]
fn tail_cache_keeps_to_the_budget_and_shrinks_without_an_append() {
    run(async {
        let (clock, memory) = (SharedClock::default(), Memory::new(BUDGET_BYTES));
        let mut env = inline_env(Arc::new(MemFs::new())).with_memory(memory.clone());
        env.clock = Arc::new(clock.clone());
        let options = LogOptions {
            shards: 1,
            tail_cache_bytes: 128 << 20,
            // The scrub starts the log's tick.
            scrub_bytes_per_second: 1 << 20,
            ..options()
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        let partition = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        let caches = memory.share(MemoryKind::Cache);
        let value = "v".repeat(10_000);
        for _ in 0..200 {
            let ticket = partition.append(append(batch(&[&value]))).await.unwrap();
            ticket.await.unwrap();
            assert_eq!(caches.excess(), 0);
        }
        assert!(caches.used() > BUDGET_BYTES / 4);

        let mut delivery = memory.share(MemoryKind::Delivery).lease();
        delivery.set(BUDGET_BYTES);
        assert!(caches.excess() > 0);
        clock.advance(10_000);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(caches.excess(), 0);
        assert_eq!(values(&partition).await, vec![value; 200]);
    });
}
