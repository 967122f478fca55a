//! Takes a partition's data from written to durable: requests sync rounds, and handles each round's
//! completion.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstem_record::Offset;

use super::{Waiter, WaiterKind, Writer};
use crate::{
    journal::{ENTRY_PAYLOAD_BYTES_MAX, Entry, JournalJob},
    partition::{
        append::Ack,
        spec::{Flush, Role},
    },
    segment::active::Active,
    shard::{
        ShardCore,
        syncer::{SyncJob, SyncKind, SyncMark},
    },
};

/// The state of a partition's next sync. A partition may have several journal records in flight,
/// but a sync in place overlaps with no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syncing {
    No,
    /// The partition is queued for the next round.
    Wanted(SyncKind),
    /// The partition was picked for the next journal record.
    Picked,
    /// A sync in place is in flight.
    InPlace,
}

/// All batches that were written since the last sync began.
pub(super) struct JournalBatches {
    /// The byte position of the first batch in the segment.
    from: u64,
    bytes: usize,
    batches: Vec<Bytes>,
}

impl JournalBatches {
    fn new(from: u64) -> Self {
        Self {
            from,
            bytes: 0,
            batches: Vec::new(),
        }
    }
}

// === impl Writer ===

impl Writer {
    pub(crate) fn is_dirty(&self) -> bool {
        self.active.as_ref().is_some_and(Active::is_dirty)
    }

    pub(crate) fn is_in_place(&self) -> bool {
        self.active.as_ref().is_none_or(Active::is_in_place)
    }

    fn has_record_in_flight(&self) -> bool {
        self.active
            .as_ref()
            .is_some_and(Active::has_record_in_flight)
    }

    /// Returns true if no sync is requested or in flight.
    fn has_no_sync(&self) -> bool {
        self.syncing == Syncing::No && !self.has_record_in_flight()
    }

    /// Retains the batches that were just written, if the journal may sync them. Must be called
    /// before the segment's position advances.
    pub(super) fn retain_for_journal(&mut self, core: &mut ShardCore) {
        let bytes = self.staged.bytes;
        let is_always = self.settings.flush == Flush::Always;
        core.journal_wanted |= is_always;
        if self.settings.flush == Flush::Os || core.journal.is_none() {
            return self.drop_journal_batches(core);
        }

        if let Some(active) = self.active.as_ref().filter(|active| !active.is_dirty()) {
            // With nothing unsynced, retention can resume after a period without.
            let position = active.position;
            self.journal_batches
                .get_or_insert_with(|| JournalBatches::new(position));
        }

        // An interval leaves half of the memory to the appends that wait for the journal. Its
        // batches are copied, because each could keep a much larger buffer in memory for long.
        let (bytes_max, retain): (usize, fn(&Bytes) -> Bytes) = if is_always {
            (core.journal_batch_bytes_max, Bytes::clone)
        } else {
            (core.journal_batch_bytes_max / 2, |batch| {
                Bytes::copy_from_slice(batch)
            })
        };
        let has_room = core.journal_batch_bytes + bytes <= bytes_max;
        match &mut self.journal_batches {
            Some(retained) if has_room && retained.bytes + bytes < ENTRY_PAYLOAD_BYTES_MAX => {
                retained
                    .batches
                    .extend(self.staged.batches.iter().map(|(_, batch)| retain(batch)));
                retained.bytes += bytes;
                core.journal_batch_bytes += bytes;
            }
            _ => self.drop_journal_batches(core),
        }
    }

    /// Drops the retained batches. Nothing is retained until the next sync begins, which will be in
    /// place.
    pub(super) fn drop_journal_batches(&mut self, core: &mut ShardCore) {
        if let Some(retained) = self.journal_batches.take() {
            core.journal_batch_bytes -= retained.bytes;
        }
    }

    fn may_use_journal(&self, core: &ShardCore) -> bool {
        core.journal.is_some() && self.journal_batches.is_some() && self.freezing.is_empty()
    }

    fn sync_kind(&self, core: &ShardCore) -> SyncKind {
        if self.settings.flush == Flush::Always && self.may_use_journal(core) {
            SyncKind::Journal
        } else {
            SyncKind::InPlace
        }
    }

    pub(super) fn want_sync(&mut self, core: &mut ShardCore) {
        // The end of the record requests the next sync, unless that can be deferred by then.
        if self.has_record_in_flight() && !core.overlap.is_enabled() {
            return;
        }

        match self.sync_kind(core) {
            SyncKind::InPlace => self.want_in_place(core),
            SyncKind::Journal if self.syncing == Syncing::No => {
                self.syncing = Syncing::Wanted(SyncKind::Journal);
                core.syncs.want(SyncKind::Journal, self.slot);
            }
            SyncKind::Journal => {}
        }
    }

    pub(crate) fn want_in_place(&mut self, core: &mut ShardCore) {
        // The end of the last record in flight requests the sync again.
        if self.has_record_in_flight() {
            self.syncing = Syncing::No;
            return;
        }

        match self.syncing {
            Syncing::InPlace | Syncing::Wanted(SyncKind::InPlace) => {}
            Syncing::No | Syncing::Picked | Syncing::Wanted(SyncKind::Journal) => {
                self.syncing = Syncing::Wanted(SyncKind::InPlace);
                core.syncs.want(SyncKind::InPlace, self.slot);
            }
        }
    }

    /// Requests a sync of the latest write, according to the flush policy.
    pub(super) fn schedule_sync(&mut self, core: &mut ShardCore) {
        let Some(active) = self.active.as_ref().filter(|active| active.is_dirty()) else {
            return;
        };
        let dirty_bytes = active.position - active.synced_position;
        match self.settings.flush {
            Flush::Always if self.may_defer_sync(active) => self.arm_deferred_sync(core),
            Flush::Always => self.want_sync(core),
            // The segment is about to be frozen on all replicas, and appends then wait until the
            // rest is synced.
            Flush::Interval { .. } | Flush::Os if self.is_nearly_full(active) => {
                self.want_sync(core);
            }
            Flush::Interval { bytes, .. } if dirty_bytes >= bytes => self.want_sync(core),
            Flush::Interval { time, .. } if !self.interval_armed => {
                self.interval_armed = true;
                if core.options.ring_bytes() > 0 {
                    core.intervals.join(time, self.slot, core.now);
                } else {
                    core.syncs.arm(core.now.saturating_add(time), self.slot);
                }
            }
            Flush::Interval { .. } => {}
            Flush::Os if self.waiters.is_empty() => {}
            Flush::Os => self.want_sync(core),
        }
    }

    /// The timer of [`Flush::Interval`] or of a deferred sync has run out.
    pub(crate) fn interval_over(&mut self, core: &mut ShardCore) {
        self.interval_armed = false;
        if self.is_dirty() {
            if self.has_no_sync() {
                // Nobody waits, and the journal would write the bytes a second time.
                self.drop_journal_batches(core);
            }
            self.want_sync(core);
        }
    }

    /// Returns true if the partition has unsynced bytes that fit in a journal entry, and has not
    /// asked for a sync.
    pub(crate) fn has_small_sync(&self) -> bool {
        let bytes = self
            .active
            .as_ref()
            .map_or(0, |active| active.position - active.synced_position);
        self.has_no_sync() && (1..ENTRY_PAYLOAD_BYTES_MAX as u64).contains(&bytes)
    }

    /// Like [`Writer::interval_over`], if several partitions can share a journal record.
    pub(crate) fn shared_interval_over(&mut self, core: &mut ShardCore) {
        if !self.has_small_sync() || !self.may_use_journal(core) {
            return self.interval_over(core);
        }
        self.interval_armed = false;
        self.syncing = Syncing::Wanted(SyncKind::Journal);
        core.syncs.want(SyncKind::Journal, self.slot);
        // The sync is due, so the round must not wait for more appends.
        core.linger.arrived(Ack::Durable);
    }

    // === jobs ===

    fn mark(&self, active: &Active) -> SyncMark {
        SyncMark {
            slot: self.slot,
            writer: self.number,
            segment: active.segment.id,
            upto: active.next,
            position: active.position,
        }
    }

    fn job(&self, active: &Active) -> SyncJob {
        // Consumers read the newest records at the leader. On a follower, the cached pages would
        // only take memory that other partitions need.
        let is_follower = self.role == Role::Follower;
        SyncJob {
            mark: self.mark(active),
            let_go_from: is_follower.then_some(active.in_place),
            segment: active.segment.clone(),
            file: active.file.clone(),
        }
    }

    /// Returns this partition's job for the next round of in-place syncs.
    pub(crate) fn sync_job(&mut self, core: &mut ShardCore) -> Option<SyncJob> {
        if self.syncing != Syncing::Wanted(SyncKind::InPlace) {
            return None;
        }
        self.syncing = Syncing::No;
        self.drop_journal_batches(core);
        let active = self
            .active
            .as_ref()
            .filter(|active| !active.is_in_place())?;
        self.syncing = Syncing::InPlace;
        self.journal_batches = Some(JournalBatches::new(active.position));
        Some(self.job(active))
    }

    /// Picks the partition for the next journal record, and returns the payload size. Returns
    /// `None` if the partition does not need the journal, or is already picked.
    pub(crate) fn pick(&mut self, core: &mut ShardCore) -> Option<usize> {
        if self.syncing != Syncing::Wanted(SyncKind::Journal) {
            return None;
        }

        let bytes = self
            .journal_batches
            .as_ref()
            .map_or(0, |retained| retained.bytes);
        if bytes > 0 && self.may_use_journal(core) {
            self.syncing = Syncing::Picked;
            return Some(bytes);
        }

        self.syncing = Syncing::No;
        if self.has_record_in_flight() {
            return None;
        }
        if self.settings.flush == Flush::Always {
            self.schedule_sync(core);
        } else {
            // The sync is due, and must not wait for another interval.
            self.want_in_place(core);
        }
        None
    }

    /// Reverts [`Writer::pick`], so that the partition stays queued.
    pub(crate) fn unpick(&mut self) {
        debug_assert_eq!(self.syncing, Syncing::Picked);
        self.syncing = Syncing::Wanted(SyncKind::Journal);
    }

    /// Returns this partition's part of journal record `sequence`. The partition must have been
    /// picked.
    pub(crate) fn journal_job(
        &mut self,
        core: &mut ShardCore,
        sequence: u64,
    ) -> Option<JournalJob> {
        debug_assert_eq!(self.syncing, Syncing::Picked);
        let active = self.active.as_mut()?;
        let retained = self.journal_batches.take()?;
        self.journal_batches = Some(JournalBatches::new(active.position));
        self.syncing = Syncing::No;
        core.journal_batch_bytes -= retained.bytes;

        // Replay must be able to find every acknowledged byte.
        let covered = active.synced_position.max(active.journal_end);
        assert_eq!(
            (retained.from, retained.from + retained.bytes as u64),
            (covered, active.position),
            "journaled bytes must span from the end of the last sync to the end of the segment"
        );
        active.journal_end = active.position;

        if active.journaled.is_none() {
            active.journaled = Some(sequence);
            if let Some(journal) = &mut core.journal {
                journal.hold(sequence, self.slot);
            }
        }

        let length = u32::try_from(retained.bytes).expect("bounded by the maximum journal payload");
        let active = self.active.as_ref()?;
        Some(JournalJob {
            mark: self.mark(active),
            entry: Entry {
                partition: self.shared.id,
                segment: active.segment.id,
                base: active.segment.base,
                position: retained.from,
                end: active.next,
                length,
                crc: 0,
            },
            payload: retained.batches,
        })
    }

    /// Returns a journal note with the position up to which the partition is durable.
    pub(crate) fn journal_note(&mut self) -> Option<Entry> {
        self.note_wanted = false;
        // Replay would take a note below the payload of an earlier record for a cut.
        if self.has_record_in_flight() {
            return None;
        }

        let active = self.active.as_ref()?;
        Some(Entry {
            partition: self.shared.id,
            segment: active.segment.id,
            base: active.segment.base,
            position: active.synced_position,
            end: active.synced,
            length: 0,
            crc: 0,
        })
    }

    /// Returns the sync job after which the segment no longer needs journal record `sequence`.
    pub(crate) fn trim_job(&mut self, sequence: u64) -> Option<SyncJob> {
        let active = self.active.as_mut()?;
        if active.journaled != Some(sequence) {
            return None;
        }
        active.journaled_before = active.journaled.take();
        self.active.as_ref().map(|active| self.job(active))
    }

    pub(crate) fn trimmed(&mut self, core: &mut ShardCore, mark: &SyncMark) {
        if mark.writer != self.number {
            return;
        }

        let active = self
            .active
            .as_mut()
            .filter(|active| active.segment.id == mark.segment);
        if let Some(before) = active.and_then(|active| active.journaled_before.take())
            && let Some(journal) = &mut core.journal
        {
            journal.release(before, self.slot);
        }
    }

    /// Releases all journal records that the partition holds.
    pub(crate) fn leave_journal(&mut self, core: &mut ShardCore) {
        let (Some(active), Some(journal)) = (&mut self.active, &mut core.journal) else {
            return;
        };
        let held = [active.journaled.take(), active.journaled_before.take()];
        for sequence in held.into_iter().flatten() {
            journal.release(sequence, self.slot);
        }
    }

    // === after a sync ===

    /// Handles a successful sync of this partition.
    pub(crate) fn synced(&mut self, core: &mut ShardCore, mark: &SyncMark, kind: SyncKind) {
        // The slot may belong to another partition by this time.
        if mark.writer != self.number {
            return;
        }
        let active = self.active.as_mut();
        let Some(active) = active.filter(|active| active.segment.id == mark.segment) else {
            return;
        };

        let needs_note = match self.settings.flush {
            // A note costs a block in the journal, and only helps to detect the loss of these
            // records.
            Flush::Always => !self.deferred.covers_all_from(active.synced),
            // The first note of a segment supersedes the entries of a log that was removed.
            Flush::Interval { .. } => active.in_place == 0,
            Flush::Os => false,
        };

        if kind == SyncKind::InPlace {
            self.syncing = Syncing::No;
            active.in_place = mark.position;
        }
        let has_advanced = mark.position > active.synced_position;
        if has_advanced {
            active.synced = mark.upto;
            active.synced_position = mark.position;
            core.note_synced(self.shared.id, active);
            self.report_synced_to_points(core);
        }

        if kind == SyncKind::InPlace {
            self.leave_journal(core);
            if needs_note {
                self.want_note(core);
            }
        }
        if has_advanced {
            self.advance_synced_end(core, mark.upto);
        }

        self.release_frozen();
        if self.waiters.is_empty() && self.freezing.is_empty() {
            self.schedule_sync(core);
        } else {
            self.want_sync(core);
        }
    }

    fn want_note(&mut self, core: &mut ShardCore) {
        if core.journal.is_some() && !self.note_wanted {
            self.note_wanted = true;
            core.syncs.notes.push(self.slot);
        }
    }

    fn advance_synced_end(&mut self, core: &mut ShardCore, upto: Offset) {
        let more_to_read = {
            let mut state = self.shared.state.write();
            state.ends.synced_end = upto;
            self.move_committed(&mut state.ends)
        };
        self.release_waiters(core);
        if more_to_read {
            self.release_committed(core);
            self.shared.wake_for_records();
        } else {
            self.shared.wake_tail();
        }
    }

    /// Completes the waiters whose data is synced, in order.
    pub(super) fn release_waiters(&mut self, core: &mut ShardCore) {
        if let Some(active) = &self.active {
            release(&mut self.waiters, active.synced, core);
        }
    }

    /// Completes the appends that the committed end has passed, in order.
    pub(super) fn release_committed(&mut self, core: &mut ShardCore) {
        if !self.committing.is_empty() {
            let committed = self.shared.ends().committed_end;
            release(&mut self.committing, committed, core);
        }
    }

    /// Replies to the callers that wait for the frozen segment to be synced in place.
    fn release_frozen(&mut self) {
        let Some(active) = self.active.as_ref().filter(|active| active.is_in_place()) else {
            return;
        };
        for reply in self.freezing.drain(..) {
            let _ = reply.send(Ok(active.freeze()));
        }
    }
}

/// Completes the waiters whose end is at most `upto`.
fn release(waiters: &mut VecDeque<Waiter>, upto: Offset, core: &mut ShardCore) {
    let mut observed = None;
    while waiters.front().is_some_and(|waiter| waiter.end <= upto) {
        let Some(waiter) = waiters.pop_front() else {
            break;
        };
        // Appends that left the inbox together are observed once.
        if observed != Some(waiter.since) {
            observed = Some(waiter.since);
            let seconds = core.now.saturating_sub(waiter.since).as_secs_f64();
            core.metrics.durable_seconds.observe(seconds);
        }
        match waiter.what {
            WaiterKind::Append(ticket, appended, permit) => {
                core.acks.push(ticket, appended, permit);
            }
            WaiterKind::Flush(reply) => {
                let _ = reply.send(Ok(upto));
            }
        }
    }
}
