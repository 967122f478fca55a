//! Copies between three nodes of a simulated network, on simulated disks.

mod node;
mod plan;
mod thin_line;
mod tier;

use std::time::Duration;

use mainstem_log::{Ack, Chunk, ReplicaAppend, Role, Sought};
use mainstem_metadata::{Command, RemoveCopy};
use mainstem_record::{BrokerId, Offset, TimestampMs};
use mainstem_simulation::{Dice, HostId, World, run};

use self::node::{LONG, Meta, NODES, Node, first, partition};
use crate::wire::CopyOrder;

/// Seeds of the walk through crashes.
const SEEDS: u64 = 4;
/// Steps of a seed.
const STEPS: usize = 25;

async fn three(world: &World, meta: &Meta) -> Vec<Node> {
    meta.create();
    let mut nodes = Vec::new();
    for id in 1..=NODES {
        nodes.push(Node::start(world, meta, id, world.disk()).await);
    }
    nodes
}

/// Waits until something holds.
async fn until(node: &Node, mut holds: impl FnMut() -> bool) {
    let env = &node.process.env;
    let waiting = async {
        while !holds() {
            env.sleep(Duration::from_millis(50)).await;
        }
    };
    env.timeout(LONG, waiting).await.expect("it holds in time");
}

/// How many segments a node has copied.
fn copies_of(node: &Node) -> u64 {
    node.metric("mainstem_repair_segments_copied_total")
}

/// Whether all sealed segments are complete and durable on all nodes.
fn is_whole(meta: &Meta) -> bool {
    meta.sealed().iter().all(|segment| {
        let durable = segment.complete.iter().all(|copy| copy.durable);
        durable && meta.complete(segment.id).len() == NODES as usize
    })
}

/// I-SEAL-3: who is complete has exactly the segment.
async fn check(meta: &Meta, nodes: &[Node]) {
    for sealed in meta.sealed() {
        let digest = sealed.digest.map(u128::from_be_bytes);
        for member in meta.complete(sealed.id) {
            let node = nodes.iter().find(|node| node.me() == member);
            let node = node.expect("its present life");
            let part = node.part();
            let end = sealed.end.expect("sealed");
            let info = part.digest_at(sealed.id, end).await.unwrap();
            assert_eq!(info.map(|info| info.digest), digest, "{member}");
            let mut bytes = 0;
            for number in 0..sealed.bytes.div_ceil(1 << 20) as u32 {
                let chunk = part.read_chunk(sealed.id, number).await.unwrap();
                let source = nodes[0].part().read_chunk(sealed.id, number).await;
                assert!(source.unwrap() == chunk, "{member}, chunk {number}");
                bytes += chunk.len() as u64;
            }
            assert_eq!(bytes, sealed.bytes);
        }
    }
}

#[test]
fn a_rejected_fetch_does_not_release_the_fetch_in_flight() {
    run(1, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        let segment = mainstem_record::SegmentId(uuid::Uuid::max());
        let take = || super::tail::FetchGuard::take(&nodes[0].repair.inner, segment);
        let in_flight = take().expect("the first fetch");
        assert!(take().is_none());
        assert!(take().is_none());
        drop(in_flight);
        assert!(take().is_some());
    });
}

#[test]
fn replicas_that_lack_a_sealed_segment_copy_it_and_become_complete() {
    run(1, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        for bytes in [10, 2_500_000, 300] {
            nodes[0].produce(bytes).await;
            nodes[0].seal().await;
        }
        assert_eq!(meta.complete(meta.sealed()[0].id), [first(1)]);
        let before = nodes[1].repair.read_remote(partition(), Offset(1), 100);
        let before = before.await.unwrap();
        assert_eq!((before.next, before.batches.len()), (Offset(2), 1));
        for node in &nodes[1..] {
            node.follow().await;
        }
        until(&nodes[0], || is_whole(&meta)).await;
        check(&meta, &nodes).await;
        let total: u64 = meta.sealed().iter().map(|sealed| sealed.bytes).sum();
        for node in &nodes[1..] {
            assert_eq!(node.metric("mainstem_repair_copied_bytes_total"), total);
        }
    });
}

#[test]
fn a_repaired_copy_is_listed_again_after_a_late_removal() {
    run(1, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        nodes[0].produce(10).await;
        nodes[0].seal().await;
        for node in &nodes[1..] {
            node.follow().await;
        }
        until(&nodes[0], || is_whole(&meta)).await;
        // The worker sees that its copy is listed.
        nodes[0].process.env.sleep(Duration::from_secs(1)).await;
        let copies = vec![RemoveCopy {
            partition: partition(),
            segment: meta.sealed()[0].id,
            member: nodes[1].me(),
            corrupt: true,
        }];
        meta.apply(&Command::RemoveComplete { copies });
        assert!(!is_whole(&meta));
        until(&nodes[0], || is_whole(&meta)).await;
        check(&meta, &nodes).await;
        assert_eq!(copies_of(&nodes[1]), 1);
    });
}

#[test]
fn fenced_replica_copies_the_tail_of_another() {
    run(2, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        for bytes in [10, 1_500_000, 300, 1_200_000, 5] {
            nodes[0].produce(bytes).await;
        }
        let segment = meta.record().active().expect("open").id;
        let order = |from| CopyOrder {
            partition: partition(),
            segment,
            from,
            at: Offset(0),
        };
        // Not before both are fenced.
        let unfenced = nodes[1].repair.copy_tails(&[order(first(1))]).await;
        assert!(unfenced[0].outcome.is_err());
        nodes[1].part().set_role(Role::Fenced).await.unwrap();
        *nodes[1].host.certificate.lock() = Some(Offset(0));
        let refused = nodes[1].repair.copy_tails(&[order(first(1))]).await;
        assert_eq!(refused[0].outcome.map(|answer| answer.leo), Ok(Offset(0)));
        let ends = nodes[0].part().set_role(Role::Fenced).await.unwrap();
        *nodes[0].host.certificate.lock() = Some(ends.log_end);
        // Nor of another life.
        let later = mainstem_record::Member::new(BrokerId(1), mainstem_record::Incarnation(2));
        let refused = nodes[1].repair.copy_tails(&[order(later)]).await;
        assert_eq!(refused[0].outcome.map(|answer| answer.leo), Ok(Offset(0)));
        let copied = nodes[1].repair.copy_tails(&[order(first(1))]).await;
        let answer = copied[0].outcome.unwrap();
        assert_eq!((answer.certificate, answer.leo), (Offset(0), Offset(5)));
        let digest = |node: &Node| {
            let part = node.part();
            async move { part.digest_at(segment, Offset(5)).await.unwrap() }
        };
        assert_eq!(digest(&nodes[0]).await, digest(&nodes[1]).await);
    });
}

#[test]
fn copy_of_a_tail_on_a_thin_line_outlasts_its_order() {
    run(2, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        nodes[0].produce(900_000).await;
        for node in &nodes[..2] {
            let ends = node.part().set_role(Role::Fenced).await.unwrap();
            *node.host.certificate.lock() = Some(ends.log_end);
        }
        let (source, copier) = (HostId(1), HostId(2));
        world.net().set_bandwidth(source, copier, Some(128_000));
        let order = CopyOrder {
            partition: partition(),
            segment: meta.record().active().expect("open").id,
            from: first(1),
            at: Offset(0),
        };
        // The batch needs 7 s, so there is no time for a second copy.
        let mut ends = Vec::new();
        for pause_s in [0, 5, 0] {
            let answers = nodes[1].repair.copy_tails(&[order]).await;
            ends.push(answers[0].outcome.unwrap().leo.0);
            let pause = Duration::from_secs(pause_s);
            nodes[1].process.env.sleep(pause).await;
        }
        assert_eq!(ends, [0, 0, 1]);
    });
}

#[test]
fn fenced_replica_asks_others_for_the_producer_state_that_the_source_of_a_tail_lacks() {
    run(2, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        nodes[0].produce(10).await;
        nodes[0].seal().await;
        nodes[1].follow().await;
        nodes[1].part().set_role(Role::Fenced).await.unwrap();
        *nodes[1].host.certificate.lock() = Some(Offset(1));
        assert!(nodes[1].part().needs_producer_state());
        let order = CopyOrder {
            partition: partition(),
            segment: meta.record().active().expect("open").id,
            from: first(3),
            at: Offset(1),
        };
        let copied = nodes[1].repair.copy_tails(&[order]).await;
        assert!(copied[0].outcome.is_ok());
        assert!(!nodes[1].part().needs_producer_state());
    });
}

#[test]
fn corrupt_copy_is_rebuilt_at_the_cost_of_one_chunk() {
    run(3, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        for bytes in [900_000, 900_000, 900_000] {
            nodes[0].produce(bytes).await;
        }
        nodes[0].seal().await;
        for node in &nodes[1..] {
            node.follow().await;
        }
        until(&nodes[0], || is_whole(&meta)).await;
        let before = nodes[1].metric("mainstem_repair_copied_bytes_total");
        let sealed = meta.sealed()[0].clone();
        let name = format!("{:020}-{}.log", sealed.base.0, sealed.id.0);
        let paths = nodes[1].fs.files(&name);
        nodes[1].fs.rot(&paths[0], 1_500_000, 3);
        assert_eq!(nodes[1].log.scrub().await, 1);
        until(&nodes[0], || copies_of(&nodes[1]) == 2).await;
        until(&nodes[0], || is_whole(&meta)).await;
        check(&meta, &nodes).await;
        let after = nodes[1].metric("mainstem_repair_copied_bytes_total");
        assert!(after - before <= 1 << 20, "one chunk was spoilt");
        assert_eq!(nodes[1].log.damages(), []);
    });
}

/// Flips a bit at each node's `positions` of a segment of three batches of 900 kB, which all have.
async fn corrupt_everywhere(world: &World, meta: &Meta, positions: [&[u64]; 3]) -> Vec<Node> {
    let nodes = three(world, meta).await;
    for _ in 0..3 {
        nodes[0].produce(900_000).await;
    }
    nodes[0].seal().await;
    for node in &nodes[1..] {
        node.follow().await;
    }
    until(&nodes[0], || is_whole(meta)).await;
    let sealed = meta.sealed()[0].clone();
    let name = format!("{:020}-{}.log", sealed.base.0, sealed.id.0);
    for (node, positions) in nodes.iter().zip(positions) {
        for position in positions {
            node.fs.rot(&node.fs.files(&name)[0], *position, 3);
        }
    }
    for node in &nodes {
        assert!(node.log.scrub().await > 0);
    }
    nodes
}

#[test]
fn segment_that_is_corrupt_everywhere_is_rebuilt_from_the_sound_parts() {
    run(4, |world| async move {
        let meta = Meta::default();
        // No node has the first chunk, and only one has the last.
        let positions: [&[u64]; 3] = [&[1000, 2_500_000], &[500_000], &[950_000, 2_500_000]];
        let nodes = corrupt_everywhere(&world, &meta, positions).await;
        let is_sound = || nodes.iter().all(|node| node.log.damages().is_empty());
        until(&nodes[0], is_sound).await;
        assert!(is_whole(&meta));
        check(&meta, &nodes).await;
        for node in &nodes {
            assert_eq!(node.log.scrub().await, 0);
        }
    });
}

#[test]
fn copies_that_cannot_be_rebuilt_stay_listed_but_do_not_count() {
    run(5, |world| async move {
        let meta = Meta::default();
        let positions: [&[u64]; 3] = [&[1000, 2_500_000], &[1000], &[1000, 2_500_000]];
        let nodes = corrupt_everywhere(&world, &meta, positions).await;
        let sealed = meta.sealed()[0].clone();
        let segment = sealed.id;
        let counted = || {
            let (image, record) = (meta.image(), meta.record());
            image.live_copies(&record, &record.segments[0]).count()
        };
        nodes[0].process.env.sleep(Duration::from_secs(30)).await;
        assert!(is_whole(&meta));
        assert_eq!(counted(), 0);
        assert!(nodes[0].metric("mainstem_repair_failures_total") > 0);
        assert!(!nodes[0].repair.awaits_rebuild(partition(), segment));

        // One file is put back, and repairs the others.
        let name = format!("{:020}-{}.log", sealed.base.0, segment.0);
        nodes[1].fs.rot(&nodes[1].fs.files(&name)[0], 1000, 3);
        assert_eq!(nodes[1].log.scrub().await, 0);
        until(&nodes[0], || counted() == 3).await;
    });
}

#[test]
fn readers_get_what_is_left_of_a_segment_and_pass_the_rest_once_every_replica_has_answered() {
    run(6, |world| async move {
        let meta = Meta::default();
        let nodes = three(&world, &meta).await;
        for bytes in [100, 200, 300] {
            nodes[0].produce(bytes).await;
        }
        // Only node 2 gets a part, and then the only whole copy goes.
        let segment = meta.record().active().expect("open").id;
        let first_batch = nodes[0].part().read_tail(Offset(0), 1).await.unwrap();
        let append = ReplicaAppend {
            segment,
            at: Offset(0),
            batches: first_batch.batches[0].clone(),
            ack: Ack::Durable,
        };
        nodes[1].part().set_role(Role::Fenced).await.unwrap();
        let copied = nodes[1].part().append_copied(append).await.unwrap();
        copied.await.unwrap();
        nodes[0].seal().await;
        let member = nodes[0].me();
        assert!(meta.apply(&Command::FenceBroker { member }));
        let force = true;
        assert!(meta.apply(&Command::RemoveBroker { member, force }));
        nodes[1].follow().await;
        until(&nodes[1], || nodes[1].log.damages().len() == 1).await;

        let read = |node: usize, from| {
            nodes[node]
                .repair
                .read_remote(partition(), Offset(from), 1 << 20)
        };
        assert!(read(1, 1).await.is_err(), "node 3 may have more");
        nodes[2].follow().await;
        until(&nodes[2], || nodes[2].log.damages().len() == 1).await;
        for node in [1, 2] {
            assert_eq!(read(node, 0).await.unwrap().batches, first_batch.batches);
            assert_eq!(read(node, 1).await.unwrap(), Chunk::empty(Offset(3)));
            for (at_least, found) in [(50, Some((Offset(0), TimestampMs(100)))), (150, None)] {
                let sought = Sought::AtLeast(TimestampMs(at_least));
                let looked =
                    nodes[node]
                        .repair
                        .find_remote(partition(), segment, Offset(0), sought);
                assert_eq!(looked.await, Ok(found));
            }
        }
    });
}

/// What happens to followers: they crash, and what they have rots.
async fn step(world: &World, meta: &Meta, nodes: &mut [Node], dice: &mut Dice) {
    match dice.below(6) {
        0 => {
            nodes[0].produce(1 + dice.index(60_000)).await;
            nodes[0].seal().await;
            for node in &nodes[1..] {
                node.follow().await;
            }
        }
        1 => {
            let at = 1 + dice.index(2);
            nodes[at].fs.crash_in(1 + dice.below(20), dice.next_u64());
            let pause = Duration::from_millis(dice.below(2000));
            nodes[0].process.env.sleep(pause).await;
            let fs = match nodes[at].fs.take_image() {
                Some(image) => image,
                None => nodes[at].fs.power_cut(dice.next_u64()),
            };
            nodes[at].process.end();
            // What was added since the crash is void: it was another life.
            meta.register(nodes[at].id);
            nodes[at] = Node::start(world, meta, nodes[at].id, fs).await;
            nodes[at].follow().await;
        }
        2 => {
            let at = 1 + dice.index(2);
            let held: Vec<_> = meta.sealed();
            let held = held.into_iter().filter(|sealed| {
                let complete = meta.complete(sealed.id);
                complete.contains(&nodes[at].me())
            });
            let held: Vec<_> = held.collect();
            if held.is_empty() {
                return;
            }
            let sealed = &held[dice.index(held.len())];
            let name = format!("{:020}-{}.log", sealed.base.0, sealed.id.0);
            let paths = nodes[at].fs.files(&name);
            let position = dice.below(sealed.bytes);
            nodes[at].fs.rot(&paths[0], position, 1);
            let before = copies_of(&nodes[at]);
            assert!(nodes[at].log.scrub().await > 0);
            // It is noticed, and repaired.
            until(&nodes[0], || copies_of(&nodes[at]) > before).await;
            until(&nodes[0], || nodes[at].log.damages().is_empty()).await;
        }
        _ => {
            let pause = Duration::from_millis(dice.below(500));
            nodes[0].process.env.sleep(pause).await;
        }
    }
}

#[test]
fn complete_is_who_has_exactly_the_bytes_through_crashes_and_rot() {
    for seed in mainstem_simulation::seeds(SEEDS) {
        run(seed, |world| async move {
            let meta = Meta::default();
            let mut dice = world.dice(7);
            let mut nodes = three(&world, &meta).await;
            for _ in 0..STEPS {
                step(&world, &meta, &mut nodes, &mut dice).await;
                check(&meta, &nodes).await;
            }
            until(&nodes[0], || is_whole(&meta)).await;
            check(&meta, &nodes).await;
        });
    }
}
