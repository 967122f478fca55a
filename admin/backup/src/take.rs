//! Takes a backup into an object store.
//!
//! A **round** writes the backup file, takes a [`Cut`], and copies each partition up to the cut. If
//! a compaction has interfered, another round adds the records between that cut and a later one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::AtomicBool,
};

use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstem_admin_types::backup::{BackupInfo, MissingRange};
use mainstem_record::{PartitionId, TopicId};
use mainstem_replication::Throttle;
use mainstem_tier::{Key, Store as ObjectStore, Upload, list_partitions};
use uuid::Uuid;

use super::{
    Archive, BackupError, Catalog, Descriptor, Line, Lines, PARTITIONS_AT_ONCE, Store,
    archive::STATE,
    copy::{Copied, Copier},
    cut::{Cut, PartitionCut},
    jobs::Job,
    prune::Lock,
    writer::{DISPUTE_WARNING, Writer, disputed_sequence},
};
use crate::BackupService;

/// The maximum number of passes that one backup makes over the partitions when compaction
/// interferes. Each pass is shorter than the previous one.
const ROUNDS_MAX: usize = 20;
/// The maximum number of data objects (packs) per topic in a backup. A restore lists all of a
/// topic's packs in one metadata command.
pub(super) const TOPIC_PACKS_MAX: usize = 30_000;

/// The number of corrupt offset ranges per partition that a backup lists individually. One further
/// range covers the rest.
const NAMED_RANGES_MAX: usize = 16;

/// The options of a backup.
pub(super) struct Wanted {
    /// The topics whose records are included. Empty means all topics.
    pub(super) topics: BTreeSet<String>,
    pub(super) scheduled: bool,
    /// Whether this cluster takes over as the writer from another machine with the same cluster id.
    pub(super) takes_over: bool,
}

/// The objects that a backup attempt has put into the store, which are cleaned up if the attempt
/// fails.
#[derive(Default)]
struct Written {
    /// The object keys of the state files that the backup attempt has begun to upload.
    states: Vec<String>,
    has_packs: AtomicBool,
}

/// Uploads a backup's state file, which holds the metadata, users, sessions and offsets, line by
/// line.
struct StateWriter {
    upload: Box<dyn Upload>,
    lines: Lines,
    /// The corrupt partitions of internal topics, which are missing from the backup's state file.
    missing: Vec<MissingRange>,
}

impl StateWriter {
    async fn write(&mut self, line: Line) -> Result<(), BackupError> {
        let bytes = self.lines.encode(&line)?;
        Ok(self.upload.write(bytes.into()).await?)
    }
}

/// Fails if a topic has more data objects in the backup than a restore can list in one metadata
/// command.
fn check_size(catalog: &Catalog, copied: &[Copied]) -> Result<(), BackupError> {
    let mut packs: BTreeMap<TopicId, usize> = BTreeMap::new();
    for partition in copied {
        *packs.entry(partition.id.topic).or_default() += partition.packs;
    }
    let oversized = catalog
        .topics
        .iter()
        .find(|topic| packs.get(&topic.id) > Some(&TOPIC_PACKS_MAX));
    match oversized {
        Some(topic) => Err(BackupError::TooManyPacks(topic.name.clone())),
        None => Ok(()),
    }
}

/// Lists the corrupt ranges that were left out.
fn missing_ranges(catalog: &Catalog, copied: &[Copied]) -> Vec<MissingRange> {
    let mut missing = Vec::new();
    for partition in copied {
        let (first, rest) = partition
            .corrupt
            .split_at(partition.corrupt.len().min(NAMED_RANGES_MAX));
        let rest = rest
            .first()
            .zip(rest.last())
            .map(|(first, last)| first.start..last.end);
        let ranges = first.iter().cloned().chain(rest);
        missing.extend(ranges.map(|offsets| catalog.missing(partition.id, offsets)));
    }
    missing
}

impl BackupService {
    /// Takes a backup, and then prunes the backups and data that are no longer needed.
    pub(super) async fn take_backup(
        &self,
        archive: &Archive,
        wanted: &Wanted,
        job: &Job,
    ) -> Result<BackupInfo, BackupError> {
        let image = self.image_for_backup().await?;
        if let Some(name) = wanted
            .topics
            .iter()
            .find(|name| image.topic(name).is_none_or(|topic| topic.internal))
        {
            return Err(BackupError::UnknownTopic(name.clone()));
        }
        if let Some(directory) = archive.private_tmp_directory().await {
            return Err(BackupError::PrivateTmp(directory));
        }

        let writer = Writer::new(&self.core, archive);
        // The writer is checked before locking, because a clone would mistake the writer's lock for
        // a stale lock of its own.
        if !wanted.takes_over {
            writer.check().await?;
        }

        let lock = Lock::new(&self.core, archive);
        let locked = async {
            lock.acquire().await?;
            writer.claim(wanted.takes_over).await?;
            if disputed_sequence(archive, &image.cluster_id)
                .await?
                .is_some()
            {
                job.warn(DISPUTE_WARNING);
            }
            lock.finish_pruning().await?;

            let mut written = Written::default();
            let taken = self.take_rounds(archive, wanted, job, &mut written).await;
            if taken.is_err()
                && let Err(error) = lock
                    .clean_up(&written.states, written.has_packs.into_inner())
                    .await
            {
                job.warn(format!(
                    "failed to delete what this attempt has left: {error}"
                ));
            }

            let mut backup = taken?;
            backup.sequence = lock.next_sequence().await?;
            writer.check().await?;
            lock.commit(&backup).await?;

            job.begin_step("pruning", 0);
            if let Err(error) = lock.prune(Some(&backup.info)).await {
                job.warn(format!("failed to prune backups: {error}"));
            }
            Ok::<_, BackupError>(backup.info)
        };

        let result = Box::pin(locked).await;
        lock.release().await;
        result
    }

    async fn take_rounds(
        &self,
        archive: &Archive,
        wanted: &Wanted,
        job: &Job,
        written: &mut Written,
    ) -> Result<Descriptor, BackupError> {
        let core = &self.core;
        let data = archive.data(&core.image().cluster_id);
        let throttle = Throttle::new(&core.env, core.config.backup.bytes_per_second);
        for round in 0..ROUNDS_MAX {
            job.begin_step("reading users, sessions and offsets", 0);
            let state = format!("{STATE}{}", Uuid::from_bytes(core.env.random_uuid()));
            written.states.push(state.clone());
            let mut writer = self.begin_state(&data, &state, job).await?;

            let before = self.image_for_backup().await?;
            let Cut {
                partitions,
                offsets,
            } = Cut::take(core).await?;
            let catalog = self.catalog().await?;

            for chunk in offsets {
                writer.write(Line::Records(chunk)).await?;
            }
            writer
                .write(Line::Catalog(Box::new(catalog.clone())))
                .await?;
            let checksum = writer.lines.checksum();
            writer.write(checksum).await?;
            writer.upload.finish().await?;

            let copier = Copier {
                core,
                data: &data,
                throttle: &throttle,
                job,
                has_packs: &written.has_packs,
                before: &before,
                is_first_round: round == 0,
            };
            let copied = copy_all(&copier, catalog.partitions(&wanted.topics), &partitions).await?;
            if copied.iter().any(|partition| partition.needs_later_cut) {
                continue;
            }

            check_size(&catalog, &copied)?;
            let mut missing = writer.missing;
            missing.extend(missing_ranges(&catalog, &copied));
            let manifests = copied.iter().filter_map(|partition| partition.manifest);
            return Ok(Descriptor {
                info: BackupInfo {
                    id: catalog.id,
                    cluster_id: catalog.cluster_id,
                    time_ms: catalog.time_ms,
                    scheduled: wanted.scheduled,
                    topics: wanted.topics.clone(),
                    bytes: copied.iter().map(|partition| partition.bytes).sum(),
                    missing,
                },
                after_restore: before.restore.is_some(),
                sequence: 0,
                state,
                manifests: manifests.map(|key| key.to_string()).collect(),
            });
        }

        Err(BackupError::Overtaken)
    }

    /// Begins the upload of a backup's state file, and writes the internal records that must not be
    /// ahead of the backup's end offsets, such as session cursors and the start offsets of share
    /// groups.
    ///
    /// A corrupt partition is left out entirely, because an intact record may hold a value that a
    /// corrupt record has replaced or deleted. The users are never left out, because nobody could
    /// log in after the restore.
    async fn begin_state(
        &self,
        data: &dyn ObjectStore,
        key: &str,
        job: &Job,
    ) -> Result<StateWriter, BackupError> {
        let mut writer = StateWriter {
            upload: data.upload(key).await?,
            lines: Lines::default(),
            missing: Vec::new(),
        };
        writer.write(Line::FIRST).await?;

        for store in [
            Store::Users,
            Store::Sessions,
            Store::Retained,
            Store::Delayed,
            Store::Shares,
            // Set-aside messages are read after the sessions, so that every message that a link's
            // position has passed is already stored here.
            Store::SetAside,
        ] {
            let may_lack = store != Store::Users;
            for partition in 0..store.partition_count(&self.core) {
                let chunks = match self.chunks(store, partition).await {
                    Err(error @ BackupError::Corrupt(_)) if may_lack => {
                        job.warn(error.to_string());
                        writer.missing.push(store.missing(&self.core, partition));
                        continue;
                    }
                    read => read?,
                };
                for chunk in chunks {
                    writer.write(Line::Records(chunk)).await?;
                }
            }
        }

        Ok(writer)
    }
}

async fn copy_all(
    copier: &Copier<'_>,
    ids: Vec<PartitionId>,
    cuts: &BTreeMap<PartitionId, PartitionCut>,
) -> Result<Vec<Copied>, BackupError> {
    copier.job.begin_step("copying records", ids.len());
    let mut listed = list_partitions(copier.data, Key::TOPICS_PREFIX).await?;
    let empty = PartitionCut::EMPTY;
    let mut copies = Vec::new();
    for id in ids {
        let cut = cuts.get(&id);
        let listing = listed.remove(&id).unwrap_or_default();
        copies.push(copier.partition(id, cut.unwrap_or(&empty), listing).boxed());
    }
    let copied = stream::iter(copies).buffer_unordered(PARTITIONS_AT_ONCE);
    copied.try_collect().await
}
