//! Implements the streams' interface for the host.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_log::{AppendTicket, Moved, Partition};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, PartitionName, SegmentId};

use super::Replicas;
use crate::{
    host::{Following, Host, NotAppended},
    machine::leader::FollowRejection,
};

impl Replicas for Host {
    fn me(&self) -> Member {
        self.me()
    }

    fn watch(&self) -> Arc<Moved> {
        self.watch()
    }

    fn log(&self, id: PartitionId) -> Option<Partition> {
        self.hosted(id).map(|hosted| hosted.log().clone())
    }

    fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.partition_name(id)
    }

    fn following(&self, id: PartitionId) -> Option<Following> {
        self.following(id)
    }

    fn append(
        &self,
        id: PartitionId,
        segment: SegmentId,
        at: Offset,
        batches: Bytes,
    ) -> impl Future<Output = Result<AppendTicket, NotAppended>> + Send {
        self.append(id, segment, at, batches)
    }

    fn written(&self, id: PartitionId, segment: SegmentId) -> Option<Offset> {
        self.written(id, segment)
    }

    fn learn_hw(&self, id: PartitionId, segment: SegmentId, hw: Offset) {
        self.learn_hw(id, segment, hw);
    }

    fn follow(
        &self,
        id: PartitionId,
        segment: (SegmentId, LeaderEpoch),
        follower: Member,
        leo: Offset,
    ) -> Result<(Partition, Offset), FollowRejection> {
        self.follow(id, segment, follower, leo)
    }

    fn acked(
        &self,
        id: PartitionId,
        segment: SegmentId,
        follower: Member,
        leo: Offset,
    ) -> Result<Offset, FollowRejection> {
        self.acked(id, segment, follower, leo)
    }

    fn leads(&self, id: PartitionId, segment: SegmentId) -> bool {
        self.high_watermark(id, segment).is_some()
    }

    fn is_in_sync(&self, id: PartitionId, segment: SegmentId, follower: Member) -> bool {
        self.is_in_sync(id, segment, follower)
    }
}
