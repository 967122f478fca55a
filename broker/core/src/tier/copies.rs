//! Gives replication access to the segments in the object store. The store is a source for
//! rebuilding a sealed segment that is corrupt on the brokers, and is the remaining copy when a
//! broker deletes the local one.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use mainstem_env::BoxFuture;
use mainstem_metadata::{PartitionRecord, ProposeError, SegmentRecord};
use mainstem_record::{PartitionId, SegmentId};
use mainstem_replication::{TieredCopies, TieredCopy};
use mainstem_tier::{
    Entry, Key, Kind, Manifest, ObjectError, Store, list_partitions, read_entries, verify_pack,
};

use super::{Tier, TierDown, Tiering};

/// The maximum number of packs, newest first, that are searched for a segment that no manifest
/// lists.
const PACKS_MAX: usize = 1024;

/// The reason why a segment's copy in the store cannot be used. Replication gets only the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("the node is stopping")]
    Stopping,
    #[error("tiered storage is off")]
    TierOff,
    #[error("the manifest does not list the segment")]
    Unlisted,
    #[error("the manifest was replaced")]
    ManifestReplaced,
    #[error(transparent)]
    Down(#[from] TierDown),
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error(transparent)]
    Metadata(#[from] ProposeError),
}

impl From<CopyError> for String {
    fn from(error: CopyError) -> Self {
        error.to_string()
    }
}

/// Finds and reads the segments in packs.
pub(super) struct PackCopies(pub(super) Weak<Tiering>);

/// Loads the committed manifest, or returns `None` if the metadata names none.
pub(super) async fn load_manifest(
    store: &dyn Store,
    record: &PartitionRecord,
) -> Result<Option<Manifest>, ObjectError> {
    let named = record.manifest();
    let Some((key, digest)) =
        named.and_then(|manifest| Some((Key::parse(&manifest.key)?, manifest.digest)))
    else {
        return Ok(None);
    };
    let digest = Some(u128::from_be_bytes(digest));
    Manifest::load(store, key, digest).await.map(Some)
}

/// Searches the headers of the packs that are not `named`. An upload may be uncommitted, or may
/// have been rolled back.
async fn search(
    store: &dyn Store,
    id: PartitionId,
    segment: SegmentId,
    named: &BTreeSet<Key>,
) -> Result<Vec<Entry>, ObjectError> {
    let mut listed = list_partitions(store, &Key::partition_prefix(id))
        .await
        .map_err(|error| ObjectError::Unavailable(error.to_string()))?;
    let mut packs = listed.remove(&id).unwrap_or_default().objects;
    packs.retain(|key, _| key.kind == Kind::Pack && !named.contains(key));

    let mut found = Vec::new();
    for (pack, bytes) in packs.into_iter().rev().take(PACKS_MAX) {
        let read = read_entries(store, pack, bytes, &mut found).await;
        if let Err(error @ ObjectError::Unavailable(_)) = read {
            return Err(error);
        }
        found.retain(|entry| entry.id == segment);
    }
    Ok(found)
}

/// Returns a segment's entry in the committed manifest, or else the entries that a search of the
/// packs finds.
async fn locate(
    store: &dyn Store,
    id: PartitionId,
    record: &PartitionRecord,
    sealed: &SegmentRecord,
) -> Result<Vec<Entry>, ObjectError> {
    let mut named = BTreeSet::new();
    let listed = async {
        let Some(manifest) = load_manifest(store, record).await? else {
            return Ok(None);
        };
        if record.is_tiered(sealed) {
            return manifest.at(sealed.base, store).await;
        }
        named = manifest.keys(store).await?;
        // The tier end may have been rolled back into this pack.
        if let Some(last) = manifest.at(manifest.end().plus(-1), store).await? {
            named.remove(&last.pack);
        }
        Ok(None)
    };
    match listed.await {
        Ok(Some(entry)) if entry.id == sealed.id => Ok(vec![entry]),
        Err(error @ ObjectError::Unavailable(_)) => Err(error),
        _ => search(store, id, sealed.id, &named).await,
    }
}

impl PackCopies {
    fn tiering(&self) -> Result<Arc<Tiering>, CopyError> {
        self.0.upgrade().ok_or(CopyError::Stopping)
    }

    fn tier(&self) -> Result<Arc<Tier>, CopyError> {
        self.tiering()?.tier().cloned().ok_or(CopyError::TierOff)
    }

    async fn verify_entry(&self, id: PartitionId, segment: SegmentId) -> Result<(), CopyError> {
        let tiering = self.tiering()?;
        let tier = self.tier()?;
        let store = &**tier.store()?;
        let image = tiering.node.image();
        let record = image.partition(id).ok_or(CopyError::Unlisted)?;
        let sealed = record.segments.iter().find(|sealed| sealed.id == segment);
        let base = sealed.ok_or(CopyError::Unlisted)?.base;

        let listed = async {
            match load_manifest(store, record).await? {
                Some(manifest) => manifest.at(base, store).await,
                None => Ok(None),
            }
        };
        let verified = match listed.await {
            Ok(Some(entry)) if entry.id == segment => {
                verify_pack(&tiering.node.env, store, &[entry]).await
            }
            Ok(_) => return Err(CopyError::Unlisted),
            Err(error) => Err(error),
        };

        if let Err(ObjectError::Damaged { key, .. }) = &verified {
            tiering.report_tier_damage(*key);
        }
        Ok(verified?)
    }

    async fn entries(&self, id: PartitionId, segment: SegmentId) -> Result<Vec<Entry>, CopyError> {
        let tier = self.tier()?;
        let image = tier.metadata.image();
        let is_tiered = image
            .topic_by_id(id.topic)
            .is_some_and(|topic| topic.is_tiered());
        if !is_tiered {
            return Ok(Vec::new());
        }

        let Some(record) = image.partition(id) else {
            return Ok(Vec::new());
        };
        let Some(sealed) = record.segments.iter().find(|sealed| sealed.id == segment) else {
            return Ok(Vec::new());
        };

        let store = &**tier.store()?;
        Ok(locate(store, id, record, sealed).await?)
    }
}

impl TieredCopies for PackCopies {
    fn find(
        &self,
        id: PartitionId,
        segment: SegmentId,
    ) -> BoxFuture<'_, Result<Vec<TieredCopy>, String>> {
        Box::pin(async move {
            let entries = self.entries(id, segment).await?;
            let copies = entries.iter().map(|entry| TieredCopy {
                key: entry.pack.to_string(),
                batches: entry.log_range(),
                index: entry.index_range(),
            });
            Ok(copies.collect())
        })
    }

    fn verify(&self, id: PartitionId, segment: SegmentId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.verify_entry(id, segment).err_into())
    }

    fn read<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async move {
            let tier = self.tier()?;
            let store = tier.store().map_err(CopyError::Down)?;
            let read = store.get(key, range).await;
            read.map_err(|error| format!("{key}: {error}"))
        })
    }
}
