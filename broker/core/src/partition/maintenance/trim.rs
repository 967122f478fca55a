//! Trimming the oldest segment of a partition that is far above its `retention.bytes`, or above its part of the
//! disk share. The cleaner runs it, because a partition's segments are replaced one at a time.

use mainstem_log::{CompactError, Partition, Replacement};
use mainstem_metadata::DiskFault;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{
    disk_share::{self, ShareTrim},
    spans::{self, Limits},
};
use crate::core::Core;

/// A sealed segment, and how many of its bytes may go.
#[derive(Clone, Copy)]
pub(super) struct Trim {
    segment: SegmentId,
    excess: u64,
    /// What stays at least.
    kept: u64,
    /// The highest offset that may become the log start.
    start_max: Offset,
    is_held: bool,
    /// What the disk share has asked for, unless `retention.bytes` is the cause.
    share: Option<ShareTrim>,
}

// === impl Core ===

impl Core {
    /// What is to be trimmed of a partition now: for the `share` if there is one, and else for
    /// `retention.bytes`. Whole segments are left to retention.
    pub(super) fn due_trim(&self, partition: &Partition, share: Option<ShareTrim>) -> Option<Trim> {
        let (image, id) = (self.image(), partition.id());
        let (topic, record) = (image.topic_by_id(id.topic)?, image.partition(id)?);
        let limits = Limits::total(&self.topic_config(topic), Offset::ZERO);
        if (limits.bytes < 0 && share.is_none()) || topic.is_tiered() {
            return None;
        }
        let segments = partition.segments();
        let oldest = *segments.first()?;
        let all = spans::of_all_replicas(record, segments);
        let excess = match share {
            Some(share) => {
                disk_share::percent_of(self, topic)?;
                (share.segment == oldest.id).then_some(share.excess)?
            }
            None => spans::excess(&all, limits)?,
        };
        let limit_bytes = all
            .iter()
            .map(|span| span.bytes)
            .sum::<u64>()
            .saturating_sub(excess);
        let kept = all
            .first()?
            .bytes
            .checked_sub(excess)
            .filter(|it| *it > 0)?;
        // Nobody could read what follows an open transaction yet, so the trim waits for its end. But on a
        // full disk no marker can end it.
        let replicas = record.active()?.replicas.iter();
        let faults = replicas.map(|it| image.disk_fault(*it));
        let is_full = faults
            .chain([self.replication.disk_fault()])
            .any(|it| it == Some(DiskFault::Full));
        let ends = partition.ends();
        let start_max = if is_full {
            ends.log_end
        } else {
            ends.stable_end
        };
        let unstable = partition.estimate_bytes(start_max, ends.log_end);
        (oldest.end.is_some() && unstable <= limit_bytes).then_some(Trim {
            segment: oldest.id,
            excess,
            kept,
            start_max,
            is_held: oldest.held,
            share,
        })
    }

    /// Whether enough brokers hold the segment, this one among them. A leader that has taken over from a
    /// full disk may have to copy it first.
    pub(super) fn prepare_trim(&self, id: PartitionId, trim: Trim) -> bool {
        if !trim.is_held {
            self.replication.request_copy(id, trim.segment);
        }
        self.replication.compactable(id) > 0
    }

    /// The bytes that a trim may write. A full disk is when it matters most, so it may use the reserve, as
    /// internal topics do.
    pub(super) fn room_for_trim(&self) -> std::io::Result<u64> {
        let available = self.env.fs.space(&self.config.data_dir)?.available;
        Ok(available.saturating_sub(self.config.storage.low_space_bytes / 4))
    }

    /// Returns the bytes that it has freed, if the segment was replaced.
    pub(super) async fn trim(
        &self,
        partition: &Partition,
        trim: Trim,
    ) -> Result<Option<u64>, CompactError> {
        if self.room_for_trim()? < trim.kept {
            return Err(CompactError::Io(std::io::ErrorKind::StorageFull));
        }
        let (id, before) = (partition.id(), self.image());
        let ids = (trim.segment, self.new_segment_id());
        let Some((start, new)) = partition.trim(ids, trim.excess).await? else {
            return Ok(None);
        };
        // The limit may have been raised meanwhile.
        let is_due = |now: Trim| {
            now.segment == trim.segment && now.excess >= trim.excess && start <= now.start_max
        };
        let is_deleted = self.due_trim(partition, trim.share).is_some_and(is_due)
            && (start <= partition.ends().log_start
                || self.move_log_start(partition, start).await.is_ok());
        if !is_deleted {
            partition.discard_replacement(new.new).await;
            return Ok(None);
        }
        let old = before.partition(id).and_then(|it| it.segments.front());
        let compaction = old.and_then(|old| old.compaction.as_ref());
        let new = Replacement {
            clean_end: compaction.map_or(new.clean_end, |it| it.clean_end),
            ..new
        };
        let is_replaced = self.commit_replacement(partition, &new, &before).await;
        if is_replaced {
            let cause = trim.share.map_or("retention.bytes", |_| "the disk share");
            tracing::info!(
                partition = %self.partition_name(id),
                log_start = start.0,
                bytes = new.old_bytes - new.bytes,
                "segment trimmed for {cause}"
            );
        }
        Ok(is_replaced.then_some(new.old_bytes - new.bytes))
    }
}
