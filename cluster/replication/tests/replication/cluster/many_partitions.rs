//! Idle partitions cost no timer, and must still follow what happens to the brokers.

use std::time::Duration;

use mainstem_metadata::{Image, SegmentFlush};
use mainstem_record::BrokerId;
use mainstem_simulation::run;

use super::node::{Cluster, partition};

#[test]
fn follower_of_an_idle_partition_rejoins_the_isr_once_it_is_unfenced() {
    run(1, move |world| async move {
        let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic(1, 2).await;
        cluster.put(partition(0), "last").await;
        let leader = cluster.leader(partition(0)).expect("led");
        let is_whole = || leader.replication.counts().under_replicated == 0;

        let mut nodes = cluster.nodes.values();
        let follower = nodes.find(|node| node.id != leader.id).expect("three");
        follower.process.pause();
        cluster.until("it has left the ISR", || !is_whole()).await;
        cluster.env.sleep(Duration::from_secs(1)).await;

        follower.process.resume();
        cluster.until("it has rejoined", is_whole).await;
    });
}

#[test]
fn a_leader_runs_only_some_of_the_ordered_rolls_at_once() {
    const LED: usize = 200;
    const AT_ONCE_MAX: usize = 128;

    run(1, move |world| async move {
        let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic_on(2, 3 * LED, 2).await;
        cluster.env.sleep(Duration::from_secs(3)).await;

        let metadata = &cluster.nodes[&1].metadata;
        let unrolled = |image: &Image| {
            let open = image
                .partitions()
                .filter_map(|(.., record)| record.active());
            open.filter(|open| open.leader == BrokerId(1) && open.replicas.len() == 2)
                .count()
        };
        let mut left = unrolled(&metadata.image());
        assert!(left > AT_ONCE_MAX, "{left} partitions are led");

        let mut changes = metadata.changes();
        cluster.spread_topic(2).await;
        while left > 0 {
            let changed = cluster
                .env
                .timeout(Duration::from_secs(60), changes.changed());
            changed.await.expect("in time").expect("it runs");

            let before = std::mem::replace(&mut left, unrolled(&metadata.image()));
            assert!(before - left <= AT_ONCE_MAX, "from {before} to {left}");
        }
    });
}
