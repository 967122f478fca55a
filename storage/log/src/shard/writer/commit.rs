//! Commits the staged appends to the segment file: one vectored write, then the updates that must
//! precede an acknowledgement.

use std::{
    io::{self, IoSlice},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_record::{BatchHeader, Offset};
use smallvec::SmallVec;

use super::{SPARE_PART, StagedTicket, WRITE_BYTES_MAX, Waiter, WaiterKind, Writer};
use crate::{
    error::AppendError,
    event::{LogEvent, PartitionFailure, RollReason},
    partition::{
        append::Ack,
        shared::Status,
        spec::{Commit, Flush, Role},
    },
    planted::{Bug, planted},
    segment::{
        active::Active,
        index::{SEGMENT_ABORTED_MAX, SEGMENT_BYTES_MAX, SEGMENT_OFFSETS_MAX},
    },
    shard::{ShardCore, inbox::finish},
};

// === impl Writer ===

impl Writer {
    /// Writes the staged batches, and completes the tickets that wait only for the write. Returns
    /// the bytes written.
    pub(crate) fn write_staged(&mut self, core: &mut ShardCore) -> usize {
        self.touched = false;
        self.close_batch(core);
        if self.staged.tickets.is_empty() && self.staged.batches.is_empty() {
            return 0;
        }

        let bytes = self.staged.bytes;
        self.classify_staged(core);
        if !self.staged.batches.is_empty() {
            core.health.activity.writes.begin(1);
            let written = self.write_batches(core.space.free_bytes(), core.now);
            core.health.activity.end_write(written.is_ok());
            if let Err(error) = written {
                self.unwind(core, &error);
                return 0;
            }

            self.index_aborted(core);
            self.retain_for_journal(core);
            self.make_visible(core);
        }

        self.settle_tickets(core);
        self.schedule_sync(core);
        self.request_roll(core);
        bytes
    }

    fn write_batches(&mut self, free_bytes: u64, now: Duration) -> io::Result<()> {
        let active = self
            .active
            .as_mut()
            .expect("appends are staged only while there is an active segment");
        active.reserve(self.staged.bytes, free_bytes, now);

        let mut position = active.position;
        let mut next = active.next;
        let mut slices = SmallVec::<[IoSlice<'_>; 4]>::with_capacity(self.staged.batches.len());
        let mut bytes = 0;
        for (header, batch) in &self.staged.batches {
            // Recovery must be able to find every acknowledged batch.
            assert_eq!(header.base_offset, next, "offsets must be contiguous");
            next = header.next_offset();
            if bytes > 0 && bytes + batch.len() > WRITE_BYTES_MAX {
                active.file.write_all_vectored_at(&slices, position)?;
                position += bytes as u64;
                slices.clear();
                bytes = 0;
            }
            slices.push(IoSlice::new(batch));
            bytes += batch.len();
        }
        active.file.write_all_vectored_at(&slices, position)
    }

    /// Undoes a failed write: truncates the file, reverts the staged state and fails the tickets.
    fn unwind(&mut self, core: &mut ShardCore, error: &io::Error) {
        tracing::error!(
            partition = %self.shared.name, %error,
            "failed to write to the active segment"
        );

        self.undo_producer_state();
        self.truncate_failed_write(core);
        self.sync_deferred(core);
        self.gap_guard.arm(core.now);
        self.fail_staged(core, error.kind());
    }

    /// Reverts what staging has recorded in the producer state, newest first.
    fn undo_producer_state(&mut self) {
        let mut dedupe = self.shared.dedupe.lock();
        if planted(Bug::NoUnwind) {
            self.staged.undo_producers.clear();
        }
        for undo in self.staged.undo_producers.drain(..).rev() {
            dedupe.undo(&undo);
        }
        self.staged.aborted.clear();
        for undo in self.staged.undo_qos2.drain(..).rev() {
            dedupe.qos2.restore(undo);
        }
    }

    /// Discards the staged batches, and fails their tickets.
    fn fail_staged(&mut self, core: &ShardCore, kind: io::ErrorKind) {
        let error = match kind {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => AppendError::NoSpace,
            other => AppendError::Io(other),
        };
        if error == AppendError::NoSpace {
            let rejected = self.staged.tickets.len() as u64;
            core.metrics.rejected_no_space.inc_by(rejected);
        }

        self.staged.batches.clear();
        self.staged.bytes = 0;
        for staged in self.staged.tickets.drain(..) {
            finish(staged.ticket, Err(error));
        }
    }

    fn truncate_failed_write(&mut self, core: &mut ShardCore) {
        let active = self
            .active
            .as_ref()
            .expect("appends are staged only while there is an active segment");
        let Err(error) = active.file.set_len(active.position) else {
            return;
        };

        let failure = PartitionFailure::Truncate {
            path: active.segment.path.clone(),
            position: active.position,
            error: Arc::from(error.to_string()),
        };
        tracing::error!(
            partition = %self.shared.name, %failure,
            "the partition has failed and is read-only"
        );

        self.awaits_truncation = true;
        self.shared.set_status(Status::Failed);
        core.send_event(LogEvent::PartitionFailed {
            partition: self.shared.id,
            failure,
        });
    }

    /// Repeats the truncation that [`Self::truncate_failed_write`] could not do. Returns true if
    /// the partition takes appends again. The rest of the failed write is already undone.
    pub(crate) fn retry_truncation(&mut self, core: &ShardCore) -> bool {
        if !self.awaits_truncation {
            return false;
        }
        let Some(active) = &self.active else {
            return false;
        };
        if core.health.has_failed() || active.file.set_len(active.position).is_err() {
            return false;
        }

        self.awaits_truncation = false;
        self.gap_guard.arm(core.now);
        self.shared.set_status(Status::Open);
        true
    }

    /// Adds the transactions that were just aborted to the index, before the ends move.
    fn index_aborted(&mut self, core: &mut ShardCore) {
        let aborted = std::mem::take(&mut self.staged.aborted);
        if aborted.is_empty() {
            return;
        }
        let Some(active) = &self.active else {
            return;
        };

        let mut is_full = false;
        if let Some((_, index)) = &mut active.segment.state.write().open {
            aborted
                .into_iter()
                .for_each(|transaction| index.aborted.push(transaction));
            is_full = index.aborted.len() >= SEGMENT_ABORTED_MAX;
        }

        if is_full && matches!(self.role, Role::Leader(_)) {
            self.want_roll(core, RollReason::IndexFull);
        }
    }

    /// Makes the written batches visible: index and cache first, then the ends.
    fn make_visible(&mut self, core: &mut ShardCore) {
        let log_end = self.advance_segment(core);
        self.count_written(core);
        self.fill_tail_cache(core);
        self.advance_log_end(log_end);

        self.staged.batches.clear();
        self.staged.bytes = 0;
        self.staged.undo_producers.clear();
        self.staged.undo_qos2.clear();
    }

    /// Adds the written batches to the active segment's index and digest. Returns the segment's new
    /// end.
    fn advance_segment(&mut self, core: &mut ShardCore) -> Offset {
        let active = self
            .active
            .as_mut()
            .expect("appends are staged only while there is an active segment");
        let batches = &self.staged.batches;
        active.segment.note_write(core.wall_ms);

        {
            let mut state = active.segment.state.write();
            let state = &mut *state;
            for (header, batch) in batches {
                if let Some((_, index)) = &mut state.open {
                    let behind = u64::from(planted(Bug::IndexOffByOne)) * batch.len() as u64;
                    index.push(header, active.position + behind);
                    state.max_timestamp = index.max_timestamp();
                }
                active.position += batch.len() as u64;
                active.next = header.next_offset();
            }
            state.bytes = active.position;
        }
        if planted(Bug::SyncedPointAhead) {
            core.note_synced(self.shared.id, active);
        }

        for (_, batch) in batches {
            active.digest.update(batch);
        }
        active.next
    }

    /// Counts the written batches in the metrics, and towards the next recovery point.
    fn count_written(&self, core: &mut ShardCore) {
        let bytes = self.staged.bytes as u64;
        let batches = self.staged.batches.len() as u64;
        core.metrics.append_bytes.inc_by(bytes);
        core.metrics.append_batches.inc_by(batches);
        core.points.grew(self.slot, bytes);
    }

    fn fill_tail_cache(&self, core: &ShardCore) {
        // A follower without readers skips the cache, where it would evict the batches of partitions
        // led here.
        if self.role == Role::Follower && !self.shared.has_readers() {
            return;
        }

        // A replica's batch is part of a larger frame, all of which it would keep in memory.
        let keep: fn(&Bytes) -> Bytes = match self.role {
            Role::Leader(_) => Bytes::clone,
            Role::Follower | Role::Fenced => |batch| Bytes::copy_from_slice(batch),
        };
        cache_in_runs(core, &self.shared, &self.staged.batches, keep);
    }

    /// Moves the log end and the ends that follow it, and wakes the tasks that wait for those ends.
    fn advance_log_end(&self, log_end: Offset) {
        let readable = {
            let mut state = self.shared.state.write();
            state.ends.log_end = log_end;
            self.shared.note_written(self.staged.bytes as u64);
            self.move_committed(&mut state.ends)
        };

        // If nothing became readable, only follower streams are woken. The step that later makes
        // the records readable wakes the readers.
        if readable {
            self.shared.wake_for_records();
        } else {
            self.shared.wake_tail();
        }
    }

    /// Completes the staged tickets, or queues each ticket to wait for a sync or for the high
    /// watermark.
    fn settle_tickets(&mut self, core: &mut ShardCore) {
        let ends = self.shared.ends();
        let durable_end = self.durable_end(ends.committed_end);
        let external = self.role == Role::Leader(Commit::External);

        for staged in self.staged.tickets.drain(..) {
            let StagedTicket {
                ticket,
                ack,
                is_deferrable,
                mut appended,
                end,
                permit,
            } = staged;
            appended.log_start = ends.log_start;

            let is_done = end <= durable_end || (is_deferrable && end <= ends.committed_end);
            if matches!(ack, Ack::None | Ack::Written) || is_done {
                core.unsynced_ack_at = Some(core.now);
                core.acks.push(ticket, appended, permit);
                continue;
            }

            if self.settings.flush == Flush::Always {
                core.linger.arrived(ack);
            }
            let waiter = Waiter {
                end,
                since: core.now,
                what: WaiterKind::Append(ticket, appended, permit),
            };
            if external || is_deferrable {
                self.committing.push_back(waiter)
            } else {
                self.waiters.push_back(waiter)
            }
        }

        self.staged.return_buffers(&mut core.spare_buffers);
    }

    /// Returns the offset up to which written appends already count as durable.
    fn durable_end(&self, committed_end: Offset) -> Offset {
        let synced = self
            .active
            .as_ref()
            .map_or(Offset::ZERO, |active| active.synced);
        let external = self.role == Role::Leader(Commit::External);
        match self.settings.flush {
            _ if external && planted(Bug::AckBeforeCommit) => Offset(i64::MAX),
            _ if external => committed_end,
            Flush::Always if !planted(Bug::EarlyAck) => synced,
            Flush::Always | Flush::Os | Flush::Interval { .. } => Offset(i64::MAX),
        }
    }

    /// Requests a roll if the segment is large or old enough.
    fn request_roll(&mut self, core: &mut ShardCore) {
        if self.roll_requested || !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let Some(active) = &self.active else {
            return;
        };

        let age_ms = core.wall_ms - active.segment.created_wall_ms;
        let offsets = active.next.0 - active.segment.base.0;
        let nearly = |max: u64| max - max / 8;
        let reason = if self.is_nearly_full(active) {
            RollReason::Size
        } else if age_ms >= self.settings.segment_ms {
            RollReason::Age
        } else if active.position >= nearly(SEGMENT_BYTES_MAX)
            || offsets >= nearly(SEGMENT_OFFSETS_MAX as u64) as i64
        {
            RollReason::IndexFull
        } else {
            return;
        };
        self.want_roll(core, reason);
    }

    /// Returns true if the segment is close to the size limit. The next segment is then requested,
    /// and appends continue in the meantime.
    pub(super) fn is_nearly_full(&self, active: &Active) -> bool {
        let size = self.settings.segment_bytes;
        active.position >= size - size / SPARE_PART
    }

    /// Asks the owner for a roll, once per segment. Returns true if the owner has been asked.
    pub(super) fn want_roll(&mut self, core: &mut ShardCore, reason: RollReason) -> bool {
        if self.roll_requested {
            return true;
        }
        let Some(active) = &self.active else {
            return false;
        };

        self.roll_requested = core.send_event(LogEvent::RollWanted {
            partition: self.shared.id,
            segment: active.segment.id,
            reason,
        });
        self.roll_requested
    }
}

/// Puts batches into the tail cache in runs of about one write, which are also the units of
/// eviction. `keep` returns the bytes that are cached for a batch.
fn cache_in_runs(
    core: &ShardCore,
    shared: &Arc<crate::partition::shared::SharedPartition>,
    batches: &[(BatchHeader, Bytes)],
    keep: fn(&Bytes) -> Bytes,
) {
    let mut cache = core.cache.lock();
    let mut rest = batches;
    while !rest.is_empty() {
        let mut bytes = 0;
        let mut count = 0;
        for (_, batch) in rest {
            if count > 0 && bytes + batch.len() > WRITE_BYTES_MAX {
                break;
            }
            bytes += batch.len();
            count += 1;
        }
        let (run, later) = rest.split_at(count);
        let cached = run
            .iter()
            .map(|(header, batch)| (header.base_offset, header.next_offset(), keep(batch)));
        cache.push(shared, cached, core.now, &core.metrics);
        rest = later;
    }
}
