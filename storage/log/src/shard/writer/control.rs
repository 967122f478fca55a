//! The commands that a partition's writer handles besides appends. All staged appends are written
//! before a command runs.

use tokio::sync::oneshot;

use super::{Queued, Waiter, WaiterKind, Writer};
use crate::{
    error::PartitionError,
    partition::spec::{Flush, PartitionSettings},
    planted::{Bug, planted},
    segment::active::Frozen,
    shard::{
        ShardCore,
        inbox::{FlushSender, Install},
    },
};

// === impl Writer ===

impl Writer {
    /// Replies once every earlier append is synced.
    pub(crate) fn flush(&mut self, core: &mut ShardCore, reply: FlushSender) {
        if let Some(error) = self.rejection(core) {
            let _ = reply.send(Err(error));
            return;
        }
        if self.gate.is_shut() && !self.gate.queue.is_empty() {
            self.gate.queue.push_back(Queued::Flush(reply));
            return;
        }
        self.sync(core, reply);
    }

    /// Replies once everything written is synced, ignoring appends that wait for the next segment.
    pub(crate) fn sync(&mut self, core: &mut ShardCore, reply: FlushSender) {
        if let Some(error) = self.rejection(core) {
            let _ = reply.send(Err(error));
            return;
        }
        match &self.active {
            Some(active) if active.is_dirty() => {
                let end = active.next;
                self.wait_for_sync(core, end, WaiterKind::Flush(reply));
            }
            Some(active) => {
                let _ = reply.send(Ok(active.synced));
            }
            None => {
                let _ = reply.send(Ok(self.shared.ends().synced_end));
            }
        }
    }

    /// Closes the gate, and replies once the active segment is synced in place. May be called
    /// repeatedly.
    pub(crate) fn freeze(
        &mut self,
        core: &mut ShardCore,
        reply: oneshot::Sender<Result<Frozen, PartitionError>>,
    ) {
        if let Some(error) = self.rejection(core) {
            let _ = reply.send(Err(error));
            return;
        }
        let Some(active) = &mut self.active else {
            let _ = reply.send(Err(PartitionError::NoActiveSegment));
            return;
        };
        self.gate.closed = true;
        if planted(Bug::NoSyncBeforeSeal) {
            active.synced = active.next;
            active.synced_position = active.position;
            active.in_place = active.position;
        }
        if active.is_in_place() {
            let _ = reply.send(Ok(active.freeze()));
        } else {
            self.freezing.push(reply);
            self.want_in_place(core);
        }
    }

    /// Continues with the next segment, and opens the gate if that segment is held here.
    pub(crate) fn install(
        &mut self,
        core: &mut ShardCore,
        install: Install,
    ) -> Result<(), PartitionError> {
        if let Some(error) = self.rejection(core) {
            return Err(error);
        }
        // A segment is left only when fully synced.
        if !self.gate.closed || !self.is_in_place() {
            return Err(PartitionError::NotFrozen);
        }

        let Install {
            end,
            held,
            next,
            active,
            producer_state,
        } = install;
        // Waiters whose data is already synced must not wait for the next segment.
        self.release_waiters(core);

        let base = next.base;
        let last_is_here = self.shared.chain.read().last().is_none_or(|last| last.held);
        assert!(
            base >= self.shared.ends().log_end && base >= end,
            "an offset must not be assigned twice"
        );
        self.shared.replace_last(&core.files, end, held, next);
        self.begin_producer_state(held && last_is_here, producer_state);

        {
            // Everything below the new segment is sealed, and so counts as committed (R14).
            let mut state = self.shared.state.write();
            let ends = &mut state.ends;
            (ends.log_end, ends.synced_end, ends.committed_end) = (base, base, base);
            self.move_stable(ends);
        }
        self.release_committed(core);

        self.drop_journal_batches(core);
        match &active {
            Some(active) => core.note_synced(self.shared.id, active),
            None if self.active.is_some() => core.checkpoint.leave(self.shared.id, base),
            None => {}
        }
        self.active = active;
        self.deferred.begin_segment();
        core.points.track(self.slot, 0);

        self.roll_requested = false;
        self.gate.is_lenient = false;
        self.open_gate(core);
        self.shared.wake();
        Ok(())
    }

    /// Reopens the gate on the same segment. Until the roll, appends are admitted even beyond the
    /// segment's size. Otherwise a roll that is rejected for long, as without a metadata majority,
    /// would stop the partition.
    pub(crate) fn thaw(&mut self, core: &mut ShardCore) {
        self.gate.is_lenient = true;
        self.open_gate(core);
    }

    /// Opens the gate if there is an active segment, and admits the waiting appends.
    fn open_gate(&mut self, core: &mut ShardCore) {
        if self.active.is_none() {
            return;
        }
        self.gate.closed = false;
        self.roll_requested = false;
        // The callers that asked for the freeze have given up.
        self.freezing.clear();
        self.empty_gate(core, |writer, core, queued| match queued {
            Queued::Append(message) => writer.stage(core, message),
            Queued::Flush(reply) => {
                writer.write_staged(core);
                writer.flush(core, reply);
            }
        });
        self.write_staged(core);
        self.shared.wake();
    }

    /// Applies new settings. Records that were acknowledged or readable stay so.
    pub(crate) fn set_settings(&mut self, core: &mut ShardCore, settings: PartitionSettings) {
        if self.settings.flush != settings.flush {
            // A timer of the old interval may be too late for the new one.
            self.interval_armed = false;
        }
        self.settings = settings;
        // The new segment size may leave room for the waiting appends.
        if self.gate.full && !self.gate.closed {
            self.open_gate(core);
        }
        if settings.flush == Flush::Always {
            self.schedule_sync(core);
            return;
        }
        self.move_committed(&mut self.shared.state.write().ends);
        self.release_committed(core);
        self.release_written(core);
        self.shared.wake();
        self.schedule_sync(core);
    }

    /// Completes the appends that wait for a sync, because the flush policy no longer requires one.
    pub(super) fn release_written(&mut self, core: &mut ShardCore) {
        for waiter in std::mem::take(&mut self.waiters) {
            match waiter.what {
                WaiterKind::Append(ticket, appended, permit) => {
                    core.acks.push(ticket, appended, permit);
                }
                WaiterKind::Flush(_) => self.waiters.push_back(waiter),
            }
        }
    }

    fn wait_for_sync(
        &mut self,
        core: &mut ShardCore,
        end: mainstem_record::Offset,
        what: WaiterKind,
    ) {
        let since = core.now;
        self.waiters.push_back(Waiter { end, since, what });
        self.want_sync(core);
    }
}
