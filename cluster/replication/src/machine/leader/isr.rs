//! The leader's changes of the ISR (R15 to R18).

use std::{collections::BTreeSet, time::Duration};

use mainstem_metadata::Rule;
use mainstem_record::{BrokerId, Member, Offset, SegmentId};

use super::{Leader, LeaderEffect, Progress};

/// A proposal of AlterIsr, which is applied only if the segment is `Active` at this version and
/// every listed incarnation is current (R15).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsrProposal {
    pub segment: SegmentId,
    /// The segment version that the proposal is based on.
    pub version: u32,
    /// The whole new ISR, the leader included.
    pub isr: BTreeSet<Member>,
}

/// The metadata's response to an [`IsrProposal`]. Any other result counts as no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlterIsrOutcome {
    /// The proposal was applied. The proposal stays pending until the new image arrives.
    Applied,
    /// The proposal was rejected permanently: a listed incarnation is not current, or a member is
    /// not a replica. The metadata reports this only if the version still matched. No duplicate can
    /// be applied later, because incarnations only grow and replicas are fixed.
    RejectedPermanently,
    /// The proposal was rejected because the version has changed, perhaps through an earlier
    /// duplicate of the same proposal. Counts as no response.
    VersionMoved,
    /// The proposal was rejected for a transient reason. Counts as no response.
    NotNow,
}

/// A proposal in flight. A segment has at most one (R15).
#[derive(Clone, Debug)]
pub(super) struct PendingIsrChange {
    pub(super) proposal: IsrProposal,
    sent: Duration,
}

impl Leader {
    /// The proposal in flight.
    pub fn pending(&self) -> Option<&IsrProposal> {
        self.pending.as_ref().map(|pending| &pending.proposal)
    }

    /// Returns whether [`Leader::tick`] has nothing to do until the next input, however much time
    /// passes. Every record is then committed, and every known follower is a verified ISR member or
    /// was not live at the last tick. So a change of the brokers requires a tick too.
    pub(crate) fn is_at_rest(&self) -> bool {
        let image = &self.image;
        let is_in_sync = |member: &Member| {
            self.leo_of(*member) >= self.ends.log_end && !image.unverified.contains(&member.broker)
        };
        let is_settled = |(broker, progress): (&BrokerId, &Progress)| {
            let member = Member::new(*broker, progress.incarnation);
            progress.is_barred || image.isr.contains(&member)
        };
        self.stopped
            || (self.hw >= self.ends.log_end
                && self.pending.is_none()
                && self.freeze.is_none()
                && image.isr.iter().all(is_in_sync)
                && self.followers.iter().all(is_settled))
    }

    /// Proposes an ISR without `member` (R16). Does nothing while another proposal (R15) or a seal
    /// is in flight. A freeze that waits for the high watermark is abandoned: see
    /// [`Leader::may_append`].
    pub fn shrink(&mut self, member: Member, now: Duration) -> Option<LeaderEffect> {
        // The leader never removes itself.
        if member == self.me || !self.image.isr.contains(&member) {
            return None;
        }
        let mut isr = self.image.isr.clone();
        isr.remove(&member);
        self.propose(isr, now)
    }

    /// Proposes an ISR with `member`, if this incarnation's acknowledged leo has reached the high
    /// watermark (R16). From this moment on, the member holds back the high watermark (R12).
    pub fn expand(&mut self, member: Member, now: Duration) -> Option<LeaderEffect> {
        let known = self.followers.get(&member.broker)?;
        if known.incarnation != member.incarnation && Rule::ACKS_PER_INCARNATION.holds() {
            return None;
        }
        if known.leo < self.hw && Rule::JOIN_ISR_AT_HW.holds() {
            return None;
        }
        if self.image.isr.contains(&member) || !self.image.replicas.contains(&member.broker) {
            return None;
        }
        let mut isr = self.image.isr.clone();
        // The ISR may still name an older incarnation of the broker, if the registration is not in
        // this image yet.
        isr.retain(|other| other.broker != member.broker);
        isr.insert(member);
        self.propose(isr, now)
    }

    fn propose(&mut self, isr: BTreeSet<Member>, now: Duration) -> Option<LeaderEffect> {
        // Only one proposal may be in flight (R15). None may accompany a seal, which uses the same
        // version (R28).
        if self.stopped || self.pending.is_some() || self.is_sealing() {
            return None;
        }
        // A planned seal that still waits for the high watermark is abandoned.
        self.freeze = None;
        let proposal = IsrProposal {
            segment: self.image.id,
            version: self.image.version,
            isr,
        };
        self.pending = Some(PendingIsrChange {
            proposal: proposal.clone(),
            sent: now,
        });
        Some(LeaderEffect::AlterIsr(proposal))
    }

    /// Handles the outcome of `proposal`.
    pub fn isr_outcome(
        &mut self,
        proposal: &IsrProposal,
        outcome: AlterIsrOutcome,
        now: Duration,
    ) -> Vec<LeaderEffect> {
        let is_pending = self.pending() == Some(proposal);
        let ends = match outcome {
            // A permanent rejection ends the proposal only while the version is still the
            // proposal's own (R18, R17b).
            AlterIsrOutcome::RejectedPermanently => {
                self.image.version == proposal.version && Rule::REJECTION_ENDS_PROPOSAL.holds()
            }
            AlterIsrOutcome::VersionMoved => !Rule::TRANSIENT_STAYS_PENDING.holds(),
            // Only a newer image ends the proposal (R17a).
            AlterIsrOutcome::Applied | AlterIsrOutcome::NotNow => false,
        };
        if !is_pending || !ends {
            return Vec::new();
        }

        self.pending = None;
        if let Some(rejected) = self.rejected_member(proposal) {
            // The rejected incarnation is forgotten, so that it is not proposed again. A later
            // incarnation that already follows is kept, because it would not be heard again in an
            // idle segment.
            let known = self.followers.get(&rejected.broker);
            if known.is_some_and(|known| known.incarnation == rejected.incarnation) {
                self.followers.remove(&rejected.broker);
            }
        }

        self.advance_high_watermark(now)
    }

    /// Returns the member that a rejected proposal would have added.
    fn rejected_member(&self, proposal: &IsrProposal) -> Option<Member> {
        proposal.isr.difference(&self.image.isr).next().copied()
    }

    /// Sends a proposal without a response again, and keeps the proposal pending (R17).
    pub(super) fn repeat_proposal(&mut self, now: Duration) -> Option<LeaderEffect> {
        let retry = self.timers.retry;
        let pending = self.pending.as_mut()?;
        if now < pending.sent.saturating_add(retry) {
            return None;
        }
        if !Rule::UNANSWERED_STAYS_PENDING.holds() {
            self.pending = None;
            return None;
        }
        pending.sent = now;
        Some(LeaderEffect::AlterIsr(pending.proposal.clone()))
    }

    /// Proposes the ISR change that the followers' progress requires. Removals come before
    /// additions.
    pub(super) fn change_isr(
        &mut self,
        now: Duration,
        is_live: impl Fn(Member) -> bool,
    ) -> Vec<LeaderEffect> {
        let members: Vec<Member> = self.image.isr.iter().copied().collect();
        for member in members.into_iter().filter(|member| *member != self.me) {
            let stalls = self.stalls(member, now);
            if !stalls && !self.lags(member, now) {
                continue;
            }
            let mut effects: Vec<_> = self.shrink(member, now).into_iter().collect();
            if stalls {
                effects.push(LeaderEffect::Unhealthy(member));
            }
            return effects;
        }

        let caught_up = self
            .followers
            .iter()
            .map(|(broker, progress)| {
                let member = Member::new(*broker, progress.incarnation);
                (member, self.has_caught_up(member, progress, now))
            })
            .filter(|(_, ready)| *ready)
            .map(|(member, _)| member);
        // In an idle segment, a dead follower has every record, and would be added again right
        // after its fence. The controller would then never replace that follower.
        let ready: Vec<Member> = caught_up.filter(|member| is_live(*member)).collect();
        let proposed = ready
            .into_iter()
            .find_map(|member| self.expand(member, now));
        proposed.or_else(|| self.verify(now)).into_iter().collect()
    }

    /// Proposes the unchanged ISR once its unverified members have reached the high watermark
    /// (R46).
    fn verify(&mut self, now: Duration) -> Option<LeaderEffect> {
        let image = &self.image;
        let is_unverified = |member: &&Member| image.unverified.contains(&member.broker);
        let mut unverified = image.isr.iter().filter(is_unverified).peekable();
        unverified.peek()?;
        if self.freeze.is_some() || unverified.any(|member| self.leo_of(*member) < self.hw) {
            return None;
        }
        self.propose(self.image.isr.clone(), now)
    }

    /// Returns whether a follower should be added: it has reached the high watermark (R16), and
    /// would not be removed again at once.
    fn has_caught_up(&self, member: Member, progress: &Progress, now: Duration) -> bool {
        let has_all = progress.leo >= self.hw || !Rule::JOIN_ISR_AT_HW.holds();
        let moves = now < progress.moved.saturating_add(self.timers.stall_max);
        let is_member = self.image.isr.contains(&member);
        !is_member && has_all && (moves || progress.leo >= self.ends.log_end)
    }

    /// Returns whether a member has not reached the log end for `replica.lag.time.max.ms`.
    fn lags(&self, member: Member, now: Duration) -> bool {
        let (leo, caught_up) = self.progress_of(member);
        leo < self.ends.log_end && now >= caught_up.saturating_add(self.timers.lag_max)
    }

    /// Returns whether a member is behind and has acknowledged nothing for `replica.stall.max.ms`,
    /// while another follower makes progress.
    fn stalls(&self, member: Member, now: Duration) -> bool {
        let max = self.timers.stall_max;
        let moved = self.moved_of(member);
        let (leo, _) = self.progress_of(member);
        let others = self.image.isr.iter().filter(|other| **other != member);
        let others_move = others
            .filter(|other| **other != self.me)
            .any(|other| self.leo_of(*other) > leo && self.moved_of(*other) > moved);
        leo < self.ends.log_end && now >= moved.saturating_add(max) && others_move
    }

    fn progress_of(&self, member: Member) -> (Offset, Duration) {
        let known = self.followers.get(&member.broker);
        self.progress(known.filter(|known| known.incarnation == member.incarnation))
    }

    /// Returns a follower's acknowledged leo, and the time at which it was last caught up. A
    /// follower that was never heard has no records.
    pub(super) fn progress(&self, known: Option<&Progress>) -> (Offset, Duration) {
        known.map_or((self.image.base, self.began), |known| {
            (known.leo, known.caught_up)
        })
    }

    fn moved_of(&self, member: Member) -> Duration {
        let known = self.followers.get(&member.broker);
        known
            .filter(|known| known.incarnation == member.incarnation)
            .map_or(self.began, |known| known.moved)
    }
}
