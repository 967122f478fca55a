//! Caches the committed manifest in the leader's memory, so that a round needs no request.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use mainstem_metadata::{ManifestRef, PartitionRecord};
use mainstem_record::Offset;
use mainstem_tier::{Entry, Key, Manifest, ObjectError, PAGE_ENTRIES, PageSource, Store};

use super::{PartitionView, SEGMENTS_MAX, UploadWorker};
use crate::{partition::maintenance::spans::Span, tier::describe::describe};

/// A partition's manifest as of one commit.
pub(in crate::tier) struct Catalog {
    pub(in crate::tier) seq: u64,
    /// The manifest's key and digest. `None` if the metadata names no manifest.
    pub(in crate::tier) object: Option<(Key, u128)>,
    pub(in crate::tier) manifest: Manifest,
    /// The log start that the manifest was trimmed to. A corrupt page can keep the manifest's own
    /// log start lower.
    pub(super) trimmed_to: Offset,
}

/// The key and the digest of the manifest that the metadata names.
fn committed_object(record: &PartitionRecord) -> Result<Option<(Key, u128)>, ObjectError> {
    let Some(ManifestRef { key, digest }) = record.manifest() else {
        return Ok(None);
    };
    let invalid = || ObjectError::Unavailable(format!("invalid key of a manifest: {key}"));
    let key = Key::parse(key).ok_or_else(invalid)?;
    Ok(Some((key, u128::from_be_bytes(*digest))))
}

/// Returns the spans of a manifest: one for each segment of `first_page`, if that page is loaded,
/// one for each later page, and one for each unpaged entry.
fn spans(manifest: &Manifest, first_page: &[Entry]) -> Arc<[Span]> {
    let of_entry = |entry: &Entry| Span {
        base: entry.base,
        end: Some(entry.end),
        bytes: entry.bytes,
        newest_ms: Some(entry.newest_ms),
    };
    let pages = manifest
        .pages()
        .iter()
        .skip(usize::from(!first_page.is_empty()))
        .map(|page| Span {
            base: page.base,
            end: Some(page.end),
            bytes: page.bytes,
            newest_ms: Some(page.newest_ms),
        });

    first_page
        .iter()
        .map(of_entry)
        .chain(pages)
        .chain(manifest.entries().iter().map(of_entry))
        .collect()
}

// === impl Catalog ===

impl Catalog {
    /// Creates a manifest without entries that ends at `end`, to replace the manifest that `view`
    /// names.
    pub(super) fn empty(worker: &UploadWorker, view: &PartitionView, end: Offset) -> Self {
        let mut manifest =
            Manifest::new(worker.id, describe(&view.image, &view.topic, &view.config));
        if end > Offset::ZERO {
            // The append cannot fail, because an empty manifest has nothing to overlap.
            let _ = manifest.append(&[], end, view.record.epoch());
        }
        Self {
            seq: view.record.tier_seq(),
            object: None,
            manifest,
            trimmed_to: Offset::ZERO,
        }
    }

    /// Returns the entries that overlap `offsets`. Loads only the overlapping pages.
    pub(in crate::tier) async fn entries_in(
        &self,
        offsets: Range<Offset>,
        store: &dyn Store,
    ) -> Result<Vec<Entry>, ObjectError> {
        let overlaps = |base, end| base < offsets.end && end > offsets.start;
        let mut entries = Vec::new();
        for summary in self.manifest.pages() {
            if overlaps(summary.base, summary.end) {
                entries.extend_from_slice(summary.covered(&store.page(summary).await?));
            }
        }
        entries.extend_from_slice(self.manifest.entries());
        entries.retain(|entry| overlaps(entry.base, entry.end));
        Ok(entries)
    }

    /// Returns the manifest without the segments that end at or below `log_start`, and the pages
    /// and packs that the trim releases. A corrupt page stays until the log start has passed the
    /// whole page, and that page's packs are left to the sweep.
    pub(super) async fn trimmed(
        &self,
        log_start: Offset,
        store: &dyn Store,
    ) -> Result<(Manifest, BTreeSet<Key>), ObjectError> {
        let mut manifest = self.manifest.clone();
        match manifest.trim(log_start, store).await {
            Err(ObjectError::Damaged { key, .. }) => {
                let page = manifest.pages().iter().find(|page| page.key == key);
                let base = page.map_or(Offset::ZERO, |page| page.base);
                manifest.trim(base, store).await?;
            }
            trimmed => trimmed?,
        }
        if manifest.segments() == self.manifest.segments() {
            return Ok((manifest, BTreeSet::new()));
        }

        let paged = manifest.pages().first().map(|page| page.base);
        let first_kept = paged.or_else(|| Some(manifest.entries().first()?.base));
        // A pack holds neighbouring segments, but after a restore the entries of two packs may
        // alternate.
        let far = manifest
            .pages()
            .get(1 + SEGMENTS_MAX.div_ceil(PAGE_ENTRIES));
        let near = Offset::ZERO..far.map_or(Offset(i64::MAX), |page| page.base);
        let entries = match self.entries_in(near, store).await {
            Err(ObjectError::Damaged { .. }) => Vec::new(),
            entries => entries?,
        };

        let mut released: BTreeSet<Key> = entries.iter().map(|entry| entry.pack).collect();
        for entry in &entries {
            if first_kept.is_some_and(|first| entry.base >= first) {
                released.remove(&entry.pack);
            }
        }

        let gone = self.manifest.pages().len() - manifest.pages().len();
        released.extend(self.manifest.pages().iter().take(gone).map(|page| page.key));
        Ok((manifest, released))
    }
}

// === impl UploadWorker ===

impl UploadWorker {
    /// Loads the manifest that `view` names, unless that manifest is already loaded.
    pub(super) async fn load_catalog(&mut self, view: &PartitionView) -> Result<(), ObjectError> {
        if self.catalog_of(view).is_ok() {
            return Ok(());
        }

        let object = committed_object(&view.record)?;
        if self.catalog.take().is_some() {
            // Tiering was turned off, or another leader came and went unnoticed.
            self.sweep.start_over(object.is_none());
        }

        let catalog = match object {
            None => Catalog::empty(self, view, view.record.tier_end()),
            Some((key, digest)) => {
                let manifest = Manifest::load(&*self.store, key, Some(digest)).await?;
                Catalog {
                    seq: view.record.tier_seq(),
                    object,
                    trimmed_to: manifest.log_start(),
                    manifest,
                }
            }
        };
        self.adopt(catalog).await;
        Ok(())
    }

    /// Makes a committed manifest the current one, and publishes the manifest's spans to total
    /// retention.
    pub(super) async fn adopt(&mut self, catalog: Catalog) {
        let catalog = self.catalog.insert(Arc::new(catalog)).clone();
        let mut first_page = Vec::new();
        if let Some(summary) = catalog.manifest.pages().first() {
            if self
                .first_page
                .as_ref()
                .is_none_or(|(key, _)| *key != summary.key)
            {
                // If the load fails, retention treats the page as one span until the next commit.
                let loaded = self.store.page(summary).await.ok();
                self.first_page = loaded.map(|entries| (summary.key, entries));
            }
            if let Some((_, entries)) = &self.first_page {
                first_page.extend_from_slice(summary.covered(entries));
            }
        }
        self.handle.state.lock().history = spans(&catalog.manifest, &first_page);
    }
}
