//! The local replicas, and the configs of their topics.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_config::TopicConfig;
use mainstem_log::Partition;
use mainstem_metadata::Topic;
use mainstem_record::{PartitionId, PartitionIndex, SegmentId};
use mainstem_replication::NotLed;
use tokio::sync::watch;

use crate::{
    ErrorCode, TopicRef,
    core::{Core, PartitionChanges, StoredSizes},
};

impl Core {
    /// Returns a partition that this node leads and has open.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        self.partitions.led(id)
    }

    /// Whether this node leads the partition, according to the newest image.
    pub fn leads(&self, id: PartitionId) -> bool {
        self.partitions.leads(id)
    }

    /// Like [`Core::led`], but fails with the error code for a client.
    pub fn partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        self.partitions.partition(id)
    }

    /// Like [`Core::partition`], but rejects a failed partition, on which appends would wait.
    pub fn writable_partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        self.partitions.writable_partition(id)
    }

    /// Looks up the topic of a produce request.
    pub async fn topic_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Result<Arc<Topic>, ErrorCode> {
        self.partitions.topic_to_produce(topic, index).await
    }

    /// Returns the partitions that this node leads, ordered by id.
    pub fn led_partitions(&self) -> Vec<Partition> {
        self.partitions.led_partitions()
    }

    /// Returns the number of the partition's in-sync replicas, and the number that the high
    /// watermark needs.
    pub fn in_sync(&self, id: PartitionId) -> (usize, usize) {
        self.partitions.in_sync(id)
    }

    /// Returns the number of replicas of a partition's open segment.
    pub fn replica_count(&self, id: PartitionId) -> usize {
        self.partitions.replica_count(id)
    }

    /// Returns a channel that changes whenever this node gains or loses a leadership.
    pub fn led_changes(&self) -> watch::Receiver<u64> {
        self.partitions.led_changes()
    }

    /// Returns a topic's enforced configs: the topic's overrides applied to the broker's defaults.
    #[inline]
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.partitions.topic_config(topic)
    }

    /// Returns the configs that DescribeConfigs reports for a topic with these overrides.
    pub fn resolve_topic_config(
        &self,
        overrides: &BTreeMap<String, String>,
        is_internal: bool,
    ) -> TopicConfig {
        self.partitions.resolve_topic_config(overrides, is_internal)
    }

    /// Seals the active segment of a partition and opens the next one.
    pub async fn roll(&self, id: PartitionId, segment: SegmentId) -> Result<(), ErrorCode> {
        self.partitions.roll(id, segment).await
    }

    /// Whether `id` is a partition of an internal topic that could not be replayed.
    pub fn is_broken(&self, id: PartitionId) -> bool {
        self.partitions.is_broken(id)
    }

    /// Returns the totals over the open partitions. Measures only the partitions that have changed.
    pub fn stored_sizes(&self) -> StoredSizes {
        self.partitions.stored_sizes()
    }

    /// Creates a change feed for a task that runs as long as the node does.
    pub fn partition_changes(&self) -> PartitionChanges {
        self.partitions.partition_changes()
    }
}
