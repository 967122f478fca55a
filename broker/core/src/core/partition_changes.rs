//! Which partitions a change concerns, so that it wakes the tasks of those and no others.

use std::{collections::BTreeSet, sync::Arc};

use dashmap::DashMap;
use mainstem_log::Moved;
use mainstem_metadata::{Image, Metadata};
use mainstem_record::PartitionId;
use tokio::sync::watch;

use super::Core;

/// With fewer entries, those that nobody waits for are not looked for.
const PRUNED_FROM: usize = 1024;

/// Follows the records and configs of all partitions, and what this node leads and holds of them.
pub struct PartitionChanges {
    metadata: Metadata,
    versions: watch::Receiver<u64>,
    seen: Arc<Image>,
    hosted: Arc<Moved>,
}

/// The tasks that each wait for a change of one partition. Dropping a sender wakes them.
#[derive(Default)]
pub(crate) struct PartitionWaiters(DashMap<PartitionId, watch::Sender<()>>);

// === impl Core ===

impl Core {
    /// For a task that runs as long as the node does. At first, all partitions count as changed.
    pub fn partition_changes(&self) -> PartitionChanges {
        let mut versions = self.metadata.changes();
        versions.mark_changed();
        PartitionChanges {
            metadata: self.metadata.clone(),
            versions,
            seen: Arc::default(),
            hosted: self.replication.changed_partitions(),
        }
    }
}

// === impl PartitionChanges ===

impl PartitionChanges {
    /// Waits for a change, and returns the partitions that it concerns. Most changes of the metadata concern
    /// none. `None`: the metadata is closed.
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
    /// The receiver is closed at the partition's next change. Call it before looking at the partition.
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
            // A partition that is waited for after its deletion has no further change.
            if self.0.len() >= pruned_from {
                self.0.retain(|_, sender| sender.receiver_count() > 0);
                pruned_from = PRUNED_FROM.max(2 * self.0.len());
            }
        }
    }
}
