//! Operations on one partition: produce, fetch, offset look-ups, and the leader's background work.
//!
//! [`Partitions`] finds the partitions and their configs. Produce, fetch and maintenance are parts
//! above it.

pub(crate) mod changes;
pub(crate) mod fetch;
mod follower;
mod gap;
pub(crate) mod hold;
pub(crate) mod late_reads;
pub(crate) mod leading;
pub mod maintenance;
pub(crate) mod offsets;
pub(crate) mod policies;
pub(crate) mod produce;
mod shown_commits;
pub(crate) mod sizes;
pub(crate) mod source;

use std::{collections::BTreeMap, sync::Arc};

use dashmap::DashMap;
use mainstem_config::TopicConfig;
use mainstem_metadata::{SegmentFlush, Topic};
use mainstem_record::{PartitionId, SegmentId};
use mainstem_replication::{Policies, RollError};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

use self::{hold::ReaderHold, policies::TopicConfigs, sizes::SizeCache};
use crate::{ErrorCode, node::LocalNode};

/// The partitions that this node leads and holds, their failures, and the configs of their topics.
pub struct Partitions {
    pub(crate) node: Arc<LocalNode>,
    /// The partitions of internal topics that could not be replayed, with the reason.
    failed: DashMap<PartitionId, String, FxBuildHasher>,
    topic_configs: Arc<TopicConfigs>,
    sizes: Mutex<SizeCache>,
    /// Keeps every kind of deletion away from the records that may still become retained messages.
    pub(crate) deletion_hold: ReaderHold,
    /// The part of that hold which also applies while a disk is full.
    pub(crate) full_disk_hold: ReaderHold,
}

// === impl Partitions ===

impl Partitions {
    pub(crate) fn new(node: Arc<LocalNode>, topic_configs: Arc<TopicConfigs>) -> Self {
        Self {
            deletion_hold: ReaderHold::new(&node.env),
            full_disk_hold: ReaderHold::new(&node.env),
            sizes: Mutex::new(SizeCache::new(&node)),
            node,
            failed: DashMap::default(),
            topic_configs,
        }
    }

    /// Returns a topic's enforced configs: the topic's overrides applied to the broker's defaults.
    #[inline]
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.topic_configs.of(topic)
    }

    /// Returns the configs that DescribeConfigs reports for a topic with these overrides.
    pub fn resolve_topic_config(
        &self,
        overrides: &BTreeMap<String, String>,
        is_internal: bool,
    ) -> TopicConfig {
        self.topic_configs.resolve(overrides.iter(), is_internal)
    }

    /// Returns the defaults of topic configs: the configuration file's values, overridden by
    /// run-time changes.
    pub(crate) fn topic_defaults(&self) -> TopicConfig {
        self.topic_configs.defaults()
    }

    /// Returns the flush policy for a topic's future segments.
    pub(crate) fn configured_flush(&self, topic: &Topic) -> SegmentFlush {
        self.topic_configs.flush(topic)
    }

    /// Seals the active segment of a partition and opens the next one. Does nothing if `segment` is
    /// no longer the active one.
    pub async fn roll(&self, id: PartitionId, segment: SegmentId) -> Result<(), ErrorCode> {
        self.node
            .replication
            .roll(id, segment)
            .await
            .map_err(|error| {
                let name = self.node.partition_name(id);
                tracing::warn!(%error, partition = %name, "failed to roll segment; will retry");
                match error {
                    RollError::NotLeader => ErrorCode::NotLeaderOrFollower,
                    _ => ErrorCode::UnknownServerError,
                }
            })
    }

    /// Marks a partition of an internal topic as failed, with the reason.
    pub(crate) fn mark_failed(&self, id: PartitionId, reason: String) {
        self.failed.insert(id, reason);
    }

    /// Whether `id` is a partition of an internal topic that could not be replayed.
    pub fn is_broken(&self, id: PartitionId) -> bool {
        self.failed.contains_key(&id)
    }

    /// Drops the failure mark and the cached topic configs of a deleted partition.
    pub(crate) fn forget_failed(&self, id: PartitionId) {
        self.topic_configs.forget(id.topic);
        self.failed.remove(&id);
    }

    /// Returns the failed partitions, each with the reason.
    pub(crate) fn failures(&self) -> BTreeMap<PartitionId, String> {
        let failed = self
            .failed
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()));
        let mut all: BTreeMap<PartitionId, String> = failed.collect();
        all.extend(self.node.replication.failures());
        all
    }
}
