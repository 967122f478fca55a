//! Frees a disk that is low on space by dropping tiered segments, regardless of local retention.

use std::{sync::Arc, time::Duration};

use crate::{
    partition::maintenance::spans,
    tier::{Tiering, upload::round},
};

/// The interval between two reads of the free space, unless a round is shorter.
const INTERVAL: Duration = Duration::from_secs(1);

/// Segments are dropped when the free space is below this multiple of `mainstem.low.space.bytes`,
/// and so before appends are rejected.
const MARGIN: u64 = 2;

/// Requests a drop of the oldest sealed segments of the tiered partitions on this node's disk,
/// whether this node leads or follows. The leader first uploads any segment that the store lacks,
/// and then all replicas drop the segments. The read cache is trimmed on the same tick.
pub(in crate::tier) async fn watch_space(tiering: Arc<Tiering>) {
    let node = &tiering.node;
    let wanted = node.config.storage.low_space_bytes.saturating_mul(MARGIN);
    loop {
        node.env
            .sleep_until_tick(INTERVAL.min(round(&node.config)))
            .await;
        if let Some(tier) = tiering.tier() {
            tier.reads.trim_cache();
        }
        let space = node.env.fs.space(&node.config.data_dir);
        let lacking = space.map_or(0, |space| wanted.saturating_sub(space.available));
        if lacking > 0 {
            release_oldest(&tiering, lacking);
        }
    }
}

fn release_oldest(tiering: &Tiering, bytes: u64) {
    let image = tiering.node.image();
    let mut partitions = tiering.node.replication.all_held();
    partitions.retain(|partition| {
        image
            .topic_by_id(partition.id().topic)
            .is_some_and(|topic| topic.is_tiered())
    });
    let chains = partitions.iter().map(|partition| {
        let mut segments = partition.segments();
        segments.retain(|segment| segment.held && segment.end.is_some());
        spans::of_log(segments)
    });
    let chains: Vec<_> = chains.collect();
    let counts = spans::oldest_first(&chains, bytes);
    for ((partition, chain), count) in partitions.iter().zip(&chains).zip(counts) {
        if let Some(last) = chain.iter().take(count).next_back() {
            tiering.release_local(partition.id(), last.base);
        }
    }
}
