//! Serves Kafka's requests for a partition's records and offsets.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_env::BoxFuture;
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};

use crate::{
    ErrorCode, FetchPartition, FoundOffset, Isolation, OffsetQuery, TopicRef,
    core::Core,
    rights::{Permit, op},
};

impl Core {
    /// Returns a partition for reading.
    pub fn fetch_partition(
        self: &Arc<Self>,
        topic: Permit<op::Read, TopicRef<'_>>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
    ) -> Result<FetchPartition, ErrorCode> {
        self.fetch_path
            .fetch_partition(topic, index, current_leader_epoch, isolation)
    }

    /// Returns this node's replica of a followed partition, if a consumer in `rack` may read the
    /// replica from the offset `from`.
    pub fn fetch_follower(
        self: &Arc<Self>,
        (topic, index): (&TopicRef<'_>, PartitionIndex),
        (current_leader_epoch, isolation): (LeaderEpoch, Isolation),
        (rack, from): (&str, Offset),
    ) -> Option<FetchPartition> {
        self.fetch_path
            .fetch_follower(topic, index, current_leader_epoch, isolation, rack, from)
    }

    /// Serves `ListOffsets` for one partition.
    pub async fn list_offset(
        self: &Arc<Self>,
        (topic, index): (Permit<op::Describe, TopicRef<'_>>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        isolation: Isolation,
        query: OffsetQuery,
    ) -> Result<FoundOffset, ErrorCode> {
        self.fetch_path
            .list_offset(topic, index, current_leader_epoch, isolation, query)
            .await
    }

    /// Returns the offsets that `OffsetFetch` reports in place of those `commits` that lie in a gap
    /// outside the partition's shown offsets. Waits a second at most.
    pub fn moved_commits(
        &self,
        commits: Vec<(PartitionId, Offset)>,
    ) -> BoxFuture<'_, BTreeMap<PartitionId, Offset>> {
        Box::pin(self.fetch_path.moved_commits(commits))
    }

    /// Serves `OffsetForLeaderEpoch` from this node's image. See [`Self::has_current_metadata`].
    pub fn epoch_end(
        &self,
        (topic, index): (Permit<op::DescribeEpochs, TopicRef<'_>>, PartitionIndex),
        current_leader_epoch: LeaderEpoch,
        asked: LeaderEpoch,
    ) -> Result<(LeaderEpoch, Offset), ErrorCode> {
        self.fetch_path
            .epoch_end(topic, index, current_leader_epoch, asked)
    }

    /// Serves `DeleteRecords`.
    pub async fn delete_records(
        self: &Arc<Self>,
        (topic, index): (Permit<op::Delete, TopicRef<'_>>, PartitionIndex),
        before: Offset,
    ) -> Result<Offset, ErrorCode> {
        self.fetch_path.delete_records(topic, index, before).await
    }
}
