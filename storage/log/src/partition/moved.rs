//! Lets one task watch many partitions, and learn which partitions have changed.

use std::collections::BTreeSet;

use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The set of partitions that have changed since the set was last taken. Supports one waiter at a
/// time.
#[derive(Debug, Default)]
pub struct Moved {
    ids: Mutex<BTreeSet<PartitionId>>,
    notify: Notify,
}

// === impl Moved ===

impl Moved {
    /// Marks a partition as changed.
    pub fn add(&self, id: PartitionId) {
        if self.ids.lock().insert(id) {
            self.notify.notify_one();
        }
    }

    /// Marks several partitions as changed.
    pub fn add_all(&self, ids: impl IntoIterator<Item = PartitionId>) {
        self.ids.lock().extend(ids);
        self.notify.notify_one();
    }

    /// Takes the partitions that have changed since the last call, without waiting.
    pub fn take(&self) -> BTreeSet<PartitionId> {
        std::mem::take(&mut *self.ids.lock())
    }

    /// Waits until a partition has changed, and takes the set. The returned partitions are not
    /// reported again, so the caller must not discard the result.
    pub async fn next(&self) -> BTreeSet<PartitionId> {
        loop {
            let ids = self.take();
            if !ids.is_empty() {
                return ids;
            }
            self.notify.notified().await;
        }
    }
}
