//! Reconciles the local partitions with the image, using a pool of workers that take the changed
//! partitions.
//!
//! Reconciliation is level-triggered. A partition is checked again whenever anything about it may
//! have changed, and a failed step is retried after a delay.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_log::{PartitionError, PartitionSettings, Role};
use mainstem_metadata::{Image, PartitionRecord, SegmentFlush, Topic};
use mainstem_record::PartitionId;

use super::{Host, Hosted, spec};
use crate::machine::{Segment, is_current, replica::Replica};

/// The number of partitions that are reconciled concurrently. Most of the time goes to waiting for
/// syncs.
const WORKERS: usize = 64;
/// The delay before a failed reconciliation is retried.
const RETRY: Duration = Duration::from_millis(500);

/// The partitions that wait for reconciliation, and the partitions that are being reconciled.
#[derive(Default)]
pub(super) struct ReconcileQueue {
    waiting: BTreeSet<PartitionId>,
    busy: BTreeSet<PartitionId>,
    /// The partitions with a scheduled retry. Each has only one retry, however often it fails
    /// meanwhile.
    later: BTreeSet<PartitionId>,
    workers: usize,
}

/// The reason why a partition is not reconciled yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReconciled {
    #[error(transparent)]
    Log(PartitionError),
    #[error("producer state at the segment's base offset is not available yet")]
    NoProducerState,
}

impl From<PartitionError> for NotReconciled {
    fn from(error: PartitionError) -> Self {
        match error {
            PartitionError::NoProducerState => Self::NoProducerState,
            error => Self::Log(error),
        }
    }
}

// === impl Host ===

impl Host {
    /// Schedules the reconciliation of a partition with the image, and of the log with the state
    /// machine.
    pub(super) fn schedule_reconcile(&self, id: PartitionId) {
        self.schedule_reconcile_all([id]);
    }

    pub(super) fn schedule_reconcile_all(&self, ids: impl IntoIterator<Item = PartitionId>) {
        let begun = {
            let mut work = self.inner.work.lock();
            work.waiting.extend(ids);
            let idle = WORKERS.saturating_sub(work.workers);
            let begun = work.waiting.len().min(idle);
            work.workers += begun;
            begun
        };
        for _ in 0..begun {
            let host = self.clone();
            self.spawn("reconcile", async move { host.work().await });
        }
    }

    /// Reconciles partitions until none is waiting.
    async fn work(&self) {
        while let Some(id) = self.next_work() {
            let done = self.reconcile(id).await;
            self.inner.work.lock().busy.remove(&id);
            if let Err(error) = done {
                tracing::debug!(
                    partition = %self.partition_name(id), %error,
                    "partition is not reconciled with metadata yet; retrying"
                );
                self.retry_reconcile_later(id);
            }
        }
    }

    fn next_work(&self) -> Option<PartitionId> {
        let mut work = self.inner.work.lock();
        let next = work.waiting.difference(&work.busy).next().copied();
        match next {
            Some(id) => {
                work.waiting.remove(&id);
                work.busy.insert(id);
            }
            None => work.workers -= 1,
        }
        next
    }

    pub(super) fn retry_reconcile_later(&self, id: PartitionId) {
        if !self.inner.work.lock().later.insert(id) {
            return;
        }
        let host = self.clone();
        self.spawn("look again", async move {
            host.inner.env.sleep(RETRY).await;
            host.inner.work.lock().later.remove(&id);
            host.schedule_reconcile(id);
        });
    }

    /// Schedules the partitions that differ between two images.
    pub(super) fn schedule_changed_partitions(&self, before: &Image, now: &Image) {
        let mut changed = now.affected_partitions(before);
        // A change of this broker's incarnation affects every partition, even if the partition's
        // record is unchanged.
        if before.member(self.me().broker) != now.member(self.me().broker) {
            changed.extend(self.all().iter().map(|hosted| hosted.id()));
        }
        self.schedule_reconcile_all(changed);
    }

    /// Schedules the changes of each new image, starting from `seen`.
    pub(super) async fn follow_images(&self, mut seen: Arc<Image>) {
        let mut versions = self.inner.metadata.changes();
        loop {
            versions.borrow_and_update();
            let now = self.image();
            self.schedule_changed_partitions(&seen, &now);
            if seen.restore != now.restore {
                // Coordinators pause for a restore.
                self.inner.changes.send_modify(|count| *count += 1);
            }
            seen = now;
            if versions.changed().await.is_err() {
                return;
            }
        }
    }

    /// Reconciles one partition with the current image, or acts on the partition's failure (R50).
    pub(super) async fn reconcile(&self, id: PartitionId) -> Result<(), NotReconciled> {
        let done = self.follow_image(id).await;
        let cannot_cut = matches!(
            done,
            Err(NotReconciled::Log(PartitionError::CannotCut { .. }))
        );
        let hosted = self.hosted(id);
        if let Some(hosted) = hosted.filter(|hosted| cannot_cut || hosted.log().has_failed()) {
            self.withdraw(id);
            self.recover(&hosted).await;
        } else if self.failure(id).is_some() {
            self.withdraw(id);
        }
        done
    }

    async fn follow_image(&self, id: PartitionId) -> Result<(), NotReconciled> {
        let image = self.image();
        if !is_current(&image, self.me()) {
            // The image names a later incarnation of this broker, so this process must not lead
            // anything (R6).
            if let Some(hosted) = self.hosted(id) {
                let _change_guard = hosted.change_lock.lock().await;
                hosted.set_led(None);
                self.set_role(&hosted, Role::Fenced).await?;
            }
            return Ok(());
        }

        let record = image.partition(id);
        if let Some(record) = record {
            self.set_aside_while_open(id, record).await;
        }
        let Some(record) = record.filter(|record| self.is_wanted(id, record)) else {
            self.remove(id).await;
            return Ok(());
        };

        let hosted = match self.hosted(id) {
            Some(hosted) => Some(hosted),
            None => self.open(&image, id, record).await?,
        };
        let Some(hosted) = hosted else {
            // `open` has recorded the failure.
            return Ok(());
        };

        let _change_guard = hosted.change_lock.lock().await;
        let done = self.take_record(&hosted, &image, record).await;
        match &done {
            Ok(()) => self.forget_if_reconciled(&hosted),
            Err(NotReconciled::Log(error)) => {
                if let PartitionError::Io(kind) = error {
                    self.count_file_error(*kind);
                }
                let reason = error.to_string();
                if self.failure(id).as_ref() != Some(&reason) {
                    tracing::warn!(
                        partition = %self.partition_name(id), %error,
                        "failed to reconcile partition with metadata; retrying"
                    );
                }
                self.mark_failed(id, reason);
            }
            Err(NotReconciled::NoProducerState) => {}
        }
        done
    }

    /// Clears the failure of a reconciled partition. A failure of the log's files stays recorded.
    fn forget_if_reconciled(&self, hosted: &Hosted) {
        if !hosted.log().has_failed() {
            self.forget_failed(hosted.id());
        }
    }

    async fn take_record(
        &self,
        hosted: &Arc<Hosted>,
        image: &Image,
        record: &Arc<PartitionRecord>,
    ) -> Result<(), NotReconciled> {
        if hosted.log().has_failed() {
            hosted.set_led(None);
            return Ok(());
        }
        self.tighten_flush(hosted, image, record).await;
        self.follow_chain(hosted, image, record).await?;
        self.follow_compaction(hosted, image, record).await;
        self.hold_if_recruited(hosted, record).await?;
        self.take_settings(hosted, image, record).await;
        self.take_open_segment(hosted, image);
        self.thaw_if_given_up(hosted).await;
        let role = self.take_role(hosted, record).await;
        self.drop_removed_segments(hosted, record).await;
        super::chain::report_clean_end(hosted, record);
        self.report_copies(hosted, image, record);
        hosted.state.lock().record = Some(record.clone());
        self.check_flush_policy(hosted.id());
        self.notify_watchers(hosted.id());
        role
    }

    /// Makes the log hold the segment for which this node was recruited (R23). A partition that was
    /// open before the controller's request has the segment in its chain, but does not hold the
    /// segment.
    async fn hold_if_recruited(
        &self,
        hosted: &Hosted,
        record: &PartitionRecord,
    ) -> Result<(), NotReconciled> {
        if self.is_recruited(hosted.id(), record)
            && let Some(open) = record.active()
        {
            hosted.log().hold(open.id).await?;
        }
        Ok(())
    }

    /// Creates the state machine of the open segment if needed, and passes the image to the
    /// machine.
    fn take_open_segment(&self, hosted: &Hosted, image: &Image) {
        let id = hosted.id();
        let now = self.inner.env.now();
        let effects = {
            let mut state = hosted.state.lock();
            let open = Segment::open(image, id);
            let last = hosted.log().last_segment();
            let active = last.filter(|last| last.end.is_none());
            let Some(open) = open.filter(|open| active.is_some_and(|active| active.id == open.id))
            else {
                return;
            };

            let is_known = state.replica.as_ref().map(|replica| replica.segment().id);
            if is_known != Some(open.id) {
                state.frozen = None;
                let held = active.is_some_and(|active| active.held);
                let ends = hosted.ends();
                state.replica = if held {
                    Replica::new(self.me(), image, open, ends, self.inner.timers)
                } else {
                    None
                };
                state.attached = state.replica.is_some();
            }

            state
                .replica
                .as_mut()
                .map(|replica| replica.image(image, id, now))
        };

        hosted.tick_if_needed(self);
        hosted.carry_out(self, effects.unwrap_or_default());
    }

    /// Gives the log the role that the image and the state machine require.
    async fn take_role(
        &self,
        hosted: &Arc<Hosted>,
        record: &PartitionRecord,
    ) -> Result<(), NotReconciled> {
        let Some(open) = record.active() else {
            return Ok(());
        };

        let (role, leads) = {
            let state = hosted.state.lock();
            let machine = state.replica.as_ref();
            let leader = machine.and_then(|machine| machine.leader());
            let leads = leader.is_some_and(|leader| !leader.is_stopped());
            let fenced =
                machine.is_none_or(Replica::is_fenced) || state.seal_timed_out == Some(open.id);
            let role = spec::role_in(open, self.me(), fenced);
            (role, leads && matches!(role, Role::Leader(_)))
        };

        if !leads {
            hosted.set_led(None);
        }
        match self.set_role(hosted, role).await {
            Err(PartitionError::NoProducerState) => {
                // A copy of the previous segment may have been verified since the log was opened.
                let memory = hosted.log().producer_state(open.id).await?;
                hosted.log().install_producer_state(memory).await?;
                self.set_role(hosted, role).await?;
            }
            set => set?,
        }

        hosted.watch_ends(
            leads && role == Role::Leader(mainstem_log::Commit::External),
            self,
        );
        if leads {
            hosted.set_led(Some(open.epoch));
        }
        Ok(())
    }

    pub(super) async fn set_role(&self, hosted: &Hosted, role: Role) -> Result<(), PartitionError> {
        if hosted.state.lock().role == role {
            return Ok(());
        }
        hosted.log().set_role(role).await?;
        hosted.state.lock().role = role;
        Ok(())
    }

    /// Resumes appends in the same segment if the state machine has abandoned a planned seal.
    async fn thaw_if_given_up(&self, hosted: &Hosted) {
        let thaws = {
            let mut state = hosted.state.lock();
            let leader = state.replica.as_ref().and_then(|replica| replica.leader());
            let thaws = state.frozen.is_some() && leader.is_some_and(|leader| leader.may_append());
            if thaws {
                state.frozen = None;
            }
            thaws
        };
        if thaws {
            hosted.log().seal_abort().await;
            hosted.state.lock().seal_timed_out = None;
        }
    }

    // === settings ===

    /// Returns the log settings of a partition. The flush policy in the segment's record holds for
    /// the segment's lifetime, and a stricter config applies at once.
    pub(super) fn settings_of(&self, topic: &Topic, record: &PartitionRecord) -> PartitionSettings {
        let open = record.active();
        let flush = open.map_or(SegmentFlush::Os, |open| open.flush);
        self.inner.policies.settings(topic, flush)
    }

    async fn take_settings(&self, hosted: &Hosted, image: &Image, record: &PartitionRecord) {
        let Some(topic) = image.topic_by_id(hosted.id().topic) else {
            return;
        };
        let log = hosted.log();
        log.delete_files_after(self.inner.policies.delete_delay(topic));
        log.keep_parity(self.inner.policies.is_compacted(topic));
        log.set_tiered(topic.is_tiered());
        self.take_reservation(hosted, topic, record).await;
        self.update_settings(hosted, topic, record).await;
    }

    pub(super) async fn update_settings(
        &self,
        hosted: &Hosted,
        topic: &Topic,
        record: &PartitionRecord,
    ) {
        let settings = self.settings_of(topic, record);
        if hosted.state.lock().settings == settings {
            return;
        }
        hosted.log().update_settings(settings).await;
        hosted.state.lock().settings = settings;
    }

    // === the start of the log ===

    /// Drops the local segments that the metadata has deleted or left to the object store. A
    /// follower that does not yet know that the records are committed retries later.
    async fn drop_removed_segments(&self, hosted: &Hosted, record: &PartitionRecord) {
        let log = hosted.log();
        let first = record.segments.front().map(|first| first.base);
        let mut gone = log.segments();
        gone.retain(|segment| {
            segment.end.is_some() && first.is_some_and(|first| segment.base < first)
        });
        let is_in = |id| record.segments.iter().any(|segment| segment.id == id);
        gone.retain(|segment| !is_in(segment.id));
        if gone.is_empty() && record.log_start <= log.ends().log_start {
            return;
        }

        let is_deleted = |end| record.tiered_range().is_none() || end <= Some(record.log_start);
        let deleted = gone.iter().filter(|segment| is_deleted(segment.end));
        let ids: Vec<_> = deleted.map(|segment| segment.id).collect();
        let mut dropped = log.drop_segments(&ids, record.log_start).await;
        if dropped.is_ok() && ids.len() < gone.len() {
            dropped = log.drop_tiered(record.local_start()).await;
        }

        if let Err(error) = dropped {
            tracing::debug!(
                partition = %self.partition_name(hosted.id()), %error,
                "failed to remove deleted segments; retrying"
            );
            self.retry_reconcile_later(hosted.id());
        }
    }
}
