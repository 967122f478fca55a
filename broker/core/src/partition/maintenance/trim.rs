//! Trimming the oldest segment of a partition that is far above its `retention.bytes`. The cleaner runs it,
//! because a partition's segments are replaced one at a time.

use mainstem_log::{CompactError, Partition, Replacement};
use mainstem_metadata::DiskFault;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::spans::{self, Limits};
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
}

// === impl Core ===

impl Core {
    /// What is to be trimmed of a partition now. Whole segments are left to retention.
    pub(super) fn due_trim(&self, partition: &Partition) -> Option<Trim> {
        let (image, id) = (self.image(), partition.id());
        let (topic, record) = (image.topic_by_id(id.topic)?, image.partition(id)?);
        let limits = Limits::total(&self.topic_config(topic), Offset::ZERO);
        if limits.bytes < 0 || topic.is_tiered() {
            return None;
        }
        let segments = partition.segments();
        let oldest = *segments.first()?;
        let all = spans::of_all_replicas(record, segments);
        let excess = spans::excess(&all, limits)?;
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
        (oldest.end.is_some() && unstable <= limits.bytes.unsigned_abs()).then_some(Trim {
            segment: oldest.id,
            excess,
            kept,
            start_max,
            is_held: oldest.held,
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

    /// Returns whether the segment was replaced.
    pub(super) async fn trim(
        &self,
        partition: &Partition,
        trim: Trim,
    ) -> Result<bool, CompactError> {
        // A full disk is when it matters most, so it may use the reserve, as internal topics do.
        let needed = trim.kept + self.config.storage.low_space_bytes / 4;
        if self.env.fs.space(&self.config.data_dir)?.available < needed {
            return Err(CompactError::Io(std::io::ErrorKind::StorageFull));
        }
        let (id, before) = (partition.id(), self.image());
        let ids = (trim.segment, self.new_segment_id());
        let Some((start, new)) = partition.trim(ids, trim.excess).await? else {
            return Ok(false);
        };
        // The limit may have been raised meanwhile.
        let is_due = |now: Trim| {
            now.segment == trim.segment && now.excess >= trim.excess && start <= now.start_max
        };
        let is_deleted = self.due_trim(partition).is_some_and(is_due)
            && (start <= partition.ends().log_start
                || self.move_log_start(partition, start).await.is_ok());
        if !is_deleted {
            partition.discard_replacement(new.new).await;
            return Ok(false);
        }
        let old = before.partition(id).and_then(|it| it.segments.front());
        let compaction = old.and_then(|old| old.compaction.as_ref());
        let new = Replacement {
            clean_end: compaction.map_or(new.clean_end, |it| it.clean_end),
            ..new
        };
        let is_replaced = self.commit_replacement(partition, &new, &before).await;
        if is_replaced {
            tracing::info!(
                partition = %self.partition_name(id),
                log_start = start.0,
                bytes = new.old_bytes - new.bytes,
                "segment trimmed for retention.bytes"
            );
        }
        Ok(is_replaced)
    }
}
