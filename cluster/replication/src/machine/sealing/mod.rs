//! The controller's driver of one unplanned seal (R21 to R27), or of an unclean recovery (R36 to
//! R38, R47).
//!
//! ```text
//!   Sealing, in an image
//!      │ Fence: every live replica, and who led; recruits where too few work      (R22, R23)
//!      v
//!   certificates ── the first, then answer_wait ──> CopyTail from the longest     (R24)
//!      │                                                │ copy_wait
//!      v                                                v
//!   none eligible left, all lost answered (R36)     E, certified and held          (R25, R26)
//!      └──> UncleanRecover <── unclean_timeout (R47) ───┴──> CommitSeal
//!                              or only damaged logs are missing
//! ```
//!
//! The driver keeps no state that another controller could not collect again. Any number of
//! controllers may drive the same seal, and the first command wins (R27).

mod end;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{Image, Rule, SegmentState};
use mainstem_record::{BrokerId, Member, Offset, PartitionId, SegmentId};

use super::{
    FenceAnswer, Segment, Timers,
    placement::{Ask, Healthy, Placed, place},
};

/// An action that the controller must perform for a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealingEffect {
    /// Send Fence, with this segment's `Sealing` image.
    Fence {
        /// The current incarnation of a live broker.
        to: Member,
    },
    /// Have `to` copy the tail from `from`. Both have answered (R24).
    CopyTail {
        /// The replica with the longer log.
        from: Member,
        /// The replica that copies, and then answers again.
        to: Member,
        /// The log end of `to`, at which the copy begins.
        at: Offset,
    },
    /// Propose CommitSeal.
    Commit(SealDecision),
    /// Propose UncleanRecover.
    Recover(SealDecision),
}

/// The end of a segment, and the placement of the next one. The controller adds the size, the
/// digest and a fresh segment id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealDecision {
    pub segment: SegmentId,
    /// The segment version that the decision is based on.
    pub version: u32,
    /// The offset after the last record.
    pub end: Offset,
    /// All answers that the decision is based on.
    pub answers: Vec<FenceAnswer>,
    /// The members that hold every record below the end.
    pub complete: Vec<Member>,
    /// The replicas and the leader of the next segment.
    pub next: Placed,
}

/// The controller's view of the cluster for one tick of a seal.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    pub image: &'a Image,
    /// The broker incarnations that have a heartbeat session with the controller.
    pub live: &'a BTreeSet<Member>,
    /// The brokers that may hold the next segment.
    pub healthy: &'a Healthy,
    /// The target number of replicas of the next segment.
    pub replicas: usize,
    /// Spreads leaders of different partitions (see [`Ask::spread`]).
    pub spread: u64,
}

/// The condition that a seal is waiting for, for logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    /// The seal waits for answers to the fence.
    Answers,
    /// The seal waits for an ISR or ELR member, because all members are offline.
    Eligible,
    /// The seal waits for the other ISR and ELR members, because the members that have answered may
    /// lack records (R47).
    Unverified,
    /// The seal waits for every broker that lost data (R36).
    Lost,
    /// The seal waits for copies of the tail.
    Copies,
    /// The seal waits for enough healthy brokers to hold the next segment.
    Placement,
}

/// One unplanned seal, as one controller drives it.
#[derive(Clone, Debug)]
pub struct Sealing {
    timers: Timers,
    partition: PartitionId,
    segment: Segment,
    answers: BTreeMap<BrokerId, FenceAnswer>,
    /// The replicas that cannot answer because their files are damaged, each with the end that its
    /// log had reached (R50).
    damaged: BTreeMap<Member, Offset>,
    recruited: BTreeSet<BrokerId>,
    /// The time of the last unanswered request to each broker.
    asked: BTreeMap<BrokerId, Duration>,
    first_certificate: Option<Duration>,
    copying_since: Option<Duration>,
    proposed: Option<Duration>,
    wait: Wait,
}

impl Sealing {
    /// Starts to drive the open segment of `partition`, if the image shows the segment as
    /// `Sealing`. Another controller may have begun the seal (R27).
    pub fn new(image: &Image, partition: PartitionId, timers: Timers) -> Option<Self> {
        let segment = Segment::open(image, partition)?;
        (segment.state == SegmentState::Sealing).then(|| Self {
            timers,
            partition,
            segment,
            answers: BTreeMap::new(),
            damaged: BTreeMap::new(),
            recruited: BTreeSet::new(),
            asked: BTreeMap::new(),
            first_certificate: None,
            copying_since: None,
            proposed: None,
            wait: Wait::Answers,
        })
    }

    /// Returns the segment that is being sealed.
    pub fn segment(&self) -> &Segment {
        &self.segment
    }

    /// Returns the condition that the seal is waiting for.
    pub fn wait(&self) -> Wait {
        self.wait
    }

    /// The answers so far.
    pub fn answers(&self) -> impl Iterator<Item = &FenceAnswer> {
        self.answers.values()
    }

    /// Adopts the segment's record from `image`, and returns whether the segment is still to be
    /// sealed.
    pub fn image(&mut self, image: &Image) -> bool {
        let Some(segment) = Segment::open(image, self.partition) else {
            return false;
        };
        if segment.id != self.segment.id || segment.state != SegmentState::Sealing {
            return false;
        }
        if segment.version >= self.segment.version {
            self.segment = segment;
        }
        true
    }

    /// Records an answer to Fence or CopyTail. A fence holds for the broker's whole incarnation, so
    /// the answer is valid whatever version it names.
    pub fn answer(&mut self, answer: FenceAnswer, now: Duration) {
        if answer.segment != self.segment.id {
            return;
        }

        if answer.leo == self.segment.base && answer.certificate > answer.leo {
            self.damaged.insert(answer.member, answer.certificate);
            return;
        }

        let ends = [self.segment.base, answer.certificate, answer.leo];
        // No broker can have offsets in any other order for this segment.
        if !ends.is_sorted() {
            return;
        }

        self.first_certificate.get_or_insert(now);
        let broker = answer.member.broker;
        match self.answers.get_mut(&broker) {
            Some(kept) if kept.member == answer.member => {
                if answer.leo <= kept.leo {
                    // The broker could not copy, and may answer at once, so the next request waits
                    // for the retry interval.
                    return;
                }
                // The leo grows by copying, and the certificate stays as it was at the fence (R24).
                kept.leo = answer.leo;
            }
            Some(kept) if kept.member.incarnation > answer.member.incarnation => return,
            _ => {
                self.answers.insert(broker, answer);
            }
        }
        self.asked.remove(&broker);
    }

    /// Advances the seal, and returns the effects to perform.
    pub fn tick(&mut self, view: View<'_>, now: Duration) -> Vec<SealingEffect> {
        if !self.image(view.image) {
            return Vec::new();
        }

        if Rule::ANSWERS_ARE_CURRENT.holds() {
            // The answer of a broker that has registered again is void.
            self.answers
                .retain(|_, answer| view.image.is_current(answer.member));
            self.damaged
                .retain(|member, _| view.image.is_current(*member));
        }

        let mut effects = self.fence(view, now);
        if !self.has_waited_for_answers(view, now) {
            self.wait = Wait::Answers;
            return effects;
        }

        self.copying_since.get_or_insert(now);
        effects.extend(self.copy(view, now));
        match self.decide(view, now) {
            Ok((decision, lossy)) if self.may_propose(now) => {
                self.proposed = Some(now);
                effects.push(if lossy {
                    SealingEffect::Recover(decision)
                } else {
                    SealingEffect::Commit(decision)
                });
            }
            Ok(_) => {}
            Err(wait) => self.wait = wait,
        }
        effects
    }

    /// Returns the brokers to fence (R22, R23): every live replica, including ELR members and the
    /// former leader, and any recruits.
    fn asked_brokers(&mut self, view: View<'_>) -> BTreeSet<Member> {
        let mut brokers = self.segment.replicas.clone();
        if !Rule::OUTSIDERS_MAY_ANSWER.holds() {
            let eligible = self.segment.eligible();
            brokers.retain(|broker| eligible.iter().any(|member| member.broker == *broker));
        }
        if Rule::OLD_LEADER_MAY_ANSWER.holds() {
            brokers.insert(self.segment.leader.broker);
        } else {
            brokers.remove(&self.segment.leader.broker);
        }
        let asked = |brokers: &BTreeSet<BrokerId>| -> BTreeSet<Member> {
            let live = view.live.iter().copied();
            live.filter(|member| brokers.contains(&member.broker) && view.image.is_current(*member))
                .collect()
        };
        let mut targets = asked(&brokers);

        let has_fault = |broker: BrokerId| view.image.has_fault(broker);
        // A damaged log without a witness is never replaced, so it cannot take a copy.
        let is_blocked = self.is_blocked_by_damage(view);
        let sound = targets
            .iter()
            .filter(|member| !has_fault(member.broker))
            .filter(|member| !(is_blocked && self.damaged.contains_key(member)))
            .count();
        // Recruits copy the whole segment, so they are used only if too few replicas are alive and
        // have no fault.
        if sound < self.segment.min_insync && Rule::OUTSIDERS_MAY_ANSWER.holds() {
            let mut spare: Vec<BrokerId> =
                view.healthy.keys().map(|member| member.broker).collect();
            spare.retain(|broker| !self.segment.replicas.contains(broker));
            spare.sort_by_key(|broker| has_fault(*broker));
            spare.truncate(self.segment.min_insync - sound);
            self.recruited.extend(spare);
        }

        targets.extend(asked(&self.recruited));
        targets
    }

    fn fence(&mut self, view: View<'_>, now: Duration) -> Vec<SealingEffect> {
        let mut effects = Vec::new();
        for to in self.asked_brokers(view) {
            let answered = self.answers.get(&to.broker);
            if answered.is_some_and(|answer| answer.member == to) || !self.may_ask(to, now) {
                continue;
            }
            effects.push(SealingEffect::Fence { to });
        }
        effects
    }

    /// Returns whether a request to the broker is due, and if so records the request.
    fn may_ask(&mut self, to: Member, now: Duration) -> bool {
        let last = self.asked.get(&to.broker);
        if last.is_some_and(|last| now < last.saturating_add(self.timers.retry)) {
            return false;
        }
        self.asked.insert(to.broker, now);
        true
    }

    /// Returns whether every live broker has answered, or enough time has passed since the first
    /// certificate.
    fn has_waited_for_answers(&mut self, view: View<'_>, now: Duration) -> bool {
        let targets = self.asked_brokers(view);
        let all = targets.iter().all(|member| {
            let answer = self.answers.get(&member.broker);
            answer.is_some_and(|answer| answer.member == *member)
        });
        let first = self.first_certificate;
        let waited =
            first.is_some_and(|first| now >= first.saturating_add(self.timers.answer_wait));
        !self.answers.is_empty() && (all || waited)
    }

    fn may_propose(&self, now: Duration) -> bool {
        let retry = self.timers.retry;
        self.proposed
            .is_none_or(|last| now >= last.saturating_add(retry))
    }

    /// Orders the replicas with shorter logs to copy from the longest log (R24). A broker with a
    /// fault may never deliver, so it is asked only for records that no other replica has.
    fn copy(&mut self, view: View<'_>, now: Duration) -> Vec<SealingEffect> {
        let Some(longest) = self.longest(|member| view.live.contains(&member)) else {
            return Vec::new();
        };
        let sound = self
            .longest(|member| view.live.contains(&member) && !view.image.has_fault(member.broker));
        let short: Vec<(Member, Offset)> = self
            .answers
            .values()
            .filter(|answer| answer.leo < longest.leo && view.live.contains(&answer.member))
            .map(|answer| (answer.member, answer.leo))
            .collect();
        let mut effects = Vec::new();
        for (to, at) in short {
            if self.may_ask(to, now) {
                let from = sound
                    .filter(|answer| answer.leo > at)
                    .unwrap_or(longest)
                    .member;
                effects.push(SealingEffect::CopyTail { from, to, at });
            }
        }
        effects
    }

    /// Returns the answer with the largest leo, among the members that `counts` accepts.
    fn longest(&self, counts: impl Fn(Member) -> bool) -> Option<FenceAnswer> {
        self.answers
            .values()
            .copied()
            .filter(|answer| counts(answer.member))
            .max_by_key(|answer| answer.leo)
    }

    /// Returns whether the seal waits only for damaged logs, one of which can never answer because
    /// no replica is long enough to be its witness (R47, R50). No further record can turn up then.
    fn is_blocked_by_damage(&self, view: View<'_>) -> bool {
        let Some(longest) = self.longest(|_| true) else {
            return false;
        };
        let lacks_witness = |(member, end): (&Member, &Offset)| {
            *end > longest.leo && self.segment.eligible().contains(member)
        };

        let mut replicas = self.segment.replicas.iter();
        self.damaged.iter().any(lacks_witness)
            && replicas.all(|broker| !self.is_awaited(view, *broker))
    }

    /// Returns whether a replica may still supply or preserve records, unless it was declared lost.
    fn is_awaited(&self, view: View<'_>, broker: BrokerId) -> bool {
        let Some(known) = view.image.brokers.get(&broker).filter(|known| !known.lost) else {
            return false;
        };
        let member = Member::new(broker, known.incarnation);
        if !view.live.contains(&member) {
            return true;
        }
        if self.answers.contains_key(&broker) {
            return false;
        }

        // A disk with a fault cannot copy the damaged log's last records to the trash (R48).
        !self.damaged.contains_key(&member) || view.image.disk_fault(broker).is_some()
    }

    /// Places the next segment on the currently healthy brokers (R26 e).
    fn place_next(&self, view: View<'_>) -> Option<Placed> {
        let answered: BTreeSet<BrokerId> = self.answers.keys().copied().collect();
        let min_insync = if Rule::NEXT_ISR_LARGE_ENOUGH.holds() {
            self.segment.min_insync
        } else {
            1
        };
        let record = view.image.partition(self.partition);
        place(
            view.healthy,
            &Ask {
                replicas: view.replicas,
                min_insync,
                assigned: record.map_or(&[], |record| record.assigned()),
                prefer: &answered,
                leader: None,
                spread: view.spread,
            },
        )
    }
}

#[cfg(test)]
mod tests;
