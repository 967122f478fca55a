//! A disk that stalls under one shard stalls nobody who does not need that shard.

use std::{collections::HashSet, sync::Arc};

use mainstem_env::{Env, MemFs};
use mainstem_log::{Flush, Log, LogError, LogOptions, OpenOptions, Partition};
use mainstem_record::{PartitionId, TopicId};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::clock::SharedClock;
use crate::gate::{Gate, GateFs, Stalled, two_workers};
use crate::support::{append, batch, options, partition_id, segment_spec, spec, values};

const SHARDS: usize = 2;

/// As the log spreads partitions over shards.
fn shard_of(id: PartitionId) -> usize {
    let first = xxh3_64(id.topic.0.as_bytes()) % SHARDS as u64;
    (first as usize + id.index.0 as usize) % SHARDS
}

async fn put(partition: &Partition, value: &str) {
    let ticket = partition.append(append(batch(&[value]))).await.unwrap();
    ticket.await.unwrap();
}

async fn check(what: Stalled, tail_cache_bytes: usize) {
    let fs = GateFs::over(MemFs::new());
    let gate = fs.gate.clone();
    let options = LogOptions {
        shards: SHARDS,
        tail_cache_bytes,
        // With a full pool, one shard would sync the file of another in order to close it.
        open_files_max: 64,
        ..options()
    };
    let env = Env::real().with_fs(Arc::new(fs));
    let registry = prometheus::Registry::new();
    let (log, _events) = Log::start(env, options, &registry).await.unwrap();
    let mut partitions = Vec::new();
    for shard in 0..SHARDS {
        let index = (0..).find(|index| shard_of(partition_id(*index)) == shard);
        let index = index.unwrap();
        let mut spec = spec(Flush::Always);
        spec.id = partition_id(index);
        spec.segments[0].id = segment_spec(100 * index, 0).id;
        let partition = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        for value in ["a", "b", "c"] {
            put(&partition, value).await;
        }
        partitions.push(partition);
    }
    let [stalled, other] = &partitions[..] else {
        panic!("two shards");
    };
    let directory = format!("/{}/", stalled.id().index.0);
    gate.close(what, vec![directory, "/0.ring".to_owned()]);
    let waiting = stalled.append(append(batch(&["d"]))).await.unwrap();
    gate.wait_for(1);
    // While the disk stands still under the first shard: what the other one does is not held up,
    // nor is who reads what the first one has written before.
    for value in ["d", "e"] {
        put(other, value).await;
    }
    assert_eq!(values(other).await, ["a", "b", "c", "d", "e"]);
    assert_eq!(values(stalled).await, ["a", "b", "c"]);
    other.flush().await.unwrap();
    let info = other.seal_begin().await.unwrap();
    other.seal_abort().await;
    assert_eq!(info.end.0, 5);
    gate.open();
    assert_eq!(waiting.await.unwrap().base_offset.0, 3);
    assert_eq!(values(stalled).await, ["a", "b", "c", "d"]);
}

#[test]
fn stall_of_one_shard_holds_up_neither_others_nor_readers_of_its_earlier_records() {
    let runtime = two_workers();
    for what in [Stalled::Writes, Stalled::Syncs] {
        for tail_cache_bytes in [0, 1 << 20] {
            runtime.block_on(check(what, tail_cache_bytes));
        }
    }
}

/// Who made the last sync of a journal, if any was made.
fn last_journal_sync(gate: &Gate) -> Option<String> {
    gate.journal_syncs.lock().last().cloned()
}

#[test]
fn shard_syncs_its_journal_itself_for_one_waiter_after_the_other_and_for_nobody_else() {
    two_workers().block_on(async {
        let fs = GateFs::over(MemFs::new());
        let gate = fs.gate.clone();
        let clock = SharedClock::default();
        let env = Env {
            clock: Arc::new(clock.clone()),
            ..Env::real().with_fs(Arc::new(fs))
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options(), &registry).await.unwrap();
        let durable = log
            .open_partition(spec(Flush::Always), OpenOptions::default())
            .await
            .unwrap();
        let mut written = spec(Flush::Os);
        // With two shards, every second partition shares one.
        written.id = partition_id(8);
        written.segments[0].id = segment_spec(900, 0).id;
        let written = log
            .open_partition(written, OpenOptions::default())
            .await
            .unwrap();
        // Until there is a journal, and a round of it has been seen.
        while last_journal_sync(&gate).is_none() {
            put(&durable, "a").await;
        }
        put(&durable, "b").await;
        put(&durable, "c").await;
        assert_eq!(last_journal_sync(&gate).unwrap(), "log-shard-0");
        // Who does not wait for syncs must not have to.
        put(&written, "a").await;
        put(&durable, "d").await;
        assert_eq!(last_journal_sync(&gate).unwrap(), "log-journal-0");
        clock.advance(1000);
        put(&durable, "e").await;
        assert_eq!(last_journal_sync(&gate).unwrap(), "log-shard-0");
        // Several in one record: more of them are on their way meanwhile.
        gate.close(Stalled::Syncs, vec!["/0.ring".to_owned()]);
        let first = durable.append(append(batch(&["f"]))).await.unwrap();
        gate.wait_for(1);
        let mut behind = Vec::new();
        for value in ["g", "h"] {
            behind.push(durable.append(append(batch(&[value]))).await.unwrap());
        }
        gate.open();
        first.await.unwrap();
        for ticket in behind {
            ticket.await.unwrap();
        }
        assert_eq!(last_journal_sync(&gate).unwrap(), "log-journal-0");
    });
}

/// Who closes a removed file last waits until the file system has freed its space.
#[test]
fn file_of_a_removed_partition_is_not_closed_by_its_shard() {
    two_workers().block_on(async {
        let fs = GateFs::over(MemFs::new());
        let gate = fs.gate.clone();
        let env = Env::real().with_fs(Arc::new(fs));
        let options = LogOptions {
            tail_cache_bytes: 1 << 20,
            ..options()
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        let gone = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        put(&gone, "a").await;
        // What the shard has cached of it goes much later.
        log.remove_partition(gone.id()).await.unwrap();
        let closed = gate.closed_files.lock().clone();
        let mut closed = closed.iter().filter(|(path, _)| path.ends_with(".log"));
        let (_, thread) = closed.next().expect("closed already");
        assert_ne!(thread, "log-shard-0");
    });
}

#[test]
fn slow_removal_of_a_topic_holds_up_nobody_who_looks_partitions_up() {
    two_workers().block_on(async {
        let fs = GateFs::over(MemFs::new());
        let gate = fs.gate.clone();
        let env = Env::real().with_fs(Arc::new(fs));
        let registry = prometheus::Registry::new();
        let started = Log::start(env.clone(), options(), &registry).await;
        let (log, _events) = started.unwrap();
        let mut kept = spec(Flush::Os);
        kept.id.topic = TopicId(Uuid::from_u128(0xdef));
        let partition = log
            .open_partition(kept.clone(), OpenOptions::default())
            .await
            .unwrap();
        let gone = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        log.remove_partition(gone.id()).await.unwrap();
        gate.close(Stalled::Removals, vec![gone.id().topic.0.to_string()]);
        let remover = log.clone();
        let known = HashSet::from([kept.id]);
        let (sender, removal) = tokio::sync::oneshot::channel();
        let work = async move {
            let _ = sender.send(remover.remove_unknown(&known).await);
        };
        env.spawn("remove", work);
        gate.wait_for(1);
        // This changes the partitions, which waits for all who only look.
        assert!(matches!(
            log.open_partition(kept, OpenOptions::default()).await,
            Err(LogError::AlreadyOpen(_))
        ));
        assert!(log.partition(partition.id()).is_some());
        put(&partition, "a").await;
        gate.open();
        assert_eq!(removal.await.unwrap().unwrap(), 0);
        // The directory is made again.
        let again = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        put(&again, "b").await;
        assert_eq!(values(&again).await, ["b"]);
    });
}

#[test]
fn delayed_deletion_that_has_begun_takes_no_file_of_a_later_opening() {
    two_workers().block_on(async {
        let fs = GateFs::over(MemFs::new());
        let gate = fs.gate.clone();
        let env = Env::real().with_fs(Arc::new(fs));
        let registry = prometheus::Registry::new();
        let started = Log::start(env.clone(), options(), &registry).await;
        let (log, _events) = started.unwrap();
        let first = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        put(&first, "a").await;
        let sealed = first.seal_begin().await.unwrap();
        first.seal_commit(segment_spec(7, 1)).await.unwrap();
        gate.close(Stalled::Renames, vec![format!("{}.log", sealed.segment.0)]);
        first.delete_files_after(std::time::Duration::from_millis(1));
        first
            .drop_segments(&[sealed.segment], sealed.end)
            .await
            .unwrap();
        gate.wait_for(1);

        let (remover, id) = (log.clone(), first.id());
        let mut removal = env.start("remove", async move { remover.remove_partition(id).await });
        // Only after its removal can the partition be opened again, with files of the same names.
        let early = env
            .timeout(std::time::Duration::from_millis(200), &mut removal)
            .await;
        gate.open();
        assert!(early.is_err(), "the removal has overtaken the deletion");
        removal.await.unwrap().unwrap();
        let again = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        put(&again, "b").await;
        assert_eq!(values(&again).await, ["b"]);
    });
}
