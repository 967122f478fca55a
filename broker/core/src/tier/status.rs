//! Reports the progress of each tiered partition, for `mainstem tier status` and the gauges by
//! topic. All values come from the image, so every node gives the same answer.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_admin_types::tier::TierStatus;
use mainstem_metadata::{Image, PartitionRecord, Topic};

use super::{Tier, Tiering};
use crate::gauges::{REFRESH_INTERVAL, TOPIC_LABELS_MAX, count};

/// Returns the status of every partition of the topics with `remote.storage.enable`, ordered by
/// topic name and index.
pub fn tier_status(image: &Image) -> Vec<TierStatus> {
    let rows = tiered_topics(image).flat_map(|topic| {
        let partitions = topic.partitions.iter().enumerate();
        partitions.map(|(partition, record)| TierStatus {
            topic: topic.name.clone(),
            partition,
            log_start: record.log_start,
            local_start: record.local_start(),
            tier_end: record.tier_end(),
            tier_bytes: tier_bytes(record),
            pending_bytes: pending_bytes(record),
            segments: record.segments.len(),
        })
    });
    rows.collect()
}

/// Returns the tiered topics, ordered by name.
pub(crate) fn tiered_topics(image: &Image) -> impl Iterator<Item = &Arc<Topic>> {
    image
        .topics
        .values()
        .filter_map(|id| image.topic_by_id(*id))
        .filter(|topic| topic.is_tiered())
}

fn tier_bytes(record: &PartitionRecord) -> u64 {
    record.tier.as_ref().map_or(0, |tier| tier.bytes)
}

fn pending_bytes(record: &PartitionRecord) -> u64 {
    record.untiered().map(|segment| segment.bytes).sum()
}

/// Refreshes the gauges by topic until the node stops. Only a partition's leader counts the
/// partition, so the sum over all nodes is the cluster's value.
pub(super) async fn refresh_gauges(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let node = &tiering.node;
    let interval = Duration::from_millis(node.config.tier.task_interval_ms).min(REFRESH_INTERVAL);
    let bytes = &tier.metrics.bytes;
    let pending = &tier.metrics.pending_bytes;
    let is_led = |record: &PartitionRecord| {
        let active = record.active();
        active.is_some_and(|active| active.leader == node.node_id())
    };

    let rounds = async {
        let mut labels = BTreeSet::new();
        loop {
            let mut stale = std::mem::take(&mut labels);
            for topic in tiered_topics(&node.image()).take(TOPIC_LABELS_MAX) {
                let led = || topic.partitions.iter().filter(|record| is_led(record));
                let sum =
                    |of: fn(&PartitionRecord) -> u64| led().map(|record| of(record)).sum::<u64>();
                let label = [&topic.name];
                bytes.with_label_values(&label).set(count(sum(tier_bytes)));
                let pending = pending.with_label_values(&label);
                pending.set(count(sum(pending_bytes)));
                stale.remove(&topic.name);
                labels.insert(topic.name.clone());
            }

            for name in stale {
                // The removal fails only for a label that does not exist.
                let _ = bytes.remove_label_values(&[&name]);
                let _ = pending.remove_label_values(&[&name]);
            }

            tier.metrics.ahead.set(count(tier.uploads.count_ahead()));
            node.env.sleep_until_tick(interval).await;
        }
    };
    node.stop.run_until_cancelled(rounds).await;
}
