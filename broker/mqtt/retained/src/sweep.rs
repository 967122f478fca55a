//! Removes obsolete entries from `__mqtt_retained`. The leader of each partition sweeps on behalf
//! of all nodes.
//!
//! Readers skip expired messages and the messages of deleted Kafka topics at once. The sweep
//! removes such messages from the log, and so from every index. Each sweep starts from the index
//! and the metadata alone, so a new leader finishes the work of a former leader.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_mqtt_base::{
    PublishError,
    limits::{RETAINED_SCAN_STEP, RETRY_PAUSE},
};
use mainstem_record::{Offset, TopicId};

use super::{
    Place, Retained,
    index::{Budget, IndexSlot},
    records::{Entry, Key},
    store::Writes,
};
use crate::limits::RETAINED_SWEEP_INTERVAL;

/// Returns the error for a topic that is missing from the image, but whose deletion is not
/// confirmed.
fn stale_metadata() -> PublishError {
    PublishError::Transient("the metadata is not known to be current".to_owned())
}

// === impl Retained ===

impl Retained {
    /// Sweeps on each wake-up, and at an interval for expired messages.
    pub(super) async fn keep_sweeping(self: Arc<Self>) {
        let env = &self.core.env;
        let mut due = env.now() + RETAINED_SWEEP_INTERVAL;
        loop {
            let is_due = env.now() >= due;
            if is_due {
                due = env.now() + RETAINED_SWEEP_INTERVAL;
                for source in self.all_sources() {
                    source.request_mark();
                }
            }
            if let Err(error) = self.sweep_once(is_due).await {
                tracing::warn!(%error, "failed to clean up retained messages; retrying");
                env.sleep(RETRY_PAUSE).await;
                continue;
            }
            // A wake-up and a timeout both lead to a sweep.
            let pause = due.saturating_sub(env.now());
            let _ = env.timeout(pause, self.sweep.notified()).await;
        }
    }

    /// Rewrites entries that came out of order, and deletes the entries of deleted Kafka topics.
    /// With `with_expired`, also deletes expired messages.
    pub async fn sweep_once(&self, with_expired: bool) -> Result<(), PublishError> {
        self.rewrite_overtaken().await?;
        let deleted = self.find_deleted_topics().await;
        let has_expired = with_expired && self.index.read().has_expiring();
        let led = self.store.led();
        if !led.is_empty() && (has_expired || !deleted.is_empty()) {
            self.store.reach_all(led).await;
            self.remove_obsolete(&deleted).await?;
        }
        self.forget_deleted_sources().await?;
        let image = self.core.image();
        let index = self.index.read();
        let mut others = index.kafka_topics().filter(|id| !deleted.contains(id));
        if others.any(|id| image.topic_by_id(id).is_none()) {
            Err(stale_metadata())
        } else {
            Ok(())
        }
    }

    /// Writes the winning message or deletion again where an earlier one follows it in the log. The
    /// leader of the record's partition does this too, because a leader of `__mqtt_retained` that
    /// is not upgraded yet leaves the job to that node.
    async fn rewrite_overtaken(&self) -> Result<(), PublishError> {
        let is_ours = |(topic, latest): &(&Arc<str>, Place)| {
            let index = self.store.index_of(topic);
            (self.store.leads(index) || self.core.partitions.leads(latest.partition))
                && self.store.check(index).is_ok()
        };
        let ours = || -> Vec<(Arc<str>, Place)> {
            let index = self.index.read();
            index
                .overtaken()
                .filter(is_ours)
                .map(|(topic, latest)| (topic.clone(), latest))
                .collect()
        };

        // While the log is being loaded, the winning record may be a later one.
        let indexes: BTreeSet<_> = ours()
            .iter()
            .map(|entry| self.store.index_of(&entry.0))
            .collect();
        for index in &indexes {
            self.store.reach(*index).await?;
        }

        let mut overtaken = ours();
        overtaken.retain(|(topic, _)| indexes.contains(&self.store.index_of(topic)));
        for (topic, latest) in overtaken {
            let slot = self.index.read().get(&topic);
            let records = match slot {
                None => Entry::deletion(latest).records(&topic),
                Some(slot) => match self.load(vec![(topic.clone(), slot)]).await?.entries.pop() {
                    Some(entry) => Entry::of(&entry).records(&topic),
                    None => continue,
                },
            };
            let mut writes = Writes::default();
            writes.push(self.store.index_of(&topic), records);
            self.write_and_apply(writes).await?;
        }
        Ok(())
    }

    /// Removes expired messages and the messages of the `deleted` Kafka topics.
    async fn remove_obsolete(&self, deleted: &BTreeSet<TopicId>) -> Result<(), PublishError> {
        let budget = Budget {
            topics: RETAINED_SCAN_STEP,
            messages: usize::MAX,
            bytes: usize::MAX,
        };
        let mut after: Option<Arc<str>> = None;
        loop {
            let time = self.core.env.deletion_timeline();
            let is_obsolete = |_: &str, slot: &IndexSlot| {
                slot.has_expired(&time) || deleted.contains(&slot.place.partition.topic)
            };
            let selection = self
                .index
                .read()
                .search("", after.as_deref(), budget, is_obsolete);
            let mut writes = Writes::default();
            for (topic, slot) in selection.found {
                let index = self.store.index_of(&topic);
                if self.store.leads(index) {
                    writes.push(index, Entry::deletion(slot.place.removal()).records(&topic));
                }
            }
            self.write_and_apply(writes).await?;
            after = selection.next;
            if after.is_none() {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Writes the records and waits for the index to apply them, so that the next sweep does not
    /// write the same records again.
    pub(super) async fn write_and_apply(&self, writes: Writes) -> Result<(), PublishError> {
        let written = self.store.write(writes).await?;
        self.store.wait_for(written).await;
        Ok(())
    }

    /// Removes the marks and the progress of deleted partitions.
    async fn forget_deleted_sources(&self) -> Result<(), PublishError> {
        let mut deleted = self.all_sources();
        deleted.retain(|source| self.core.image().partition(source.id).is_none());
        // The local image may predate a topic whose mark is already applied.
        if deleted.is_empty() {
            return Ok(());
        }
        if !self.has_fresh_metadata().await {
            return Err(stale_metadata());
        }
        deleted.retain(|source| self.core.image().partition(source.id).is_none());

        let mut writes = Writes::default();
        for source in deleted {
            let id = source.id;
            let index = source.store_index;
            let has_progress = source.progress().borrow().seen > Offset::ZERO;
            let mark = source.has_mark().then_some(Key::Mark(id));
            let keys = mark
                .into_iter()
                .chain(has_progress.then_some(Key::Progress(id)));
            let tombstones: Vec<_> = keys.map(|key| key.record(None)).collect();
            if tombstones.is_empty() {
                self.forget_source(id);
            } else if self.store.leads(index) {
                writes.push(index, tombstones);
            }
        }

        self.write_and_apply(writes).await
    }
}
