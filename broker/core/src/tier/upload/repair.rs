//! Replaces corrupt or missing objects, as far as the brokers still have the content.
//!
//! | object   | what the leader does |
//! |----------|----------------------|
//! | pack     | takes the tier end back to its first segment that a broker has, and uploads again |
//! | page     | the same, if brokers have all its segments |
//! | manifest | commits the copy in its memory; without one, starts over once nothing is only in the store |

use mainstem_log::Damage;
use mainstem_metadata::PartitionRecord;
use mainstem_record::Offset;
use mainstem_tier::{Entry, Key, Kind, Manifest, ObjectError};

use super::{Catalog, DutyError, NextRun, PartitionView, UploadWorker, commit::ManifestChange};

/// Whether a broker has the readable records of `entry`.
pub(in crate::tier) fn is_on_a_broker(record: &PartitionRecord, entry: &Entry) -> bool {
    let chain = &record.segments;
    let found = chain.binary_search_by(|segment| segment.base.cmp(&entry.base));
    let segment = found.ok().and_then(|place| chain.get(place));
    entry.end > record.log_start && segment.is_some_and(|segment| !segment.complete.is_empty())
}

/// Returns the rewind that removes all segments from `offset` on from the manifest, or `None` if
/// the metadata does not allow that rewind.
fn rewind_to(record: &PartitionRecord, offset: Offset) -> Option<ManifestChange> {
    let readable = offset.max(record.log_start);
    let first = record
        .segments
        .iter()
        .find(|segment| segment.end.is_none_or(|end| end > readable))?;
    let base = Some(first.base).filter(|base| *base <= readable)?;
    let end = record.tier_end_after_rewind(base)?;
    Some(ManifestChange::Rewind { base, end })
}

impl UploadWorker {
    /// Handles the newest object that was reported as corrupt or missing.
    pub(super) async fn repair(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
    ) -> Result<NextRun, DutyError> {
        let Some(key) = self.handle.state.lock().suspects.last().copied() else {
            return Ok(NextRun::Round);
        };
        let tier = self.tier.clone();
        let _turn = tier.turn().await;
        if let Some(change) = self.remedy(view, catalog, key).await? {
            self.replace(view, catalog, change).await?;
        }
        self.handle.state.lock().suspects.remove(&key);
        Ok(NextRun::Now)
    }

    /// Returns the change that replaces the object `key`. Returns `None` if the manifest no longer
    /// names the object, or if no repair is possible.
    async fn remedy(
        &self,
        view: &PartitionView,
        catalog: &Catalog,
        key: Key,
    ) -> Result<Option<ManifestChange>, DutyError> {
        let record = &*view.record;
        let store = &*self.store;
        let from = match key.kind {
            Kind::Manifest => {
                let Some((key, digest)) = catalog.object.filter(|(named, _)| *named == key) else {
                    return Ok(None);
                };
                return match Manifest::load(store, key, Some(digest)).await {
                    Err(ObjectError::Damaged { .. }) => Ok(Some(ManifestChange::Keep)),
                    loaded => Ok(loaded.map(|_| None)?),
                };
            }
            Kind::Page => catalog
                .manifest
                .pages()
                .iter()
                .find(|page| page.key == key)
                .map(|page| page.base),
            Kind::Pack => {
                let local = record.local_start()..record.tier_end();
                let entries = match catalog.entries_in(local, store).await {
                    Err(ObjectError::Damaged { key: page, .. }) => {
                        self.handle.suspect(page);
                        catalog.manifest.entries().to_vec()
                    }
                    entries => entries?,
                };
                let mut entries = entries.iter();
                let first =
                    entries.find(|entry| entry.pack == key && is_on_a_broker(record, entry));
                first.map(|entry| entry.base)
            }
        };

        let is_given_up = |damage: &Damage| {
            damage.partition == self.id
                && from.is_some_and(|from| from <= damage.base)
                && damage.base < record.tier_end()
        };
        if let Some(damage) = self
            .tiering
            .node
            .log
            .damages()
            .into_iter()
            .find(is_given_up)
        {
            // The manifest keeps naming the object, so that the intact parts are served, and the
            // object stays reported.
            let damage = Box::new(damage);
            return Err(DutyError::AwaitsRepair { key, damage });
        }

        let change = from.and_then(|from| rewind_to(record, from));
        if key.kind == Kind::Pack && from.is_some() && change.is_none() {
            // The pack stays reported, which keeps the pack's segments on the brokers.
            return Err(DutyError::CannotRewind(key));
        }
        Ok(change)
    }

    /// Replaces an unloadable committed manifest with an empty one, if brokers have all readable
    /// records. Otherwise the partition uploads, drops and sweeps nothing until the object is put
    /// back, or until the log start has passed the records that only the store has.
    pub(super) async fn start_over(
        &mut self,
        view: &PartitionView,
        damage: ObjectError,
    ) -> Result<(), DutyError> {
        let record = &*view.record;
        let (change, end) = match rewind_to(record, record.log_start) {
            _ if record.tiered_range().is_none() => (ManifestChange::Keep, record.tier_end()),
            Some(ManifestChange::Rewind { base, end }) => {
                (ManifestChange::Rewind { base, end }, end)
            }
            _ => return Err(damage.into()),
        };
        self.replace(view, &Catalog::empty(self, view, end), change)
            .await
    }

    async fn replace(
        &mut self,
        view: &PartitionView,
        base: &Catalog,
        change: ManifestChange,
    ) -> Result<(), DutyError> {
        if let ManifestChange::Rewind { end, .. } = change {
            self.sweep.note_rewind(view.record.tier_end());
            tracing::warn!(
                partition = %self.tiering.node.partition_name(self.id),
                from = %end,
                "uploading segments again to replace a corrupt or missing object"
            );
        }
        self.sweep_soon();
        self.commit(base, change).await
    }
}
