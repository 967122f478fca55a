//! A replica whose partition has failed gives way to the others, and returns without a restart
//! (R50). It gives up its file only if another replica has every acknowledged record, or after an
//! unclean recovery (R47).

use std::{path::PathBuf, time::Duration};

use mainstem_env::Fs;
use mainstem_metadata::{FeatureLevel, SegmentFlush, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, Offset, UNCLEAN_GAP};
use mainstem_simulation::{Faults, SimFs, World, run};

use super::node::{Cluster, Left, content, partition};

const RECORDS: i64 = 20;
/// The checkpoint has recorded a sync by then.
const CHECKPOINT: Duration = Duration::from_secs(3);
/// A replica has had many chances to act by then, and the seal's wait for a verified replica (R47)
/// is not over.
const LONG: Duration = Duration::from_secs(15);
/// Balancing has given a partition to its preferred leader by then, if that is in sync.
const BALANCED: Duration = Duration::from_secs(40);

/// A partition with records, of which every replica has synced all.
struct Scene {
    cluster: Cluster,
    /// The leader, and then the followers.
    replicas: Vec<i32>,
    /// The batches that were acknowledged.
    written: Vec<u8>,
}

fn segment_file(disk: &SimFs) -> PathBuf {
    let mut files = disk.files(".log").into_iter();
    let file = files.find(|path| path.starts_with("/data/log/partitions"));
    file.expect("a segment")
}

/// Corrupts the segment file on `disk`, at a place that depends on `node`. Node 1 loses the rest.
fn damage(disk: &SimFs, node: i32) {
    disk.edit(&segment_file(disk), |bytes| {
        let at = bytes.len() * usize::try_from(node).expect("positive") / 4 + 30;
        match node {
            1 => bytes.truncate(at),
            _ => bytes[at..at + 30].fill(0xAA),
        }
    });
}

impl Scene {
    async fn new(world: World, replicas: usize, min_insync: usize) -> Self {
        let cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        let is_latest = || {
            let mut nodes = cluster.nodes.values();
            nodes.all(|node| node.metadata.image().feature_level >= FeatureLevel::LATEST)
        };
        cluster.until("the latest feature level", is_latest).await;
        cluster.create_topic_on(replicas, 1, min_insync).await;
        let mut scene = Self {
            cluster,
            replicas: Vec::new(),
            written: Vec::new(),
        };
        scene.write().await;
        let open = scene.open();
        scene.replicas = open.replicas.iter().map(|broker| broker.0).collect();
        scene.replicas.sort_by_key(|node| *node != open.leader.0);
        scene
    }

    async fn write(&mut self) {
        let cluster = &self.cluster;
        for number in 0..RECORDS {
            cluster.put(partition(0), &number.to_string()).await;
        }
        for node in cluster.nodes.values() {
            if let Some(log) = node.replication.held(partition(0)) {
                log.sync().await.expect("synced");
            }
        }
        cluster.env.sleep(CHECKPOINT).await;
        let leader = cluster.leader(partition(0)).expect("led");
        self.written = content(&leader.replication.led(partition(0)).expect("led")).await;
    }

    /// The open segment in the newest image.
    fn open(&self) -> SegmentRecord {
        let nodes = self.cluster.nodes.values();
        let images = nodes.map(|node| node.metadata.image());
        let image = images.max_by_key(|image| image.version).expect("a node");
        let record = image.partition(partition(0)).expect("the partition");
        record.active().expect("an open segment").clone()
    }

    fn disk(&self, node: i32) -> &SimFs {
        &self.cluster.nodes[&node].disk
    }

    fn has_failed(&self, node: i32) -> bool {
        let replication = &self.cluster.nodes[&node].replication;
        replication.failure(partition(0)).is_some()
    }

    /// Fails the writes and truncations of `node` until its replica has failed.
    async fn fail_next_write(&self, node: i32) {
        self.disk(node).set_faults(Faults {
            write: Some((1, std::io::ErrorKind::Other)),
            set_len: true,
            ..Faults::default()
        });
        self.cluster
            .until("it has failed", || self.has_failed(node))
            .await;
        self.disk(node).set_faults(Faults::default());
    }

    /// Kills `nodes`, lets `change` alter each of their disks, and starts them together.
    async fn restart(&mut self, nodes: &[i32], change: impl Fn(&SimFs, i32)) {
        let killed = nodes.iter().map(|node| (*node, self.cluster.kill(*node)));
        let killed: Vec<_> = killed.collect();
        for (node, (.., disk)) in &killed {
            change(disk, *node);
        }
        self.cluster.restart_together(killed).await;
    }

    /// Restarts `nodes`, of which `damaged` return with a damaged segment.
    async fn restart_damaged(&mut self, nodes: &[i32], damaged: &[i32]) {
        self.restart(nodes, |disk, node| {
            if damaged.contains(&node) {
                damage(disk, node);
            }
        })
        .await;
        let have_failed = || damaged.iter().all(|node| self.has_failed(*node));
        self.cluster.until("the damage is found", have_failed).await;
    }

    /// Waits until every replica is in sync and has every record. No failed replica becomes the
    /// leader meanwhile, and the partition continues without a gap.
    async fn until_repaired(&self) {
        let first = self.open();
        let is_whole = |broker: &BrokerId| {
            let log = self.cluster.nodes[&broker.0].replication.held(partition(0));
            let segments = log.map(|log| log.segments()).unwrap_or_default();

            // A log that has not learnt of the seal yet does not know what it lacks.
            let is_current = segments.last().map(|last| last.id) == Some(self.open().id);
            !self.has_failed(broker.0) && is_current && segments.iter().all(|segment| segment.held)
        };
        let is_repaired = || {
            let open = self.open();
            assert!(
                open.id == first.id || !self.has_failed(open.leader.0),
                "a failed replica leads {open:?}"
            );
            open.state == SegmentState::Active
                && open.isr.len() == self.replicas.len()
                && open.replicas.iter().all(is_whole)
        };
        self.cluster.until("it is repaired", is_repaired).await;
        let appended = self.cluster.put(partition(0), "after").await;
        assert!(appended.base_offset < Offset(3 * RECORDS), "{appended:?}");
        for broker in self.open().replicas {
            let log = self.cluster.nodes[&broker.0].replication.held(partition(0));
            let held = content(&log.expect("held")).await;
            assert!(held.starts_with(&self.written), "node {broker} differs");
        }
    }

    /// Writes more records, and kills all replicas. The leader's file is corrupted, and the followers'
    /// disks go back to before those records. Returns the nodes, and the records that only the
    /// leader's file has.
    async fn kill_with_short_followers(&mut self) -> (Vec<(i32, Left)>, Vec<u8>) {
        let followers = self.replicas[1..].iter();
        let snapshots: Vec<_> = followers
            .map(|node| (*node, self.disk(*node).copy()))
            .collect();
        let common = self.written.clone();
        self.write().await;
        let excess = self.written.split_off(common.len());

        let leader = self.replicas[0];
        let (starts, kept, disk) = self.cluster.kill(leader);
        disk.edit(&segment_file(&disk), |bytes| bytes[100..130].fill(0xAA));
        let mut nodes = vec![(leader, (starts, kept, disk))];
        for (node, snapshot) in snapshots {
            let (starts, kept, _) = self.cluster.kill(node);
            nodes.push((node, (starts, kept, snapshot)));
        }

        (nodes, excess)
    }

    /// Waits, for much less than the timeout of R47, until the partition continues behind a gap.
    /// Every record must then be in the log, or else be one of `excess` in the old leader's trash.
    async fn until_recovered(&self, excess: &[u8]) {
        let appended = self.cluster.put(partition(0), "after").await;
        assert!(appended.base_offset >= Offset(UNCLEAN_GAP), "{appended:?}");

        let damaged = self.replicas[0];
        let is_repaired = || {
            let log = self.cluster.nodes[&damaged].replication.held(partition(0));
            !self.has_failed(damaged)
                && log.is_some_and(|log| log.segments().first().is_some_and(|first| first.held))
        };
        self.cluster.until("it is repaired", is_repaired).await;

        let disk = self.disk(damaged);
        let mut files = disk.files(".log");
        files.retain(|path| path.starts_with("/data/log/trash"));
        assert!(files.iter().any(|path| disk.content(path) == excess));

        let is_sound = || {
            let mut files = disk.files(".log");
            files.retain(|path| path.starts_with("/data/log/partitions"));
            files.iter().any(|path| disk.content(path) == self.written)
        };
        self.cluster.until("its file is rebuilt", is_sound).await;
    }

    /// Checks for a long time that nobody leads, and that `damaged` keep their files as they are.
    async fn assert_untouched(&self, damaged: &[i32]) {
        let files = || -> Vec<_> {
            let disks = damaged.iter().map(|node| self.disk(*node));
            disks
                .map(|disk| disk.content(&segment_file(disk)))
                .collect()
        };
        let before = files();
        self.cluster.env.sleep(LONG).await;
        assert_eq!(files(), before);
        assert_eq!(self.open().state, SegmentState::Sealing);
        assert!(damaged.iter().all(|node| self.has_failed(*node)));
    }
}

#[test]
fn replica_that_restarts_with_a_damaged_segment_is_repaired() {
    for (seed, place) in (1..).zip([1, 2]) {
        run(seed, move |world| async move {
            let mut scene = Scene::new(world, 3, 2).await;
            // A follower's restart leaves the segment active.
            let follower = scene.replicas[place];
            scene.restart_damaged(&[follower], &[follower]).await;
            scene.until_repaired().await;
        });
    }
}

/// No replica is verified, so the seal waits for the damaged ones (R47) or needs their copies (R26).
#[test]
fn damaged_replicas_are_repaired_after_all_nodes_were_killed() {
    let cases: [(usize, usize, &[usize]); 6] = [
        (3, 2, &[0]),
        (3, 2, &[1]),
        (3, 2, &[0, 1]),
        (3, 1, &[1, 2]),
        (3, 3, &[2]),
        (2, 2, &[0]),
    ];
    for (seed, (replicas, min_insync, places)) in (10..).zip(cases) {
        run(seed, move |world| async move {
            let mut scene = Scene::new(world, replicas, min_insync).await;
            let damaged: Vec<i32> = places.iter().map(|at| scene.replicas[*at]).collect();
            scene.restart_damaged(&[1, 2, 3], &damaged).await;
            scene.until_repaired().await;
        });
    }
}

#[test]
fn replica_that_fails_while_it_runs_is_repaired() {
    let cases = [(3, 0), (3, 1), (2, 0), (2, 1)];
    for (seed, (replicas, place)) in (20..).zip(cases) {
        run(seed, move |world| async move {
            let scene = Scene::new(world, replicas, 2).await;
            let node = scene.replicas[place];
            let fail = async {
                scene.fail_next_write(node).await;
                scene.until_repaired().await;
            };
            tokio::join!(fail, scene.cluster.put(partition(0), "fails"));
        });
    }
}

#[test]
fn only_replica_that_fails_while_it_runs_resumes() {
    run(25, move |world| async move {
        let scene = Scene::new(world, 1, 1).await;
        let node = scene.replicas[0];
        tokio::join!(
            scene.fail_next_write(node),
            scene.cluster.put(partition(0), "fails")
        );
        scene.until_repaired().await;
    });
}

#[test]
fn replica_that_fails_while_it_copies_a_tail_resumes() {
    run(26, move |world| async move {
        let mut scene = Scene::new(world, 3, 3).await;
        let (leader, follower) = (scene.replicas[0], scene.replicas[1]);
        // The follower returns without its file, and the seal needs three copies.
        scene
            .restart(&[leader, follower], |disk, node| {
                if node == follower {
                    disk.remove_file(&segment_file(disk)).expect("removed");
                }
            })
            .await;
        scene.fail_next_write(follower).await;
        assert_eq!(scene.open().state, SegmentState::Sealing);
        scene.until_repaired().await;
    });
}

#[test]
fn replica_that_cannot_open_its_partition_stays_out_until_it_can() {
    for (seed, place) in (30..).zip(0..2) {
        run(seed, move |world| async move {
            let mut scene = Scene::new(world, 3, 2).await;
            let node = scene.replicas[place];
            let mut directory = segment_file(scene.disk(node));
            directory.pop();
            let block = |disk: &SimFs, _| {
                disk.remove_dir_all(&directory).expect("removed");
                disk.write_atomic(&directory, b"").expect("written");
            };
            scene.restart(&[node], block).await;
            scene.cluster.env.sleep(BALANCED).await;
            let open = scene.open();
            assert!(scene.has_failed(node));
            assert!(open.isr.iter().all(|member| member.broker.0 != node));
            scene.cluster.put(partition(0), "meanwhile").await;
            scene.disk(node).remove_file(&directory).expect("removed");
            scene.until_repaired().await;
        });
    }
}

#[test]
fn replicas_that_are_all_damaged_keep_their_files() {
    for min_insync in [1, 2] {
        run(40, move |world| async move {
            let mut scene = Scene::new(world, 3, min_insync).await;
            scene.restart_damaged(&[1, 2, 3], &[1, 2, 3]).await;
            scene.assert_untouched(&[1, 2, 3]).await;
            assert!(scene.open().lost.is_empty());
        });
    }
}

#[test]
fn damaged_replicas_keep_their_files_if_the_last_one_is_corrupt_without_knowing() {
    run(41, move |world| async move {
        let mut scene = Scene::new(world, 3, 2).await;
        scene.restart_damaged(&[1, 2, 3], &[1, 2]).await;
        damage(scene.disk(3), 3);
        scene.assert_untouched(&[1, 2]).await;
    });
}

#[test]
fn only_replica_in_sync_keeps_its_damaged_file() {
    run(42, move |world| async move {
        let mut scene = Scene::new(world, 2, 1).await;
        let (leader, follower) = (scene.replicas[0], scene.replicas[1]);
        // The follower's log takes no more records, and its node stays alive.
        let log = scene.cluster.nodes[&follower]
            .replication
            .held(partition(0));
        let role = log
            .expect("held")
            .set_role(mainstem_log::Role::Fenced)
            .await;
        role.expect("fenced");
        scene.write().await;
        assert_eq!(scene.open().isr.len(), 1);
        scene.restart_damaged(&[leader], &[leader]).await;
        scene.assert_untouched(&[leader]).await;
    });
}

/// The followers cannot know that they are short, so none is a witness. With two replicas, the third
/// node supplies the second copy.
#[test]
fn damaged_log_that_is_the_longest_ends_in_an_unclean_recovery_at_once() {
    for (seed, (replicas, min_insync)) in (43..).zip([(3, 2), (2, 2), (2, 1)]) {
        run(seed, move |world| async move {
            let mut scene = Scene::new(world, replicas, min_insync).await;
            let (nodes, excess) = scene.kill_with_short_followers().await;
            scene.cluster.restart_together(nodes).await;
            scene.until_recovered(&excess).await;
        });
    }
}

#[test]
fn damaged_log_that_is_the_longest_waits_for_an_offline_replica() {
    run(46, move |world| async move {
        let mut scene = Scene::new(world, 3, 1).await;
        let (mut nodes, excess) = scene.kill_with_short_followers().await;
        let (offline, left) = nodes.pop().expect("a follower");
        scene.cluster.restart_together(nodes).await;
        scene.assert_untouched(&[scene.replicas[0]]).await;

        scene.cluster.restart(offline, left).await;
        scene.until_recovered(&excess).await;
    });
}

/// The only replica with all records answers last.
#[test]
fn damaged_log_loses_nothing_if_an_offline_replica_has_its_records() {
    run(47, move |world| async move {
        let mut scene = Scene::new(world, 3, 2).await;
        let [leader, short, whole] = scene.replicas[..] else {
            panic!("three replicas");
        };
        let snapshot = scene.disk(short).copy();
        scene.write().await;

        let damaged = scene.cluster.kill(leader);
        let (starts, kept, _) = scene.cluster.kill(short);
        let left = scene.cluster.kill(whole);
        damage(&damaged.2, leader);
        let nodes = vec![(leader, damaged), (short, (starts, kept, snapshot))];
        scene.cluster.restart_together(nodes).await;
        scene.assert_untouched(&[leader]).await;

        scene.cluster.restart(whole, left).await;
        scene.until_repaired().await;
    });
}
