//! The sizes of this node's partitions, for the gauges and for `$SYS`.
//!
//! Both ask every few seconds. Each partition's size is therefore remembered, and is measured again
//! only after the partition or its leadership has changed.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_log::{ChangeFeed, Moved};
use mainstem_metadata::Image;
use mainstem_record::{PartitionId, TopicId};

use super::Partitions;
use crate::node::LocalNode;

/// The totals over the partitions that are open on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredSizes {
    pub partitions: usize,
    pub segments: usize,
    pub bytes_by_topic: BTreeMap<TopicId, u64>,
    /// The committed offsets of the partitions that this node leads, excluding internal topics.
    pub led_records: u64,
    /// The bytes of the partitions that this node leads, excluding internal topics.
    pub led_bytes: u64,
}

/// The last measured size of each open partition.
pub(super) struct SizeCache {
    log_changes: ChangeFeed,
    role_changes: Arc<Moved>,
    sizes: BTreeMap<PartitionId, PartitionSize>,
}

struct PartitionSize {
    segments: usize,
    bytes: u64,
    /// The committed offsets. `None` if another node leads, or the topic is internal.
    led_records: Option<u64>,
}

// === impl Partitions ===

impl Partitions {
    /// Returns the current totals over the open partitions.
    pub fn stored_sizes(&self) -> StoredSizes {
        let mut cache = self.sizes.lock();
        cache.refresh(&self.node);
        cache.totals()
    }
}

// === impl SizeCache ===

impl SizeCache {
    pub(super) fn new(node: &LocalNode) -> Self {
        Self {
            log_changes: node.log.change_feed(),
            role_changes: node.replication.changed_partitions(),
            sizes: BTreeMap::new(),
        }
    }

    /// Measures the partitions that have changed, and returns their number.
    pub(super) fn refresh(&mut self, node: &LocalNode) -> usize {
        let mut changed = self.log_changes.take();
        changed.append(&mut self.role_changes.take());

        let image = node.image();
        for id in &changed {
            match measure(node, &image, *id) {
                Some(size) => self.sizes.insert(*id, size),
                None => self.sizes.remove(id),
            };
        }
        changed.len()
    }

    fn totals(&self) -> StoredSizes {
        let mut totals = StoredSizes {
            partitions: self.sizes.len(),
            ..StoredSizes::default()
        };

        // A topic's partitions are adjacent, which saves a look-up for each.
        let mut by_topic: Vec<(TopicId, u64)> = Vec::new();
        for (id, size) in &self.sizes {
            totals.segments += size.segments;
            match by_topic.last_mut() {
                Some((topic, bytes)) if *topic == id.topic => *bytes += size.bytes,
                _ => by_topic.push((id.topic, size.bytes)),
            }
            if let Some(records) = size.led_records {
                totals.led_records += records;
                totals.led_bytes += size.bytes;
            }
        }

        totals.bytes_by_topic = by_topic.into_iter().collect();
        totals
    }
}

/// Returns the size of a partition, or `None` if the partition is not open.
fn measure(node: &LocalNode, image: &Image, id: PartitionId) -> Option<PartitionSize> {
    let partition = node.log.partition(id)?;
    let mut size = PartitionSize {
        segments: partition.segment_count(),
        bytes: partition.size_bytes(),
        led_records: None,
    };

    let topic = image.topic_by_id(id.topic);
    if topic.is_some_and(|topic| !topic.internal) && node.replication.led(id).is_ok() {
        let ends = partition.ends();
        let records = image.count_offsets(id, ends.log_start..ends.committed_end);
        size.led_records = Some(u64::try_from(records).unwrap_or(0));
    }
    Some(size)
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::Command;

    use crate::core::tests::{active, put, start};

    #[tokio::test]
    async fn sizes_follow_changes_and_an_idle_partition_is_not_measured() {
        let (core, id, partition) = start().await;
        assert_eq!(core.partitions.stored_sizes().partitions, 1);

        put(&partition).await;
        core.partitions
            .roll(id, active(&core, id))
            .await
            .expect("rolled");
        put(&partition).await;
        let sizes = core.partitions.stored_sizes();
        let bytes = partition.size_bytes();
        assert_eq!(sizes.bytes_by_topic, [(id.topic, bytes)].into());
        assert_eq!((sizes.segments, sizes.led_records), (2, 2));
        assert_eq!(sizes.led_bytes, bytes);

        {
            let mut cache = core.partitions.sizes.lock();
            assert_eq!(cache.refresh(&core.node), 0);
        }

        let delete = Command::DeleteTopic { id: id.topic };
        core.metadata.propose(delete).await.expect("applied");
        core.partitions.settled(&[id]).await;
        assert_eq!(
            core.partitions.stored_sizes(),
            super::StoredSizes::default()
        );
    }
}
