//! Chooses the end offset of an unplanned seal (R25, R26, R36 and R47).

use std::time::Duration;

use mainstem_metadata::{Image, Rule};
use mainstem_record::{Member, Offset};

use super::{FenceAnswer, SealDecision, Sealing, View, Wait};

impl Sealing {
    /// Decides the end, the complete replicas and the next segment. The flag is true for an unclean
    /// recovery.
    pub(super) fn decide(
        &self,
        view: View<'_>,
        now: Duration,
    ) -> Result<(SealDecision, bool), Wait> {
        let (end, lossy) = if self.segment.eligible().is_empty() {
            (self.recovered_end()?, true)
        } else {
            let end = self.end(view, now)?;
            (end, self.may_cut_exposed(view, end, now)?)
        };
        let complete: Vec<Member> = self
            .answers
            .values()
            .filter(|answer| answer.leo >= end)
            .filter_map(|answer| current_incarnation(view.image, answer.member))
            .collect();
        let decision = SealDecision {
            segment: self.segment.id,
            version: self.segment.version,
            end,
            answers: self.answers.values().copied().collect(),
            complete,
            next: self.place_next(view).ok_or(Wait::Placement)?,
        };
        // When the command is applied, the metadata checks again that enough current incarnations
        // hold the whole segment (R26b, R26d).
        assert!(
            end >= self.segment.base,
            "I-SEAL-4: end offset is below base offset"
        );
        Ok((decision, lossy))
    }

    /// Returns the largest leo that at least min_insync brokers hold after copying (R25). Any
    /// certified end that enough brokers hold is safe (R26), and a higher end keeps more
    /// unacknowledged records.
    fn end(&self, view: View<'_>, now: Duration) -> Result<Offset, Wait> {
        let live = self.leos(|answer| view.live.contains(&answer.member));
        let longest = live.first().copied();
        let has_waited = self
            .copying_since
            .is_some_and(|since| now >= since.saturating_add(self.timers.copy_wait));

        // The next leader may not reach a sidelined broker, so that broker counts as a holder only
        // if the others are too few, or cannot certify the end.
        let is_in_service = |member: &Member| {
            view.live.contains(member) && view.image.sidelined(member.broker).is_none()
        };
        let can_certify = self.segment.eligible().iter().any(is_in_service);
        let held = if can_certify {
            let in_service = self.held(&self.leos(|answer| is_in_service(&answer.member)));
            if has_waited {
                in_service.or(self.held(&live))
            } else {
                in_service
            }
        } else {
            self.held(&live)
        };

        let end = match held {
            // No further copy can raise the end.
            Some(held) if Some(held) == longest => held,
            Some(held) if has_waited => held,
            // A replica that has answered and then gone offline also holds the records (R26 b), but
            // serves no reader.
            None if has_waited => self.held(&self.leos(|_| true)).ok_or(Wait::Copies)?,
            None | Some(_) => return Err(Wait::Copies),
        };

        if self.is_certified(end) {
            return Ok(end);
        }
        let eligible = self.segment.eligible();
        let any = self
            .answers
            .values()
            .any(|answer| eligible.contains(&answer.member));
        Err(if any { Wait::Copies } else { Wait::Eligible })
    }

    /// Returns whether an ISR or ELR member has a certificate of at most `end` (R26 (c)). One
    /// member is enough: the member acknowledged nothing above its certificate, and the high
    /// watermark needs every member, so nothing above the certificate is committed.
    fn is_certified(&self, end: Offset) -> bool {
        if !Rule::END_IS_CERTIFIED.holds() {
            return true;
        }
        let eligible = self.segment.eligible();
        let is_eligible = |member: Member| {
            let of_any_incarnation = !Rule::ANSWERS_ARE_CURRENT.holds();
            eligible.iter().any(|other| {
                *other == member || (of_any_incarnation && other.broker == member.broker)
            })
        };
        self.answers
            .values()
            .any(|answer| is_eligible(answer.member) && answer.certificate <= end)
    }

    /// Returns whether a certified `end` may still be below the high watermark, because no verified
    /// member certifies the end and another member was not heard (R47). The seal first waits for
    /// that member, unless waiting cannot raise the end.
    fn may_cut_exposed(&self, view: View<'_>, end: Offset, now: Duration) -> Result<bool, Wait> {
        let unverified = &self.segment.unverified;
        let eligible = self.segment.eligible();
        let certificate = |member: &Member| Some(self.answers.get(&member.broker)?.certificate);
        let (certifying, others): (Vec<Member>, Vec<Member>) = eligible
            .iter()
            .partition(|member| certificate(member).is_some_and(|offset| offset <= end));
        let is_verified = |member: &Member| !unverified.contains(&member.broker);
        if unverified.is_empty() || certifying.iter().any(is_verified) {
            return Ok(false);
        }
        if others.is_empty() {
            // Any further unverified broker was declared lost.
            return Ok(unverified.len() > certifying.len() || self.is_contradicted(view, now)?);
        }
        let has_more =
            |member: &Member| view.live.contains(member) && certificate(member).is_some();
        if others.iter().any(has_more) {
            return Err(Wait::Copies);
        }

        // A longer log that is still being copied may hold acknowledged records.
        let keeps_every_record = self.answers.values().all(|answer| answer.leo <= end);
        if keeps_every_record && self.is_blocked_by_damage(view) {
            return Ok(true);
        }

        let since = self.first_certificate.unwrap_or(now);
        if now < since.saturating_add(self.timers.unclean_timeout) {
            return Err(Wait::Unverified);
        }
        Ok(true)
    }

    /// Returns whether a replica outside the ISR and the ELR holds more than all members, including
    /// the leader (R47). The members have then reverted to an older state. Live replicas get time
    /// to answer.
    fn is_contradicted(&self, view: View<'_>, now: Duration) -> Result<bool, Wait> {
        let segment = &self.segment;
        let eligible = segment.eligible();
        if !eligible
            .iter()
            .any(|member| member.broker == segment.leader.broker)
        {
            return Ok(false);
        }

        let longest = |is_eligible: bool| {
            self.answers
                .values()
                .filter(|answer| eligible.contains(&answer.member) == is_eligible)
                .map(|answer| answer.certificate)
                .max()
        };
        if longest(false) > longest(true) {
            return Ok(true);
        }

        let is_unheard = |member: &Member| {
            segment.replicas.contains(&member.broker) && !self.answers.contains_key(&member.broker)
        };
        let since = self.first_certificate.unwrap_or(now);
        if view.live.iter().any(is_unheard) && now < since.saturating_add(self.timers.copy_wait) {
            return Err(Wait::Answers);
        }
        Ok(false)
    }

    /// Returns the end of an unclean recovery, when no member is left that could certify one (R36).
    /// Every broker that lost data must answer. The longest log is kept, once enough brokers hold
    /// it.
    fn recovered_end(&self) -> Result<Offset, Wait> {
        let mut lost = self.segment.lost.iter();
        if Rule::RECOVERY_AWAITS_LOST.holds()
            && lost.any(|broker| !self.answers.contains_key(broker))
        {
            return Err(Wait::Lost);
        }
        let leos = self.leos(|_| true);
        let longest = leos.first().copied().ok_or(Wait::Answers)?;
        if self.held(&leos) == Some(longest) {
            Ok(longest)
        } else {
            Err(Wait::Copies)
        }
    }

    /// Returns the leos of the answers that `counts` accepts, highest first.
    fn leos(&self, counts: impl Fn(&FenceAnswer) -> bool) -> Vec<Offset> {
        let answers = self.answers.values().filter(|answer| counts(answer));
        let mut leos: Vec<Offset> = answers.map(|answer| answer.leo).collect();
        leos.sort_by(|a, b| b.cmp(a));
        leos
    }

    /// Returns the highest offset that enough of the sorted `leos` reach.
    fn held(&self, leos: &[Offset]) -> Option<Offset> {
        leos.get(self.holders_needed().saturating_sub(1)).copied()
    }

    /// Returns the number of brokers that must hold the whole segment (R26 (d)).
    fn holders_needed(&self) -> usize {
        if Rule::SEAL_NEEDS_MIN_COPIES.holds() {
            self.segment.min_insync.max(1)
        } else {
            1
        }
    }
}

/// Returns the member to list as complete, which is the incarnation that answered (R26 (b)).
fn current_incarnation(image: &Image, member: Member) -> Option<Member> {
    if Rule::ANSWERS_ARE_CURRENT.holds() {
        Some(member)
    } else {
        image.member(member.broker)
    }
}
