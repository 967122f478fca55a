//! Finds the partitions that a change affects, so that the change wakes only the tasks of those
//! partitions.

use std::{collections::BTreeSet, sync::Arc};

use dashmap::DashMap;
use mainstem_log::Moved;
use mainstem_metadata::{Image, Metadata};
use mainstem_record::PartitionId;
use tokio::sync::watch;

use super::Partitions;

/// The number of entries at which [`PartitionWaiters`] starts to remove entries without waiters.
const PRUNED_FROM: usize = 1024;

/// Follows changes of each partition's metadata record and configs, and of this node's role in the
/// partition.
pub struct PartitionChanges {
    metadata: Metadata,
    versions: watch::Receiver<u64>,
    seen: Arc<Image>,
    hosted: Arc<Moved>,
}

/// The tasks that each wait for a change of one partition. Dropping a partition's sender wakes the
/// waiting tasks.
#[derive(Default)]
pub(crate) struct PartitionWaiters(DashMap<PartitionId, watch::Sender<()>>);

// === impl Partitions ===

impl Partitions {
    /// Creates a change feed for a task that runs as long as the node does. The first wait reports
    /// all partitions as changed.
    pub fn partition_changes(&self) -> PartitionChanges {
        let mut versions = self.node.metadata.changes();
        versions.mark_changed();
        PartitionChanges {
            metadata: self.node.metadata.clone(),
            versions,
            seen: Arc::default(),
            hosted: self.node.replication.changed_partitions(),
        }
    }
}

// === impl PartitionChanges ===

impl PartitionChanges {
    /// Waits for a change, and returns the affected partitions. Most changes of the metadata affect
    /// no partition. Returns `None` once the metadata is closed.
    pub async fn wait(&mut self) -> Option<BTreeSet<PartitionId>> {
        let mut ids = tokio::select! {
            biased;
            changed = self.versions.changed() => changed.ok().map(|()| self.hosted.take())?,
            ids = self.hosted.next() => ids,
        };
        let image = self.metadata.image();
        ids.extend(image.affected_partitions(&self.seen));
        self.seen = image;
        Some(ids)
    }
}

// === impl PartitionWaiters ===

impl PartitionWaiters {
    /// Returns a receiver that is closed at the partition's next change. Subscribe before reading
    /// the partition's state.
    pub(crate) fn subscribe(&self, id: PartitionId) -> watch::Receiver<()> {
        let sender = self.0.entry(id).or_insert_with(|| watch::Sender::new(()));
        sender.subscribe()
    }

    /// Wakes the waiters of each partition that changes, until the metadata is closed.
    pub(crate) async fn follow(&self, mut changes: PartitionChanges) {
        let mut pruned_from = PRUNED_FROM;
        while let Some(ids) = changes.wait().await {
            for id in ids {
                self.0.remove(&id);
            }
            // A deleted partition has no further change, so an entry that is added after the
            // deletion must be pruned.
            if self.0.len() >= pruned_from {
                self.0.retain(|_, sender| sender.receiver_count() > 0);
                pruned_from = PRUNED_FROM.max(2 * self.0.len());
            }
        }
    }
}
