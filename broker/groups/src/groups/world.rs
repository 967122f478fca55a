//! The traits through which the group coordinator uses the rest of the broker. Tests implement
//! these traits to run without a log or metadata.

use std::{ops::Range, sync::Arc};

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{InternalTopic, StateLog},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, TopicId};
use tokio::sync::watch;

use crate::{ShareOffset, ShareStates};

/// The outcome of a call to the coordinator of a share group's state.
pub(crate) type StateCall<'a, T> = BoxFuture<'a, Result<T, ErrorCode>>;

/// The id and partition count of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicView {
    pub(crate) id: TopicId,
    pub(crate) partitions: i32,
}

/// One version of the metadata, reduced to the parts that groups need.
pub(crate) trait Catalog: Send + Sync {
    /// A number that differs between any two different catalogs.
    fn version(&self) -> u64;
    fn topic(&self, name: &str) -> Option<TopicView>;
    fn name(&self, topic: TopicId) -> Option<&str>;
    /// A config that was set for this group.
    fn group_config(&self, group: &str, name: &str) -> Option<&str>;
    /// Counts the offsets of `range` that lie neither below the partition's log start nor in a gap.
    fn count_offsets(&self, partition: PartitionId, range: Range<Offset>) -> i64;
}

/// The group coordinator's access to its log and to the metadata.
pub(crate) trait World: StateLog {
    /// The newest metadata.
    fn catalog(&self) -> Arc<dyn Catalog>;
    /// The topic that currently has this name.
    fn topic(&self, name: &str) -> Option<TopicView> {
        self.catalog().topic(name)
    }
    /// Returns a watch that changes whenever topics may have been created or deleted.
    fn topic_changes(&self) -> watch::Receiver<u64>;
    /// The end of the offsets that consumers may read, or `None` if this node does not hold the
    /// partition.
    fn readable_end(&self, partition: PartitionId) -> Option<Offset>;
}

/// The start offsets of share groups, which another coordinator stores.
pub(crate) trait StartOffsets: Send + Sync {
    /// As [`ShareStates::read`].
    fn share_offsets<'a>(&'a self, group: &'a str) -> StateCall<'a, Vec<ShareOffset>>;
    /// As [`ShareStates::mark`].
    fn mark_share_offsets<'a>(&'a self, group: &'a str) -> StateCall<'a, u64>;
    /// As [`ShareStates::alter`].
    fn alter_share_offsets<'a>(
        &'a self,
        group: &'a str,
        mark: u64,
        starts: &'a [(PartitionId, Offset)],
    ) -> StateCall<'a, ()>;
    /// As [`ShareStates::delete`].
    fn delete_share_offsets<'a>(
        &'a self,
        group: &'a str,
        mark: u64,
        topics: Option<&'a [TopicId]>,
    ) -> StateCall<'a, Vec<TopicId>>;
}

// === impl Image ===

impl Catalog for Image {
    fn version(&self) -> u64 {
        self.version
    }

    fn topic(&self, name: &str) -> Option<TopicView> {
        let topic = Self::topic(self, name)?;
        Some(TopicView {
            id: topic.id,
            partitions: i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX),
        })
    }

    fn name(&self, topic: TopicId) -> Option<&str> {
        Some(&self.topic_by_id(topic)?.name)
    }

    fn group_config(&self, group: &str, name: &str) -> Option<&str> {
        Self::group_config(self, group, name)
    }

    fn count_offsets(&self, partition: PartitionId, range: Range<Offset>) -> i64 {
        let record = self.partition(partition);
        let start = record.map_or(range.start, |record| record.log_start.max(range.start));
        Self::count_offsets(self, partition, start..range.end)
    }
}

// === impl InternalTopic ===

impl World for InternalTopic {
    fn catalog(&self) -> Arc<dyn Catalog> {
        self.core.image()
    }

    fn topic_changes(&self) -> watch::Receiver<u64> {
        self.core.metadata.changes()
    }

    fn readable_end(&self, partition: PartitionId) -> Option<Offset> {
        let partition = self.core.log.partition(partition)?;
        Some(partition.ends().committed_end)
    }
}

// === impl ShareStates ===

impl StartOffsets for ShareStates {
    fn share_offsets<'a>(&'a self, group: &'a str) -> StateCall<'a, Vec<ShareOffset>> {
        Box::pin(self.read(group))
    }

    fn mark_share_offsets<'a>(&'a self, group: &'a str) -> StateCall<'a, u64> {
        Box::pin(self.mark(group))
    }

    fn alter_share_offsets<'a>(
        &'a self,
        group: &'a str,
        mark: u64,
        starts: &'a [(PartitionId, Offset)],
    ) -> StateCall<'a, ()> {
        Box::pin(self.alter(group, mark, starts))
    }

    fn delete_share_offsets<'a>(
        &'a self,
        group: &'a str,
        mark: u64,
        topics: Option<&'a [TopicId]>,
    ) -> StateCall<'a, Vec<TopicId>> {
        Box::pin(self.delete(group, mark, topics))
    }
}
