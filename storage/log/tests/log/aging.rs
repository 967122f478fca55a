//! Records without a timestamp age from the last write to their segment, wherever it goes.

use std::time::Duration;

use mainstem_env::Env;
use mainstem_log::{
    CompactOptions, Flush, Log, OpenOptions, Partition, PartitionSpec, Role, SegmentSpec,
};
use mainstem_record::{Codec, Offset};
use mainstem_simulation::run;

use crate::support::{append, batch_of, options, segment_spec, spec};

const HOUR: Duration = Duration::from_secs(3600);

async fn open(env: &Env, spec: PartitionSpec) -> (Log, Partition) {
    let registry = prometheus::Registry::new();
    let (log, _events) = Log::start(env.clone(), options(), &registry).await.unwrap();
    let partition = log
        .open_partition(spec, OpenOptions::default())
        .await
        .unwrap();
    (log, partition)
}

/// Two records with these timestamps, an hour apart; returns an hour after the second, with its time.
async fn write(env: &Env, partition: &Partition, timestamps: [i64; 2]) -> i64 {
    let mut written = 0;
    for timestamp in timestamps {
        written = env.wall_ms();
        let batch = batch_of(&[(b"v".to_vec(), timestamp)], None, Codec::None);
        let ticket = partition.append(append(batch)).await.unwrap();
        ticket.await.unwrap();
        env.sleep(HOUR).await;
    }
    written
}

#[track_caller]
fn assert_ages_from(partition: &Partition, time_ms: i64) {
    let newest = partition.segments()[0].newest_ms.unwrap();
    assert!(
        (0..1000).contains(&(newest - time_ms)),
        "{newest} instead of {time_ms}"
    );
}

fn sealed_spec(held: bool) -> PartitionSpec {
    let sealed = SegmentSpec {
        end: Some(Offset(2)),
        held,
        ..segment_spec(0, 0)
    };
    PartitionSpec {
        segments: vec![sealed, segment_spec(1, 2)],
        ..spec(Flush::Always)
    }
}

#[test]
fn last_write_survives_restarts_seal_copy_and_compaction() {
    run(1, |world| async move {
        let env = world.process(&world.disk(), 1).env;
        let (log, partition) = open(&env, spec(Flush::Always)).await;
        let written = write(&env, &partition, [-1, -1]).await;
        assert_ages_from(&partition, written);
        log.close().await.unwrap();

        let (log, partition) = open(&env, spec(Flush::Always)).await;
        assert_ages_from(&partition, written);
        let sealed = partition.seal_begin().await.unwrap();
        partition.seal_commit(segment_spec(1, 2)).await.unwrap();
        assert_ages_from(&partition, written);
        log.close().await.unwrap();

        let (_log, partition) = open(&env, sealed_spec(true)).await;
        assert_ages_from(&partition, written);

        let other = world.process(&world.disk(), 2).env;
        let follower = PartitionSpec {
            role: Role::Follower,
            ..sealed_spec(false)
        };
        let (_other_log, replica) = open(&other, follower).await;
        assert_eq!(replica.segments()[0].newest_ms, None);
        let id = sealed.segment;
        let facts = partition.copy_facts(id).await.unwrap();
        let mut copy = replica
            .begin_copy(id, Some(sealed.digest), facts)
            .await
            .unwrap();
        copy.put(0, partition.read_chunk(id, 0).await.unwrap())
            .await
            .unwrap();
        replica.add_copy(copy).await.unwrap();
        assert_ages_from(&replica, written);

        let options = CompactOptions {
            first_dirty: Offset(0),
            end: Offset(2),
            segment_bytes_max: 1 << 20,
            delete_retention_ms: 0,
            map_bytes_max: 1 << 10,
            io_bytes_per_second: None,
        };
        let mut compaction = partition.compact(options).await.unwrap();
        let done = compaction
            .next(segment_spec(9, 0).id)
            .await
            .unwrap()
            .unwrap();
        partition
            .replace_segments(&done.old, done.new)
            .await
            .unwrap();
        assert_ages_from(&partition, written);
    });
}

#[test]
fn segment_that_was_sealed_while_the_node_was_stopped_keeps_its_last_write() {
    run(2, |world| async move {
        let env = world.process(&world.disk(), 1).env;
        let (log, partition) = open(&env, spec(Flush::Always)).await;
        let written = write(&env, &partition, [-1, -1]).await;
        log.close().await.unwrap();
        let (_log, partition) = open(&env, sealed_spec(true)).await;
        assert_ages_from(&partition, written);
    });
}

#[test]
fn what_was_written_after_the_recovery_point_ages_from_the_start_after_a_crash() {
    run(3, |world| async move {
        let disk = world.disk();
        let env = world.process(&disk, 1).env;
        let (log, partition) = open(&env, spec(Flush::Always)).await;
        write(&env, &partition, [-1, -1]).await;
        log.close().await.unwrap();
        let (_log, partition) = open(&env, spec(Flush::Always)).await;
        write(&env, &partition, [-1, -1]).await;

        let env = world.process(&disk.process_death(), 2).env;
        let started = env.wall_ms();
        let (_log, partition) = open(&env, spec(Flush::Always)).await;
        assert_ages_from(&partition, started);
    });
}

#[test]
fn last_write_of_an_active_segment_with_old_timestamps_survives_restarts() {
    run(5, |world| async move {
        let env = world.process(&world.disk(), 1).env;
        let (log, partition) = open(&env, spec(Flush::Always)).await;
        let written = write(&env, &partition, [5, 6]).await;
        log.close().await.unwrap();

        for _ in 0..2 {
            let (log, partition) = open(&env, spec(Flush::Always)).await;
            let last_write_ms = partition.last_write_ms().unwrap();
            assert!((written..written + 1000).contains(&last_write_ms));
            log.close().await.unwrap();
        }
    });
}

#[test]
fn one_timestamp_in_a_segment_counts_instead_of_its_last_write() {
    run(4, |world| async move {
        let env = world.process(&world.disk(), 1).env;
        let (_log, partition) = open(&env, spec(Flush::Always)).await;
        write(&env, &partition, [5, -1]).await;
        assert_eq!(partition.segments()[0].newest_ms, Some(5));
    });
}
