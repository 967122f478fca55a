//! Preserves the records that this node holds beyond the end of an unclean recovery (R48). Such
//! records may have been acknowledged, so they are copied to the trash before the log is truncated,
//! repaired or removed.

use mainstem_metadata::PartitionRecord;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{Host, Hosted};

// === impl Host ===

impl Host {
    /// Sets aside the excess records of a newly opened log, whose files may be longer than the
    /// sealed segments.
    pub(super) async fn set_aside_at_open(&self, hosted: &Hosted, record: &PartitionRecord) {
        for sealed in record.segments.iter().filter(|segment| segment.lossy) {
            if let Some(end) = sealed.end {
                self.set_aside(hosted, sealed.id, end, sealed.bytes).await;
            }
        }
    }

    /// Sets aside the excess records of an open log, before the log follows `record`. A log that
    /// has made the excess records readable cannot be truncated. Such a log is closed, and sets the
    /// records aside when it is reopened.
    pub(super) async fn set_aside_while_open(&self, id: PartitionId, record: &PartitionRecord) {
        let Some(hosted) = self.hosted(id) else {
            return;
        };
        let change_guard = hosted.change_lock.lock().await;
        let last = hosted.log().last_segment();
        let Some(last) = last.filter(|last| last.held && last.end.is_none()) else {
            return;
        };

        let newest_first = record.segments.iter().rev();
        let mut newer = newest_first.take_while(|segment| segment.base > last.base);
        if !newer.any(|segment| segment.base.follows_gap_from(last.base)) {
            return;
        }

        let sealed = record.segments.iter().find(|sealed| sealed.id == last.id);
        let (end, bytes) = match sealed.and_then(|segment| Some((segment.end?, segment.bytes))) {
            Some(kept) => kept,
            // The recovery kept nothing of the segment, or the segment has been deleted, tiered or
            // compacted since.
            None => (last.base, 0),
        };

        let ends = hosted.log().ends();
        if ends.committed_end > end && self.is_wanted(id, record) {
            drop(change_guard);
            self.close_partition(&hosted).await;
        } else if ends.log_end > end {
            self.set_aside(&hosted, last.id, end, bytes).await;
        }
    }

    async fn set_aside(&self, hosted: &Hosted, segment: SegmentId, end: Offset, bytes: u64) {
        let partition = self.partition_name(hosted.id());
        match hosted.log().set_aside(segment, (end, bytes)).await {
            Ok(None) => {}
            Ok(Some(place)) => tracing::error!(
                %partition, %end, moved_to = %place.display(),
                "records beyond the end of an unclean recovery were moved to the trash, to be \
                 deleted in one day"
            ),
            Err(error) => tracing::error!(
                %partition, %end, %error,
                "failed to set aside the records beyond the end of an unclean recovery"
            ),
        }
    }
}
