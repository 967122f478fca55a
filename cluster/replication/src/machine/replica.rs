//! The state machine of one broker's copy of one segment, from the first append to the truncation
//! at the seal. A replica follows or leads, is then fenced, and is finally sealed.
//!
//! ```text
//!            Follow                 Fence (R22)            sealed, in an image
//!  Active ──────────> following ───────────────> fenced ────────────────────> Cut | Short | Exact
//!     └─────────────> leading ──────────────────>  │ CopyTail (R24)                (R33)
//! ```
//!
//! A fence is never lifted within one incarnation, and is kept only in memory, because the acks and
//! answers of an earlier incarnation do not count (R10, R26b).

use std::time::Duration;

use mainstem_metadata::{Image, Rule, SegmentState};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId};

use super::{
    Ends, FenceAnswer, Segment, Timers, is_current,
    leader::{Leader, LeaderEffect},
};

/// The header of an append or of a copied tail, which consists of whole batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incoming {
    /// The leader epoch of the batches, which must be the segment's epoch.
    pub epoch: LeaderEpoch,
    /// The offset of the first record.
    pub at: Offset,
}

/// The reason why an append was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendRejection {
    /// The replica is fenced for a seal, or the segment is sealed.
    #[error("segment is fenced or sealed")]
    Fenced,
    /// The replica is not fenced. A tail is copied only between brokers that have answered a fence.
    #[error("segment is not fenced")]
    NotFenced,
    /// This broker leads the segment.
    #[error("this broker is the leader of the segment")]
    Leads,
    /// The batches have a different epoch than the segment.
    #[error("leader epoch mismatch: the segment has epoch {0}")]
    Epoch(LeaderEpoch),
    /// The append is a duplicate or follows a gap. The stream resumes at the log end.
    #[error("append does not start at log end offset {0}")]
    NotAtEnd(Offset),
}

/// The action that the local file needs once the segment is sealed (R33).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtSeal {
    /// Truncate the file to this offset, then check the digest.
    Cut(Offset),
    /// The file ends at the sealed end. Check the digest.
    Exact,
    /// Records are missing from this offset on, and must be copied from a complete replica.
    Short(Offset),
}

/// One broker's copy of one segment.
#[derive(Clone, Debug)]
pub struct Replica {
    me: Member,
    timers: Timers,
    image: Segment,
    ends: Ends,
    /// The high watermark that the leader has sent, at which local reads end (R14).
    leader_hw: Offset,
    leader: Option<Leader>,
    /// The fence (R22): the version of the `Sealing` record, and the certificate once it is fixed.
    fence: Option<(u32, Option<Offset>)>,
    sealed: Option<Offset>,
}

impl Replica {
    /// Creates the state machine for a segment whose local log has the ends `ends`. Returns `None`
    /// if this incarnation may not act on the image (R6).
    pub fn new(
        me: Member,
        image: &Image,
        segment: Segment,
        ends: Ends,
        timers: Timers,
    ) -> Option<Self> {
        if !is_current(image, me) && Rule::ACT_ON_CURRENT_IMAGE.holds() {
            return None;
        }
        Some(Self {
            me,
            timers,
            leader_hw: segment.base,
            image: segment,
            ends,
            leader: None,
            fence: None,
            sealed: None,
        })
    }

    /// Returns the leader's state machine, if this broker leads.
    pub fn leader(&self) -> Option<&Leader> {
        self.leader.as_ref()
    }

    /// Returns the leader's state machine for modification, if this broker leads.
    pub fn leader_mut(&mut self) -> Option<&mut Leader> {
        self.leader.as_mut()
    }

    /// Returns the newest adopted record of the segment.
    pub fn segment(&self) -> &Segment {
        &self.image
    }

    /// Returns the ends of the local log.
    pub fn ends(&self) -> Ends {
        self.ends
    }

    /// Returns whether the replica has stopped appending and acknowledging.
    pub fn is_fenced(&self) -> bool {
        self.fence.is_some() || self.sealed.is_some()
    }

    /// Returns the offset at which reads on this broker end (R14).
    pub fn readable_end(&self) -> Offset {
        let led = self.leader.as_ref().map(Leader::high_watermark);
        self.sealed
            .unwrap_or_else(|| led.unwrap_or(self.leader_hw).max(self.leader_hw))
    }

    /// Adopts a newer image, which may start or stop the leadership.
    pub fn image(
        &mut self,
        image: &Image,
        partition: PartitionId,
        now: Duration,
    ) -> Vec<LeaderEffect> {
        if !is_current(image, self.me) && Rule::ACT_ON_CURRENT_IMAGE.holds() {
            // An older image does not apply to this incarnation, and an image with a later
            // incarnation ends this one (R6).
            return Vec::new();
        }
        let Some(segment) = Segment::of(image, partition, self.image.id) else {
            return self.leader.as_mut().map(Leader::stop).unwrap_or_default();
        };
        self.take(segment, now)
    }

    /// Adopts a newer record of the segment.
    pub fn take(&mut self, segment: Segment, now: Duration) -> Vec<LeaderEffect> {
        if segment.version < self.image.version {
            return Vec::new();
        }
        self.image = segment;
        if let Some(leader) = self.leader.as_mut() {
            return leader.image(&self.image, now);
        }
        if self.is_fenced() {
            return Vec::new();
        }
        // The broker leads only if the record names its current incarnation as the leader of the
        // `Active` segment (R8).
        self.leader = Leader::new(self.me, self.image.clone(), self.ends, self.timers, now);
        Vec::new()
    }

    /// Returns the content of the Follow that begins a stream: the epoch, this member and its leo.
    pub fn follow(&self) -> Option<(LeaderEpoch, Member, Offset)> {
        self.ack().map(|leo| (self.image.epoch, self.me, leo))
    }

    /// Returns the offset that the replica may acknowledge (R11), or `None` if the replica leads or
    /// is fenced (R22).
    pub fn ack(&self) -> Option<Offset> {
        let silent = self.is_fenced() && Rule::FENCE_STOPS_ISR.holds();
        let leads = self.image.leader == self.me;
        (!silent && !leads).then(|| self.ends.leo(self.image.flush_always))
    }

    /// Checks that the leader's batches may be appended (R9).
    ///
    /// # Errors
    /// Fails if the replica leads or is fenced, or if the epoch or the offset does not match.
    pub fn accept(&self, incoming: Incoming) -> Result<(), AppendRejection> {
        if self.image.leader == self.me {
            return Err(AppendRejection::Leads);
        }
        let is_stopped = self.fence.is_some() && Rule::FENCE_STOPS_ISR.holds();
        if is_stopped || self.sealed.is_some() {
            return Err(AppendRejection::Fenced);
        }
        self.accept_at_end(incoming)
    }

    /// Checks that a copied tail may be appended after the fence (R24).
    ///
    /// # Errors
    /// Fails if the replica has not answered a fence, or if the epoch or the offset does not match.
    pub fn accept_copy(&self, incoming: Incoming) -> Result<(), AppendRejection> {
        if self.sealed.is_none() && !matches!(self.fence, Some((_, Some(_)))) {
            return Err(AppendRejection::NotFenced);
        }
        self.accept_at_end(incoming)
    }

    fn accept_at_end(&self, incoming: Incoming) -> Result<(), AppendRejection> {
        if incoming.epoch != self.image.epoch {
            return Err(AppendRejection::Epoch(self.image.epoch));
        }
        if incoming.at != self.ends.log_end {
            return Err(AppendRejection::NotAtEnd(self.ends.log_end));
        }
        Ok(())
    }

    /// Records that the log has grown or was synced.
    ///
    /// # Panics
    /// Panics if an end has moved back, which only [`Self::was_cut`] may report (R8, R9).
    pub fn wrote(&mut self, ends: Ends, now: Duration) -> Vec<LeaderEffect> {
        assert!(
            ends.log_end >= self.ends.log_end && ends.synced_end >= self.ends.synced_end,
            "R9: replica log offsets moved backwards: {ends:?} after {:?}",
            self.ends
        );
        self.ends = ends;
        let leader = self.leader.as_mut();
        leader
            .map(|leader| leader.wrote(ends, now))
            .unwrap_or_default()
    }

    /// Records the high watermark that the leader has sent. Returns the new end of reads if that
    /// end has moved.
    pub fn learn_hw(&mut self, hw: Offset) -> Option<Offset> {
        let hw = hw.min(self.ends.log_end);
        if hw <= self.leader_hw || self.sealed.is_some() {
            return None;
        }
        self.leader_hw = hw;
        Some(hw)
    }

    /// Fences the replica, if the image shows the segment as `Sealing` (R22). This incarnation then
    /// no longer leads, appends or acknowledges in the segment. [`Self::answer`] returns the answer
    /// to the fence.
    pub fn fence(&mut self, image: &Image, partition: PartitionId) -> Vec<LeaderEffect> {
        if !is_current(image, self.me) && Rule::ACT_ON_CURRENT_IMAGE.holds() {
            return Vec::new();
        }

        let sealing = Segment::open(image, partition).filter(|segment| {
            segment.id == self.image.id
                && segment.state == SegmentState::Sealing
                && segment.version >= self.image.version
        });
        let Some(sealing) = sealing else {
            return Vec::new();
        };
        self.image = sealing;

        let is_eligible_only = !self.image.isr.contains(&self.me);
        if is_eligible_only && !Rule::FENCE_STOPS_ELR.holds() {
            return Vec::new();
        }

        self.fence.get_or_insert((self.image.version, None));
        if !Rule::FENCE_STOPS_ISR.holds() {
            return Vec::new();
        }
        self.leader.as_mut().map(Leader::stop).unwrap_or_default()
    }

    /// Returns the answer of a fenced replica (R22). Returns `None` if the replica is not fenced
    /// or, with `flush=always`, if the log is not synced. In the second case the caller syncs and
    /// asks again.
    pub fn answer(&mut self) -> Option<FenceAnswer> {
        let leo = self.ends.leo(self.image.flush_always);
        if self.image.state == SegmentState::Sealing && !Rule::FENCE_STOPS_ELR.holds() {
            return Some(FenceAnswer {
                segment: self.image.id,
                member: self.me,
                version: self.image.version,
                certificate: leo,
                leo,
            });
        }

        let synced = leo == self.ends.log_end;
        let (version, certificate) = self.fence.as_mut()?;
        if !synced && certificate.is_none() {
            return None;
        }

        // The certificate never changes (R24).
        let certificate = *certificate.get_or_insert(leo);
        Some(FenceAnswer {
            segment: self.image.id,
            member: self.me,
            version: *version,
            certificate,
            leo,
        })
    }

    /// Records that an image shows the segment as sealed at `end`, and returns the action for the
    /// local file (R33).
    ///
    /// # Panics
    /// Panics if a seal that is not marked lossy ends below the records that were readable here
    /// (I-SEAL-1).
    pub fn learn_seal(&mut self, end: Offset, lossy: bool) -> (AtSeal, Vec<LeaderEffect>) {
        let exposed = self.readable_end();
        assert!(
            lossy || exposed <= end || self.sealed.is_some(),
            "I-SEAL-1: segment sealed at offset {end}, below high watermark {exposed}"
        );
        self.sealed = Some(end);
        let leader = self.leader.take();
        let effects = leader.map(|mut leader| leader.stop()).unwrap_or_default();
        let what = match self.ends.log_end.cmp(&end) {
            std::cmp::Ordering::Less => AtSeal::Short(self.ends.log_end),
            std::cmp::Ordering::Equal => AtSeal::Exact,
            std::cmp::Ordering::Greater if !Rule::TRUNCATE_TO_SEALED_END.holds() => AtSeal::Exact,
            std::cmp::Ordering::Greater => AtSeal::Cut(end),
        };
        (what, effects)
    }

    /// Records that the log was truncated to the sealed end (R33).
    ///
    /// # Panics
    /// Panics if no seal is known, or if the log was truncated to a different offset.
    pub fn was_cut(&mut self, ends: Ends) {
        assert_eq!(
            Some(ends.log_end),
            self.sealed,
            "R33: log must be truncated exactly to the sealed end offset"
        );
        self.ends = ends;
    }
}
