//! Whether the store is ahead of the metadata, as after a data directory is put back from a copy.
//!
//! A writer of commit `n + 1` has seen commit `n`. So objects two ahead of a fresh image come from metadata
//! that this cluster has lost, or from a cluster that was restored from its store. Objects of the next commit
//! may also be what an interrupted upload has left, so their content decides.

use std::collections::BTreeSet;

use mainstem_metadata::{PartitionRecord, Topic};
use mainstem_tier::{Entry, Key, Kind, Manifest, ObjectError, TopicDescription, read_entries};

use super::{Deletions, survey::Survey};
use crate::tier::{
    describe::Details,
    upload::{Failure, View, Worker},
};

/// Whether the metadata has sealed exactly this segment, or has deleted its offsets.
fn is_known(record: &PartitionRecord, entry: &Entry) -> bool {
    let digest = entry.digest.to_be_bytes();
    entry.end <= record.log_start
        || record.segments.iter().any(|segment| {
            (segment.id, segment.end) == (entry.id, Some(entry.end))
                && segment.digest.is_none_or(|it| it == digest)
        })
}

/// Whether `next` has a change of the topic that the metadata lacks, such as a longer retention.
fn has_lost_change(
    topic: &Topic,
    committed: Option<&TopicDescription>,
    next: &TopicDescription,
) -> bool {
    let has_other_configs = committed.is_some_and(|it| it.configs != next.configs)
        && !next.configs.iter().eq(&topic.configs);
    has_other_configs
        || usize::try_from(next.partitions).is_ok_and(|it| it > topic.partitions.len())
}

/// The bytes of `next` that the log start has passed, if `next` has raised the retention. Pages count in
/// full, and records that were not tiered as one byte.
fn passed_bytes(
    record: &PartitionRecord,
    committed: Option<&TopicDescription>,
    next: &Manifest,
) -> Option<u64> {
    let limits = |topic: &TopicDescription| {
        let details: Details = serde_json::from_str(&topic.details).ok()?;
        let retention = details.retention?;
        Some([retention.ms, retention.bytes].map(|it| u64::try_from(it).unwrap_or(u64::MAX)))
    };
    let (old, new) = (limits(committed?)?, limits(&next.topic)?);
    let is_raised = new[0] > old[0] || new[1] > old[1];
    let pages = next.pages().iter().map(|it| (it.base, it.bytes));
    let spans = pages.chain(next.entries().iter().map(|it| (it.base, it.bytes)));
    let passed = spans.filter(|(base, _)| *base < record.log_start);
    let bytes: u64 = passed.map(|(_, bytes)| bytes).sum();
    (is_raised && next.log_start() < record.log_start).then_some(bytes.max(1))
}

impl Worker {
    /// Fails if `survey` shows that the store is ahead, or if it cannot tell yet.
    pub(super) async fn check_not_ahead(
        &mut self,
        view: &View,
        survey: &Survey,
    ) -> Result<(), Failure> {
        let committed = view.record.tier_seq();
        let mut found = survey.ahead();
        if found.is_none() && self.is_next_commit_lost(view, survey).await? {
            found = survey.leftovers();
        }
        let Some(found) = found else {
            self.handle.state.lock().is_ahead = false;
            return Ok(());
        };
        // The writer of those objects may have had a newer image.
        self.core.metadata.barrier().await?;
        let fresh = self.view()?;
        if fresh.record.tier_seq() != committed
            || survey.ahead().is_none() && !self.is_next_commit_lost(&fresh, survey).await?
        {
            return Err(Failure::Stale);
        }
        self.sweep.due = None;
        self.deletions = Deletions::default();
        if !std::mem::replace(&mut self.handle.state.lock().is_ahead, true) {
            tracing::error!(
                partition = %self.core.partition_name(self.id), committed, found,
                "the store is ahead of the metadata, so nothing of this partition is uploaded or \
                 deleted; run `mainstem tier restore` in a cluster with empty data directories"
            );
        }
        Err(Failure::Ahead { committed, found })
    }

    /// Whether the objects of the next commit were written under metadata that `view` lacks. The metadata
    /// goes back only with a restart, so a leader asks this only before its first write.
    async fn is_next_commit_lost(&mut self, view: &View, survey: &Survey) -> Result<bool, Failure> {
        if !self.sweep.is_store_unknown() {
            return Ok(false);
        }
        let record = &*view.record;
        // A manifest is deleted only after its successor was committed.
        let named = record.manifest().and_then(|it| Key::parse(&it.key));
        let is_replaced = named.is_some_and(|key| !survey.has_manifest(key));
        let catalog = self.catalog.clone().filter(|it| it.object.is_some());
        let committed = catalog.as_ref().map(|it| &it.manifest.topic);
        // An older retention may have moved the log start before the store was found ahead. To resume
        // would delete the records that the lost change was to keep.
        let was_ahead = self.handle.state.lock().is_ahead;
        let mut passed: Option<u64> = None;
        for (key, bytes) in survey.next_commit() {
            if self.sweep.explained.contains(&key) {
                continue;
            }
            let (mut entries, mut is_lost) = (Vec::new(), false);
            let read = match key.kind {
                Kind::Pack => read_entries(&*self.store, key, bytes, &mut entries).await,
                Kind::Page => Ok(()),
                Kind::Manifest => Manifest::load(&*self.store, key, None).await.map(|next| {
                    is_lost = is_replaced
                        || next.log_start() > record.log_start
                        || (was_ahead && next.log_start() < record.log_start)
                        || has_lost_change(&view.topic, committed, &next.topic);
                    passed = passed.max(passed_bytes(record, committed, &next));
                    entries.extend(next.entries().iter().filter(|it| it.pack.seq == key.seq));
                }),
            };
            if is_lost || !entries.iter().all(|entry| is_known(record, entry)) {
                return Ok(true);
            }
            // An interrupted upload may leave a corrupt object.
            if let Err(error @ ObjectError::Unavailable(_)) = read {
                return Err(error.into());
            }
            // A retry must find it again.
            if passed.is_none() {
                self.sweep.explained.insert(key);
            }
        }
        // An interrupted commit of a longer retention looks the same, so this must not stop the partition.
        if let Some(bytes) = passed {
            self.core.early_deleted_bytes.inc_by(bytes);
            tracing::warn!(
                partition = %self.core.partition_name(self.id),
                bytes,
                log_start = record.log_start.0,
                "deleted records before the topic's retention, if the metadata was put back: the log \
                 start has passed an uncommitted manifest with a longer retention"
            );
        }
        self.sweep.explained = BTreeSet::new();
        Ok(false)
    }
}
