//! Detects that the store is ahead of the metadata, as happens after a data directory is restored
//! from a copy.
//!
//! The writer of commit `n + 1` has seen commit `n`. So objects that are two commits ahead of a
//! fresh image come from metadata that this cluster has lost, or from a cluster that was restored
//! from this store. Objects of the next commit may also be leftovers of an interrupted upload, so
//! the content of those objects decides.

use std::collections::BTreeSet;

use mainstem_metadata::PartitionRecord;
use mainstem_tier::{Entry, Key, Kind, Manifest, ObjectError, read_entries};

use super::{Deletions, lost_change::lost_change, survey::Survey};
use crate::tier::{
    describe::describe,
    upload::{DutyError, PartitionView, UploadWorker},
};

/// Whether the metadata has sealed exactly this segment, or has repacked or deleted the segment's
/// offsets. A segment whose upload has timed out can be in the store, and be repacked before the
/// next attempt.
fn is_known(record: &PartitionRecord, entry: &Entry) -> bool {
    let digest = entry.digest.to_be_bytes();
    entry.end <= record.log_start
        || record.segments.iter().any(|segment| {
            let is_same = (segment.id, segment.end) == (entry.id, Some(entry.end))
                && segment
                    .digest
                    .is_none_or(|sealed_digest| sealed_digest == digest);
            let covers = segment.base <= entry.base && segment.end >= Some(entry.end);
            is_same || (covers && segment.compaction.is_some())
        })
}

impl UploadWorker {
    /// Fails if `survey` shows that the store is ahead, or if that cannot be decided yet.
    pub(super) async fn check_not_ahead(
        &mut self,
        view: &PartitionView,
        survey: &Survey,
    ) -> Result<(), DutyError> {
        let committed = view.record.tier_seq();
        let mut found = survey.ahead();
        if found.is_none() && self.is_next_commit_lost(view, survey).await? {
            found = survey.leftovers();
        }
        let Some(found) = found else {
            let mut state = self.handle.state.lock();
            (state.is_ahead, state.is_checked) = (false, true);
            return Ok(());
        };

        // The writer of those objects may have had a newer image.
        self.tiering.node.metadata.barrier().await?;
        let fresh = self.view()?;
        if fresh.record.tier_seq() != committed
            || survey.ahead().is_none() && !self.is_next_commit_lost(&fresh, survey).await?
        {
            return Err(DutyError::Stale);
        }

        self.sweep.due = None;
        self.deletions = Deletions::default();
        if !std::mem::replace(&mut self.handle.state.lock().is_ahead, true) {
            tracing::error!(
                partition = %self.tiering.node.partition_name(self.id), committed, found,
                lost_change = self.sweep.lost_change.as_deref(),
                "the store is ahead of the metadata, so nothing of this partition is uploaded or \
                 deleted; run `mainstem tier restore` in a cluster with empty data directories"
            );
        }
        Err(DutyError::Ahead { committed, found })
    }

    /// Whether the objects of the next commit were written under metadata that `view` lacks. The
    /// metadata can go back only with a restart, so a leader checks this only before the first
    /// write.
    async fn is_next_commit_lost(
        &mut self,
        view: &PartitionView,
        survey: &Survey,
    ) -> Result<bool, DutyError> {
        if !self.sweep.is_store_unknown() {
            return Ok(false);
        }

        let record = &*view.record;
        // A manifest is deleted only after the next manifest was committed.
        let named = record
            .manifest()
            .and_then(|manifest| Key::parse(&manifest.key));
        let is_replaced = named.is_some_and(|key| !survey.has_manifest(key));
        let catalog = self
            .catalog
            .clone()
            .filter(|catalog| catalog.object.is_some());
        let committed = catalog.as_ref().map(|catalog| &catalog.manifest.topic);

        for (key, bytes) in survey.next_commit() {
            if self.sweep.explained.contains(&key) {
                continue;
            }

            let mut entries = Vec::new();
            let mut is_lost = false;
            let mut change = None;
            let read = match key.kind {
                Kind::Pack => read_entries(&*self.store, key, bytes, &mut entries).await,
                Kind::Page => Ok(()),
                Kind::Manifest => Manifest::load(&*self.store, key, None).await.map(|next| {
                    let now = describe(&view.image, &view.topic, &view.config);
                    change = lost_change(&now, committed, &next.topic);
                    is_lost =
                        is_replaced || next.log_start() > record.log_start || change.is_some();
                    entries.extend(
                        next.entries()
                            .iter()
                            .filter(|entry| entry.pack.seq == key.seq),
                    );
                }),
            };

            self.sweep.lost_change = change;
            if is_lost || !entries.iter().all(|entry| is_known(record, entry)) {
                return Ok(true);
            }
            // An interrupted upload may leave a corrupt object.
            if let Err(error @ ObjectError::Unavailable(_)) = read {
                return Err(error.into());
            }
            self.sweep.explained.insert(key);
        }

        self.sweep.explained = BTreeSet::new();
        Ok(false)
    }
}
