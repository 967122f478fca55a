//! The leader's side of a planned seal (R28 and R30).

use std::time::Duration;

use mainstem_metadata::Rule;
use mainstem_record::{Offset, SegmentId};

use super::{Leader, LeaderEffect};

/// A proposal of SealAndOpen, which is applied only if the segment is `Active` at an unchanged
/// version (R29). The host adds the size, the digest and the next segment, and keeps these values
/// for retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealProposal {
    pub segment: SegmentId,
    /// The segment version that the proposal is based on.
    pub version: u32,
    /// The offset after the last record, which equals the high watermark and the log end of every
    /// ISR member.
    pub end: Offset,
}

/// A planned seal in progress.
#[derive(Clone, Debug)]
pub(super) struct Freeze {
    since: Duration,
    reported: bool,
    /// The proposal and the time at which it was last sent. `None` until hw = leo = E.
    sent: Option<(SealProposal, Duration)>,
}

/// The reason why a leader does not freeze its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FreezeRejection {
    /// The leader has stopped, or the segment is already frozen.
    #[error("no longer the leader, or the segment is already being sealed")]
    NotAppending,
    /// An ISR change is in flight.
    #[error("an ISR change is in flight")]
    ProposalPending,
    /// The ISR is smaller than min_insync, so the sealed segment would have too few copies.
    #[error("not enough in-sync replicas")]
    TooFewInSync,
}

impl Leader {
    /// Begins a planned seal (R28). Appends wait from here on.
    ///
    /// # Errors
    /// Fails if the segment cannot be frozen at present.
    pub fn freeze(&mut self, now: Duration) -> Result<Vec<LeaderEffect>, FreezeRejection> {
        if !self.may_append() {
            return Err(FreezeRejection::NotAppending);
        }
        if self.pending.is_some() {
            return Err(FreezeRejection::ProposalPending);
        }
        if !self.has_min_insync() && Rule::ROLL_NEEDS_MIN_INSYNC.holds() {
            return Err(FreezeRejection::TooFewInSync);
        }
        self.freeze = Some(Freeze {
            since: now,
            reported: false,
            sent: None,
        });
        Ok(self.seal_when_exposed(now).into_iter().collect())
    }

    /// The seal that was proposed and has no outcome yet.
    pub fn sealing(&self) -> Option<SealProposal> {
        let sent = self.freeze.as_ref()?.sent.as_ref()?;
        Some(sent.0)
    }

    pub(super) fn is_sealing(&self) -> bool {
        self.sealing().is_some()
    }

    /// Proposes the seal once hw = leo = E, which makes E final (R28).
    pub(super) fn seal_when_exposed(&mut self, now: Duration) -> Option<LeaderEffect> {
        let end = self.ends.log_end;
        let exposed = self.hw == end && self.leo() == end;
        let proposal = SealProposal {
            segment: self.image.id,
            version: self.image.version,
            end,
        };
        let below_min =
            !Rule::ROLL_NEEDS_MIN_INSYNC.holds() && self.image.isr.len() < self.min_insync();
        let freeze = self.freeze.as_mut()?;
        if freeze.sent.is_some() || !(exposed || !Rule::ROLL_AWAITS_HW.holds() || below_min) {
            return None;
        }
        freeze.sent = Some((proposal, now));
        Some(LeaderEffect::Seal(proposal))
    }

    /// Repeats the same command, and stays frozen, while the outcome is unknown (R30). A seal that
    /// was never proposed is abandoned after the time limit.
    pub(super) fn repeat_seal(&mut self, now: Duration) -> Vec<LeaderEffect> {
        let timers = self.timers;
        let Some(freeze) = self.freeze.as_mut() else {
            return Vec::new();
        };
        let too_long = now >= freeze.since.saturating_add(timers.freeze_max);
        let Some((proposal, sent)) = freeze.sent.as_mut() else {
            if too_long {
                self.freeze = None;
            }
            return Vec::new();
        };

        let mut effects = Vec::new();
        if now >= sent.saturating_add(timers.retry) {
            if !Rule::FROZEN_WHILE_UNKNOWN.holds() {
                self.freeze = None;
                return effects;
            }
            *sent = now;
            effects.push(LeaderEffect::Seal(*proposal));
        }

        if too_long && !freeze.reported {
            freeze.reported = true;
            effects.push(LeaderEffect::FrozenTooLong);
        }
        effects
    }
}
