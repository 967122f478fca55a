//! Handles the small gaps that an operator can choose for a restore.
//!
//! A log cannot tell a small gap between two segments from a lost file. So such a gap becomes a
//! **filler**: a segment with one batch that has no records.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{
    Core,
    topics::{History, OffsetGap},
};
use mainstem_broker_groups::share_position;
use mainstem_log::{Ends, SegmentHasher};
use mainstem_metadata::{
    BeginSeal, Command, Image, PartitionRecord, RestoredSegment, SealReason, SegmentRecord,
    SegmentState, Topic,
};
use mainstem_record::{
    BATCH_HEADER_BYTES, LeaderEpoch, Offset, PartitionId, PartitionIndex, RetainedBatch, SegmentId,
};
use uuid::Uuid;

use super::{BackupError, Catalog, Chunk, RETRY_BACKOFF, Store, ends_of, unavailable};

/// The number of partitions whose gaps one command raises, and the time that their seals may take.
const RAISED_AT_ONCE: usize = 256;
const RAISE_WAIT_MAX: Duration = Duration::from_secs(60);

/// Returns `None` for a gap that is empty, or so large that it needs no filler.
fn filler_batch(gap: Range<Offset>, epoch: LeaderEpoch) -> Option<Bytes> {
    Some(RetainedBatch::spanning(gap, epoch)?.freeze())
}

/// Appends the filler to a partition's restored segments, if it needs one.
pub(super) fn fill(core: &Core, history: &mut History) {
    if let Some(&last) = history.sealed.last()
        && let Some(batch) = filler_batch(last.end..history.base, last.epoch.next())
    {
        let mut hasher = SegmentHasher::default();
        hasher.update(&batch);
        history.sealed.push(RestoredSegment {
            id: SegmentId(Uuid::from_bytes(core.env.random_uuid())),
            base: last.end,
            end: history.base,
            epoch: last.epoch.next(),
            bytes: batch.len() as u64,
            digest: hasher.finish().to_be_bytes(),
            gap_end: Some(history.base),
            ..last
        });
    }
}

/// Returns a restored partition's filler with its content, if there is one.
pub(super) fn filler(record: &PartitionRecord) -> Option<(&SegmentRecord, Bytes)> {
    let restored = record.restored?;
    let segment = record.segments.iter().rfind(|segment| {
        segment.base == restored.records_end && segment.bytes == BATCH_HEADER_BYTES as u64
    })?;
    Some((
        segment,
        filler_batch(segment.base..segment.end?, segment.epoch)?,
    ))
}

/// Returns the ends that clients see of a topic's partitions with a hidden gap.
pub(super) fn shown_ends(
    topic: &Topic,
    ends: &BTreeMap<PartitionId, Ends>,
) -> Vec<(PartitionIndex, Offset)> {
    let partitions = (0..).map(PartitionIndex).zip(&topic.partitions);
    let hidden = partitions.filter_map(|(index, record)| {
        let end = ends
            .get(&PartitionId {
                topic: topic.id,
                index,
            })?
            .log_end;
        Some((index, record.shown_end(end))).filter(|(_, shown)| *shown < end)
    });
    hidden.collect()
}

/// Reads the topic, the partition and the offset of a record of `__consumer_offsets`.
fn commit_of<'a>(key: &'a [u8], value: &[u8]) -> Option<(&'a [u8], usize, Offset)> {
    let [0, 0 | 1, high, low, rest @ ..] = key else {
        return None;
    };
    let group_bytes = usize::from(u16::from_be_bytes([*high, *low]));
    let (topic, index) = rest.get(group_bytes + 2..)?.split_last_chunk()?;
    let offset = i64::from_be_bytes(*value.get(2..)?.first_chunk()?);
    Some((topic, u32::from_be_bytes(*index) as usize, Offset(offset)))
}

impl Catalog {
    /// Raises the partitions' ends to the offsets in `chunk`, for a restore with a chosen gap. Unlike
    /// other positions, those of consumer groups and share groups can be set beyond the end.
    pub fn cover_commits(&mut self, chunk: &Chunk) {
        for (key, value) in &chunk.records {
            let Some((place, index, offset)) = self.position(chunk.store, &key.0, &value.0) else {
                continue;
            };
            let topic = &mut self.topics[place];
            if let Some((end, _)) = topic.ends.get_mut(index.0.unsigned_abs() as usize)
                && offset > *end
                && offset.0.abs_diff(end.0) <= OffsetGap::MAX
            {
                // Clients still see the former end, also in a partition without records.
                if let Err(at) = topic
                    .shown_ends
                    .binary_search_by_key(&index, |(index, _)| *index)
                {
                    topic.shown_ends.insert(at, (index, *end));
                }
                *end = offset;
            }
        }
    }

    /// Returns the place of the topic that a group's record names, the partition and the offset.
    fn position(
        &self,
        store: Store,
        key: &[u8],
        value: &[u8],
    ) -> Option<(usize, PartitionIndex, Offset)> {
        let topics = &self.topics;
        match store {
            Store::Offsets => {
                let (name, index, offset) = commit_of(key, value)?;
                let place = topics.binary_search_by(|topic| topic.name.as_bytes().cmp(name));
                Some((place.ok()?, PartitionIndex(index.try_into().ok()?), offset))
            }
            Store::Shares => {
                let (id, offset) = share_position(key, value)?;
                let place = topics.iter().position(|topic| topic.id == id.topic)?;
                Some((place, id.index, offset))
            }
            _ => None,
        }
    }
}

/// Lists the partitions that `mainstem tier restore` has continued below their ends in the backup,
/// with those ends.
fn too_low(image: &Image, catalog: &Catalog) -> Vec<(PartitionId, Offset)> {
    let ends = catalog
        .topics
        .iter()
        .flat_map(|topic| topic.partitions().zip(&topic.ends));
    let low = ends.filter_map(|(id, &(end, _))| {
        (image.partition(id)?.restored?.base < end).then_some((id, end))
    });
    low.collect()
}

/// Fails if a partition has new records that the backup's positions would skip.
pub(super) async fn check_raisable(core: &Arc<Core>, catalog: &Catalog) -> Result<(), BackupError> {
    for (id, _) in too_low(&core.image(), catalog) {
        let log_end = ends_of(core.clone(), id).await?.log_end;
        let restored = core
            .image()
            .partition(id)
            .and_then(|record| record.restored);
        if restored.is_some_and(|restored| restored.base < log_end) {
            return Err(BackupError::RecordsInGap(core.node.partition_name(id)));
        }
    }
    Ok(())
}

/// Lets the partitions of `mainstem tier restore` continue at their ends in the backup, which covers
/// every restored position. Returns a warning for each topic.
pub(super) async fn raise(core: &Core, catalog: &Catalog) -> Result<Vec<String>, BackupError> {
    let image = core.image();
    let low = too_low(&image, catalog);
    for bases in low.chunks(RAISED_AT_ONCE) {
        let command = Command::RaiseRestoredBases {
            bases: bases.to_vec(),
        };
        core.metadata.propose(command).await?;
        let sealed = core
            .env
            .timeout(RAISE_WAIT_MAX, Box::pin(seal(core, bases)))
            .await;
        sealed.map_err(|late| unavailable(core, bases[0].0, late))??;
    }

    if let Some((id, _)) = too_low(&core.image(), catalog).first() {
        return Err(BackupError::RecordsInGap(core.node.partition_name(*id)));
    }

    let topics = low.chunk_by(|(one, _), (next, _)| one.topic == next.topic);
    let warnings = topics.filter_map(|raised| {
        Some(format!(
            "topic {}: raised the gap of {} of its partitions to their ends in the backup, because \
             restored positions may lie there",
            image.topic_by_id(raised[0].0.topic)?.name,
            raised.len()
        ))
    });
    Ok(warnings.collect())
}

/// Seals the partitions whose raised base has yet to apply. Only a seal can prove that a segment is
/// empty.
async fn seal(core: &Core, bases: &[(PartitionId, Offset)]) -> Result<(), BackupError> {
    loop {
        let image = core.image();
        let mut waiting = Vec::new();
        for &(id, _) in bases {
            let record = image.partition(id).filter(|record| {
                record
                    .restored
                    .is_some_and(|restored| restored.raised_base.is_some())
            });
            waiting.extend(record.and_then(|record| Some((id, record.active()?))));
        }
        if waiting.is_empty() {
            return Ok(());
        }

        waiting.retain(|(_, open)| open.state == SegmentState::Active);
        let seals = Vec::from_iter(waiting.into_iter().map(|(partition, open)| BeginSeal {
            partition,
            segment: open.id,
            version: open.version,
        }));
        if !seals.is_empty() {
            let reason = SealReason::Requested;
            core.metadata
                .propose(Command::BeginSeal { seals, reason })
                .await?;
        }

        core.env.sleep(RETRY_BACKOFF).await;
    }
}
