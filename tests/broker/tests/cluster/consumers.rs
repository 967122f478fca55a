//! What consumers get of records that are missing or corrupt on the leader.

use std::{path::Path, time::Duration};

use mainstem_broker::{ErrorCode, FetchPartition};
use mainstem_env::OpenMode;
use mainstem_record::{BatchBuilder, Offset, TimestampMs};
use mainstem_simulation::run;

use super::{
    create_topic,
    node::{Cluster, Flags, INDEX, Node, enqueue},
    remote_read::{create_single, fetch_partition, move_away},
};

/// A leader never gets the segments of the leaders before it.
const SLOW_COPIES: Flags = &[
    ("follower.replication.throttled.rate", "1"),
    ("log.retention.ms", "60000"),
    ("log.retention.check.interval.ms", "1000"),
];
const NO_CACHE: Flags = &[("mainstem.tail.cache.bytes", "0")];

/// Produces a record without a timestamp; returns the leader.
async fn produce(cluster: &Cluster) -> i32 {
    let mut builder = BatchBuilder::default();
    builder.push_record(0, TimestampMs::NONE, None, Some(&[b'v'; 10_000]), []);
    let batch = builder.finish().expect("a batch").freeze();
    let produced = cluster.ask("produced", |broker| {
        let batch = batch.clone();
        async move {
            let ticket = enqueue(&broker, INDEX, batch);
            ticket.await.ok()?.await.ok()
        }
    });
    produced.await.0
}

async fn led(cluster: &Cluster) -> FetchPartition {
    let led = cluster.ask("led", |broker| async move { fetch_partition(&broker).ok() });
    led.await.1
}

/// Overwrites a byte of the first record in the node's only segment file of the topic.
fn corrupt(node: &Node) {
    let topic = node.broker.image().topic("t").expect("known").id;
    let dir = Path::new("/data/log/partitions").join(format!("{topic}/0"));
    let fs = &node.process.env.fs;
    let mut files = fs.read_dir(&dir).expect("a replica").into_iter();
    let segment = files
        .find(|file| file.name.ends_with(".log"))
        .expect("a segment");
    let file = fs
        .open(&dir.join(segment.name), OpenMode::ReadWrite)
        .expect("opened");
    file.write_all_vectored_at(&[std::io::IoSlice::new(b"x")], 1000)
        .expect("written");
}

#[test]
fn records_without_timestamp_are_kept_for_the_retention_by_a_leader_that_lacks_them() {
    run(31, |world| async move {
        let cluster = Cluster::start_with(world, SLOW_COPIES).await;
        create_single(&cluster).await;
        let wait = |seconds| cluster.env.sleep(Duration::from_secs(seconds));
        produce(&cluster).await;
        wait(50).await;
        let leader = produce(&cluster).await;
        wait(20).await;
        assert_eq!(
            led(&cluster).await.log_start(),
            Offset(0),
            "aged from the creation"
        );
        move_away(&cluster, leader).await;
        wait(30).await;
        assert_eq!(led(&cluster).await.log_start(), Offset(0), "deleted early");
        wait(40).await;
        assert_eq!(led(&cluster).await.log_start(), Offset(2));
    });
}

#[test]
fn more_remote_reads_than_a_node_serves_at_once_wait_their_turn() {
    run(32, |world| async move {
        let cluster = Cluster::start_with(world, SLOW_COPIES).await;
        create_single(&cluster).await;
        move_away(&cluster, produce(&cluster).await).await;
        let part = led(&cluster).await;
        let reads = (0..4 * mainstem_peers::CALLS_PER_CONNECTION_MAX).map(|_| {
            let part = part.clone();
            let read = async move { part.read_remote(Offset(0), 1).await };
            cluster.env.start("read", read)
        });
        for read in reads.collect::<Vec<_>>() {
            let read = read.await.expect("it runs");
            assert_eq!(read.map(|chunk| chunk.next), Ok(Offset(1)));
        }
    });
}

/// MQTT readers skip what is reported as corrupt, and retry anything else.
#[test]
fn open_segment_is_corrupt_only_if_every_replica_says_so() {
    run(33, |world| async move {
        let mut cluster = Cluster::start_with(world, NO_CACHE).await;
        create_topic(&cluster.nodes[&1].broker, "2").await;
        let leader = produce(&cluster).await;
        cluster.env.sleep(Duration::from_secs(1)).await;
        let part = led(&cluster).await;
        let read = async || {
            let read = part.read_remote(Offset(0), 1).await;
            read.map(|chunk| chunk.next).map_err(|error| error.code)
        };
        let followers: Vec<i32> = (1..=3).filter(|id| *id != leader).collect();
        for id in [leader, followers[0]] {
            corrupt(&cluster.nodes[&id]);
            assert_eq!(read().await, Ok(Offset(1)));
        }
        corrupt(&cluster.nodes[&followers[1]]);
        assert_eq!(read().await, Err(ErrorCode::KafkaStorageError));
        cluster
            .nodes
            .remove(&followers[1])
            .expect("known")
            .process
            .end();
        assert_eq!(read().await, Err(ErrorCode::NotLeaderOrFollower));
    });
}
