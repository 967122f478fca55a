//! Lets the MQTT records that nobody acknowledges be read before they are synced.
//!
//! A power cut can then lose records that were read. So the exemption holds only below an offset
//! that the log's owner has stored, and from which the owner continues after a power cut. Beyond
//! that offset, a record is synced before it is read, like any other.

use std::{io, time::Duration};

use mainstem_record::{BatchHeader, Offset, RetainedBatch, SegmentId};

use super::Writer;
use crate::{
    error::PartitionError,
    event::LogEvent,
    partition::spec::{Commit, Flush, Role},
    segment::active::Active,
    shard::{ShardCore, inbox::FlushSender},
};

/// The seconds between deferred syncs. All partitions sync at the same multiples of this period, so
/// that they share one write of the checkpoint.
const PERIOD_SECONDS: u64 = 5;
/// The unsynced bytes that end a deferral, because the next acknowledged append must wait for them.
const UNSYNCED_BYTES_MAX: u64 = 4 << 20;
/// The bounds of the number of offsets that are reserved ahead. Between the bounds, a segment
/// reserves as many as it has used, so that a quiet partition gets a small gap.
const BLOCK_OFFSETS_MIN: i64 = 1 << 14;
const BLOCK_OFFSETS_MAX: i64 = 1 << 20;
/// The time after which an unanswered request for offsets is repeated.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A partition's state of deferred syncs.
#[derive(Default)]
pub(super) struct DeferredSync {
    /// The segment that may defer syncs, and the end of its reserved offsets.
    reserved: Option<(SegmentId, Offset)>,
    /// The offset from which all written records have a deferred sync. `None` if the last write
    /// needs its own.
    from: Option<Offset>,
    /// The earliest time of the next request for offsets.
    ask_at: Duration,
}

// === impl DeferredSync ===

impl DeferredSync {
    /// Returns true if no record from `offset` on needs a sync before it is read.
    pub(super) fn covers_all_from(&self, offset: Offset) -> bool {
        self.from.is_some_and(|from| from <= offset)
    }

    pub(super) fn begin_segment(&mut self) {
        self.from = None;
    }
}

// === impl Writer ===

impl Writer {
    /// See [`crate::Partition::defer_syncs`].
    pub(crate) fn defer_syncs(
        &mut self,
        core: &mut ShardCore,
        reserved: Option<(SegmentId, Offset)>,
    ) {
        self.deferred.reserved = reserved;
        self.deferred.ask_at = Duration::ZERO;
        if reserved.is_none() {
            self.sync_deferred(core);
        }
    }

    /// Ends the deferral of all written records.
    pub(super) fn sync_deferred(&mut self, core: &mut ShardCore) {
        self.deferred.from = None;
        self.schedule_sync(core);
    }

    /// Decides whether the sync of the staged appends is deferred, and asks for offsets in time.
    pub(super) fn classify_staged(&mut self, core: &ShardCore) {
        let from = self.deferred.from.take();
        let Some(((segment, reserved_end), active)) =
            self.deferred.reserved.zip(self.active.as_ref())
        else {
            return;
        };

        let is_deferrable = segment == active.segment.id
            && self.role == Role::Leader(Commit::Own)
            && self.settings.flush == Flush::Always
            && self
                .staged
                .tickets
                .iter()
                .all(|staged| staged.is_deferrable);
        if !is_deferrable {
            return;
        }

        let end = self.staged_end();
        if end <= reserved_end {
            self.deferred.from = from.or(Some(active.next));
        }

        let block = (end.0 - active.segment.base.0).clamp(BLOCK_OFFSETS_MIN, BLOCK_OFFSETS_MAX);
        if end.plus(block / 2) > reserved_end && core.now >= self.deferred.ask_at {
            self.deferred.ask_at = core.now + ASK_AGAIN_AFTER;
            core.send_event(LogEvent::OffsetsWanted {
                partition: self.shared.id,
                segment,
                end: end.plus(block),
            });
        }
    }

    /// Returns true if all unsynced records may wait for the timer.
    pub(super) fn may_defer_sync(&self, active: &Active) -> bool {
        self.deferred.covers_all_from(active.synced)
            && self.waiters.is_empty()
            && active.position - active.synced_position < UNSYNCED_BYTES_MAX
    }

    pub(super) fn arm_deferred_sync(&mut self, core: &mut ShardCore) {
        // The other half of the memory is left to the appends that wait for the journal.
        if core.journal_batch_bytes > core.journal_batch_bytes_max / 2 {
            self.drop_journal_batches(core);
        }
        if !std::mem::replace(&mut self.interval_armed, true) {
            let due = (core.now.as_secs() + 1).next_multiple_of(PERIOD_SECONDS);
            core.syncs.arm(Duration::from_secs(due), self.slot);
        }
    }

    /// See [`crate::Partition::skip_to`].
    pub(crate) fn skip_to(&mut self, core: &mut ShardCore, end: Offset, reply: FlushSender) {
        match self.write_empty_batch(core, end) {
            Ok(()) => self.sync(core, reply),
            Err(error) => _ = reply.send(Err(error)),
        }
    }

    fn write_empty_batch(
        &mut self,
        core: &mut ShardCore,
        end: Offset,
    ) -> Result<(), PartitionError> {
        if let Some(error) = self.rejection(core) {
            return Err(error);
        }
        let active = self
            .active
            .as_ref()
            .ok_or(PartitionError::NoActiveSegment)?;
        if end <= active.next {
            return Ok(());
        }

        let batch = RetainedBatch::spanning(active.next..end, active.segment.epoch)
            .ok_or(PartitionError::Io(io::ErrorKind::InvalidInput))?;
        let header = BatchHeader::parse(&batch).expect("the batch was just built");
        self.push_batch(core, batch, header);
        if self.write_staged(core) == 0 {
            return Err(PartitionError::Io(io::ErrorKind::WriteZero));
        }

        // Readers expect records in each cached batch.
        core.cache.lock().remove(&self.shared, &core.metrics);
        Ok(())
    }
}
