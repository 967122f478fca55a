//! Drives all unplanned seals of one controller. Each seal has one [`Sealing`] state machine. The
//! machines are ticked together, so that requests are batched per broker and commands are batched
//! over partitions.
//!
//! ```text
//!   Sealing ── decision(E, complete) ──> what does each hold below E? ──> those that agree
//!                                            DigestAt, per broker              │
//!                                        CommitSeal, UncleanRecover <──────────┘
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{Answer, CommitSeal, Image, NextSegment, SegmentFlush, Topic};
use mainstem_record::{Member, PartitionId, SegmentId, TimestampMs};

use crate::{
    machine::{
        FenceAnswer, Segment, Timers,
        placement::{Healthy, spread},
        sealing::{SealDecision, Sealing, SealingEffect, View, Wait},
    },
    wire::{CopyOrder, DigestOf, DigestQuestion, FenceOrder},
};

/// The maximum number of seals that one tick visits only because time has passed. The limit leaves
/// the controller time for incoming messages when there are many seals.
const TICKED_MAX: usize = 2_048;
/// The interval between two such timer-driven visits.
const TURN_PAUSE: Duration = Duration::from_millis(50);
/// The time to wait for the digests of a decision before the replicas that have not answered are
/// left out.
const DIGEST_WAIT: Duration = Duration::from_secs(1);

/// The reason why a seal began, for logs and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// The leader's session has ended.
    LeaderLost,
    /// The leader has restarted.
    LeaderRestarted,
    /// The leader was declared lost.
    LeaderDeclaredLost,
    /// The leader was frozen for too long, the controller is moving the partition, or the seal was
    /// explicitly requested.
    Requested,
}

/// The cluster state that the seal machines need for one tick.
pub(crate) struct SealContext<'a> {
    pub(crate) image: &'a Image,
    /// The broker incarnations that have a heartbeat session with the controller.
    pub(crate) live: &'a BTreeSet<Member>,
    /// The brokers that may hold the next segments. Each decision is added to the loads.
    pub(crate) healthy: Healthy,
    /// Returns a fresh segment id.
    pub(crate) fresh: &'a mut dyn FnMut() -> SegmentId,
    /// Returns the flush policy of a topic.
    pub(crate) flush: &'a dyn Fn(&Topic) -> SegmentFlush,
}

/// The requests to send and the commands to propose after one tick.
#[derive(Debug, Default)]
pub(crate) struct SealWork {
    pub(crate) fences: BTreeMap<Member, Vec<FenceOrder>>,
    pub(crate) copies: BTreeMap<Member, Vec<CopyOrder>>,
    pub(crate) digests: BTreeMap<Member, Vec<DigestQuestion>>,
    pub(crate) commits: Vec<CommitSeal>,
    pub(crate) recoveries: Vec<CommitSeal>,
}

/// A finished seal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sealed {
    pub(crate) cause: Cause,
    /// The time from when this controller saw the segment `Sealing` until it saw the next segment.
    pub(crate) took: Duration,
}

/// A decision whose digests are being collected.
struct PendingDecision {
    decision: SealDecision,
    lossy: bool,
    next: SegmentId,
    since: Duration,
    digests: BTreeMap<Member, DigestOf>,
}

struct UnplannedSeal {
    sealing: Sealing,
    cause: Cause,
    began: Duration,
    decided: Option<PendingDecision>,
    /// True while a command with the decision is in flight.
    proposing: bool,
    /// The time since which every broker that could certify the end has been absent (R38).
    stuck_since: Option<Duration>,
}

/// The seals of one controller.
pub(crate) struct Seals {
    timers: Timers,
    drives: BTreeMap<PartitionId, UnplannedSeal>,
    by_segment: BTreeMap<SegmentId, PartitionId>,
    /// The partitions that have had news since their last tick.
    dirty: BTreeSet<PartitionId>,
    /// The partition at which the round-robin of timer-driven ticks continues.
    next: Option<PartitionId>,
    turned: Option<Duration>,
}

// === impl Seals ===

impl Seals {
    pub(crate) fn new(timers: Timers) -> Self {
        Self {
            timers,
            drives: BTreeMap::new(),
            by_segment: BTreeMap::new(),
            dirty: BTreeSet::new(),
            next: None,
            turned: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.drives.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.drives.len()
    }

    /// The partitions that are being sealed.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.drives.keys().copied()
    }

    /// Returns the number of seals for each reason to wait.
    pub(crate) fn waits(&self) -> BTreeMap<Wait, usize> {
        let mut waits = BTreeMap::new();
        for drive in self.drives.values() {
            *waits.entry(drive.sealing.wait()).or_default() += 1;
        }
        waits
    }

    /// Updates the seal of a partition that has changed in `image`. Returns the seal that the
    /// change has finished, if any.
    pub(crate) fn image(
        &mut self,
        image: &Image,
        id: PartitionId,
        now: Duration,
    ) -> Option<Sealed> {
        let mut over = None;
        if let Some(drive) = self.drives.get_mut(&id) {
            if drive.sealing.image(image) {
                self.dirty.insert(id);
                return None;
            }
            let took = now.saturating_sub(drive.began);
            let cause = drive.cause;
            self.by_segment.remove(&drive.sealing.segment().id);
            self.drives.remove(&id);
            self.dirty.remove(&id);
            over = Some(Sealed { cause, took });
        }
        if let Some(sealing) = Sealing::new(image, id, self.timers) {
            self.by_segment.insert(sealing.segment().id, id);
            let cause = cause(image, sealing.segment());
            let drive = UnplannedSeal {
                sealing,
                cause,
                began: now,
                decided: None,
                proposing: false,
                stuck_since: None,
            };
            self.drives.insert(id, drive);
            self.dirty.insert(id);
        }
        over
    }

    /// Records an answer to Fence or CopyTail.
    pub(crate) fn answer(&mut self, answer: FenceAnswer, now: Duration) {
        if let Some(id) = self.by_segment.get(&answer.segment).copied()
            && let Some(drive) = self.drives.get_mut(&id)
        {
            drive.sealing.answer(answer, now);
            self.dirty.insert(id);
        }
    }

    /// Records an answer to DigestAt.
    pub(crate) fn digest(&mut self, member: Member, digest: DigestOf) {
        let Some(id) = self.by_segment.get(&digest.segment).copied() else {
            return;
        };
        let drive = self.drives.get_mut(&id);
        let decided = drive.and_then(|drive| drive.decided.as_mut());
        if let Some(decided) = decided
            && decided.decision.end == digest.end
            && decided.decision.complete.contains(&member)
        {
            decided.digests.insert(member, digest);
            self.dirty.insert(id);
        }
    }

    /// Records that the proposal of a decision has ended, with any outcome. A later image shows
    /// whether the command was applied.
    pub(crate) fn settled(&mut self, commit: &CommitSeal) {
        let drive = self.drives.get_mut(&commit.partition);
        if let Some(drive) = drive.filter(|drive| drive.sealing.segment().id == commit.segment) {
            drive.proposing = false;
        }
    }

    /// Ticks the seals that have had news, and the other seals in round-robin order.
    pub(crate) fn tick(&mut self, outside: &mut SealContext<'_>, now: Duration) -> SealWork {
        let mut due = std::mem::take(&mut self.dirty);
        let last = self.turned;
        if last.is_none_or(|last| now >= last.saturating_add(TURN_PAUSE)) {
            self.turned = Some(now);
            due.extend(self.turn());
        }
        let mut work = SealWork::default();
        for id in due {
            if let Some(drive) = self.drives.get_mut(&id) {
                drive.tick(id, outside, now, &mut work);
            }
        }
        work
    }

    /// Returns the next partitions in round-robin order.
    fn turn(&mut self) -> Vec<PartitionId> {
        let from = self.next.take();
        let mut left = match from {
            Some(from) => self.drives.range(from..),
            None => self.drives.range(..),
        };
        let turn: Vec<_> = left.by_ref().take(TICKED_MAX).map(|(id, _)| *id).collect();
        self.next = left.next().map(|(id, _)| *id);
        turn
    }

    /// Returns the absent brokers that have blocked a seal for the unclean recovery timeout, in the
    /// partitions for which `may` allows an unclean recovery (R38).
    pub(crate) fn missing(
        &self,
        image: &Image,
        live: &BTreeSet<Member>,
        may: impl Fn(PartitionId) -> bool,
        now: Duration,
    ) -> BTreeSet<Member> {
        let mut missing = BTreeSet::new();
        for (id, drive) in &self.drives {
            let waited = drive.stuck_since.map(|since| now.saturating_sub(since));
            if waited.is_some_and(|waited| waited >= self.timers.unclean_timeout) && may(*id) {
                missing.extend(drive.absent(image, live));
            }
        }
        missing
    }
}

/// Infers from the image why the segment is `Sealing`.
fn cause(image: &Image, segment: &Segment) -> Cause {
    match image.brokers.get(&segment.leader.broker) {
        Some(broker) if broker.lost => Cause::LeaderDeclaredLost,
        Some(broker) if broker.incarnation != segment.leader.incarnation => Cause::LeaderRestarted,
        Some(broker) if broker.fenced => Cause::LeaderLost,
        _ => Cause::Requested,
    }
}

// === impl UnplannedSeal ===

impl UnplannedSeal {
    fn tick(
        &mut self,
        id: PartitionId,
        outside: &mut SealContext<'_>,
        now: Duration,
        work: &mut SealWork,
    ) {
        let Some(topic) = outside.image.topic_by_id(id.topic) else {
            return;
        };
        let record = outside.image.partition(id);
        let view = View {
            image: outside.image,
            live: outside.live,
            healthy: &outside.healthy,
            replicas: record.map_or(1, |record| record.replication_factor(topic)),
            spread: spread(id),
        };

        let waited = self.sealing.wait();
        let effects = self.sealing.tick(view, now);
        if self.sealing.wait() == Wait::Unverified && waited != Wait::Unverified {
            tracing::info!(
                partition = %outside.image.partition_name(id),
                "waiting for the other eligible replicas, for up to unclean.recovery.timeout.ms: \
                 those that have responded restarted without a clean shutdown"
            );
        }

        for effect in effects {
            match effect {
                SealingEffect::Fence { to } => {
                    let order = FenceOrder {
                        partition: id,
                        segment: self.sealing.segment().id,
                        version: self.sealing.segment().version,
                    };
                    work.fences.entry(to).or_default().push(order);
                }
                SealingEffect::CopyTail { from, to, at } => {
                    let order = CopyOrder {
                        partition: id,
                        segment: self.sealing.segment().id,
                        from,
                        at,
                    };
                    work.copies.entry(to).or_default().push(order);
                }
                SealingEffect::Commit(decision) => {
                    self.decide(id, decision, false, outside, now, work)
                }
                SealingEffect::Recover(decision) => {
                    self.decide(id, decision, true, outside, now, work)
                }
            }
        }

        self.note_stuck(outside.image, outside.live, now);
        self.commit(outside.image, id, (outside.flush)(topic), now, work);
    }

    /// Records a decision, and asks the complete replicas for their digests. A decision that is
    /// repeated for lack of progress keeps the digests already received.
    fn decide(
        &mut self,
        id: PartitionId,
        decision: SealDecision,
        lossy: bool,
        outside: &mut SealContext<'_>,
        now: Duration,
        work: &mut SealWork,
    ) {
        if self.proposing {
            return;
        }

        let segment = self.sealing.segment();
        let is_same = |decided: &&mut PendingDecision| {
            let before = &decided.decision;
            before.end == decision.end && before.complete == decision.complete
        };
        let decided = match self.decided.as_mut().filter(is_same) {
            Some(decided) => {
                decided.decision = decision;
                decided.lossy = lossy;
                decided
            }
            None => self.decided.insert(PendingDecision {
                decision,
                lossy,
                next: (outside.fresh)(),
                since: now,
                digests: BTreeMap::new(),
            }),
        };

        let next = &decided.decision.next;
        for member in &next.replicas {
            if let Some(load) = outside.healthy.get_mut(member) {
                load.replicas += 1;
                load.leads += u32::from(*member == next.leader);
            }
        }

        if decided.decision.end == segment.base {
            return;
        }
        for member in &decided.decision.complete {
            if !decided.digests.contains_key(member) {
                let question = DigestQuestion {
                    partition: id,
                    segment: segment.id,
                    end: decided.decision.end,
                };
                work.digests.entry(*member).or_default().push(question);
            }
        }
    }

    /// Proposes the decision once enough complete replicas agree on the digest.
    fn commit(
        &mut self,
        image: &Image,
        id: PartitionId,
        flush: SegmentFlush,
        now: Duration,
        work: &mut SealWork,
    ) {
        let segment = self.sealing.segment();
        let Some(decided) = &self.decided else {
            return;
        };
        if decided.decision.version != segment.version {
            self.decided = None;
            return;
        }
        let Some((complete, tail)) = decided.agreed(image, id, segment, now) else {
            return;
        };

        let decision = &decided.decision;
        let answers = decision.answers.iter().map(|answer| Answer {
            member: answer.member,
            certificate: answer.certificate,
            leo: answer.leo,
        });
        let commit = CommitSeal {
            partition: id,
            segment: segment.id,
            version: decision.version,
            end: decision.end,
            bytes: tail.map_or(0, |tail| tail.bytes),
            max_timestamp: tail.map_or(TimestampMs::NONE, |tail| tail.max_timestamp),
            stored_ms: tail.and_then(|tail| tail.stored_ms),
            digest: tail.map(|tail| tail.digest.to_be_bytes()),
            answers: answers.collect(),
            complete,
            durable: Vec::new(),
            next: NextSegment {
                id: decided.next,
                replicas: decision
                    .next
                    .replicas
                    .iter()
                    .map(|member| member.broker)
                    .collect(),
                isr: decision.next.replicas.clone(),
                leader: decision.next.leader,
                flush,
            },
        };

        if decided.lossy {
            work.recoveries.push(commit)
        } else {
            work.commits.push(commit)
        }

        // The machine decides again if the proposal has no effect.
        self.decided = None;
        self.proposing = true;
    }

    /// Returns the absent brokers without which the segment's end cannot be decided. These are the
    /// eligible members if all are offline, or, if no eligible member is left, the brokers that
    /// lost data and have not returned (R36).
    fn absent(&self, image: &Image, live: &BTreeSet<Member>) -> BTreeSet<Member> {
        let segment = self.sealing.segment();
        let eligible = segment.eligible();
        if !eligible.is_disjoint(live) {
            return BTreeSet::new();
        }
        if !eligible.is_empty() {
            return eligible;
        }
        let lost = segment
            .lost
            .iter()
            .filter_map(|broker| image.member(*broker));
        lost.filter(|member| !live.contains(member)).collect()
    }

    fn note_stuck(&mut self, image: &Image, live: &BTreeSet<Member>, now: Duration) {
        let is_stuck = !self.absent(image, live).is_empty();
        self.stuck_since = if is_stuck {
            self.stuck_since.or(Some(now))
        } else {
            None
        };
    }
}

// === impl PendingDecision ===

impl PendingDecision {
    /// Returns the largest group of replicas with the same digest below the end, and that digest
    /// (R26 (b)). Returns `None` while too few replicas have answered. An empty segment needs no
    /// digests.
    fn agreed(
        &self,
        image: &Image,
        id: PartitionId,
        segment: &Segment,
        now: Duration,
    ) -> Option<(Vec<Member>, Option<DigestOf>)> {
        let complete = &self.decision.complete;
        if self.decision.end == segment.base {
            return Some((complete.clone(), None));
        }
        let is_whole = self.digests.len() == complete.len();
        if !is_whole && now < self.since.saturating_add(DIGEST_WAIT) {
            return None;
        }

        let mut groups: BTreeMap<u128, Vec<Member>> = BTreeMap::new();
        for (member, digest) in &self.digests {
            groups.entry(digest.digest).or_default().push(*member);
        }
        if groups.len() > 1 {
            tracing::error!(
                partition = %image.partition_name(id),
                segment = %segment.id.0,
                end = %self.decision.end,
                ?groups,
                "segment replicas have diverged; keeping the largest group with matching digests"
            );
        }

        let largest = groups.into_values().rev().max_by_key(Vec::len)?;
        if largest.len() < segment.min_insync {
            return None;
        }

        // A replica that has copied the tail, or has recovered from a crash, reports a later time.
        let stored_ms = largest
            .iter()
            .filter_map(|member| self.digests.get(member)?.stored_ms)
            .min();
        let tail = self.digests.get(largest.first()?);
        let tail = tail.map(|tail| DigestOf { stored_ms, ..*tail });
        Some((largest, tail))
    }
}
