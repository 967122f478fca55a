//! Deletes a cluster's old backups, under a lock that keeps two nodes of the cluster from writing
//! at once.
//!
//! A node writes a lock object `<broker>-<incarnation>-<random>` and then lists the other locks, so
//! at least one of two competing nodes sees the other. The lock of a node that is fenced or has
//! restarted is deleted. A holder therefore checks that the lock still exists before committing a
//! backup or deleting data.
//!
//! A holder may lose the lock right after a check. To commit, the holder therefore writes a marker,
//! writes the descriptor, checks the lock, and only then deletes the marker. A later holder deletes
//! every descriptor that has a marker before deciding which data is needed. The markers stay,
//! because the write of a descriptor may still be in flight.
//!
//! Deletions may also continue after the lock is lost, while a new backup reuses the packs in the
//! store. A holder therefore writes a **notice** before checking the lock and deleting, and removes
//! the notice afterwards. A later holder that finds a notice deletes all unneeded data before
//! copying, and so never reuses a pack that is about to be deleted.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_admin_types::backup::BackupInfo;
use mainstem_broker_core::Core;
use mainstem_record::Member;
use mainstem_tier::{Key, Store};

use super::{
    Archive, BackupError, Descriptor,
    archive::{INDEX, PENDING, STATE, keys, pending},
    newest_image,
    writer::disputed_sequence,
};

/// The delay before retrying a failed deletion of the lock object in the backup store.
const RELEASE_PAUSE: Duration = Duration::from_secs(5);
/// The number of objects that pruning deletes before checking again that this node still holds the
/// backup store's lock.
const DELETIONS_PER_CHECK: usize = 100;
/// The key prefix of the marker objects that say that a node has begun to delete unneeded backup
/// data.
const NOTICES: &str = "backups/pruning/";

/// The right to write and delete this cluster's backups in one store.
pub(super) struct Lock<'a> {
    core: &'a Arc<Core>,
    archive: &'a Archive,
    prefix: String,
    key: String,
}

fn prefix_of(prefix: &str, member: Member) -> String {
    format!("{prefix}{}-{}-", member.broker, member.incarnation)
}

impl<'a> Lock<'a> {
    /// Creates this node's handle on the lock of a backup store. The lock is not acquired yet.
    pub(super) fn new(core: &'a Arc<Core>, archive: &'a Archive) -> Self {
        let prefix = format!("backups/locks/{}/", core.image().cluster_id);
        let key = format!("{}{}", prefix_of(&prefix, core.me()), core.env.random_u64());
        Self {
            core,
            archive,
            prefix,
            key,
        }
    }

    pub(super) async fn acquire(&self) -> Result<(), BackupError> {
        let store = &*self.archive.store;
        store.put(&self.key, Bytes::from_static(b"\n")).await?;

        let mut others = keys(store, &self.prefix).await?;
        others.retain(|key| *key != self.key);
        let image = newest_image(self.core).await?;
        for key in others {
            // An older lock of this node is stale, because a node runs one job at a time.
            let holder = image.brokers.values().find(|broker| {
                let is_live = !broker.fenced && broker.id != self.core.node_id();
                is_live
                    && image
                        .member(broker.id)
                        .is_some_and(|member| key.starts_with(&prefix_of(&self.prefix, member)))
            });
            if let Some(node) = holder.map(|broker| broker.id) {
                return Err(BackupError::Locked(node));
            }
            store.delete(&key).await?;
        }

        Ok(())
    }

    /// Fails unless this node's lock object still exists in the backup store.
    async fn check(&self) -> Result<(), BackupError> {
        let found = self.archive.store.get(&self.key, 0..1).await;
        found.map(drop).map_err(BackupError::LockLost)
    }

    /// Commits a backup whose data has been written, by storing the descriptor.
    pub(super) async fn commit(&self, backup: &Descriptor) -> Result<(), BackupError> {
        let store = &*self.archive.store;
        let key = backup.key();
        let marker = format!("{}{PENDING}", key.trim_end_matches(".json"));
        let empty = Bytes::from_static(b"\n");
        let bytes = backup.encode()?;
        store.put(&marker, empty).await?;
        store.put(&key, bytes).await?;
        self.check().await?;
        store.delete(&marker).await?;
        // Another holder may have seen the marker and deleted the descriptor.
        self.check().await
    }

    /// Releases the backup store's lock by deleting the lock object, retrying in the background if
    /// the store is down.
    pub(super) async fn release(self) {
        let store = self.archive.store.clone();
        let key = self.key;
        if store.delete(&key).await.is_ok() {
            return;
        }
        let env = self.core.env.clone();
        let stop = self.core.stop.clone();
        self.core.spawn("backup lock", async move {
            let retry = async {
                while store.delete(&key).await.is_err() {
                    env.sleep(RELEASE_PAUSE).await;
                }
            };
            stop.run_until_cancelled(retry).await;
        });
    }

    /// Finishes deleting the unneeded backup data that an earlier holder of the store's lock began
    /// to delete. Must run before a backup.
    pub(super) async fn finish_pruning(&self) -> Result<(), BackupError> {
        let prefix = format!("{NOTICES}{}/", self.core.image().cluster_id);
        let notices = keys(&*self.archive.store, &prefix).await?;
        if notices.is_empty() {
            return Ok(());
        }
        self.prune(None).await
    }

    /// Returns the sequence number of the next backup.
    pub(super) async fn next_sequence(&self) -> Result<u64, BackupError> {
        let image = self.core.image();
        let (backups, _) = self.archive.list(Some(&image.cluster_id), None).await?;
        let last = backups.last().map_or(0, |newest| newest.sequence);
        Ok(last + 1)
    }

    /// Deletes the leftovers of a failed backup attempt: the state files `states`, and all unneeded
    /// data objects (packs) unless `has_added_packs` is set. The next attempt would reuse the
    /// packs, but the packs may be what fills the store.
    pub(super) async fn clean_up(
        &self,
        states: &[String],
        has_added_packs: bool,
    ) -> Result<(), BackupError> {
        let data = self.archive.data(&self.core.image().cluster_id);
        for state in states {
            data.delete(state).await?;
        }
        if has_added_packs {
            return Ok(());
        }
        self.prune(None).await
    }

    /// Deletes the data that no backup of this cluster needs.
    ///
    /// If `newest` is scheduled, the scheduled backups beyond `mainstem.backup.keep` are deleted
    /// first, except the newest complete backup and the backups that a dispute protects. No data is deleted while the descriptor or a
    /// manifest of any remaining backup is unreadable.
    pub(super) async fn prune(&self, newest: Option<&BackupInfo>) -> Result<(), BackupError> {
        let archive = self.archive;
        let cluster_id = self.core.image().cluster_id.clone();
        let prefix = format!("{NOTICES}{cluster_id}/");
        let mut notices = keys(&*archive.store, &prefix).await?;

        let index = format!("{INDEX}{cluster_id}/");
        let found = keys(&*archive.store, &index).await?;
        for key in pending(&found) {
            self.check().await?;
            archive.store.delete(&key).await?;
        }

        let (backups, damage) = archive.list(Some(&cluster_id), None).await?;
        if newest.is_some_and(|newest| !backups.iter().any(|backup| backup.info.id == newest.id)) {
            return Err(BackupError::NotListed);
        }

        let complete = backups
            .iter()
            .rev()
            .find(|backup| backup.info.is_complete());
        let newest_complete = complete.map(|backup| backup.info.id);
        let disputed = disputed_sequence(archive, &cluster_id).await?;

        let mut kept = Vec::new();
        let mut scheduled = 1;
        for backup in backups.into_iter().rev() {
            if backup.info.scheduled
                && newest.is_some_and(|info| info.scheduled && info.id != backup.info.id)
            {
                scheduled += 1;
                if scheduled > self.core.config.backup.keep
                    && Some(backup.info.id) != newest_complete
                    && disputed.is_none_or(|sequence| backup.sequence > sequence)
                {
                    archive.store.delete(&backup.key()).await?;
                    continue;
                }
            }
            kept.push(backup);
        }

        if let Some(error) = damage.first() {
            return Err(error.clone().into());
        }
        let data: &dyn Store = &archive.data(&cluster_id);
        let mut needed = BTreeSet::new();
        for backup in &kept {
            needed.insert(backup.state.clone());
            for name in &backup.manifests {
                if needed.insert(name.clone()) {
                    let manifest = backup.manifest(data, name).await?;
                    let named = manifest
                        .keys(data)
                        .await
                        .map_err(|error| backup.failed(error))?;
                    needed.extend(named.iter().map(Key::to_string));
                }
            }
        }

        let mut unneeded = keys(data, "").await?;
        unneeded.retain(|key| {
            let parsed = Key::parse(key).or_else(|| Key::parse_temporary(key));
            (parsed.is_some() || key.starts_with(STATE)) && !needed.contains(key)
        });
        if unneeded.is_empty() {
            // Without the lock, a notice may belong to a later holder and must not be deleted.
            self.check().await?;
        } else {
            let notice = format!("{prefix}{}", self.core.env.random_u64());
            let empty = Bytes::from_static(b"\n");
            archive.store.put(&notice, empty).await?;
            notices.push(notice);
        }

        for some in unneeded.chunks(DELETIONS_PER_CHECK) {
            self.check().await?;
            for key in some {
                data.delete(key).await?;
            }
        }
        for notice in notices {
            archive.store.delete(&notice).await?;
        }

        Ok(())
    }
}
