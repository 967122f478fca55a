//! A copy of a log's tail (R24) can arrive after the controller has sealed the segment without it.

use std::{collections::BTreeMap, time::Duration};

use mainstem_log::{Ack, ReplicaAppend};
use mainstem_metadata::SegmentFlush;
use mainstem_record::SegmentId;
use mainstem_simulation::run;

use super::{
    node::{Cluster, Node, content, partition},
    until_equal,
};

fn open_segment(node: &Node) -> Option<SegmentId> {
    let image = node.metadata.image();
    Some(image.partition(partition(0))?.active()?.id)
}

/// Appends one more batch to a follower's log `delay` after the follower has learned of the seal, and
/// checks that the partition goes on there. Returns whether the log accepted the batch.
fn copy_after_seal(seed: u64, delay: Duration) -> bool {
    run(seed, move |world| async move {
        let mut cluster = Cluster::start(world, 3, SegmentFlush::Os).await;
        cluster.create_topic(1, 2).await;
        let id = partition(0);
        let first = cluster.put(id, "before").await.last_offset;
        until_equal(&cluster, &BTreeMap::from([(0, first)])).await;
        let leader = cluster.leader(id).expect("led").id;
        let segment = open_segment(&cluster.nodes[&leader]).expect("an open segment");
        cluster.kill(leader);

        let follower = cluster.nodes.values().next().expect("two are left");
        let log = follower.replication.held(id).expect("held");
        let at = log.ends().log_end;
        // A batch begins with its base offset, which its checksum does not cover.
        let mut batch = content(&log).await;
        batch[..8].copy_from_slice(&at.0.to_be_bytes());
        let mut images = follower.metadata.changes();
        while open_segment(follower) == Some(segment) {
            images.changed().await.expect("the node runs");
        }
        cluster.env.sleep(delay).await;
        log.seal_abort().await;
        let tail = ReplicaAppend {
            segment,
            at,
            batches: batch.into(),
            ack: Ack::Durable,
        };
        let is_accepted = match log.append_copied(tail).await {
            Ok(ticket) => ticket.await.is_ok(),
            Err(_) => false,
        };

        let last = cluster.put(id, "after").await.last_offset;
        assert_eq!(last, at, "the late batch is not part of the log");
        until_equal(&cluster, &BTreeMap::from([(0, last)])).await;
        let other = cluster.nodes.values().last().expect("two are left");
        let other_log = other.replication.held(id).expect("held");
        assert_eq!(content(&log).await, content(&other_log).await);
        assert_eq!(follower.replication.failure(id), None);
        is_accepted
    })
}

#[test]
fn tail_that_arrives_while_a_replica_ends_its_segment_is_truncated() {
    // The seed decides whether the follower leads the next segment, and how soon it starts that one.
    let accepted = (0..24)
        .filter(|step| copy_after_seal(10 + step % 6, Duration::from_micros(500 * (step / 6))))
        .count();
    assert!(accepted > 0, "no copy arrived before the next segment");
}
