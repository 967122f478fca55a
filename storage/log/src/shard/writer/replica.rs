//! The writer's part in replication: the role, the high watermark, a leader's batches, and the
//! producer state at the base of the active segment.

use std::sync::{Arc, atomic::Ordering};

use mainstem_record::{Marker, Offset};

use super::{Queued, WaiterKind, Writer, stage::Caller};
use crate::{
    error::{AppendError, PartitionError},
    partition::{
        append::Appended,
        spec::{Commit, Ends, Flush, Role},
    },
    planted::{Bug, planted},
    producer_state::ProducerState,
    segment::active::{Active, Frozen},
    shard::{
        ShardCore,
        inbox::{ReplicaWork, Work, finish},
    },
};

// === impl Writer ===

impl Writer {
    // === role ===

    /// Returns the error if the current role does not accept this kind of append.
    pub(super) fn role_rejection(&self, work: &Work) -> Option<AppendError> {
        let Work::Replica(replica) = work else {
            let leads = matches!(self.role, Role::Leader(_));
            return (!leads).then_some(AppendError::NotLeaderUnwritten);
        };
        match (self.role, replica.copied) {
            (Role::Follower, false) | (Role::Fenced, true) => self
                .needs_producer_state()
                .then_some(AppendError::NoProducerState),
            _ if planted(Bug::UnfencedReplica) => None,
            _ => Some(AppendError::NotFollower),
        }
    }

    /// Changes the role, and fails the waiting appends of the old role.
    pub(crate) fn set_role(
        &mut self,
        core: &mut ShardCore,
        role: Role,
    ) -> Result<Ends, PartitionError> {
        if let Some(error) = self.rejection(core) {
            return Err(error);
        }
        if matches!(role, Role::Leader(_)) {
            self.reset_producer_state_if_all_dropped();
            if self.needs_producer_state() {
                return Err(PartitionError::NoProducerState);
            }
        }

        let before = std::mem::replace(&mut self.role, role);
        if before == role {
            return Ok(self.shared.ends());
        }
        match (before, role) {
            (Role::Leader(_), Role::Leader(_)) => self.requeue_waiters(core),
            (Role::Leader(_), _) => {
                self.fail_written(AppendError::NotLeader);
                self.fail_held_back(core, AppendError::NotLeaderUnwritten);
            }
            (Role::Follower | Role::Fenced, _) => {
                self.gap_guard.arm(core.now);
                self.fail_written(AppendError::NotFollower);
                self.fail_held_back(core, AppendError::NotFollower);
            }
        }

        let moved = self.move_committed(&mut self.shared.state.write().ends);
        self.release_committed(core);
        if moved {
            self.shared.wake();
        }
        self.keep_base_producer_state();
        Ok(self.shared.ends())
    }

    /// Moves the waiting appends between the sync queue and the commit queue, after the commit
    /// authority has changed.
    fn requeue_waiters(&mut self, core: &mut ShardCore) {
        let external = self.role == Role::Leader(Commit::External);
        let (from, to) = if external {
            (&mut self.waiters, &mut self.committing)
        } else {
            (&mut self.committing, &mut self.waiters)
        };
        let (appends, others) = std::mem::take(from)
            .into_iter()
            .partition(|waiter| matches!(waiter.what, WaiterKind::Append(..)));
        *from = others;
        to.append(&mut { appends });
        // The queue may also hold flushes, each of which waits for the log end at its arrival.
        to.make_contiguous().sort_by_key(|waiter| waiter.end);
        match self.settings.flush {
            Flush::Os | Flush::Interval { .. } if !external => self.release_written(core),
            _ => self.release_waiters(core),
        }
    }

    /// Fails the appends that are written, and wait for a sync or for the high watermark.
    fn fail_written(&mut self, error: AppendError) {
        let waiters = std::mem::take(&mut self.waiters);
        let committing = std::mem::take(&mut self.committing);
        for waiter in waiters.into_iter().chain(committing) {
            match waiter.what {
                WaiterKind::Append(ticket, ..) => finish(ticket, Err(error)),
                WaiterKind::Flush(_) => self.waiters.push_back(waiter),
            }
        }
    }

    /// Fails the appends that wait at the gate, which have no offsets yet.
    fn fail_held_back(&mut self, core: &mut ShardCore, error: AppendError) {
        self.empty_gate(core, |writer, core, queued| match queued {
            Queued::Append(message) => message.fail(error),
            Queued::Flush(reply) => writer.flush(core, reply),
        });
    }

    // === the high watermark ===

    /// Advances the committed end and the stable end as far as allowed. Returns true if either
    /// moved.
    pub(super) fn move_committed(&self, ends: &mut Ends) -> bool {
        let durable = match self.settings.flush {
            Flush::Always if self.deferred.covers_all_from(ends.synced_end) => ends.log_end,
            Flush::Always if !planted(Bug::EarlyRead) => ends.synced_end,
            Flush::Always | Flush::Os | Flush::Interval { .. } => ends.log_end,
        };
        let committed = match self.role {
            Role::Leader(Commit::Own) => durable,
            _ if planted(Bug::ReadAboveHighWatermark) => durable,
            Role::Leader(Commit::External) | Role::Follower => {
                durable.min(self.shared.high_watermark())
            }
            // A fenced replica no longer trusts the leader's high watermark.
            Role::Fenced => return false,
        };
        let moved = committed > ends.committed_end;
        if moved {
            ends.committed_end = committed;
        }
        self.move_stable(ends) || moved
    }

    /// Advances the stable end as far as the committed end and the transactions allow. Returns true
    /// if the end moved.
    pub(super) fn move_stable(&self, ends: &mut Ends) -> bool {
        // Without the producer state, any earlier offset may be in an open transaction.
        let is_unknown = self.needs_producer_state() && !matches!(self.role, Role::Leader(_));
        if is_unknown || ends.stable_end == ends.committed_end {
            return false;
        }
        let mut stable = self
            .shared
            .dedupe
            .lock()
            .transactions
            .stable_end(ends.committed_end);
        if planted(Bug::StableEndAhead) {
            stable = ends.committed_end;
        }
        let moved = stable > ends.stable_end;
        ends.stable_end = stable.max(ends.stable_end);
        moved
    }

    /// Applies the latest high watermark.
    pub(crate) fn apply_high_watermark(&mut self, core: &mut ShardCore) {
        if self.shared.status() == crate::partition::shared::Status::Removed
            || core.health.has_failed()
        {
            return;
        }
        let moved = self.move_committed(&mut self.shared.state.write().ends);
        // Release even without a move here, since a write in the same turn may have moved the end
        // already.
        self.release_committed(core);
        if moved {
            self.report_synced_to_points(core);
            self.shared.wake_for_records();
        }
    }

    // === the batches of a leader ===

    /// Stages a leader's batches, if they continue at the log end, in the active segment and with
    /// that segment's epoch.
    pub(super) fn stage_replica(&mut self, core: &ShardCore, work: ReplicaWork, caller: Caller) {
        let Some(active) = &self.active else {
            return finish(caller.ticket, Err(AppendError::WrongSegment));
        };
        let ReplicaWork {
            segment,
            mut batches,
            bytes,
            qos2,
            copied: _,
        } = work;

        let unfenced = planted(Bug::UnfencedReplica);
        let rule = active.segment.rule;
        let is_of = |(header, _): &(_, _)| rule.has_epoch(header);
        if segment != active.segment.id || !(batches.iter().all(is_of) || unfenced) {
            return finish(caller.ticket, Err(AppendError::WrongSegment));
        }

        let end = self.staged_end();
        let first = batches.first().map(|(header, _)| header.base_offset);
        let last = batches.last().map(|(header, _)| header.next_offset());
        let (Some(first), Some(next)) = (first, last) else {
            return finish(caller.ticket, Err(AppendError::InvalidBatch));
        };
        if first != end {
            return finish(caller.ticket, Err(AppendError::NotAtEnd { end }));
        }

        self.update_producer_state(core, active.segment.base, &batches, &qos2);
        self.staged.bytes += bytes;
        self.staged.batches.append(&mut batches);

        let appended = Appended {
            base_offset: first,
            last_offset: Offset(next.0 - 1),
            log_append_time: None,
            log_start: Offset::ZERO,
            duplicate: false,
        };
        self.push_ticket(caller, appended, next);
    }

    fn update_producer_state(
        &mut self,
        core: &ShardCore,
        base: Offset,
        batches: &[(mainstem_record::BatchHeader, bytes::Bytes)],
        qos2: &[crate::partition::append::Qos2Id],
    ) {
        let mut with_producer = batches.iter().filter(|(header, _)| header.has_producer());
        let first = with_producer.next();
        if first.is_none() && qos2.is_empty() {
            return;
        }
        let mut dedupe = core.producer_expiry.lock(&self.shared.dedupe);
        for (header, batch) in first.into_iter().chain(with_producer) {
            if planted(Bug::ReplicaForgetsProducers) {
                continue;
            }
            let marker = Marker::of(header, batch);
            let (undo, aborted) = dedupe.record(header, marker, base, core.wall_ms);
            self.staged.push_undo(undo, aborted);
        }
        for id in qos2 {
            let undo = dedupe.qos2.record(id, core.wall_ms);
            self.staged.undo_qos2.push(undo);
        }
    }

    // === producer state at the base ===

    fn needs_producer_state(&self) -> bool {
        self.shared.needs_producer_state.load(Ordering::Acquire)
    }

    /// Starts with an empty producer state if the state is missing and all earlier records were
    /// dropped. Only replicas that ran all along still know the state then. The effect is the same
    /// as if the producers had expired.
    fn reset_producer_state_if_all_dropped(&self) {
        if self.needs_producer_state() && self.shared.has_dropped_all_sealed() {
            tracing::info!(
                partition = %self.shared.name,
                "all records were deleted before this node started: starting with empty producer state"
            );
            // Any local state is stale, since other leaders have written since.
            self.shared.dedupe.lock().clear();
            self.shared
                .needs_producer_state
                .store(false, Ordering::Release);
        }
    }

    fn is_at_base(&self) -> bool {
        self.active
            .as_ref()
            .is_some_and(|active| active.next == active.segment.base)
    }

    /// Saves the producer state for followers that start with this segment, if this node leads the
    /// segment from the base on.
    pub(super) fn keep_base_producer_state(&mut self) {
        let leads = self.role == Role::Leader(Commit::External);
        if leads && self.is_at_base() && !self.needs_producer_state() {
            self.base_producer_state = Some(Arc::new(self.shared.dedupe.lock().clone()));
        }
    }

    /// Handles the start of a segment. The state at the base is known if the previous segment was
    /// `whole` on this node, and that segment's base state was known.
    pub(super) fn begin_producer_state(&mut self, whole: bool, producer_state: Arc<ProducerState>) {
        if !whole {
            self.shared
                .needs_producer_state
                .store(true, Ordering::Release);
        }

        let leads = self.role == Role::Leader(Commit::External);
        // An empty segment leaves no index file that would have the state.
        let keeps = leads || (self.is_at_base() && self.base_producer_state.is_some());
        self.base_producer_state = if keeps && !self.needs_producer_state() {
            Some(producer_state)
        } else {
            None
        };
    }

    /// Returns a snapshot of the active segment, whether synced or not.
    pub(crate) fn look(&self) -> Option<Frozen> {
        self.active.as_ref().map(Active::freeze)
    }

    /// Returns the producer state at the base of the active segment, if the state was installed, or
    /// the segment is led here or still empty. A follower that lacks the previous segment may be
    /// the only source.
    pub(crate) fn base_producer_state(&self) -> Option<Arc<ProducerState>> {
        let base = self.active.as_ref()?.segment.base;
        self.base_producer_state.clone().or_else(|| {
            let is_known = self.staged_end() == base && !self.needs_producer_state();
            is_known.then(|| Arc::new(self.shared.dedupe.lock().clone()))
        })
    }

    /// Installs the producer state at the base of the active segment, which must still be empty.
    pub(crate) fn install_producer_state(
        &mut self,
        mut producer_state: ProducerState,
    ) -> Result<(), PartitionError> {
        if !self.is_at_base() {
            return Err(PartitionError::NoActiveSegment);
        }
        let log_start = self.shared.ends().log_start;
        producer_state.transactions.spanning.remove_below(log_start);
        self.base_producer_state = Some(Arc::new(producer_state.clone()));
        *self.shared.dedupe.lock() = producer_state;
        self.shared
            .needs_producer_state
            .store(false, Ordering::Release);
        if self.move_stable(&mut self.shared.state.write().ends) {
            self.shared.wake();
        }
        Ok(())
    }
}
