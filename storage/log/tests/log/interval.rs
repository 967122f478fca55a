//! Syncs by bytes and by time, as each partition has it.

use std::{sync::Arc, time::Duration};

use mainstem_log::{Ack, Flush, Log, LogOptions, OpenOptions, Partition, ReplicaAppend, Role};
use mainstem_record::Offset;
use mainstem_simulation::{Faults, SimFs, metric_sum};
use prometheus::Registry;

use crate::{
    clock::SharedClock,
    support::{
        append, assert_undamaged, batch, inline_env, options, partition_id, read_batches, run,
        segment_spec, settings, spec, values,
    },
};

/// No size that a test reaches.
const MANY: u64 = 1 << 30;

const PARTITIONS: i32 = 12;

const WARM_INTERVALS: usize = 8;

/// Returns the options of one shard whose files all stay open, and that takes no recovery points.
fn one_shard() -> LogOptions {
    LogOptions {
        shards: 1,
        open_files_max: 1024,
        recovery_point_bytes: MANY,
        recovery_scan_bytes_max: MANY,
        ..options()
    }
}

struct World {
    clock: SharedClock,
    fs: SimFs,
    registry: Registry,
    log: Log,
}

impl World {
    async fn start() -> Self {
        Self::start_on(SimFs::new(), options()).await
    }

    async fn start_on(fs: SimFs, options: LogOptions) -> Self {
        let clock = SharedClock::default();
        let mut env = inline_env(Arc::new(fs.clone()));
        env.clock = Arc::new(clock.clone());
        let registry = Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        Self {
            clock,
            fs,
            registry,
            log,
        }
    }

    /// Opens [`PARTITIONS`] partitions with an interval of 100 ms.
    async fn open_all(&self) -> Vec<Partition> {
        let mut partitions = Vec::new();
        for index in 0..PARTITIONS {
            partitions.push(self.open(index, every(100)).await);
        }
        partitions
    }

    /// Writes to all partitions for enough intervals that the shard wants a journal.
    async fn warm_up(&self, partitions: &[Partition]) {
        for _ in 0..WARM_INTERVALS {
            self.interval(partitions).await;
        }
    }

    /// Writes to one partition in each millisecond, and lets the interval of the first write end.
    /// Returns the numbers of journal records and of segment syncs in that time.
    async fn interval(&self, partitions: &[Partition]) -> (u64, u64) {
        let before = self.counts();
        for partition in partitions {
            put(partition).await;
            self.pass(1).await;
        }
        self.pass(100 - partitions.len() as u64).await;
        let after = self.counts();
        (after.0 - before.0, after.1 - before.1)
    }

    fn counts(&self) -> (u64, u64) {
        let count = |name| metric_sum(&self.registry, name, None).unwrap() as u64;
        (
            count("mainstem_log_journal_records_total"),
            count("mainstem_log_sync_total"),
        )
    }

    async fn open(&self, index: i32, flush: Flush) -> Partition {
        let mut spec = spec(flush);
        spec.id = partition_id(index);
        spec.segments = vec![segment_spec(index, 0)];
        self.log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap()
    }

    /// Opens one more partition, which accepts the batches of partition 0 as a follower.
    async fn open_follower(&self) -> Partition {
        let mut segment = segment_spec(PARTITIONS, 0);
        segment.epoch = segment_spec(0, 0).epoch;
        let mut spec = spec(every(100));
        spec.id = partition_id(PARTITIONS);
        spec.segments = vec![segment];
        spec.role = Role::Follower;
        self.log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap()
    }

    /// Lets that much time pass and everything that it sets off happen.
    async fn pass(&self, ms: u64) {
        self.clock.advance(ms);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
}

fn every(ms: u64) -> Flush {
    Flush::Interval {
        bytes: MANY,
        time: Duration::from_millis(ms),
    }
}

async fn put(partition: &Partition) {
    let ticket = partition.append(append(batch(&["a"]))).await.unwrap();
    ticket.await.unwrap();
}

fn synced(partition: &Partition) -> Offset {
    partition.ends().synced_end
}

#[test]
fn each_partition_is_synced_after_its_own_time() {
    run(async {
        let world = World::start().await;
        let slow = world.open(0, every(1000)).await;
        let quick = world.open(1, every(10)).await;
        put(&slow).await;
        put(&quick).await;
        world.pass(9).await;
        assert_eq!((synced(&slow), synced(&quick)), (Offset(0), Offset(0)));
        world.pass(1).await;
        assert_eq!((synced(&slow), synced(&quick)), (Offset(0), Offset(1)));
        world.pass(990).await;
        assert_eq!((synced(&slow), synced(&quick)), (Offset(1), Offset(1)));
    });
}

#[test]
fn bytes_start_a_sync_before_the_time_does() {
    run(async {
        let world = World::start().await;
        let bytes = 2 * batch(&["a"]).len() as u64;
        let time = Duration::from_secs(3600);
        let partition = world.open(0, Flush::Interval { bytes, time }).await;
        put(&partition).await;
        world.pass(0).await;
        assert_eq!(synced(&partition), Offset(0));
        put(&partition).await;
        world.pass(0).await;
        assert_eq!(synced(&partition), Offset(2));
    });
}

#[test]
fn shorter_time_holds_for_what_is_written_already() {
    run(async {
        let world = World::start().await;
        let partition = world.open(0, every(1000)).await;
        put(&partition).await;
        partition.update_settings(settings(every(10))).await;
        world.pass(10).await;
        assert_eq!(synced(&partition), Offset(1));
    });
}

fn assert_synced(partitions: &[Partition]) {
    for partition in partitions {
        assert_eq!(synced(partition), partition.ends().log_end);
    }
}

#[test]
fn small_writes_to_many_partitions_share_one_sync_that_survives_a_power_cut() {
    run(async {
        let world = World::start_on(SimFs::new(), one_shard()).await;
        let partitions = world.open_all().await;
        world.warm_up(&partitions).await;
        for _ in 0..5 {
            let syncs = world.fs.syncs();
            assert_eq!(world.interval(&partitions).await, (1, 0));
            assert_eq!(world.fs.syncs() - syncs, 1);
            assert_synced(&partitions);
        }
        for seed in 0..5 {
            let image = world.fs.power_cut(seed);
            assert_undamaged(&image);
            let restarted = World::start_on(image, one_shard()).await;
            for partition in restarted.open_all().await {
                assert_eq!(values(&partition).await, ["a"; WARM_INTERVALS + 5]);
            }
        }
    });
}

#[test]
fn follower_keeps_what_the_journal_has_synced_but_not_what_was_cut() {
    run(async {
        let world = World::start_on(SimFs::new(), one_shard()).await;
        let partitions = world.open_all().await;
        world.warm_up(&partitions).await;
        let follower = world.open_follower().await;
        let stored = read_batches(&partitions[0], Offset(0), 1 << 20).await;
        for (header, batches) in stored.unwrap() {
            let append = ReplicaAppend {
                segment: segment_spec(PARTITIONS, 0).id,
                at: header.base_offset,
                batches,
                ack: Ack::Durable,
            };
            let ticket = follower.append_replica(append).await.unwrap();
            ticket.await.unwrap();
        }
        assert_eq!(world.interval(&partitions).await, (1, 0));
        for end in [Offset(WARM_INTERVALS as i64), Offset(3)] {
            follower.cut(end).await.unwrap();
            for seed in 0..5 {
                let restarted = World::start_on(world.fs.power_cut(seed), one_shard()).await;
                assert_eq!(restarted.open_follower().await.ends().log_end, end);
            }
        }
    });
}

#[test]
fn entries_of_a_removed_partition_do_not_hide_those_of_its_successor() {
    run(async {
        let world = World::start_on(SimFs::new(), one_shard()).await;
        let mut partitions = world.open_all().await;
        world.warm_up(&partitions).await;
        assert_eq!(world.interval(&partitions).await, (1, 0));
        world.log.remove_partition(partition_id(0)).await.unwrap();
        partitions[0] = world.open(0, every(100)).await;
        assert_eq!(world.interval(&partitions).await, (1, 0));
        for seed in 0..5 {
            let restarted = World::start_on(world.fs.power_cut(seed), one_shard()).await;
            let partition = restarted.open(0, every(100)).await;
            assert_eq!(values(&partition).await, ["a"]);
        }
    });
}

#[test]
fn lone_and_large_writers_are_synced_in_place() {
    run(async {
        let world = World::start_on(SimFs::new(), one_shard()).await;
        let partitions = world.open_all().await;
        world.warm_up(&partitions).await;
        assert_eq!(world.interval(&partitions[..1]).await, (0, 1));
        let large = batch(&[&"x".repeat(64 << 10)]);
        for (writers, counts) in [(2, (0, 2)), (3, (1, 1))] {
            let ticket = partitions[0].append(append(large.clone())).await.unwrap();
            ticket.await.unwrap();
            assert_eq!(world.interval(&partitions[..writers]).await, counts);
            assert_synced(&partitions);
        }
    });
}

#[test]
fn few_partitions_a_small_disk_or_few_open_files_get_no_journal() {
    let few_files = LogOptions {
        open_files_max: 8,
        ..one_shard()
    };
    let cases = [
        (2, one_shard(), None),
        (12, one_shard(), Some(4 << 20)),
        (12, few_files, None),
    ];
    for (writers, options, available) in cases {
        run(async {
            let fs = SimFs::new();
            fs.set_faults(Faults {
                available,
                ..Faults::default()
            });
            let world = World::start_on(fs, options).await;
            let partitions = world.open_all().await;
            for _ in 0..2 * WARM_INTERVALS {
                let counts = world.interval(&partitions[..writers]).await;
                assert_eq!(counts, (0, writers as u64));
                assert_synced(&partitions);
            }
            assert!(world.fs.files(".ring").is_empty());
        });
    }
}

#[test]
fn without_a_journal_each_partition_has_its_own_timer() {
    run(async {
        let options = LogOptions {
            journal_bytes: 0,
            ..one_shard()
        };
        let world = World::start_on(SimFs::new(), options).await;
        let partitions = world.open_all().await;
        assert_eq!(world.interval(&partitions).await, (0, 1));
        world.pass(11).await;
        assert_synced(&partitions);
    });
}

#[test]
fn failed_shared_sync_fails_the_shard_and_counts_nothing_as_synced() {
    run(async {
        let world = World::start_on(SimFs::new(), one_shard()).await;
        let partitions = world.open_all().await;
        world.warm_up(&partitions).await;
        world.fs.set_faults(Faults {
            sync: true,
            ..Faults::default()
        });
        assert_eq!(world.interval(&partitions).await, (1, 0));
        assert!(world.log.health()[0].failure.is_some());
        for partition in &partitions {
            assert_eq!(synced(partition), Offset(WARM_INTERVALS as i64));
        }
    });
}
