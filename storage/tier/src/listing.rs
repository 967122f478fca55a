//! The objects of partitions, as a listing shows them.

use std::collections::BTreeMap;

use mainstem_record::PartitionId;

use crate::{
    key::{Key, Kind},
    store::{Store, StoreError},
};

/// The objects of one partition. A listing is no snapshot: it may lack what was written meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Their sizes, in the order of their `seq`.
    pub objects: BTreeMap<Key, u64>,
    /// Temporary files: the key that each was meant for, and its own name.
    pub temporary: Vec<(Key, String)>,
}

impl Listing {
    /// The highest `seq` of a manifest.
    pub fn newest_seq(&self) -> Option<u64> {
        let mut newest_first = self.objects.keys().rev();
        Some(newest_first.find(|key| key.kind == Kind::Manifest)?.seq)
    }

    /// The manifests with that `seq`. At most one of them was committed.
    pub fn newest_manifests(&self) -> Vec<Key> {
        let newest = self.newest_seq();
        let keys = self.objects.keys().copied();
        keys.filter(|key| key.kind == Kind::Manifest && Some(key.seq) == newest)
            .collect()
    }
}

/// Lists our objects under `prefix`, by partition. Other names are left out.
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
