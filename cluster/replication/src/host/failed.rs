//! A replica whose partition has failed takes no records, and would hold up the sound replicas.
//! This module takes such a replica out of the ISR and the leadership, and brings it back (R50).
//!
//! ```text
//!   log failed ── BeginSeal ──> Sealing ── the others seal ──> log reopened ──> repair (R33)
//!                                  │ the seal waits for this replica
//!                                  v
//!      a witness has every record ──> ReportLoss ──> file in the trash ──> tail copied (R24)
//! ```
//!
//! A witness is another ISR or ELR member that has answered the fence. The damaged file stays as it
//! is until the segment is sealed, or until a witness has served the whole segment. Meanwhile the
//! replica reports the damage to the controller, which can tell whether a witness is possible (R47).

use std::{sync::Arc, time::Duration};

use mainstem_log::PartitionError;
use mainstem_metadata::{BeginSeal, EvictReplica, ProposeError, SegmentRecord, SegmentState};
use mainstem_record::{Member, Offset, PartitionId, SegmentId};

use super::{Host, Hosted};
use crate::{
    machine::{FenceAnswer, is_current, is_live, replica::Replica},
    repair::Repair,
};

/// The pause before the first repair of a partition. Each further one doubles it, up to
/// [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The time without a repair after which the pause is [`PAUSE_MIN`] again.
const QUIET: Duration = Duration::from_secs(600);
/// The time that the other replicas get to seal a segment without this one.
const SEAL_WAIT: Duration = Duration::from_secs(1);
/// The key in the host's set of requests while a replica looks for a witness or resumes its log.
const REPLACING: &str = "replace failed segment";

/// The pauses between the repairs of one partition.
#[derive(Default)]
pub(super) struct Backoff {
    pause: Duration,
    until: Duration,
}

/// Another replica of a `Sealing` segment, which has answered the fence.
#[derive(Clone, Copy)]
struct Witness {
    member: Member,
    leo: Offset,
}

/// The reason why a failed replica has kept its file although it had a witness.
#[derive(Debug, thiserror::Error)]
enum NotReplaced {
    #[error(transparent)]
    Metadata(#[from] ProposeError),
    #[error(transparent)]
    Log(#[from] PartitionError),
}

// === impl Backoff ===

impl Backoff {
    /// Begins the next pause, and returns its end.
    fn extend(&mut self, now: Duration) -> Duration {
        if now >= self.until.saturating_add(QUIET) {
            self.pause = Duration::ZERO;
        }
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.until = now.saturating_add(self.pause);
        self.until
    }
}

// === impl Witness ===

impl Witness {
    /// Returns whether the witness has every acknowledged record of `open` that a failed log with
    /// the end `log_end` may hold. An unverified member may be short without knowing (R46).
    fn covers(self, open: &SegmentRecord, log_end: Offset) -> bool {
        let is_eligible = open.isr.contains(&self.member) || open.elr.contains(&self.member);
        let is_verified = !open.unverified.contains(&self.member.broker);
        is_eligible && (is_verified || self.leo >= log_end)
    }
}

// === impl Host: while the segment is active ===

impl Host {
    /// Gives up the leadership or the ISR entry of a failed partition, unless this replica still
    /// writes the active segment. A changed version has the partition reconciled, and so repeats the
    /// proposal.
    pub(super) fn withdraw(&self, id: PartitionId) {
        let Some(open) = self.open_in_state(id, SegmentState::Active) else {
            return;
        };
        let hosted = self.hosted(id);
        let has_log_failed = hosted
            .as_ref()
            .is_some_and(|hosted| hosted.log().has_failed());
        if !has_log_failed && hosted.and_then(|hosted| hosted.open_segment()) == Some(open.id) {
            return;
        }

        let me = self.me();
        if open.leader_member() == me {
            // A replica that cannot open the segment cannot help to seal it either.
            if has_log_failed || open.isr.len() > open.min_insync_count() {
                self.request_seal(id, &open);
            }
        } else if open.isr.contains(&me) {
            self.inner.proposals.evict(EvictReplica {
                partition: id,
                segment: open.id,
                version: open.version,
                member: me,
            });
        }
    }

    /// Takes the next step for a log that cannot continue: has its segment sealed, resumes the log
    /// while the seal waits, or reopens the log once the segment is sealed.
    pub(super) async fn recover(&self, hosted: &Arc<Hosted>) {
        let id = hosted.id();
        let image = self.image();
        if !is_current(&image, self.me()) {
            return;
        }
        let Some(open) = image.partition(id).and_then(|record| record.active()) else {
            return;
        };

        let last = hosted.log().last_segment();
        let is_sealed = last.is_none_or(|last| last.id != open.id);
        if !is_sealed && (open.state != SegmentState::Active || open.replicas.len() == 1) {
            return self.resume(hosted, open.id).await;
        }

        // A seal may need this replica's copy, which a disk with a fault cannot take.
        if !self.is_repair_due(hosted) || (!is_sealed && self.has_disk_fault()) {
            self.retry_reconcile_later(id);
        } else if is_sealed {
            self.reopen(hosted).await;
        } else {
            self.request_seal(id, open);
        }
    }

    /// Lets a log go on that has only failed to truncate a failed write. Such a log has lost no
    /// record, so it needs no other replica, and what it has answered to a fence stays true.
    async fn resume(&self, hosted: &Hosted, segment: SegmentId) {
        let id = hosted.id();
        // The key keeps the file from being moved to the trash meanwhile.
        if self.is_repair_due(hosted) && self.inner.asked.lock().insert((REPLACING, segment)) {
            if hosted.log().retry_truncation().await {
                tracing::info!(partition = %self.partition_name(id), "resuming failed partition");
                hosted.state.lock().repair_at = None;
            }
            self.inner.asked.lock().remove(&(REPLACING, segment));
        }
        self.retry_reconcile_later(id);
    }

    fn request_seal(&self, id: PartitionId, open: &SegmentRecord) {
        self.inner.proposals.begin_seal(BeginSeal {
            partition: id,
            segment: open.id,
            version: open.version,
        });
    }

    async fn reopen(&self, hosted: &Arc<Hosted>) {
        let id = hosted.id();
        tracing::info!(partition = %self.partition_name(id), "reopening failed partition");
        self.close_partition(hosted).await;
        self.schedule_reconcile(id);
    }

    /// Returns whether the pause after the log's failure is over. After a failed fsync it never is,
    /// because only a restart of the node may touch those files again.
    fn is_repair_due(&self, hosted: &Hosted) -> bool {
        let scheduled_at = hosted.state.lock().repair_at;
        let repair_at = scheduled_at.unwrap_or_else(|| self.postpone_repair(hosted));
        let shards = self.log().health();
        self.inner.env.now() >= repair_at && shards.iter().all(|shard| shard.failure.is_none())
    }

    /// Begins the partition's next pause, and returns its end.
    fn postpone_repair(&self, hosted: &Hosted) -> Duration {
        let now = self.inner.env.now();
        let mut backoffs = self.inner.backoffs.lock();
        let until = backoffs.entry(hosted.id()).or_default().extend(now);
        drop(backoffs);
        hosted.state.lock().repair_at = Some(until);
        until
    }

    fn has_disk_fault(&self) -> bool {
        self.image().disk_fault(self.me().broker).is_some()
    }

    /// Returns a partition's open segment in the newest image, if that segment is in `state`.
    fn open_in_state(&self, id: PartitionId, state: SegmentState) -> Option<SegmentRecord> {
        let image = self.image();
        let open = image.partition(id)?.active()?;
        (open.state == state).then(|| open.clone())
    }
}

// === impl Host: while the segment is being sealed ===

impl Host {
    /// Returns the damage report that takes the place of a fence's answer, if the file of `segment`
    /// has lost records. A log that may resume has none.
    pub(super) fn damage_report(&self, id: PartitionId, segment: SegmentId) -> Option<FenceAnswer> {
        let hosted = self.hosted(id).filter(|hosted| hosted.is_damaged)?;
        let open = self.sealing(id, segment)?;
        let last = hosted.log().last_segment()?;
        if last.id != segment {
            return None;
        }

        // With equal offsets, the report would certify that the segment is empty.
        let log_end = hosted.log().ends().log_end;
        if log_end <= open.base {
            return None;
        }

        Some(FenceAnswer {
            segment,
            member: self.me(),
            version: open.version,
            certificate: log_end,
            leo: open.base,
        })
    }

    /// Handles a fence that a failed log has not answered. The controller repeats the fence for as
    /// long as the seal waits, and so repeats this call.
    pub(super) fn replace_failed(
        &self,
        repair: &Repair<Self>,
        id: PartitionId,
        segment: SegmentId,
    ) {
        let Some(hosted) = self.hosted(id).filter(|hosted| hosted.log().has_failed()) else {
            return;
        };

        // A replica that has answered the fence must keep what it has reported, and may be the
        // witness of another one.
        let is_fenced = hosted
            .state
            .lock()
            .replica
            .as_ref()
            .is_some_and(Replica::is_fenced);
        let may_replace = !is_fenced
            && hosted.log().last_segment().map(|last| last.id) == Some(segment)
            && self.is_repair_due(&hosted)
            && !self.has_disk_fault();
        if !may_replace || !self.inner.asked.lock().insert((REPLACING, segment)) {
            return;
        }

        let host = self.clone();
        let repair = repair.clone();
        self.spawn(REPLACING, async move {
            host.inner.env.sleep(SEAL_WAIT).await;
            if let Some(witness) = host.find_witness(&repair, &hosted, segment).await
                && let Err(error) = host.give_up_segment(&hosted, segment, witness).await
            {
                tracing::warn!(
                    partition = %host.partition_name(id), %error,
                    "failed to replace the damaged active segment; retrying"
                );
            }
            host.inner.asked.lock().remove(&(REPLACING, segment));
        });
    }

    /// Returns a witness that has served all its batches of `segment`. A start does not read every
    /// batch, so a replica that has not failed may still be corrupt.
    async fn find_witness(
        &self,
        repair: &Repair<Self>,
        hosted: &Hosted,
        segment: SegmentId,
    ) -> Option<Witness> {
        let id = hosted.id();
        let open = self.sealing(id, segment)?;
        let log_end = hosted.log().ends().log_end;
        for member in open.isr.iter().chain(&open.elr).copied() {
            if member == self.me() || !is_live(&self.image(), member) {
                continue;
            }

            let leo = repair.fenced_leo(id, segment, member).await;
            let witness = leo.map(|leo| Witness { member, leo });
            let Some(witness) = witness.filter(|witness| witness.covers(&open, log_end)) else {
                continue;
            };

            // Each attempt reads the whole segment.
            self.postpone_repair(hosted);
            if repair
                .is_tail_readable(id, segment, member, open.base..witness.leo)
                .await
            {
                return Some(witness);
            }
        }
        None
    }

    /// Records the loss of `segment`, so that the seal no longer waits for this replica's
    /// certificate. If the seal still lacks a copy, has the log start the segment empty.
    async fn give_up_segment(
        &self,
        hosted: &Arc<Hosted>,
        segment: SegmentId,
        witness: Witness,
    ) -> Result<(), NotReplaced> {
        let id = hosted.id();
        let log_end = hosted.log().ends().log_end;
        let is_covered = || {
            let open = self.sealing(id, segment);
            open.is_some_and(|open| witness.covers(&open, log_end))
        };

        // The witness may have reported a loss of its own before it answered.
        self.metadata().barrier().await?;
        if !is_covered() {
            return Ok(());
        }

        self.report_loss(id, segment).await?;
        self.inner.env.sleep(SEAL_WAIT).await;

        // The lock keeps the log open, so that no repair of the sealed segment can have begun.
        let change_guard = hosted.change_lock.lock().await;
        if !is_covered() {
            return Ok(());
        }
        if let Some(place) = hosted.log().trash_segment(segment).await? {
            tracing::warn!(
                partition = %self.partition_name(id), from = %witness.member,
                moved_to = %place.display(),
                "damaged active segment was moved to the trash, and is copied from another replica"
            );
        }

        // The log is then opened as at a start that finds the file missing (R49).
        self.inner.inherited.lock().insert(segment);
        drop(change_guard);
        self.reopen(hosted).await;
        Ok(())
    }

    /// Returns the record of a segment, if the newest image shows it as `Sealing`.
    fn sealing(&self, id: PartitionId, segment: SegmentId) -> Option<SegmentRecord> {
        let open = self.open_in_state(id, SegmentState::Sealing);
        open.filter(|open| open.id == segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_until_a_partition_has_been_quiet() {
        let mut backoff = Backoff::default();
        let mut now = Duration::ZERO;
        for doublings in 0..20 {
            let until = backoff.extend(now);
            assert_eq!(until - now, (PAUSE_MIN * (1 << doublings)).min(PAUSE_MAX));
            now = until;
        }
        now += QUIET;
        assert_eq!(backoff.extend(now) - now, PAUSE_MIN);
    }
}
