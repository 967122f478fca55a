//! Streams between nodes that have little memory or a full line.

use std::time::Duration;

use mainstem_env::{MemoryKind, MemoryShare};
use mainstem_log::{Ack, Flush};
use mainstem_simulation::{HostId, World, run};

use super::node::{Node, Start, equal, member, produce, segment, until};

const BATCH_BYTES: usize = 30 << 10;

async fn small_node(world: &World, id: i32) -> Node {
    let start = Start {
        memory_bytes: 1 << 20,
        ..Start::default()
    };
    Node::start(world, id, 1, start).await
}

fn share(node: &Node) -> MemoryShare {
    node.process.env.memory().share(MemoryKind::Replication)
}

#[test]
fn nodes_that_lead_for_each_other_pass_any_batch_while_their_shares_are_taken() {
    run(40, |world| async move {
        let nodes = [small_node(&world, 1).await, small_node(&world, 2).await];
        for (index, ids) in [(0, [1, 2]), (1, [2, 1])] {
            let chain = [segment(index, 0, 0, &ids.map(|id| member(id, 1)))];
            for node in &nodes {
                node.open(index, &chain, Flush::Os).await;
            }
        }
        let taken = nodes.each_ref().map(|node| {
            let share = share(node);
            share.try_take(share.bytes_max()).expect("it is free")
        });
        let logs = [nodes[0].part(0), nodes[1].part(1)];
        let mut tickets = Vec::new();
        for bytes in [BATCH_BYTES; 20].into_iter().chain([2 << 20, 10]) {
            for log in &logs {
                tickets.push(produce(log, bytes, Ack::Durable).await);
            }
        }
        equal(&world, &logs[0], &nodes[1].part(0)).await;
        equal(&world, &logs[1], &nodes[0].part(1)).await;
        for ticket in tickets {
            ticket.await.unwrap();
        }
        drop(taken);
        until(&world, || nodes.iter().all(|node| share(node).used() == 0)).await;
    });
}

#[test]
fn a_slow_follower_holds_one_small_frame_and_delays_no_other() {
    run(41, |world| async move {
        let leader = small_node(&world, 1).await;
        let fast = small_node(&world, 2).await;
        let slow = Node::start(&world, 3, 1, Start::default()).await;
        let chain = [segment(0, 0, 0, &[1, 2, 3].map(|id| member(id, 1)))];
        for node in [&leader, &fast, &slow] {
            node.open(0, &chain, Flush::Os).await;
        }
        let log = leader.part(0);
        produce(&log, 10, Ack::Durable).await.await.unwrap();
        world
            .net()
            .set_bandwidth(HostId(1), HostId(3), Some(10_000));
        for _ in 0..50 {
            produce(&log, BATCH_BYTES, Ack::Written)
                .await
                .await
                .unwrap();
        }
        until(&world, || fast.part(0).ends().log_end == log.ends().log_end).await;
        leader.process.env.sleep(Duration::from_secs(1)).await;
        let used = share(&leader).used();
        assert!((BATCH_BYTES..=128 << 10).contains(&used), "{used}");

        // The frames of a broken connection are released.
        world.net().cut(HostId(1), HostId(3));
        until(&world, || share(&leader).used() == 0).await;
        world.net().set_bandwidth(HostId(1), HostId(3), None);
        world.net().heal(HostId(1), HostId(3));
        equal(&world, &log, &slow.part(0)).await;
    });
}

#[test]
fn a_follower_with_a_stalled_disk_takes_only_what_its_share_allows() {
    run(42, |world| async move {
        let leader = small_node(&world, 1).await;
        let start = Start {
            memory_bytes: 1 << 20,
            hold_syncs: true,
            ..Start::default()
        };
        let follower = Node::start(&world, 2, 1, start).await;
        let mut open = segment(0, 0, 0, &[member(1, 1), member(2, 1)]);
        open.flush_always = true;
        let chain = [open];
        let log = leader.open(0, &chain, Flush::Always).await;
        let copy = follower.open(0, &chain, Flush::Always).await;
        for _ in 0..50 {
            produce(&log, BATCH_BYTES, Ack::Written)
                .await
                .await
                .unwrap();
        }
        leader.process.env.sleep(Duration::from_secs(1)).await;
        let used = share(&follower).used();
        assert!((BATCH_BYTES..=128 << 10).contains(&used), "{used}");
        follower.held.let_go();
        equal(&world, &log, &copy).await;
        until(&world, || share(&follower).used() == 0).await;
    });
}

#[test]
fn a_backlog_on_a_full_line_delays_another_partition_by_about_two_frames() {
    run(43, |world| async move {
        let (leader, _follower) = super::pair(&world, 2, Flush::Os).await;
        let net = world.net();
        net.set_bandwidth(HostId(1), HostId(2), Some(1 << 20));
        for _ in 0..30 {
            let appended = produce(&leader.part(0), 500_000, Ack::Written).await;
            appended.await.unwrap();
        }
        let env = &leader.process.env;
        env.sleep(Duration::from_secs(9)).await;
        let began = env.now();
        let appended = produce(&leader.part(1), 10, Ack::Durable).await;
        appended.await.unwrap();
        let took = env.now() - began;
        assert!(took < Duration::from_millis(3500), "{took:?}");
    });
}
