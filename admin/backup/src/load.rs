//! Restores a backup from an object store, without writing to the store.
//!
//! The whole backup is verified first. Each pack then becomes a sealed segment, which enters the
//! metadata when the topic is created. This node stores the first replica, and repair creates the
//! others.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use mainstem_admin_types::backup::{BackupInfo, RestoreFrom};
use mainstem_broker_core::Caller;
use mainstem_metadata::{Command, RestoredSegment, SegmentCopy, SegmentRecord};
use mainstem_record::{BrokerId, LeaderEpoch, PartitionId, SegmentId};
use mainstem_tier::{ObjectError, Store};
use uuid::Uuid;

use super::{
    Archive, ArchiveError, BackupError, Begin, Catalog, Descriptor, Line, PARTITIONS_AT_ONCE,
    Restored,
    archive::{Exclusions, Partitions, Stored, Verified},
    copy::PACK_OFFSETS_MAX,
    error::Ambiguity,
    gap,
    jobs::Job,
    writer::{DISPUTE_WARNING, disputed_sequence},
};
use crate::BackupService;

/// The topic config that pauses tiering.
const PAUSE: &str = "remote.log.copy.disable";

impl Stored {
    /// Describes a partition's backup objects as the sealed segments that a restore creates. Each
    /// segment begins at the end of the previous segment, unless the gap between the two is too
    /// large.
    pub(super) fn segments(&self, by: BrokerId) -> Vec<RestoredSegment> {
        let mut previous = self.log_start;
        let segments = self.entries.iter().map(|entry| {
            let before = std::mem::replace(&mut previous, entry.end);
            let is_near = (0..=PACK_OFFSETS_MAX).contains(&(entry.base.0 - before.0));
            RestoredSegment {
                id: entry.id,
                base: if is_near { before } else { entry.base },
                end: entry.end,
                epoch: entry.epoch,
                bytes: entry.bytes,
                newest: entry.max_timestamp,
                digest: entry.digest.to_be_bytes(),
                by,
                gap_end: (self.is_partial && is_near && before < entry.base).then_some(entry.base),
            }
        });
        segments.collect()
    }
}

/// Returns the backup `id`, or else the newest backup if that choice is unambiguous.
async fn choose(archive: &Archive, id: Option<Uuid>) -> Result<Descriptor, BackupError> {
    let (mut backups, damage) = archive.list(None, id).await?;
    if let Some(error) = damage.first() {
        return Err(Ambiguity::Unreadable(error.clone()).into());
    }

    let newest = backups.pop().ok_or(BackupError::UnknownBackup)?;
    if backups
        .iter()
        .any(|backup| backup.info.cluster_id != newest.info.cluster_id)
    {
        return Err(Ambiguity::SeveralClusters.into());
    }
    if !newest.info.topics.is_empty() && !backups.is_empty() {
        return Err(Ambiguity::SomeTopics.into());
    }
    if !newest.info.is_complete()
        && let Some(complete) = backups
            .iter()
            .rev()
            .find(|backup| backup.info.is_complete())
    {
        return Err(Ambiguity::Incomplete {
            newest: newest.info.id,
            complete: complete.info.id,
        }
        .into());
    }

    Ok(newest)
}

/// Builds the error for a backup that fails verification, with advice.
fn unverified(error: ArchiveError, backup: &Descriptor) -> BackupError {
    let advice = match &error {
        ArchiveError::Unavailable(_) => "",
        ArchiveError::Damaged { key, .. } if key.ends_with(&backup.state) => {
            "; choose another backup with --backup"
        }
        ArchiveError::Damaged { .. } => "; restore the rest with --skip-damaged or --skip-topics",
    };
    BackupError::Unverified { error, advice }
}

impl BackupService {
    pub(super) async fn restore_from(
        &self,
        caller: &Caller,
        archive: &Archive,
        asked: &RestoreFrom,
        job: &Job,
    ) -> Result<BackupInfo, BackupError> {
        // A resumed restore uses the original backup, because the store may have received a newer
        // backup since the interruption.
        let begun = self.core.cluster_admin.newest_image().await?.restore;
        let resumed = begun.filter(|state| asked.resume && !state.is_finished);
        let backup = choose(archive, asked.backup.or(resumed.map(|state| state.backup))).await?;
        if disputed_sequence(archive, &backup.info.cluster_id)
            .await?
            .is_some()
        {
            job.warn(DISPUTE_WARNING);
        }

        job.begin_step("verifying the backup", 0);
        let mut progress = |bytes: u64| job.update(|status| status.bytes = bytes);
        let exclusions = Exclusions {
            topics: asked.skip_topics.clone(),
            damaged: asked.skip_damaged,
        };
        let read = archive
            .read_verified(&backup, &exclusions, &mut progress)
            .await;
        let Verified {
            mut catalog,
            mut partitions,
            left_out,
        } = read.map_err(|error| unverified(error, &backup))?;

        let is_known = |name: &&String| catalog.topics.iter().any(|topic| topic.name == **name);
        if let Some(name) = asked.skip_topics.iter().find(|name| !is_known(name)) {
            return Err(BackupError::TopicNotInBackup(name.clone()));
        }

        let presence = self.take_moved_presence(&catalog, &mut partitions);
        if resumed.is_some_and(|state| state.backup == catalog.id) {
            self.check_same_records(&catalog, &partitions)?;
        }

        if asked.offset_gap.is_some() {
            let mut state = archive.state(&backup);
            while let Some(line) = state.next_line().await? {
                if let Line::Records(chunk) = line {
                    catalog.cover_commits(&chunk);
                }
            }
        }

        let mut notes = Vec::new();
        let has_tiered_records = self.adapt_tiering(&mut catalog, &backup.info, asked, &mut notes);
        let begin = Begin {
            catalog,
            resume: asked.resume,
            without_tier: asked.without_tier || has_tiered_records,
            offset_gap: asked.offset_gap,
        };

        job.begin_step("creating topics", 0);
        let Restored { run, warnings } = self.begin_with(caller, &begin, &partitions).await?;
        for warning in notes.into_iter().chain(warnings) {
            job.warn(warning);
        }

        let rest = async {
            job.update(|status| status.bytes = 0);
            self.load_all(archive, &backup, &partitions, job).await?;
            if let Some(presence) = &presence {
                self.restore_moved_presence(caller, run, archive, &backup, presence, job)
                    .await?;
            }

            job.begin_step("restoring users, sessions and offsets", 0);
            let mut state = archive.state(&backup);
            while let Some(line) = state.next_line().await? {
                if let Line::Records(mut chunk) = line {
                    if presence.is_some() {
                        self.spread_presence_positions(&mut chunk);
                    }
                    self.restore_chunk(caller, run, chunk).await?;
                }
            }

            // A second pass reloads any segment whose only replica was lost in the meantime.
            self.load_all(archive, &backup, &partitions, job).await?;
            self.finish_restore(caller, run).await?;
            Ok::<_, BackupError>(())
        };
        Box::pin(rest)
            .await
            .map_err(|error| BackupError::Interrupted(Box::new(error)))?;

        let mut restored = backup.info;
        restored.missing.extend(left_out);
        Ok(restored)
    }

    /// Fails unless the topics that an interrupted restore created refer to the same backup objects
    /// as this resumed restore would load.
    fn check_same_records(
        &self,
        catalog: &Catalog,
        partitions: &Partitions,
    ) -> Result<(), BackupError> {
        let image = self.core.image();
        for id in catalog.partitions(&BTreeSet::new()) {
            let Some(record) = image
                .partition(id)
                .filter(|record| record.manifest().is_none())
            else {
                continue;
            };

            let entries = partitions
                .get(&id)
                .map_or(&[][..], |stored| &stored.entries);
            let mut packs: BTreeSet<_> = entries.iter().map(|entry| entry.id).collect();
            packs.extend(gap::filler(record).map(|(filler, _)| filler.id));
            let named: BTreeSet<_> = record.segments.iter().map(|segment| segment.id).collect();
            let awaits_other = record.segments.iter().any(|segment| {
                segment.bytes > 0 && segment.complete.is_empty() && !packs.contains(&segment.id)
            });

            // Retention and compaction may have removed restored segments.
            let compacted = record
                .segments
                .iter()
                .filter(|segment| segment.compaction.is_some());
            let removed_below = compacted
                .filter_map(|segment| segment.end)
                .fold(record.log_start, Ord::max);
            let has_left_out = entries
                .iter()
                .any(|entry| entry.end > removed_below && !named.contains(&entry.id));

            if awaits_other || has_left_out {
                return Err(BackupError::OtherRecords(self.core.node.partition_name(id)));
            }
        }
        Ok(())
    }

    /// Adjusts the backup's tiered topics for a restore: tiering is paused for those that are
    /// restored with records, if this node can tier. Returns whether the records of every tiered
    /// topic are in the backup or in the tier store.
    fn adapt_tiering(
        &self,
        catalog: &mut Catalog,
        backup: &BackupInfo,
        asked: &RestoreFrom,
        warnings: &mut Vec<String>,
    ) -> bool {
        let image = self.core.image();
        let mut has_records = true;
        let pauses = self.core.config.tier.enable && !asked.without_tier;

        for topic in &mut catalog.topics {
            let name = &topic.name;
            let present = image.topic_by_id(topic.id);
            let is_held = backup.topics.is_empty() || backup.topics.contains(name);
            if present.is_some_and(|existing| {
                existing
                    .partitions
                    .iter()
                    .any(|record| record.tier.is_some())
            }) {
                warnings.push(format!(
                    "topic {name}: kept as `mainstem tier restore` created it, without the backup's records"
                ));
            } else if topic.is_tiered && !is_held {
                has_records = false;
            } else if topic.is_tiered && pauses {
                // The topic needs nothing from a tier store, and so is created with the backup's
                // configs like any other topic.
                topic.is_tiered = false;
                let before = topic.configs.insert(PAUSE.to_owned(), "true".to_owned());
                if !before.is_some_and(|value| value.trim().eq_ignore_ascii_case("true")) {
                    warnings.push(format!(
                        "topic {name}: tiering is paused; set {PAUSE}=false to resume it"
                    ));
                }
            }
        }

        has_records
    }

    async fn load_all(
        &self,
        archive: &Archive,
        backup: &Descriptor,
        partitions: &Partitions,
        job: &Job,
    ) -> Result<(), BackupError> {
        job.begin_step("restoring records", partitions.len());
        let data = archive.data(&backup.info.cluster_id);

        let mut loads = Vec::new();
        for (id, stored) in partitions {
            let data = &data;
            let load = async move {
                for entry in &stored.entries {
                    if let Some(sealed) = self.lacking(*id, entry.id, entry.epoch) {
                        let batches = data.get(&entry.pack.to_string(), entry.log_range()).await;
                        let failed =
                            |error| backup.failed(ObjectError::of_request(entry.pack, error));
                        self.load(*id, &sealed, batches.map_err(failed)?).await?;
                        job.update(|status| status.bytes += entry.bytes);
                    }
                }

                let record = self.core.image().partition(*id).cloned();
                if let Some((filler, batch)) = record.as_deref().and_then(gap::filler)
                    && self.lacking(*id, filler.id, filler.epoch).is_some()
                {
                    self.load(*id, filler, batch).await?;
                }
                job.update(|status| status.done += 1);
                Ok::<_, BackupError>(())
            };
            loads.push(load.boxed());
        }

        stream::iter(loads)
            .buffer_unordered(PARTITIONS_AT_ONCE)
            .try_collect::<Vec<()>>()
            .await
            .map(drop)
    }

    /// Returns the segment with this id and epoch if its content must still be restored. Returns
    /// `None` if a broker has the segment, or retention or compaction has removed the segment.
    fn lacking(
        &self,
        id: PartitionId,
        wanted: SegmentId,
        epoch: LeaderEpoch,
    ) -> Option<SegmentRecord> {
        let image = self.core.image();
        let segments = &image.partition(id)?.segments;
        let place = segments.binary_search_by(|segment| segment.epoch.cmp(&epoch));
        let sealed = segments
            .get(place.ok()?)
            .filter(|segment| segment.id == wanted)?;
        let is_held = sealed
            .complete
            .iter()
            .any(|replica| image.is_current(replica.member()));
        (!is_held).then(|| sealed.clone())
    }

    async fn load(
        &self,
        id: PartitionId,
        sealed: &SegmentRecord,
        batches: Bytes,
    ) -> Result<(), BackupError> {
        let core = &self.core;
        if !sealed.replicas.contains(&core.node_id()) {
            return Err(BackupError::OtherNode);
        }

        let imported = core.replication.import(id, sealed, batches).await;
        if imported.is_ok() {
            let copies = vec![SegmentCopy::of(&core.image(), id, sealed, core.me())];
            let added = Command::AddComplete {
                copies: copies.clone(),
            };
            core.metadata.propose(added).await?;
            core.metadata
                .propose(Command::MarkDurable { copies })
                .await?;
        }

        if self.lacking(id, sealed.id, sealed.epoch).is_none() {
            return Ok(());
        }
        let partition = core.node.partition_name(id);
        Err(match imported {
            Ok(()) => BackupError::NotRecorded(partition),
            Err(error) => BackupError::NotImported { partition, error },
        })
    }
}
