//! Trims the oldest segment of a partition that is far above `retention.bytes`, or above the
//! partition's part of the disk share. Trims run on the cleaner's task, because a partition's
//! segments must be replaced one at a time.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_log::{CompactError, Partition, Replacement};
use mainstem_metadata::DiskFault;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{
    Maintenance,
    disk_share::{self, ShareTrim},
    spans::{self, Limits},
};

/// A planned trim: a sealed segment, and the number of bytes to remove.
#[derive(Clone, Copy)]
pub(super) struct Trim {
    segment: SegmentId,
    excess: u64,
    /// The minimum number of the segment's bytes that remain.
    kept: u64,
    /// The highest offset that may become the log start.
    start_max: Offset,
    is_held: bool,
    /// The disk share's request. `None` if `retention.bytes` is the cause.
    share: Option<ShareTrim>,
}

// === impl Maintenance ===

impl Maintenance {
    /// Returns the led partitions of the topics that have `retention.bytes`, or a trim `for_share`.
    pub(super) fn trimmable_partitions(
        &self,
        for_share: &BTreeMap<PartitionId, ShareTrim>,
    ) -> Vec<Partition> {
        let over_share: BTreeSet<_> = for_share.keys().map(|id| id.topic).collect();
        self.partitions.led_partitions_of(|topic| {
            let limits = Limits::total(&self.partitions.topic_config(topic), Offset::ZERO);
            limits.bytes >= 0 || over_share.contains(&topic.id)
        })
    }

    /// Returns the trim that a partition needs now: for `share` if that is set, and otherwise for
    /// `retention.bytes`. Whole segments are left to retention.
    pub(super) fn due_trim(&self, partition: &Partition, share: Option<ShareTrim>) -> Option<Trim> {
        let image = self.node.image();
        let id = partition.id();
        let topic = image.topic_by_id(id.topic)?;
        let record = image.partition(id)?;
        let limits = Limits::total(&self.partitions.topic_config(topic), Offset::ZERO);
        if (limits.bytes < 0 && share.is_none()) || topic.is_tiered() {
            return None;
        }

        let segments = partition.segments();
        let oldest = *segments.first()?;
        let all = spans::of_all_replicas(record, segments);
        let excess = match share {
            Some(share) => {
                disk_share::shared_percent(&self.partitions, topic)?;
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
            .filter(|bytes| *bytes > 0)?;

        // No consumer could read the records after an open transaction yet, so the trim waits for
        // the transaction's end. The exception is a full disk, on which no marker can end the
        // transaction.
        let is_full = record
            .active()?
            .replicas
            .iter()
            .map(|broker| image.disk_fault(*broker))
            .chain([self.node.replication.disk_fault()])
            .any(|fault| fault == Some(DiskFault::Full));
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

    /// Whether enough brokers, including this one, hold the segment. A leader that has taken over
    /// from a broker with a full disk may have to copy the segment first, and this call requests
    /// that copy.
    pub(super) fn prepare_trim(&self, id: PartitionId, trim: Trim) -> bool {
        if !trim.is_held {
            self.node.replication.request_copy(id, trim.segment);
        }
        self.node.replication.compactable(id) > 0
    }

    /// Returns the bytes that a trim may write. A trim matters most on a full disk, so a trim may
    /// use the reserve, as internal topics do.
    pub(super) fn room_for_trim(&self) -> std::io::Result<u64> {
        let available = self
            .node
            .env
            .fs
            .space(&self.node.config.data_dir)?
            .available;
        Ok(available.saturating_sub(self.node.config.storage.low_space_bytes / 4))
    }

    /// Trims a segment. Returns the freed bytes, or `None` if the segment was not replaced.
    pub(super) async fn trim(
        &self,
        partition: &Partition,
        trim: Trim,
    ) -> Result<Option<u64>, CompactError> {
        if self.room_for_trim()? < trim.kept {
            return Err(CompactError::Io(std::io::ErrorKind::StorageFull));
        }

        let id = partition.id();
        let _rewriting = self.rewriting.lock().await;
        let before = self.node.image();
        let ids = (trim.segment, self.node.new_segment_id());
        let Some((start, new)) = partition.trim(ids, trim.excess).await? else {
            return Ok(None);
        };

        // The limit may have been raised meanwhile.
        let is_due = |now: Trim| {
            now.segment == trim.segment && now.excess >= trim.excess && start <= now.start_max
        };
        let is_deleted = self.partitions.release_below(id, start).await
            && self.due_trim(partition, trim.share).is_some_and(is_due)
            && (start <= partition.ends().log_start
                || self.move_log_start(partition, start).await.is_ok());
        if !is_deleted {
            partition.discard_replacement(new.new).await;
            return Ok(None);
        }

        let old = before
            .partition(id)
            .and_then(|record| record.segments.front());
        let compaction = old.and_then(|old| old.compaction.as_ref());
        let new = Replacement {
            clean_end: compaction.map_or(new.clean_end, |compaction| compaction.clean_end),
            ..new
        };

        let is_replaced = self.commit_replacement(partition, &new, &before).await;
        if is_replaced {
            let cause = trim.share.map_or("retention.bytes", |_| "the disk share");
            tracing::info!(
                partition = %self.node.partition_name(id),
                log_start = start.0,
                bytes = new.old_bytes - new.bytes,
                "segment trimmed for {cause}"
            );
        }

        Ok(is_replaced.then_some(new.old_bytes - new.bytes))
    }
}
