//! Protects corrupt packs that a restore has taken over from another cluster.
//!
//! A restore reads a pack that no manifest names only up to the first corrupt header. The records
//! after that header may be intact, and no broker has a copy, so the sweep leaves such a pack to
//! the operator. The pack also stays when retention releases the segments that were restored from
//! the pack.

use std::collections::BTreeSet;

use mainstem_tier::{Flaw, Key, Kind, ObjectError, Store, read_entries};

use super::survey::ObjectName;
use crate::tier::restore::SEQ_GAP;

/// The packs in a listing that were written before the partition's last restore.
pub(super) struct Inherited {
    committed: u64,
    /// The keys and sizes of the packs.
    packs: Vec<(Key, u64)>,
}

/// Whether `key` is a pack from before the last restore. Only a restore takes `seq` past a multiple
/// of the gap.
pub(super) fn is_inherited(key: Key, committed: u64) -> bool {
    key.kind == Kind::Pack && key.seq / SEQ_GAP < committed / SEQ_GAP
}

impl Inherited {
    pub(super) fn new(committed: u64) -> Self {
        Self {
            committed,
            packs: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, name: &ObjectName, bytes: u64) {
        let Some(key) = Key::parse(&name.text) else {
            return;
        };
        if is_inherited(key, self.committed) {
            self.packs.push((key, bytes));
        }
    }

    /// Removes from `orphans` the packs whose headers cannot be read to the end.
    pub(super) async fn spare_corrupt(
        self,
        store: &dyn Store,
        orphans: &mut BTreeSet<ObjectName>,
    ) -> Result<(), ObjectError> {
        for (key, bytes) in self.packs {
            let name = ObjectName::from(key);
            if !orphans.contains(&name) {
                continue;
            }
            let mut entries = Vec::new();
            match read_entries(store, key, bytes, &mut entries).await {
                Err(error @ ObjectError::Unavailable(_)) => return Err(error),
                Err(ObjectError::Damaged { flaw, .. }) if flaw != Flaw::Missing => {
                    tracing::warn!(
                        %key, %flaw,
                        "keeping a corrupt pack that may have records which were not restored"
                    );
                    orphans.remove(&name);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use bytes::Bytes;
    use mainstem_env::{Env, MemFs};
    use mainstem_record::{PartitionId, PartitionIndex, TopicId};
    use mainstem_tier::DirectoryStore;
    use uuid::Uuid;

    use super::*;

    #[tokio::test]
    async fn only_a_corrupt_pack_from_before_a_restore_is_spared() {
        let env = Env::real().with_fs(Arc::new(MemFs::new()));
        let root = Path::new("/store");
        env.fs.create_dir_all(root).expect("the root");
        let store = DirectoryStore::new(env.clone(), root);
        let (topic, index) = (TopicId(Uuid::from_u128(1)), PartitionIndex(0));
        let key = |seq, kind| Key::random(&env, PartitionId { topic, index }, seq, kind);
        let keys = [
            key(7, Kind::Pack),
            key(7, Kind::Manifest),
            key(SEQ_GAP + 8, Kind::Pack),
        ];
        let mut inherited = Inherited::new(SEQ_GAP + 9);
        let mut orphans = BTreeSet::from(keys.map(ObjectName::from));
        for name in &orphans {
            let put = store.put(&name.text, Bytes::from_static(b"rubbish")).await;
            put.expect("written");
            inherited.add(name, 7);
        }
        let spared = inherited.spare_corrupt(&store, &mut orphans).await;
        spared.expect("the store answers");
        assert_eq!(
            orphans,
            BTreeSet::from([keys[1], keys[2]].map(ObjectName::from))
        );
    }
}
