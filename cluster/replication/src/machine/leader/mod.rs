//! The state machine of a segment's leader, which counts acknowledgements, advances the high
//! watermark and maintains the ISR.
//!
//! ```text
//!             image: leads, Active            freeze (R28)            hw = leo = E
//!  (follows) ──────────────────────> Leads ─────────────────> Frozen ───────────────> Sealing its own
//!                                      │ ^ thaw (R30) ──────────┘ │                     │ (repeats, R30)
//!                                      └──────────── fence (R22), or an image in which it ─┘
//!                                                    does not lead: Stopped, for good
//! ```
//!
//! A leader never truncates its own segment (R8). So the leader's log end only grows, and so does
//! the offset that each follower incarnation acknowledges.

mod freeze;
mod isr;
mod lag;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{Rule, SegmentState};
use mainstem_record::{BrokerId, Incarnation, LeaderEpoch, Member, Offset, SegmentId};

pub use freeze::{FreezeRejection, SealProposal};
pub use isr::{AlterIsrOutcome, IsrProposal};
pub use lag::Behind;

use self::{freeze::Freeze, isr::PendingIsrChange};
use super::{Ends, Segment, Timers};

/// An action that the host must perform for a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderEffect {
    /// The high watermark has advanced to this offset. Complete the waiting appends, wake the
    /// readers and notify the followers.
    Exposed(Offset),
    /// Propose this ISR change, possibly as a retry (R17).
    AlterIsr(IsrProposal),
    /// Propose this seal, possibly as a retry (R30).
    Seal(SealProposal),
    /// The segment has been frozen for too long. Fail the waiting appends with
    /// NOT_LEADER_OR_FOLLOWER, and ask the controller to seal (R21).
    FrozenTooLong,
    /// The leader accepts appends in the same segment again, so the waiting appends may proceed.
    Thawed,
    /// An ISR member receives batches but acknowledges nothing. A planned seal may replace the
    /// member.
    Unhealthy(Member),
    /// A follower has restarted with fewer records than its earlier incarnation acknowledged,
    /// although the segment has `flush=always` (R2). The follower's disk has reverted to an older
    /// state.
    ShorterThanAcked(Member),
    /// The leader has stopped. The waiting appends have an unknown outcome.
    Stopped,
}

/// The reason why a leader does not stream to a follower, or does not count an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FollowRejection {
    /// This broker does not lead the segment, or no longer does.
    #[error("not the partition leader")]
    NotLeading,
    /// The request's epoch differs from the segment's.
    #[error("leader epoch mismatch: the segment has epoch {0}")]
    Epoch(LeaderEpoch),
    #[error("not a replica of the segment")]
    NotReplica,
    /// A later incarnation of the broker has followed.
    #[error("stale follower incarnation: current is {0}")]
    StaleIncarnation(Incarnation),
    /// The follower holds more than the leader ever wrote.
    #[error("follower is ahead of the leader's log end offset {0}")]
    AboveLogEnd(Offset),
}

/// The acknowledgements of a follower's newest incarnation.
#[derive(Clone, Copy, Debug)]
struct Progress {
    incarnation: Incarnation,
    leo: Offset,
    /// The time at which `leo` last moved or, if the follower was caught up, at which the log grew.
    moved: Duration,
    /// The last time at which the follower was caught up.
    caught_up: Duration,
    /// A past log end and its time. Once the follower has acknowledged that offset, it counts as
    /// caught up at that time.
    mark: (Offset, Duration),
    /// True if the last tick found that the follower may not join the ISR, for example because it is
    /// fenced.
    is_barred: bool,
}

impl Progress {
    /// Records an acknowledgement of `leo`, which arrives while the leader's log ends at `log_end`.
    fn note_ack(&mut self, leo: Offset, log_end: Offset, now: Duration) {
        if leo > self.leo {
            self.leo = leo;
            self.moved = now;
        }

        if self.leo >= self.mark.0 {
            self.caught_up = self.mark.1;
            self.mark = (log_end, now);
        }
        if self.leo >= log_end {
            self.caught_up = now;
        }
    }
}

/// The leader of one segment.
#[derive(Clone, Debug)]
pub struct Leader {
    me: Member,
    timers: Timers,
    /// The segment as the latest image shows it. Version, ISR and min_insync are read together
    /// (R13).
    image: Segment,
    ends: Ends,
    hw: Offset,
    followers: BTreeMap<BrokerId, Progress>,
    pending: Option<PendingIsrChange>,
    freeze: Option<Freeze>,
    stopped: bool,
    /// The initial min_insync, which is used only while `MIN_INSYNC_FROM_IMAGE` is switched off.
    first_min_insync: usize,
    began: Duration,
}

impl Leader {
    /// Begins to lead, if `image` names `me` as leader of the `Active` segment (R8).
    ///
    /// # Panics
    /// Panics if `ends` lies below the segment's base.
    pub fn new(
        me: Member,
        image: Segment,
        ends: Ends,
        timers: Timers,
        now: Duration,
    ) -> Option<Self> {
        if image.leader != me || image.state != SegmentState::Active {
            return None;
        }
        assert!(
            image.base <= ends.synced_end && ends.synced_end <= ends.log_end,
            "I-SEAL-6: expected base offset {} <= flushed offset {} <= log end offset {}",
            image.base,
            ends.synced_end,
            ends.log_end
        );
        Some(Self {
            me,
            timers,
            // All earlier records are sealed and readable, so the high watermark is never stale
            // after a failover (R14).
            hw: image.base,
            first_min_insync: image.min_insync,
            image,
            ends,
            followers: BTreeMap::new(),
            pending: None,
            freeze: None,
            stopped: false,
            began: now,
        })
    }

    /// Returns the id of the led segment.
    pub fn segment(&self) -> SegmentId {
        self.image.id
    }

    /// Returns the high watermark, below which every record is committed.
    pub fn high_watermark(&self) -> Offset {
        self.hw
    }

    /// Returns the segment's version in the leader's image.
    pub fn version(&self) -> u32 {
        self.image.version
    }

    /// The confirmed ISR.
    pub fn isr(&self) -> &BTreeSet<Member> {
        &self.image.isr
    }

    /// Whether a broker has followed this segment, and so has created its file.
    pub(crate) fn has_followed(&self, broker: BrokerId) -> bool {
        self.followers.contains_key(&broker)
    }

    /// Returns whether the leader accepts appends (R8). The host checks before each append. Appends
    /// that arrive while the segment is frozen wait.
    pub fn may_append(&self) -> bool {
        !self.stopped && self.freeze.is_none()
    }

    /// Returns whether the leader has stopped permanently.
    pub fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Returns whether the ISR is large enough for acks=all. Otherwise a produce fails with
    /// NOT_ENOUGH_REPLICAS before the append.
    pub fn has_min_insync(&self) -> bool {
        self.image.isr.len() >= self.min_insync()
    }

    /// Records that the leader's own log has grown or was synced.
    ///
    /// # Panics
    /// Panics if an end has moved back, because a leader never truncates (R8).
    pub fn wrote(&mut self, ends: Ends, now: Duration) -> Vec<LeaderEffect> {
        assert!(
            ends.log_end >= self.ends.log_end && ends.synced_end >= self.ends.synced_end,
            "R8: leader log offsets moved backwards: {ends:?} after {:?}",
            self.ends
        );

        if ends.log_end > self.ends.log_end {
            self.note_growth(ends.log_end, now);
        }
        self.ends = ends;
        self.advance_high_watermark(now)
    }

    /// Starts the lag and stall clocks of the followers that were caught up until this append,
    /// however long the segment was idle.
    fn note_growth(&mut self, log_end: Offset, now: Duration) {
        let before = self.ends.log_end;
        let caught_up = self
            .followers
            .values_mut()
            .filter(|progress| progress.leo >= before);
        for progress in caught_up {
            progress.moved = now;
            progress.caught_up = now;
            progress.mark = (log_end, now);
        }
    }

    /// Handles a Follow, in which a follower requests the log from `leo` on. The follower's stream
    /// may begin after `Ok`.
    ///
    /// # Errors
    /// Fails if the segment must not be streamed to this follower.
    pub fn follow(
        &mut self,
        epoch: LeaderEpoch,
        follower: Member,
        leo: Offset,
        now: Duration,
    ) -> Result<Vec<LeaderEffect>, FollowRejection> {
        if epoch != self.image.epoch {
            return Err(FollowRejection::Epoch(self.image.epoch));
        }
        self.ack(follower, leo, now)
    }

    /// Handles a cumulative Ack from `follower`. The follower reports only the records that it has
    /// written, or synced with `flush=always` (R11).
    ///
    /// # Errors
    /// Fails if the acknowledgement does not count.
    pub fn ack(
        &mut self,
        follower: Member,
        leo: Offset,
        now: Duration,
    ) -> Result<Vec<LeaderEffect>, FollowRejection> {
        self.check_ack(follower, leo)?;

        let mut effects = Vec::new();
        let has_lost_records = self.note_progress(follower, leo, now)?;
        if has_lost_records {
            effects.push(LeaderEffect::ShorterThanAcked(follower));
        }

        effects.extend(self.advance_high_watermark(now));
        Ok(effects)
    }

    /// Checks that this leader counts acknowledgements of `follower`, and has written up to `leo`.
    fn check_ack(&self, follower: Member, leo: Offset) -> Result<(), FollowRejection> {
        if self.stopped || follower.broker == self.me.broker {
            return Err(FollowRejection::NotLeading);
        }
        if !self.image.replicas.contains(&follower.broker) {
            return Err(FollowRejection::NotReplica);
        }
        if leo > self.ends.log_end {
            return Err(FollowRejection::AboveLogEnd(self.ends.log_end));
        }
        Ok(())
    }

    /// Records the acknowledgement of the follower's newest incarnation (R10). Returns whether a
    /// `flush=always` follower has returned with less than an earlier incarnation acknowledged.
    fn note_progress(
        &mut self,
        follower: Member,
        leo: Offset,
        now: Duration,
    ) -> Result<bool, FollowRejection> {
        let log_end = self.ends.log_end;
        match self.followers.get_mut(&follower.broker) {
            Some(progress) if progress.incarnation == follower.incarnation => {
                progress.note_ack(leo, log_end, now);
                Ok(false)
            }
            _ => self.note_new_incarnation(follower, leo, now),
        }
    }

    /// Like [`Self::note_progress`], for an incarnation whose progress is not recorded. Fails if a
    /// later incarnation has followed.
    fn note_new_incarnation(
        &mut self,
        follower: Member,
        leo: Offset,
        now: Duration,
    ) -> Result<bool, FollowRejection> {
        let mut progress = Progress {
            incarnation: follower.incarnation,
            leo,
            moved: now,
            caught_up: self.began,
            mark: (self.ends.log_end, now),
            is_barred: false,
        };

        let mut has_lost_records = false;
        if let Some(known) = self.followers.get(&follower.broker) {
            if known.incarnation > follower.incarnation {
                return Err(FollowRejection::StaleIncarnation(known.incarnation));
            }

            has_lost_records = self.image.flush_always && leo < known.leo;
            if !Rule::ACKS_PER_INCARNATION.holds() {
                progress.leo = leo.max(known.leo);
            }
        }

        self.followers.insert(follower.broker, progress);
        Ok(has_lost_records)
    }

    /// Adopts the segment's record if the version is newer (R7, R17 (a)). The leader stops
    /// permanently if the record no longer names it as the leader of an `Active` segment.
    pub fn image(&mut self, image: &Segment, now: Duration) -> Vec<LeaderEffect> {
        assert_eq!(
            image.id, self.image.id,
            "metadata update is for a different segment"
        );
        if self.stopped || image.version <= self.image.version {
            return Vec::new();
        }
        if image.leader != self.me || image.state != SegmentState::Active {
            return self.stop();
        }

        self.image = image.clone();
        self.pending = None;
        for progress in self.followers.values_mut() {
            progress.is_barred = false;
        }

        // This broker still leads at a newer version, so a pending SealAndOpen can no longer be
        // applied (R30).
        let thawed = self.freeze.take().map(|_| LeaderEffect::Thawed);
        thawed
            .into_iter()
            .chain(self.advance_high_watermark(now))
            .collect()
    }

    /// Stops the leader, because the segment has left the chain, the segment is sealed, or this
    /// incarnation has ended.
    pub fn stop(&mut self) -> Vec<LeaderEffect> {
        if std::mem::replace(&mut self.stopped, true) {
            return Vec::new();
        }
        vec![LeaderEffect::Stopped]
    }

    /// Handles the timers: repeats unanswered proposals, removes lagging members and adds followers
    /// that have caught up. `is_live` reflects the current metadata, because sessions end and begin
    /// without a new version of the segment.
    pub fn tick(&mut self, now: Duration, is_live: impl Fn(Member) -> bool) -> Vec<LeaderEffect> {
        if self.stopped {
            return Vec::new();
        }
        for (broker, progress) in &mut self.followers {
            progress.is_barred = !is_live(Member::new(*broker, progress.incarnation));
        }

        let was_frozen = self.freeze.is_some();
        let mut effects = self.repeat_seal(now);
        effects.extend(self.repeat_proposal(now));
        if self.pending.is_none() && !self.is_sealing() {
            effects.extend(self.change_isr(now, is_live));
        }
        if was_frozen && self.freeze.is_none() {
            effects.push(LeaderEffect::Thawed);
        }
        effects
    }

    /// Advances the high watermark (R12), and proposes a planned seal that was waiting for it
    /// (R28).
    fn advance_high_watermark(&mut self, now: Duration) -> Vec<LeaderEffect> {
        if self.stopped {
            return Vec::new();
        }

        let mut effects = Vec::new();
        let floor = self.lowest_counted_leo();
        if self.counts_enough() && floor > self.hw {
            // I-SEAL-6: the leader is a member itself, so the floor is never above its end.
            assert!(
                floor <= self.leo(),
                "I-SEAL-6: high watermark {floor} exceeds log end offset {}",
                self.leo()
            );
            self.hw = floor;
            effects.push(LeaderEffect::Exposed(floor));
        }

        effects.extend(self.seal_when_exposed(now));
        effects
    }

    /// Returns the offset up to which every member of the maximal ISR holds the records.
    fn lowest_counted_leo(&self) -> Offset {
        self.counted()
            .into_iter()
            .map(|member| self.leo_of(member))
            .min()
            .unwrap_or(self.hw)
    }

    /// Returns the maximal ISR, whose leos bound the high watermark (R12): the confirmed ISR, the
    /// proposed members and the leader.
    fn counted(&self) -> BTreeSet<Member> {
        let mut members = self.image.isr.clone();
        match &self.pending {
            Some(_) if !Rule::HW_NEEDS_PROPOSED.holds() => {}
            Some(pending) if !Rule::HW_NEEDS_CONFIRMED.holds() => {
                members = pending.proposal.isr.clone();
            }
            Some(pending) => members.extend(pending.proposal.isr.iter().copied()),
            None => {}
        }
        members.insert(self.me);
        members
    }

    /// Returns whether the high watermark may advance, which requires min_insync members in the
    /// confirmed ISR (R12).
    fn counts_enough(&self) -> bool {
        if !Rule::HW_NEEDS_MIN_INSYNC.holds() {
            return true;
        }
        if !Rule::ONLY_CONFIRMED_COUNT.holds() {
            return self.counted().len() >= self.min_insync();
        }
        self.has_min_insync()
    }

    /// Returns the min_insync in the segment's record (R13).
    fn min_insync(&self) -> usize {
        if !Rule::MIN_INSYNC_FROM_IMAGE.holds() {
            self.first_min_insync
        } else {
            self.image.min_insync
        }
    }

    /// Returns the leo that exactly this incarnation has acknowledged. Acknowledgements of other
    /// incarnations do not count (R10).
    fn leo_of(&self, member: Member) -> Offset {
        if member == self.me {
            return self.leo();
        }
        match self.followers.get(&member.broker) {
            Some(progress)
                if progress.incarnation == member.incarnation
                    || !Rule::ACKS_PER_INCARNATION.holds() =>
            {
                progress.leo
            }
            _ => self.image.base,
        }
    }

    /// Returns the leo of the leader's own log (R11).
    fn leo(&self) -> Offset {
        self.ends.leo(self.image.flush_always)
    }
}

#[cfg(test)]
mod tests;
