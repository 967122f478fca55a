//! Ensures that only one machine writes a cluster id's backups in a store.
//!
//! A cloned machine has the id and the metadata of the original. If both wrote backups, a restore
//! would return the data of whichever wrote last. The store therefore holds a **token**, which each
//! backup replaces, first in the metadata and then in the store. Once one machine has replaced the
//! token, the other machine no longer knows the current token.
//!
//! The clone may write first. The store therefore also lists the processes that have written. A
//! running process that finds itself in that list, under an unknown token, knows that the newer
//! writer is a clone.
//!
//! If both machines have restarted, nothing tells which is the original. The rejected machine therefore records a
//! **dispute**, which keeps the backups of that moment from being pruned until an operator names the writer.

use std::sync::Arc;

use mainstem_broker_core::Core;
use mainstem_metadata::{Command, Image};
use mainstem_tier::StoreError;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Archive, BackupError, newest_image};

/// The maximum number of broker processes that the backup store remembers as having written
/// backups, for detecting a cloned machine.
const PROCESSES_MAX: usize = 32;
const OBJECT_BYTES_MAX: u64 = 4096;

/// The warning of a backup or a restore while two machines with the same cluster id compete for the
/// store.
pub(super) const DISPUTE_WARNING: &str = "two machines with this cluster's id have used this store, so the \
    newer backups may hold a clone's data; `mainstem backup list` shows all, and \
    `mainstem backup --to URL --take-over` at the original settles the dispute";

/// The object `backups/writers/<cluster>.json`, which identifies the machine that may write a
/// cluster id's backups.
#[derive(Default, Serialize, Deserialize)]
struct WriterObject {
    token: Uuid,
    /// The registration ids of the broker processes that have written backups to the store, oldest
    /// first.
    processes: Vec<Uuid>,
}

/// Whether this cluster or another machine with the same cluster id is the writer of the backups in
/// a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// This cluster wrote the backups, or there are none.
    Writer,
    /// A clone of this running node wrote the newest backup.
    Usurped,
    /// Another machine with this cluster's id writes the backups.
    Foreign,
}

/// Reads and replaces the token in a backup store that identifies which machine may write a cluster
/// id's backups.
pub(super) struct Writer<'a> {
    core: &'a Arc<Core>,
    archive: &'a Archive,
}

impl<'a> Writer<'a> {
    pub(super) fn new(core: &'a Arc<Core>, archive: &'a Archive) -> Self {
        Self { core, archive }
    }

    pub(super) async fn standing(&self) -> Result<Standing, BackupError> {
        Ok(self.read().await?.1)
    }

    /// Fails if another machine writes the backups, and records the dispute.
    pub(super) async fn check(&self) -> Result<(), BackupError> {
        match self.standing().await? {
            Standing::Foreign => {
                if let Err(error) = self.record_dispute().await {
                    tracing::warn!(%error, "failed to record a dispute over the backups");
                }
                Err(BackupError::ForeignWriter)
            }
            Standing::Writer | Standing::Usurped => Ok(()),
        }
    }

    /// Records in the store that two machines compete for this cluster id's backups, which protects
    /// the existing backups from pruning. Does nothing if that is recorded already.
    async fn record_dispute(&self) -> Result<(), BackupError> {
        let cluster_id = self.core.image().cluster_id.clone();
        if disputed_sequence(self.archive, &cluster_id)
            .await?
            .is_some()
        {
            return Ok(());
        }
        let (backups, _) = self.archive.list(Some(&cluster_id), None).await?;
        let sequence = backups.last().map_or(0, |newest| newest.sequence);
        let key = dispute_key(&cluster_id);
        let text = format!("{sequence}\n");
        Ok(self.archive.store.put(&key, text.into()).await?)
    }

    /// Makes this cluster the writer of its backups in the store, by replacing the writer's token.
    /// The caller must hold the store's lock. Without `takes_over`, fails if another machine is the
    /// writer.
    pub(super) async fn claim(&self, takes_over: bool) -> Result<(), BackupError> {
        let (found, standing) = self.read().await?;
        let process = self.process(&self.core.image());
        let held = found.as_ref().map(|object| object.token);
        let mut processes = found.unwrap_or_default().processes;
        match standing {
            Standing::Writer => processes.retain(|other| *other != process),
            Standing::Foreign if !takes_over => return Err(BackupError::ForeignWriter),
            Standing::Foreign | Standing::Usurped => {
                tracing::warn!(
                    "taking the backups back from another machine with this cluster's id; \
                     the backups that it has written hold its data"
                );
                processes.clear();
            }
        }
        processes.push(process);
        processes.drain(..processes.len().saturating_sub(PROCESSES_MAX));

        let token = Uuid::from_bytes(self.core.env.random_uuid());
        let command = Command::ClaimBackupStore {
            held: if standing == Standing::Writer {
                held
            } else {
                None
            },
            next: token,
        };
        self.core.metadata.propose(command).await?;

        let bytes = serde_json::to_vec(&WriterObject { token, processes })?;
        self.archive.store.put(&self.key(), bytes.into()).await?;
        if takes_over {
            let key = dispute_key(&self.core.image().cluster_id);
            self.archive.store.delete(&key).await?;
        }
        Ok(())
    }

    async fn read(&self) -> Result<(Option<WriterObject>, Standing), BackupError> {
        let bytes = match self
            .archive
            .store
            .get(&self.key(), 0..OBJECT_BYTES_MAX)
            .await
        {
            Err(StoreError::NotFound) => return Ok((None, Standing::Writer)),
            read => read?,
        };
        // A corrupt object names no writer, so an operator must decide who writes.
        let object: WriterObject = serde_json::from_slice(&bytes).unwrap_or_default();

        let standing_in = |image: &Image| {
            if image
                .backup_claims
                .iter()
                .any(|tokens| tokens.contains(&object.token))
            {
                Standing::Writer
            } else if object.processes.contains(&self.process(image)) {
                Standing::Usurped
            } else {
                Standing::Foreign
            }
        };
        let standing = match standing_in(&self.core.image()) {
            Standing::Writer => Standing::Writer,
            // Another broker may just have replaced the token.
            _ => standing_in(&*newest_image(self.core).await?),
        };
        Ok((Some(object), standing))
    }

    fn key(&self) -> String {
        format!("backups/writers/{}.json", self.core.image().cluster_id)
    }

    /// Returns the id of this process's registration request. A clone of the data directory
    /// registers with a different id.
    fn process(&self, image: &Image) -> Uuid {
        let broker = image.brokers.get(&self.core.node_id());
        broker.map_or_else(Uuid::max, |broker| broker.request)
    }
}

fn dispute_key(cluster_id: &str) -> String {
    format!("backups/disputes/{cluster_id}")
}

/// Returns the sequence number up to which a cluster's backups must not be pruned, because two
/// machines with that cluster id have competed for the store. Returns `None` without such a
/// dispute.
pub(super) async fn disputed_sequence(
    archive: &Archive,
    cluster_id: &str,
) -> Result<Option<u64>, BackupError> {
    let key = dispute_key(cluster_id);
    let bytes = match archive.store.get(&key, 0..OBJECT_BYTES_MAX).await {
        Err(StoreError::NotFound) => return Ok(None),
        read => read?,
    };
    // A corrupt object protects every backup.
    Ok(Some(serde_json::from_slice(&bytes).unwrap_or(u64::MAX)))
}
