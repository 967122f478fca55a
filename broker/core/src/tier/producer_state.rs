//! Reads producer state from the object store, for a leader that cannot get the state from any
//! replica.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_metadata::{Command, PartitionRecord};
use mainstem_record::PartitionId;
use mainstem_replication::TieredIndexes;
use mainstem_tier::{ObjectError, Store};

use super::{
    Tier,
    copies::{CopyError, load_manifest},
};

/// Reads the index of a partition's newest tiered segment.
pub(super) struct NewestIndexes(pub(super) Weak<Tier>);

impl TieredIndexes for NewestIndexes {
    fn newest<'a>(
        &'a self,
        id: PartitionId,
        record: &'a PartitionRecord,
    ) -> BoxFuture<'a, Result<Option<Bytes>, String>> {
        Box::pin(async move {
            let tier = self.0.upgrade().ok_or(CopyError::Stopping)?;
            Ok(newest(&tier, id, record).await?)
        })
    }
}

/// Returns the index of the newest tiered segment, or `None` if that index is lost. Losing the
/// producer state admits duplicates, so corruption counts only if two reads show it, in the right
/// store and under the current manifest.
async fn newest(
    tier: &Arc<Tier>,
    id: PartitionId,
    record: &PartitionRecord,
) -> Result<Option<Bytes>, CopyError> {
    let store = &**tier.store()?;
    let mut read = read_index(store, record).await;
    if matches!(read, Err(ObjectError::Damaged { .. })) {
        read = read_index(store, record).await;
    }
    let (key, flaw) = match read {
        Ok(index) => return Ok(index),
        Err(error @ ObjectError::Unavailable(_)) => return Err(error.into()),
        Err(ObjectError::Damaged { key, flaw }) => (key, flaw),
    };
    tier.check().await?;
    tier.metadata.propose(Command::Barrier).await?;
    let image = tier.metadata.image();
    if image.partition(id).map(|now| now.tier_seq()) != Some(record.tier_seq()) {
        return Err(CopyError::ManifestReplaced);
    }
    tier.metrics.damaged.inc();
    let partition = image.partition_name(id);
    tracing::error!(%partition, %key, %flaw, "tiered object is corrupt or missing");
    Ok(None)
}

/// Reads the index of the segment that ends at the tier end. Returns `None` if the manifest lists
/// no such segment.
async fn read_index(
    store: &dyn Store,
    record: &PartitionRecord,
) -> Result<Option<Bytes>, ObjectError> {
    let Some(manifest) = load_manifest(store, record).await? else {
        return Ok(None);
    };
    let entry = manifest.at(record.tier_end().plus(-1), store).await?;
    let Some(entry) = entry.filter(|entry| entry.end == record.tier_end()) else {
        return Ok(None);
    };
    let index = store
        .get(&entry.pack.to_string(), entry.index_range())
        .await
        .map_err(|error| ObjectError::of_request(entry.pack, error))?;
    entry
        .check_index(&index)
        .map_err(|flaw| flaw.of(entry.pack))?;
    Ok(Some(index))
}
