//! The layout of backups in an object store, and the code that lists, reads and verifies backups.
//! Reading needs no cluster.
//!
//! ```text
//! backups/index/<cluster>/<id>.json      the descriptor, which is written last
//! backups/index/<cluster>/<id>.pending   while it exists, the descriptor does not count; see `prune`
//! backups/data/<cluster>/state/<uuid>    a backup file
//! backups/data/<cluster>/topics/...      packs, pages and manifests, which backups share
//! backups/disputes/<cluster>             see `writer`
//! backups/locks/<cluster>/...            see `prune`
//! backups/pruning/<cluster>/...          see `prune`
//! backups/writers/<cluster>.json         see `writer`
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use mainstem_admin_types::backup::{BackupInfo, MissingRange};
use mainstem_broker_core::open_store;
use mainstem_config::{Config, TierUrl};
use mainstem_env::Env;
use mainstem_record::{Offset, PartitionId};
use mainstem_tier::{
    Entry, Key, Manifest, ObjectError, PrefixedStore, Store, StoreError, verify_pack,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Catalog,
    file::{LINE_BYTES_MAX, Line, Lines, newer_format},
};

/// The format version of backup descriptors and of the layout of backups in the object store.
const FORMAT: u32 = 1;
/// The maximum size of a backup's descriptor object that is read. A descriptor has about 120 bytes
/// per partition.
const DESCRIPTOR_BYTES_MAX: u64 = 64 << 20;
/// The size of each ranged read of a backup's state file from the object store.
const READ_BYTES: u64 = 4 << 20;

pub(super) const INDEX: &str = "backups/index/";
/// The key suffix of the marker object that says that a backup is not committed yet. The suffix
/// replaces the `.json` of the backup's descriptor.
pub(super) const PENDING: &str = ".pending";
/// The key prefix, within a cluster's backup data, of the state files that hold metadata, users,
/// sessions and offsets.
pub(super) const STATE: &str = "state/";

/// An object store that holds backups.
pub struct Archive {
    env: Env,
    pub(super) store: Arc<dyn Store>,
    /// The root of a store in a directory. `None` for a bucket.
    directory: Option<PathBuf>,
}

/// The error for a backup that cannot be read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The object store failed, so the state of the backup is unknown.
    #[error("the store of backups failed: {0}")]
    Unavailable(String),
    /// An object of the backup is missing, truncated, corrupt or of a newer format.
    #[error("{key}: {problem}")]
    Damaged {
        /// The key of the backup's damaged object in the object store.
        key: String,
        problem: String,
    },
}

/// The records that the operator has asked a restore to leave out.
#[derive(Default)]
pub(super) struct Exclusions {
    pub(super) topics: BTreeSet<String>,
    pub(super) damaged: bool,
}

/// The contents of a backup whose checksums have been verified: the metadata, the stored records of
/// each partition, and the ranges left out.
pub(super) struct Verified {
    pub(super) catalog: Catalog,
    pub(super) partitions: Partitions,
    pub(super) left_out: Vec<MissingRange>,
}

/// The object that commits a backup and lists the backup's contents.
#[derive(Serialize, Deserialize)]
pub struct Descriptor {
    pub info: BackupInfo,
    /// Whether the cluster had been restored before this backup.
    pub(super) after_restore: bool,
    /// The backup's position among the cluster's backups in this store, from 1. Zero for a backup
    /// that is ordered only by time.
    #[serde(default, skip_serializing_if = "is_unnumbered")]
    pub(super) sequence: u64,
    /// The object key of the backup's state file, which holds the metadata, users, sessions and
    /// offsets.
    pub(super) state: String,
    /// The object keys of the backup's manifests. Each manifest lists the stored data of one
    /// partition with records.
    pub(super) manifests: Vec<String>,
}

/// The list of the objects that hold one partition's records in a backup, with the partition's log
/// start.
pub(super) struct Stored {
    pub(super) log_start: Offset,
    pub(super) entries: Vec<Entry>,
    /// Whether the backup or the restore has left out records of the partition.
    pub(super) is_partial: bool,
}

pub(super) type Partitions = BTreeMap<PartitionId, Stored>;

/// Reads a backup's state file, which holds metadata, users, sessions and offsets, line by line
/// from the object store.
pub(super) struct StateReader<'a> {
    backup: &'a Descriptor,
    data: PrefixedStore,
    position: u64,
    buffer: BytesMut,
    lines: Lines,
}

impl From<StoreError> for ArchiveError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

fn damaged(key: &str, problem: impl ToString) -> ArchiveError {
    ArchiveError::Damaged {
        key: key.to_owned(),
        problem: problem.to_string(),
    }
}

fn is_unnumbered(sequence: &u64) -> bool {
    *sequence == 0
}

/// Sorts backups by time, except that the backups of one cluster stay in sequence order even if
/// that cluster's clock went backwards.
fn oldest_first(mut backups: Vec<Descriptor>) -> Vec<Descriptor> {
    backups.sort_by_key(|backup| (backup.sequence, backup.info.time_ms));
    let mut latest_ms = BTreeMap::new();
    let mut timed: Vec<_> = backups
        .into_iter()
        .map(|backup| {
            let of_cluster = latest_ms.entry(backup.info.cluster_id.clone());
            let latest_ms = of_cluster.or_insert(i64::MIN);
            *latest_ms = backup.info.time_ms.max(*latest_ms);
            (*latest_ms, backup)
        })
        .collect();
    timed.sort_by_key(|(time_ms, _)| *time_ms);
    timed.into_iter().map(|(_, backup)| backup).collect()
}

fn data_prefix(cluster_id: &str) -> String {
    format!("backups/data/{cluster_id}/")
}

/// Returns the descriptor keys of the backups that are not committed yet, as shown by a pending
/// marker among `keys`.
pub(super) fn pending(keys: &[String]) -> Vec<String> {
    let stems = keys.iter().filter_map(|key| key.strip_suffix(PENDING));
    stems.map(|stem| format!("{stem}.json")).collect()
}

/// Lists all keys under a prefix.
pub(super) async fn keys(store: &dyn Store, prefix: &str) -> Result<Vec<String>, StoreError> {
    let mut keys = Vec::new();
    let mut token = None;
    loop {
        let page = store.list(prefix, token).await?;
        keys.extend(page.objects.into_iter().map(|object| object.key));
        token = page.next;
        if token.is_none() {
            return Ok(keys);
        }
    }
}

// === impl Descriptor ===

impl Descriptor {
    pub(super) fn key(&self) -> String {
        format!("{INDEX}{}/{}.json", self.info.cluster_id, self.info.id)
    }

    /// Encodes the descriptor as a JSON array: the format, the CRC-32C of the descriptor's JSON,
    /// and that JSON.
    pub(super) fn encode(&self) -> serde_json::Result<Bytes> {
        let json = serde_json::to_string(self)?;
        let crc = crc32c::crc32c(json.as_bytes());
        Ok(format!("[{FORMAT},{crc},{json}]\n").into())
    }

    fn decode(key: &str, bytes: &[u8]) -> Result<Self, ArchiveError> {
        let text = str::from_utf8(bytes).unwrap_or_default();
        let mut fields = text.strip_prefix('[').unwrap_or_default().splitn(3, ',');
        let mut number = || fields.next()?.parse::<u32>().ok();
        let format = number();
        let crc = number();
        if let Some(format) = format.filter(|format| *format != FORMAT) {
            return Err(damaged(key, newer_format(format)));
        }

        let json = fields
            .next()
            .and_then(|rest| rest.strip_suffix("]\n"))
            .filter(|json| format.and(crc) == Some(crc32c::crc32c(json.as_bytes())));
        json.and_then(|json| serde_json::from_str::<Self>(json).ok())
            .filter(|descriptor| descriptor.key() == key)
            .ok_or_else(|| damaged(key, "damaged or cut short"))
    }

    /// Builds the error for a corrupt object of this backup, with the object's full key in the
    /// store.
    fn damaged(&self, key: &str, problem: impl ToString) -> ArchiveError {
        damaged(&(data_prefix(&self.info.cluster_id) + key), problem)
    }

    pub(super) fn failed(&self, error: ObjectError) -> ArchiveError {
        match error {
            ObjectError::Unavailable(why) => ArchiveError::Unavailable(why),
            ObjectError::Damaged { key, flaw } => self.damaged(&key.to_string(), flaw),
        }
    }

    pub(super) async fn manifest(
        &self,
        data: &dyn Store,
        name: &str,
    ) -> Result<Manifest, ArchiveError> {
        let key = Key::parse(name).ok_or_else(|| self.damaged(name, "not a manifest"))?;
        let loaded = Manifest::load(data, key, None).await;
        loaded.map_err(|error| self.failed(error))
    }

    /// Loads the list of a partition's backed-up data objects (packs) from the manifest `name`.
    async fn stored(&self, data: &dyn Store, name: &str) -> Result<Stored, ArchiveError> {
        let manifest = self.manifest(data, name).await?;
        let entries = manifest.all_entries(data).await;
        Ok(Stored {
            log_start: manifest.log_start(),
            entries: entries.map_err(|error| self.failed(error))?,
            is_partial: false,
        })
    }
}

// === impl Archive ===

impl Archive {
    /// Opens the store at `url`, or else at `mainstem.backup.url`, without sending a request.
    ///
    /// # Errors
    /// The URL or the store's configuration is invalid.
    pub fn open(env: &Env, config: &Config, url: Option<&str>) -> Result<Self, String> {
        let config = config.with_backup_store(url)?;
        Ok(Self {
            env: env.clone(),
            store: open_store(env, &config).map_err(|error| error.to_string())?,
            directory: match config.tier.url {
                TierUrl::Directory(root) => Some(root),
                TierUrl::Default | TierUrl::S3 { .. } => None,
            },
        })
    }

    /// Returns the store's directory if that is deleted when the node's service stops.
    pub(super) async fn private_tmp_directory(&self) -> Option<PathBuf> {
        let root = self.directory.clone()?;
        let fs = self.env.fs.clone();
        let check = move || fs.is_in_private_tmp(&root).then_some(root);
        self.env.blocking("private tmp", check).await.flatten()
    }

    /// Returns a view of the store that is limited to one cluster's data.
    pub(super) fn data(&self, cluster_id: &str) -> PrefixedStore {
        PrefixedStore::new(self.store.clone(), data_prefix(cluster_id))
    }

    /// Lists the backups of one cluster or of all clusters, oldest first. With `id`, lists only
    /// that backup. Also returns an error for each descriptor that cannot be decoded.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn list(
        &self,
        cluster_id: Option<&str>,
        id: Option<Uuid>,
    ) -> Result<(Vec<Descriptor>, Vec<ArchiveError>), ArchiveError> {
        let prefix = cluster_id.map_or_else(|| INDEX.to_owned(), |id| format!("{INDEX}{id}/"));
        let suffix = id.map_or_else(|| ".json".to_owned(), |id| format!("/{id}.json"));
        let mut backups = Vec::new();
        let mut damage = Vec::new();
        let mut found = keys(&*self.store, &prefix).await?;
        let unconfirmed = pending(&found);
        found.retain(|key| key.ends_with(&suffix) && !unconfirmed.contains(key));
        for key in found {
            let bytes = match self.store.get(&key, 0..DESCRIPTOR_BYTES_MAX).await {
                // The backup was pruned after the listing.
                Err(StoreError::NotFound) => continue,
                read => read?,
            };
            match Descriptor::decode(&key, &bytes) {
                Ok(backup) => backups.push(backup),
                Err(error) => damage.push(error),
            }
        }
        Ok((oldest_first(backups), damage))
    }

    /// Reads a whole backup, and verifies the digests. `progress` receives the bytes of records
    /// verified so far.
    ///
    /// # Errors
    /// An object is corrupt or missing, or the store does not respond.
    pub async fn verify(
        &self,
        backup: &Descriptor,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), ArchiveError> {
        let nothing = Exclusions::default();
        self.read_verified(backup, &nothing, progress)
            .await
            .map(drop)
    }

    /// Reads a whole backup and verifies the digests, leaving out the topics and damaged objects
    /// that `exclusions` allows. Returns the backup's metadata and the stored data of each
    /// partition.
    pub(super) async fn read_verified(
        &self,
        backup: &Descriptor,
        exclusions: &Exclusions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Verified, ArchiveError> {
        let mut state = self.state(backup);
        let mut catalog = None;
        while let Some(line) = state.next_line().await? {
            if let Line::Catalog(found) = line {
                catalog = Some(*found).filter(|catalog| catalog.id == backup.info.id);
            }
        }
        let catalog = catalog.ok_or_else(|| backup.damaged(&backup.state, "of another backup"))?;

        let mut partitions = Partitions::new();
        let mut bytes = 0;
        let data: &dyn Store = &state.data;
        let mut left_out = Vec::new();
        let mut leave_out = |missing: MissingRange, cause: Option<ArchiveError>| match cause {
            Some(error @ ArchiveError::Unavailable(_)) => Err(error),
            Some(ArchiveError::Damaged { key, problem }) if !exclusions.damaged => {
                Err(damaged(&key, format!("{problem} ({missing})")))
            }
            _ => {
                left_out.push(missing);
                Ok(())
            }
        };

        for name in &backup.manifests {
            let key = Key::parse(name).ok_or_else(|| backup.damaged(name, "not a manifest"))?;
            let id = key.partition;
            let whole = catalog.missing(id, catalog.offsets(id));
            if exclusions.topics.contains(&whole.topic) {
                leave_out(whole, None)?;
                continue;
            }

            let listed = match backup.stored(data, name).await {
                Ok(listed) => listed,
                Err(error) => {
                    leave_out(whole, Some(error))?;
                    continue;
                }
            };

            let mut entries = Vec::new();
            let mut is_partial = backup
                .info
                .missing
                .iter()
                .any(|range| range.topic == whole.topic && range.partition == whole.partition);
            for entry in listed.entries {
                bytes += entry.bytes;
                match verify_pack(&self.env, data, std::slice::from_ref(&entry)).await {
                    Ok(_) => entries.push(entry),
                    Err(error) => {
                        let missing = catalog.missing(id, entry.base..entry.end);
                        leave_out(missing, Some(backup.failed(error)))?;
                        is_partial = true;
                    }
                }
                progress(bytes);
            }

            partitions.insert(
                id,
                Stored {
                    entries,
                    is_partial,
                    ..listed
                },
            );
        }

        Ok(Verified {
            catalog,
            partitions,
            left_out,
        })
    }

    pub(super) fn state<'a>(&self, backup: &'a Descriptor) -> StateReader<'a> {
        StateReader {
            backup,
            data: self.data(&backup.info.cluster_id),
            position: 0,
            buffer: BytesMut::new(),
            lines: Lines::default(),
        }
    }
}

// === impl StateReader ===

impl StateReader<'_> {
    /// Returns the next line of the backup's state file, or `None` at the end of an intact file.
    pub(super) async fn next_line(&mut self) -> Result<Option<Line>, ArchiveError> {
        let backup = self.backup;
        let length = loop {
            if let Some(at) = self.buffer.iter().position(|byte| *byte == b'\n') {
                break at + 1;
            }
            let range = self.position..self.position + READ_BYTES;
            let bytes = match self.data.get(&backup.state, range).await {
                Err(StoreError::NotFound) => return Err(backup.damaged(&backup.state, "missing")),
                read => read?,
            };
            if bytes.is_empty() || self.buffer.len() as u64 > LINE_BYTES_MAX {
                break self.buffer.len();
            }
            self.position += bytes.len() as u64;
            self.buffer.extend_from_slice(&bytes);
        };
        let line = self.lines.decode(&self.buffer.split_to(length));
        line.map_err(|problem| backup.damaged(&backup.state, problem))
    }
}
