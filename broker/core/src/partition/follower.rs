//! Fetching from followers (KIP-392): chooses the replica that serves a consumer in a given rack.
//!
//! The leader and the follower decide by the same rule, so a consumer is redirected back and forth
//! only while the two images differ.

use std::sync::Arc;

use mainstem_log::Partition;
use mainstem_metadata::{Image, PartitionRecord, SegmentState};
use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionId, PartitionIndex};

use crate::{
    TopicRef,
    partition::{fetch::FetchPath, leading::check_epoch},
};

/// The in-sync replicas in a rack that have the records at `from`.
fn nearby<'a>(
    image: &'a Image,
    record: &'a PartitionRecord,
    rack: &'a str,
    from: Offset,
) -> impl Iterator<Item = BrokerId> + use<'a> {
    let open = record
        .active()
        .filter(|open| open.state == SegmentState::Active && from >= record.log_start);

    let found = record
        .segments
        .binary_search_by(|segment| segment.base.cmp(&from));
    let place = found.map_or_else(|next| next.checked_sub(1), Some);
    let segment = place.and_then(|place| record.segments.get(place));

    let in_sync = open.into_iter().flat_map(|open| image.current(&open.isr));
    let able = in_sync.filter(move |member| {
        // Every broker reads the object store by itself.
        let has_records = segment.is_none_or(|segment| {
            segment.state.is_open()
                || record.is_tiered(segment)
                || segment
                    .complete
                    .iter()
                    .any(|replica| replica.member() == *member)
        });
        let broker = image.brokers.get(&member.broker);
        image.rack(member.broker) == Some(rack)
            && broker.is_some_and(|broker| broker.is_available())
            && has_records
    });
    able.map(|member| member.broker)
}

// === impl FetchPath ===

impl FetchPath {
    /// Returns the follower that a consumer in `rack` should read from instead of this node, which
    /// is the leader.
    pub(crate) fn preferred_replica(
        &self,
        id: PartitionId,
        record: &PartitionRecord,
        rack: &str,
        from: Offset,
    ) -> Option<BrokerId> {
        let cluster = &self.node.config.cluster;
        if cluster.rack.as_deref() == Some(rack) || !cluster.fetches_from_followers() {
            return None;
        }
        let image = self.node.image();
        let nearby: Vec<BrokerId> = nearby(&image, record, rack, from).collect();
        let place = usize::try_from(id.index.0).ok()?;
        nearby.get(place.checked_rem(nearby.len())?).copied()
    }

    /// Returns this node's replica of a followed partition, if a consumer in `rack` may read the
    /// replica.
    pub(crate) fn follower_partition(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        epoch: LeaderEpoch,
        rack: &str,
        from: Offset,
    ) -> Option<(Partition, Arc<PartitionRecord>)> {
        let image = self.node.image();
        let topic = topic.resolve(&image).ok()?.id;
        let id = PartitionId { topic, index };
        let record = image.partition(id)?;
        check_epoch(record, record.active()?.leader_member(), epoch).ok()?;
        let partition = self.node.replication.held(id)?;
        // Only the leader may report an offset as out of range, because that error makes a consumer
        // reset.
        let ends = partition.ends();
        let serves = self.node.config.cluster.fetches_from_followers()
            && nearby(&image, record, rack, from).any(|broker| broker == self.node.node_id())
            && (ends.log_start..=ends.log_end).contains(&from)
            && !partition.has_failed();
        serves.then(|| (partition, record.clone()))
    }
}
