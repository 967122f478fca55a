//! Lists the objects in the store, grouped by partition.

use std::collections::BTreeMap;

use mainstem_record::PartitionId;

use crate::{
    key::{Key, Kind},
    store::{Store, StoreError},
};

/// The objects of one partition. A listing is not a snapshot, and may lack objects that were
/// written meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The size of each object, in the order of `seq`.
    pub objects: BTreeMap<Key, u64>,
    /// The temporary files, each as the intended key and the file's own name.
    pub temporary: Vec<(Key, String)>,
}

impl Listing {
    /// Returns the highest `seq` of any manifest.
    pub fn newest_seq(&self) -> Option<u64> {
        let mut newest_first = self.objects.keys().rev();
        Some(newest_first.find(|key| key.kind == Kind::Manifest)?.seq)
    }

    /// Returns the manifests with the highest `seq`. At most one was committed.
    pub fn newest_manifests(&self) -> Vec<Key> {
        let newest = self.newest_seq();
        let keys = self.objects.keys().copied();
        keys.filter(|key| key.kind == Kind::Manifest && Some(key.seq) == newest)
            .collect()
    }
}

/// Lists Mainstem's objects under `prefix`, by partition. Other names are omitted.
pub async fn list_partitions(
    store: &dyn Store,
    prefix: &str,
) -> Result<BTreeMap<PartitionId, Listing>, StoreError> {
    let mut partitions: BTreeMap<PartitionId, Listing> = BTreeMap::new();
    let mut token = None;
    loop {
        let page = store.list(prefix, token).await?;
        for object in page.objects {
            if let Some(key) = Key::parse(&object.key) {
                let listing = partitions.entry(key.partition).or_default();
                listing.objects.insert(key, object.bytes);
            } else if let Some(key) = Key::parse_temporary(&object.key) {
                let listing = partitions.entry(key.partition).or_default();
                listing.temporary.push((key, object.key));
            }
        }
        token = page.next;
        if token.is_none() {
            return Ok(partitions);
        }
    }
}
