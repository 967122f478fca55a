//! Several nodes that replicate: metadata, connections, log and replication, nothing of it made up.

mod compaction;
mod failed_replica;
mod late_copy;
mod many_partitions;
mod node;

use std::{collections::BTreeMap, time::Duration};

use mainstem_env::Fs;
use mainstem_metadata::{FeatureLevel, SegmentFlush};
use mainstem_record::{BrokerId, Offset};
use mainstem_replication::Lag;
use mainstem_simulation::run;

use self::node::{Cluster, committed, content, host, partition};

const PARTITIONS: i32 = 6;

/// Waits until all nodes have the same of all partitions, and all that was acknowledged.
async fn until_equal(cluster: &Cluster, acked: &BTreeMap<i32, Offset>) {
    for (index, last) in acked {
        let id = partition(*index);
        let everywhere = || {
            let mut nodes = cluster.nodes.values();
            nodes.all(|node| {
                let held = node.replication.held(id);
                // What was sealed meanwhile is copied by and by.
                let is_whole = held.is_some_and(|it| it.segments().iter().all(|it| it.held));
                is_whole && committed(node, id).is_some_and(|end| end > *last)
            })
        };
        cluster
            .until("all hold what was acknowledged", everywhere)
            .await;
    }
}

/// Appends one record to each partition, after all that were acknowledged before.
async fn put_in_each(cluster: &Cluster, value: &str, acked: &mut BTreeMap<i32, Offset>) {
    for index in 0..PARTITIONS {
        let appended = cluster.put(partition(index), value).await;
        let before = acked.insert(index, appended.last_offset);
        assert!(
            before.is_none_or(|before| appended.base_offset > before),
            "an acknowledged record is lost"
        );
    }
}

async fn assert_same(cluster: &Cluster) {
    for id in (0..PARTITIONS).map(partition) {
        let mut all = Vec::new();
        for node in cluster.nodes.values() {
            let held = node.replication.held(id).expect("held");
            all.push(content(&held).await);
        }
        assert!(all.windows(2).all(|two| two[0] == two[1]), "{id} differs");
    }
}

fn replicate(flush: SegmentFlush, seed: u64) {
    run(seed, move |world| async move {
        let cluster = Cluster::start(world, 3, flush).await;
        cluster
            .create_topic(usize::try_from(PARTITIONS).expect("few"), 2)
            .await;
        let mut acked = BTreeMap::new();
        for round in 0..20 {
            put_in_each(&cluster, &round.to_string(), &mut acked).await;
        }
        until_equal(&cluster, &acked).await;
        assert_same(&cluster).await;
    });
}

#[test]
fn what_is_acknowledged_is_on_all_nodes() {
    replicate(SegmentFlush::Os, 1);
    replicate(SegmentFlush::Always, 2);
}

#[test]
fn follower_that_is_cut_off_lags_until_it_is_back() {
    run(7, move |world| async move {
        let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic(1, 2).await;
        cluster.put(partition(0), "before").await;
        let leader = cluster.leader(partition(0)).expect("led");
        let follower = cluster.nodes.keys().find(|id| **id != leader.id);
        let follower = *follower.expect("there are three");
        let lag = || {
            let lags = leader.replication.lags();
            lags.get(&BrokerId(follower)).copied().unwrap_or_default()
        };
        let is_level = || lag() == Lag::default();
        cluster.until("nobody lags", is_level).await;

        cluster.world.net().isolate(host(follower));
        cluster.put(partition(0), "meanwhile").await;
        let lags = || lag().bytes > 0 && lag().time >= Duration::from_secs(1);
        cluster.until("it lags", lags).await;
        cluster.world.net().rejoin(host(follower));
        cluster.until("nobody lags again", is_level).await;
    });
}

/// The first segment has one replica, which acknowledges by itself, and is rolled while records come.
#[test]
fn nobody_acknowledges_alone_once_others_are_in_sync() {
    run(9, move |world| async move {
        let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic_on(1, 1, 1).await;
        let id = partition(0);
        cluster.put(id, "alone").await;
        cluster.spread_topic(1).await;
        let mut together = 0;
        while together < 100 {
            let appended = cluster.put(id, "record").await;
            let image = cluster.leader(id).expect("led").metadata.image();
            let open = image.partition(id).and_then(|record| record.active());
            let open = open.expect("it is written");
            if appended.base_offset < open.base || open.isr.len() < 2 {
                cluster.env.sleep(Duration::from_millis(1)).await;
                continue;
            }
            together += 1;
            for member in &open.isr {
                let held = cluster.nodes[&member.broker.0].replication.held(id);
                let end = held.map(|held| held.ends().log_end);
                assert!(
                    end > Some(appended.last_offset),
                    "{member:?} ends at {end:?}, {appended:?} is acknowledged"
                );
            }
        }
    });
}

/// Its disk stalls and its heartbeats go on, and there is nobody to take its place.
#[test]
fn replica_that_takes_nothing_holds_appends_up_once() {
    run(8, move |world| async move {
        let cluster = Cluster::start(world, 3, SegmentFlush::Always).await;
        cluster.create_topic(1, 2).await;
        let id = partition(0);
        cluster.put(id, "before").await;
        let leader = cluster.leader(id).expect("led").id;
        let stalled = cluster.nodes.values().find(|node| node.id != leader);
        let stalled = stalled.expect("there are three");
        stalled.stall.set(true);
        let (began, mut waits) = (cluster.env.now(), 0);
        while cluster.env.now() - began < Duration::from_secs(45) {
            let before = cluster.env.now();
            cluster.put(id, "meanwhile").await;
            waits += u32::from(cluster.env.now() - before > Duration::from_secs(1));
            cluster.env.sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(waits, 1);

        stalled.stall.set(false);
        let is_back = || {
            let image = stalled.metadata.image();
            let open = image.partition(id).and_then(|record| record.active());
            open.is_some_and(|open| open.isr.len() == 3)
        };
        cluster.until("it is in sync again", is_back).await;
    });
}

/// A starting node sends heartbeats, but no probes until its partitions are open.
#[test]
fn node_that_is_slow_to_open_its_partitions_is_not_sidelined() {
    const OPENING_TIME: Duration = Duration::from_secs(20);
    run(10, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic(1, 2).await;
        cluster.put(partition(0), "before").await;
        let metadata = cluster.nodes[&1].metadata.clone();
        let env = cluster.env.clone();

        let left = cluster.kill(3);
        cluster.opening_time = Some(OPENING_TIME);
        let watch = async {
            let end = env.now() + 2 * OPENING_TIME;
            while env.now() < end {
                assert_eq!(metadata.image().sidelined(BrokerId(3)), None);
                env.sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::join!(cluster.restart(3, left), watch);
    });
}

#[test]
fn others_lead_when_a_node_dies_and_it_follows_when_it_is_back() {
    run(3, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster
            .create_topic(usize::try_from(PARTITIONS).expect("few"), 2)
            .await;
        let mut acked = BTreeMap::new();
        put_in_each(&cluster, "before", &mut acked).await;
        let leader = cluster.leader(partition(0)).expect("led").id;
        let kept = cluster.kill(leader);
        put_in_each(&cluster, "meanwhile", &mut acked).await;
        cluster.restart(leader, kept).await;
        put_in_each(&cluster, "after", &mut acked).await;
        until_equal(&cluster, &acked).await;
        let in_sync = || {
            (0..PARTITIONS).map(partition).all(|id| {
                let image = cluster.nodes[&leader].metadata.image();
                let open = image.partition(id).and_then(|record| record.active());
                open.is_some_and(|open| open.isr.len() == 3)
            })
        };
        cluster.until("all are in sync", in_sync).await;
    });
}

#[test]
fn a_node_that_is_back_helps_to_seal_what_it_is_no_replica_of() {
    run(5, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster
            .create_topic(usize::try_from(PARTITIONS).expect("few"), 2)
            .await;
        let mut acked = BTreeMap::new();
        put_in_each(&cluster, "before", &mut acked).await;
        let first = cluster.leader(partition(0)).expect("led").id;
        let kept = cluster.kill(first);
        // The next segments are placed on the two that are left.
        put_in_each(&cluster, "meanwhile", &mut acked).await;
        cluster.restart(first, kept).await;
        // It holds all that is sealed, and nothing of what is open.
        let is_back = || {
            let mut all = (0..PARTITIONS).map(partition);
            all.all(|id| cluster.nodes[&first].replication.held(id).is_some())
        };
        cluster.until("it has what is sealed", is_back).await;
        let second = cluster.leader(partition(0)).expect("led").id;
        let kept = cluster.kill(second);
        // Of two replicas one is left: nothing goes on unless the other node is recruited (R23).
        put_in_each(&cluster, "after", &mut acked).await;
        cluster.restart(second, kept).await;
        until_equal(&cluster, &acked).await;
        assert_same(&cluster).await;
    });
}

#[test]
fn a_replica_that_is_gone_for_good_is_replaced_though_nothing_is_written() {
    run(6, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic(1, 2).await;
        let id = partition(0);
        let mut acked = BTreeMap::new();
        acked.insert(0, cluster.put(id, "before").await.last_offset);
        let first = cluster.leader(id).expect("led").id;
        let kept = cluster.kill(first);
        // The next segment is placed on the two that are left.
        acked.insert(0, cluster.put(id, "meanwhile").await.last_offset);
        cluster.restart(first, kept).await;
        let replicas = |cluster: &Cluster, node: i32| {
            let image = cluster.nodes[&node].metadata.image();
            let open = image.partition(id).and_then(|record| record.active());
            open.map(|open| open.replicas.clone()).unwrap_or_default()
        };
        let leader = cluster.leader(id).expect("led").id;
        assert_eq!(replicas(&cluster, leader).len(), 2);
        let mut others = cluster.nodes.keys().copied();
        let gone = others.find(|node| ![first, leader].contains(node));
        let gone = gone.expect("the other replica");
        cluster.kill(gone);
        let is_replaced = || {
            let replicas = replicas(&cluster, first);
            replicas.len() == 2 && !replicas.contains(&BrokerId(gone))
        };
        cluster.until("another one is a replica", is_replaced).await;
        acked.insert(0, cluster.put(id, "after").await.last_offset);
        until_equal(&cluster, &acked).await;
    });
}

/// The page cache has survived, so the segment's file has all that the journal had.
#[test]
fn follower_without_its_journal_stays_eligible_after_a_kill() {
    run(4, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Always).await;
        let is_latest = || {
            let mut nodes = cluster.nodes.values();
            nodes.all(|node| node.metadata.image().feature_level >= FeatureLevel::LATEST)
        };
        cluster.until("the latest feature level", is_latest).await;
        cluster.create_topic_on(2, 1, 2).await;
        let id = partition(0);
        // The journal is created in the background, once appends ask for it.
        for _ in 0..20 {
            cluster.put(id, "record").await;
            cluster.env.sleep(Duration::from_millis(100)).await;
        }
        let open = |cluster: &Cluster, node: i32| {
            let image = cluster.nodes[&node].metadata.image();
            let open = image.partition(id).and_then(|record| record.active());
            let open = open.expect("an open segment");
            let eligible = open.isr.iter().chain(&open.elr);
            (open.id, eligible.map(|it| it.broker.0).collect::<Vec<_>>())
        };
        let leader = cluster.leader(id).expect("led").id;
        let (segment, eligible) = open(&cluster, leader);
        let follower = eligible.into_iter().find(|node| *node != leader);
        let follower = follower.expect("an in-sync follower");

        // Without its leader, the segment stays open.
        cluster.kill(leader);
        let (starts, kept, disk) = cluster.kill(follower);
        let journals = disk.files(".ring");
        assert!(!journals.is_empty());
        for path in journals {
            disk.remove_file(&path).expect("removed");
        }
        cluster.restart(follower, (starts, kept, disk)).await;
        let is_held = || cluster.nodes[&follower].replication.held(id).is_some();
        cluster.until("it has opened the log", is_held).await;
        let (present, eligible) = open(&cluster, follower);
        assert_eq!(present, segment);
        assert!(eligible.contains(&follower), "{eligible:?}");
    });
}
