//! Trimming the oldest segment of a partition that is far above its `retention.bytes`. The cleaner runs it,
//! because a partition's segments are replaced one at a time.

use mainstem_log::{CompactError, Partition, Replacement};
use mainstem_record::{Offset, SegmentId};

use super::spans::{self, Limits};
use crate::core::Core;

/// A sealed segment, and how many of its bytes may go.
#[derive(Clone, Copy)]
pub(super) struct Trim {
    segment: SegmentId,
    excess: u64,
    /// What stays at least.
    kept: u64,
}

// === impl Core ===

impl Core {
    /// What is to be trimmed of a partition now. Whole segments are left to retention.
    pub(super) fn due_trim(&self, partition: &Partition) -> Option<Trim> {
        let image = self.image();
        let topic = image.topic_by_id(partition.id().topic)?;
        let limits = Limits::total(&self.topic_config(topic), Offset::ZERO);
        if limits.bytes < 0 || topic.is_tiered() {
            return None;
        }
        let segments = partition.segments();
        let oldest = *segments.first()?;
        let excess = spans::excess(&spans::of_log(segments), limits)?;
        let kept = oldest.bytes.checked_sub(excess).filter(|it| *it > 0)?;
        (self.replication.compactable(partition.id()) > 0).then_some(Trim {
            segment: oldest.id,
            excess,
            kept,
        })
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
        let is_due = |now: Trim| now.segment == trim.segment && now.excess >= trim.excess;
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
