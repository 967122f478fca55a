//! From where on a partition is looked at for retained records without an entry: after a crash, and
//! by whoever leads it next.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering},
};

use mainstem_log::Partition;
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;

use super::{
    Retained,
    records::{Key, encode_mark},
};
use crate::{
    coordinator::{KeyValue, code_of},
    core::leads_since,
    error_code::ErrorCode,
    mqtt::{
        PublishError,
        hub::Hub,
        limits::{APPLY_WAIT, RETRY_PAUSE},
    },
};

/// Below it, every retained record of the partition has its entry.
pub(super) struct Mark {
    pub(super) partition: PartitionId,
    /// Retained publishes that may be in the log without an entry.
    pending: AtomicUsize,
    at: AtomicI64,
    /// `__mqtt_retained` has it.
    is_written: AtomicBool,
    /// What is above it was looked at by this node as the leader since that epoch.
    looked_since: Mutex<Option<LeaderEpoch>>,
    writing: tokio::sync::Mutex<()>,
}

/// A retained publish that is on its way: its partition's mark stays where it is. Dropped before it is
/// finished, it may be in the log without its entry: what is above the mark is looked at again.
pub(crate) struct Pending {
    mark: Arc<Mark>,
    is_finished: bool,
}

// === impl Pending ===

impl Pending {
    fn new(mark: Arc<Mark>) -> Self {
        mark.pending.fetch_add(1, Ordering::SeqCst);
        Self {
            mark,
            is_finished: false,
        }
    }

    /// Its entry is durable, or it will never be a record.
    pub(crate) fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.is_finished {
            *self.mark.looked_since.lock() = None;
        }
        self.mark.pending.fetch_sub(1, Ordering::SeqCst);
    }
}

// === impl Mark ===

impl Mark {
    fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            pending: AtomicUsize::new(0),
            at: AtomicI64::new(i64::MAX),
            is_written: AtomicBool::new(false),
            looked_since: Mutex::new(None),
            writing: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn at(&self) -> Offset {
        Offset(self.at.load(Ordering::SeqCst))
    }

    /// What the log says of it, also in this node's own words. A lower one is of a former leader, who
    /// may have left something above it.
    fn learn(&self, at: Offset) {
        let before = self.at.swap(at.0, Ordering::SeqCst);
        if at.0 < before {
            *self.looked_since.lock() = None;
        }
        self.is_written.store(true, Ordering::SeqCst);
    }
}

// === impl Retained ===

impl Retained {
    /// The marks, by partition.
    fn all_marks(&self) -> Vec<Arc<Mark>> {
        let marks = self.marks.iter();
        let mut all: Vec<_> = marks.map(|mark| mark.value().clone()).collect();
        all.sort_unstable_by_key(|mark| mark.partition);
        all
    }

    #[cfg(test)]
    pub(crate) fn mark_count(&self) -> usize {
        self.marks.len()
    }

    fn mark(&self, id: PartitionId) -> Arc<Mark> {
        // One expression: the guard of the map must not live on.
        self.marks
            .entry(id)
            .or_insert_with(|| Arc::new(Mark::new(id)))
            .clone()
    }

    pub(super) fn learn_mark(&self, id: PartitionId, at: Option<Offset>) {
        match at {
            Some(at) => self.mark(id).learn(at),
            None => drop(self.marks.remove(&id)),
        }
    }

    /// The partition of `__mqtt_retained` that has the mark of `partition`.
    fn place_of_mark(&self, partition: PartitionId) -> PartitionIndex {
        self.store.partition_of(&Key::Mark(partition).encode())
    }

    /// Writes where the mark is now; `None` if there is none any more.
    async fn write_mark(
        &self,
        partition: PartitionId,
        at: Option<Offset>,
    ) -> Result<(), ErrorCode> {
        let index = self.place_of_mark(partition);
        let record = KeyValue {
            key: Key::Mark(partition).encode(),
            value: at.map(encode_mark),
        };
        let ticket = self.store.append_anywhere(index, vec![record]).await?;
        ticket.await.map(|_| ()).map_err(|error| code_of(&error))
    }
}

// === impl Hub ===

impl Hub {
    /// Comes before the append of a retained publish: makes sure that a crash will not lose its
    /// entry.
    pub(crate) async fn begin_retained(
        &self,
        partition: &Partition,
    ) -> Result<Pending, PublishError> {
        let id = partition.id();
        let mark = self.retained.mark(id);
        let pending = Pending::new(mark.clone());
        if mark.is_written.load(Ordering::SeqCst) {
            return Ok(pending);
        }
        let _writing = mark.writing.lock().await;
        if !mark.is_written.load(Ordering::SeqCst) {
            if self.core.is_cluster() {
                // A former leader may have written one that is not read here yet.
                let index = self.retained.place_of_mark(id);
                let known = self.reach_retained(index);
                if self.core.env.timeout(APPLY_WAIT, known).await.is_err() {
                    pending.finish();
                    let reason = "timed out waiting for retained messages to load";
                    return Err(self.unavailable(self.retained.store.partition_id(index), &reason));
                }
                if mark.is_written.load(Ordering::SeqCst) {
                    return Ok(pending);
                }
            }
            // No retained publish to the partition before this one.
            *mark.looked_since.lock() = Some(partition.epoch());
            let at = partition.ends().committed_end;
            if let Err(code) = self.retained.write_mark(id, Some(at)).await {
                pending.finish();
                let index = self.retained.place_of_mark(id);
                return Err(self.unavailable(self.retained.store.partition_id(index), &code));
            }
            mark.at.fetch_min(at.0, Ordering::SeqCst);
            mark.is_written.store(true, Ordering::SeqCst);
        }
        Ok(pending)
    }

    /// Looks at what former lives and leaders have left above the marks of the partitions that this
    /// node leads.
    pub(crate) async fn repair_retained(&self) {
        for mark in self.retained.all_marks() {
            let Ok(partition) = self.core.partition(mark.partition) else {
                continue;
            };
            if self.has_looked(&mark) {
                continue;
            }
            let epoch = partition.epoch();
            if let Err(error) = self.repair_partition(&partition, mark.at()).await {
                // The mark stays, so it is tried again.
                tracing::warn!(
                    %error,
                    partition = %self.core.partition_name(mark.partition),
                    "failed to recover retained messages; will retry"
                );
                continue;
            }
            *mark.looked_since.lock() = Some(epoch);
        }
        self.metrics.retained.set(self.retained.len() as i64);
    }

    /// Whether this node has led the partition without a break since it looked.
    fn has_looked(&self, mark: &Mark) -> bool {
        let Some(since) = *mark.looked_since.lock() else {
            return false;
        };
        let image = self.core.image();
        let record = image.partition(mark.partition);
        record.is_some_and(|record| leads_since(record, self.core.me(), since))
    }

    /// Moves the marks up of the partitions that this node leads.
    pub(super) async fn advance_marks(&self) {
        for mark in self.retained.all_marks() {
            // The end first: what begins after it is appended above it.
            let Ok(partition) = self.core.partition(mark.partition) else {
                continue;
            };
            let (end, at) = (partition.ends().committed_end, mark.at());
            let is_idle = mark.pending.load(Ordering::SeqCst) == 0;
            let is_written = mark.is_written.load(Ordering::SeqCst);
            if !is_idle || !is_written || end <= at || !self.has_looked(&mark) {
                continue;
            }
            if self
                .retained
                .write_mark(mark.partition, Some(end))
                .await
                .is_ok()
            {
                // It may have been learned meanwhile that it must be lower.
                let (old, new) = (at.0, end.0);
                let _ = mark
                    .at
                    .compare_exchange(old, new, Ordering::SeqCst, Ordering::SeqCst);
            } else {
                self.core.env.sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Forgets the marks of partitions that were deleted. Who leads the partition that a mark is in does it
    /// for all.
    pub(crate) async fn forget_marks(&self) {
        let retained = &self.retained;
        let is_deleted = |mark: &Mark| self.core.image().partition(mark.partition).is_none();
        let mut deleted = retained.all_marks();
        deleted.retain(|mark| is_deleted(mark));
        // The image here may be older than a topic whose mark was read already.
        if deleted.is_empty() || self.core.metadata.barrier().await.is_err() {
            return;
        }
        for mark in deleted.into_iter().filter(|mark| is_deleted(mark)) {
            let id = mark.partition;
            let place = retained.store.partition_id(retained.place_of_mark(id));
            if self.core.leads(place) && retained.write_mark(id, None).await.is_ok() {
                retained.learn_mark(id, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;

    use super::*;

    #[test]
    fn publish_that_fails_does_not_hold_its_mark_and_what_it_may_have_left_is_looked_for() {
        let mark = Arc::new(Mark::new(PartitionId {
            topic: TopicId(uuid::Uuid::from_u128(1)),
            index: PartitionIndex(0),
        }));
        *mark.looked_since.lock() = Some(LeaderEpoch(3));
        let (good, failed) = (Pending::new(mark.clone()), Pending::new(mark.clone()));
        good.finish();
        assert_eq!(*mark.looked_since.lock(), Some(LeaderEpoch(3)));
        assert_eq!(mark.pending.load(Ordering::SeqCst), 1);
        drop(failed);
        assert_eq!(*mark.looked_since.lock(), None);
        assert_eq!(mark.pending.load(Ordering::SeqCst), 0);
    }
}
