//! Planned seals (R28-R31), in which the leader ends its segment and chooses the replicas of the
//! next one.
//!
//! ```text
//!  roll ──> sync ──> barrier ──> log and machine frozen ──> hw = leo = E ──> SealAndOpen ──> image
//!                                          │ given up, or an image in which it leads on
//!                                          └──> thawed: appends go on in the same segment
//! ```
//!
//! Every roll takes this path, through [`Host::roll`]. Appends wait while a segment is frozen, and
//! only the metadata quorum can end that wait. So the freeze begins only once most of the segment is
//! synced, and a majority of the voters has answered.
//!
//! The leader stays, unless it is not among the next replicas or another leader was asked for.
//! Otherwise a replica that was in sync leads, the preferred leader if possible. A follower that
//! was out of sync at the roll starts outside the new ISR, provided that min_insync members remain.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_env::BoxFuture;
use mainstem_log::PartitionError;
use mainstem_metadata::{
    Applied, ApplyError, Command, Image, NextSegment, ProposeError, Rule, SealAndOpen,
    SegmentRecord, Sideline,
};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};
use uuid::Uuid;

use super::{Host, Hosted, hosted::PlannedSeal};
use crate::machine::{
    leader::{FreezeRejection, SealProposal},
    placement::{Ask, Healthy, Placed, place, preferred_leader, spread},
};

/// The maximum number of seals in one command.
const SEALS_MAX: usize = 256;

/// The maximum number of rolls that run at once on the controller's orders. Orders keep arriving
/// while the disks or the metadata are slow. Without a limit, thousands of segments would be frozen
/// together until they time out and lose their leader.
pub(super) const ORDERED_ROLLS_MAX: usize = 128;
/// The time that an ordered roll waits for a place. The controller then repeats the order.
const ORDERED_WAIT_MAX: Duration = Duration::from_secs(5);

/// The time that a roll waits for another roll to finish.
const ALONE_MAX: Duration = Duration::from_millis(100);

/// The pause before the log may request a rejected roll again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);

/// The reason why a planned seal failed. The roll may be retried later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RollError {
    /// This node does not lead the partition.
    #[error("not the partition leader")]
    NotLeader,
    /// The segment cannot be frozen at present.
    #[error(transparent)]
    NotNow(#[from] FreezeRejection),
    /// Too few healthy brokers for the next segment.
    #[error("not enough healthy brokers for the next segment")]
    NoPlace,
    /// The next segment would have another leader than the one that the roll has prepared for.
    #[error("the placement of the next segment has changed")]
    PlacementChanged,
    /// The metadata quorum has no leader at present.
    #[error("no active controller")]
    NoController,
    /// The log could not be frozen.
    #[error("log: {0}")]
    Log(#[from] PartitionError),
    /// The outcome was not known in time.
    #[error("timed out waiting for the segment to be sealed")]
    TooLate,
}

/// The constraints on the next segment's placement.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// The brokers to leave out if enough others are healthy.
    pub(crate) avoid: BTreeSet<BrokerId>,
    /// The brokers to use, as far as they are healthy. An empty list stands for the partition's
    /// assignment.
    pub(crate) replicas: Vec<BrokerId>,
    /// The broker that must lead. The roll fails unless this broker is healthy and in sync.
    pub(crate) leader: Option<BrokerId>,
}

/// See [`crate::Replication::before_hand_over`].
pub(super) type HandOverHook =
    Box<dyn Fn(PartitionId) -> BoxFuture<'static, Option<Arc<dyn Send + Sync>>> + Send + Sync>;

/// The next step of a roll.
enum RollStep {
    /// The segment is to be frozen, and followed by this one.
    Freeze(NextSegment),
    /// The segment is frozen, and its seal is awaited.
    Wait,
    /// The segment is no longer open.
    Done,
}

// === impl Host ===

impl Host {
    /// Installs the hook. Only the first call has an effect.
    pub(crate) fn before_hand_over(&self, hook: HandOverHook) {
        self.inner.before_hand_over.get_or_init(|| hook);
    }

    /// Rolls a segment at the log's request, and lets the log ask again if the roll fails.
    pub(super) async fn roll_as_asked(&self, id: PartitionId, segment: SegmentId) {
        // Rolling one partition at a time disturbs the fewest clients. A roll that has waited long
        // proceeds together with the others.
        let alone = self.inner.rolling.lock();
        let alone = self.inner.env.timeout(ALONE_MAX, alone).await;
        let rolled = self.roll(id, segment, &Succession::default()).await;
        drop(alone);

        let Err(error) = rolled else {
            return;
        };
        tracing::debug!(partition = %self.partition_name(id), %error, "failed to roll segment");
        self.inner.env.sleep(ASK_AGAIN_AFTER).await;
        let Some(hosted) = self.hosted(id) else {
            return;
        };
        // The lock keeps other rolls from freezing the segment, and a segment that is already
        // frozen must stay frozen.
        let _change_guard = hosted.change_lock.lock().await;
        let is_frozen = hosted.state.lock().frozen.is_some();
        if !is_frozen {
            // The log asks again at its next append.
            hosted.log().seal_abort().await;
        }
    }

    /// Rolls a segment on the controller's order, as one of at most [`ORDERED_ROLLS_MAX`].
    pub(super) async fn roll_as_ordered(
        &self,
        id: PartitionId,
        segment: SegmentId,
        succession: &Succession,
    ) -> Result<(), RollError> {
        let place = self.inner.ordered_rolls.acquire();
        let Ok(_place) = self.inner.env.timeout(ORDERED_WAIT_MAX, place).await else {
            return Err(RollError::TooLate);
        };
        self.roll(id, segment, succession).await
    }

    /// Seals `segment`, the active segment of a partition that this node leads, and opens the next
    /// one as `succession` requests. Does nothing if `segment` is no longer open. Returns once this
    /// node has moved on to the next segment, whichever broker leads it.
    ///
    /// # Errors
    /// After a [`RollError`], either nothing has changed or the outcome is not known yet.
    pub(crate) async fn roll(
        &self,
        id: PartitionId,
        segment: SegmentId,
        succession: &Succession,
    ) -> Result<(), RollError> {
        let hosted = self.hosted(id).ok_or(RollError::NotLeader)?;
        let mut changes = self.changes();
        let mut step = {
            let _change_guard = hosted.change_lock.lock().await;
            self.next_roll_step(&hosted, segment, succession)?
        };

        let mut _hand_over = None;
        if let RollStep::Freeze(next) = &step {
            let moves = next.leader != self.me();
            hosted.log().sync().await?;
            // The hook may append to the partition, so it runs before the freeze.
            if moves && let Some(hook) = self.inner.before_hand_over.get() {
                _hand_over = hook(id).await;
            }
            self.confirm_quorum().await?;
            step = self.freeze(&hosted, segment, succession, moves).await?;
        }
        if matches!(step, RollStep::Done) {
            return Ok(());
        }

        // The state machine abandons a seal that it has not proposed, and hands a proposed one to
        // the controller.
        let limit = self.inner.timers.freeze_max * 2;
        // A node that is not among the next replicas, and holds nothing of the partition, removes
        // the partition.
        let is_here = || self.hosted(id).is_some();
        let over = async {
            while is_here() && hosted.is_frozen(segment) {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        let waited = self.inner.env.timeout(limit, over).await;

        match hosted.open_segment() {
            Some(open) if open == segment && is_here() => Err(RollError::TooLate),
            _ if waited.is_err() => Err(RollError::TooLate),
            _ => Ok(()),
        }
    }

    /// Hands each partition that this node leads to the given broker, by a roll. The image shows
    /// which partitions have moved, and the others may be retried.
    pub(crate) async fn transfer_leadership(&self, moves: Vec<(PartitionId, BrokerId)>) {
        let host = self.clone();
        let image = self.image();
        let rolls = moves.into_iter().filter_map(move |(id, to)| {
            let open = image.partition(id)?.active()?;
            let host = host.clone();
            let segment = open.id;
            let succession = Succession {
                leader: Some(to),
                ..Succession::default()
            };
            (open.leader != to).then_some(async move {
                if let Err(error) = host.roll(id, segment, &succession).await {
                    tracing::debug!(
                        partition = %host.partition_name(id), %error,
                        "failed to transfer partition leadership"
                    );
                }
            })
        });
        self.run_in_batches("transfer leadership", rolls).await;
    }

    /// Checks that the metadata can decide on a seal.
    async fn confirm_quorum(&self) -> Result<(), RollError> {
        if !Rule::ROLL_NEEDS_QUORUM.holds() {
            return Ok(());
        }

        let confirmed = self.inner.metadata.barrier().await;
        confirmed.map_err(|_| RollError::NoController)
    }

    /// Returns what a roll of `segment` has to do at present. The caller holds the change lock.
    fn next_roll_step(
        &self,
        hosted: &Hosted,
        segment: SegmentId,
        succession: &Succession,
    ) -> Result<RollStep, RollError> {
        let image = self.image();
        let record = image
            .partition(hosted.id())
            .and_then(|record| record.active());
        let Some(open) = record.filter(|open| open.id == segment) else {
            return Ok(RollStep::Done);
        };
        if hosted.led_epoch() != Some(open.epoch) {
            return Err(RollError::NotLeader);
        }
        if hosted.is_frozen(segment) {
            // Another task has begun the roll.
            return Ok(RollStep::Wait);
        }
        may_freeze(hosted)?;

        let next = self
            .place_next(&image, hosted.id(), open, succession)
            .ok_or(RollError::NoPlace)?;
        Ok(RollStep::Freeze(next))
    }

    /// Freezes the segment, unless another roll has done so, and returns the step after that.
    /// Another broker may lead the next segment only if `may_move`.
    async fn freeze(
        &self,
        hosted: &Hosted,
        segment: SegmentId,
        succession: &Succession,
        may_move: bool,
    ) -> Result<RollStep, RollError> {
        let _change_guard = hosted.change_lock.lock().await;
        let next = match self.next_roll_step(hosted, segment, succession)? {
            RollStep::Freeze(next) => next,
            later => return Ok(later),
        };
        if !may_move && next.leader != self.me() {
            return Err(RollError::PlacementChanged);
        }

        let info = match hosted.log().seal_begin().await {
            Ok(info) => info,
            Err(error) => {
                if let PartitionError::Io(kind) = error {
                    self.count_file_error(kind);
                }
                hosted.log().seal_abort().await;
                return Err(error.into());
            }
        };
        let stored_ms = hosted.log().last_write_ms();
        hosted.state.lock().frozen = Some(PlannedSeal {
            info,
            stored_ms,
            next,
        });

        let frozen = hosted.feed(self, segment, |replica, now| {
            let Some(leader) = replica.leader_mut() else {
                return (Err(RollError::NotLeader), Vec::new());
            };
            match leader.freeze(now) {
                Ok(effects) => (Ok(()), effects),
                Err(rejected) => (Err(rejected.into()), Vec::new()),
            }
        });
        match frozen.unwrap_or(Err(RollError::NotLeader)) {
            Ok(()) => Ok(RollStep::Wait),
            Err(rejected) => {
                hosted.state.lock().frozen = None;
                hosted.log().seal_abort().await;
                Err(rejected)
            }
        }
    }

    /// Chooses the replicas, the ISR and the leader of the segment after `open`.
    fn place_next(
        &self,
        image: &Image,
        id: PartitionId,
        open: &SegmentRecord,
        succession: &Succession,
    ) -> Option<NextSegment> {
        let topic = image.topic_by_id(id.topic)?;
        let record = image.partition(id)?;
        let avoid = &succession.avoid;
        let me = self.me();

        let mut healthy = self.inner.placer.healthy();
        // Behind a cut the replicas stay, because a new one may be unable to fetch the producer
        // state and the earlier segments. The controller moves the partition if that is safe.
        if image.sidelined(me.broker).is_some_and(Sideline::is_cut) {
            healthy.retain(|member, load| {
                load.has_disk_fault = image.disk_fault(member.broker).is_some();
                open.replicas.contains(&member.broker)
            });
        }
        let usable = |healthy: &Healthy| {
            healthy
                .keys()
                .filter(|member| !avoid.contains(&member.broker))
                .count()
        };
        if usable(&healthy) >= open.min_insync_count() {
            healthy.retain(|member, _| !avoid.contains(&member.broker));
        }

        let prefer: BTreeSet<BrokerId> = open.replicas.iter().copied().collect();
        let ask = Ask {
            replicas: record.replication_factor(topic),
            min_insync: open.min_insync_count(),
            assigned: if succession.replicas.is_empty() {
                record.assigned()
            } else {
                &succession.replicas
            },
            prefer: &prefer,
            leader: Some(me.broker),
            spread: spread(id),
        };
        let Placed { replicas, leader } = place(&healthy, &ask)?;

        let isr = first_isr(open, &replicas);
        let mut near = isr
            .iter()
            .filter(|member| !is_cut_between(image, me.broker, member.broker));
        let warm: Vec<BrokerId> = near
            .clone()
            .filter(|member| open.isr.contains(member))
            .map(|member| member.broker)
            .collect();
        let leader = match succession.leader {
            Some(asked) => warm.contains(&asked).then_some(asked)?,
            // Clients notice nothing if the leader stays.
            None if leader == me => leader.broker,
            // A replica that was in sync has the producer state, and can lead at once.
            None => preferred_leader(id, record, &warm).unwrap_or(near.next()?.broker),
        };
        let leader = *isr.iter().find(|member| member.broker == leader)?;

        Some(NextSegment {
            id: SegmentId(Uuid::from_bytes(self.inner.env.random_uuid())),
            replicas: replicas.iter().map(|member| member.broker).collect(),
            isr,
            leader,
            flush: self.inner.policies.flush(topic),
        })
    }

    /// Proposes planned seals, many at once.
    pub(super) async fn propose_seals(&self) {
        loop {
            let batch = self.inner.proposals.seals.next(SEALS_MAX).await;
            let mut seals = Vec::with_capacity(batch.len());
            for ((id, _), proposal) in batch {
                seals.extend(self.seal_command(id, proposal));
            }
            if seals.is_empty() {
                continue;
            }
            let command = Command::SealAndOpen {
                seals: seals.clone(),
            };
            match self.inner.metadata.propose(command).await {
                Ok(Applied::SealedAndOpened { results }) => {
                    for (seal, result) in seals.iter().zip(results) {
                        self.seal_outcome(seal, result.err());
                    }
                }
                Ok(other) => panic!("unexpected metadata response to SealAndOpen: {other:?}"),
                // The outcome is unknown, so the state machine stays frozen and repeats the
                // proposal (R30).
                Err(error) => self.seals_unanswered(&seals, &error),
            }
        }
    }

    fn seal_command(&self, id: PartitionId, proposal: SealProposal) -> Option<SealAndOpen> {
        let hosted = self.hosted(id)?;
        let state = hosted.state.lock();
        let planned = state.frozen.as_ref()?;
        let SealProposal {
            segment,
            version,
            end,
        } = proposal;

        // The sealed end must be the frozen end (R28). A proposal may still be queued after its
        // seal was abandoned and the next seal has begun.
        if (planned.info.segment, planned.info.end) != (segment, end) {
            return None;
        }

        Some(SealAndOpen {
            partition: id,
            segment,
            version,
            end,
            bytes: planned.info.bytes,
            max_timestamp: planned.info.max_timestamp,
            stored_ms: planned.stored_ms,
            digest: Some(planned.info.digest.to_be_bytes()),
            durable: vec![self.me()],
            next: planned.next.clone(),
        })
    }

    fn seal_outcome(&self, seal: &SealAndOpen, rejected: Option<ApplyError>) {
        let id = seal.partition;
        let Some(error) = rejected else {
            self.schedule_reconcile(id);
            return;
        };

        let partition = self.partition_name(id);
        // A seal that is slow to commit is proposed again, and the repeat finds the segment sealed.
        if matches!(error, ApplyError::StaleSegment { .. }) {
            tracing::debug!(%partition, %error, "segment is sealed already");
        } else {
            tracing::warn!(%partition, %error, "metadata rejected segment seal");
        }

        // A retry may name a different next segment with the same end and version, because only one
        // of the two commands can be applied.
        let Some(hosted) = self.hosted(id) else {
            return;
        };
        let image = self.image();
        let record = image.partition(id).and_then(|record| record.active());
        let open = record.filter(|open| open.id == seal.segment && open.version == seal.version);
        let next = open.and_then(|open| self.place_next(&image, id, open, &Succession::default()));

        let mut state = hosted.state.lock();
        let planned = state.frozen.as_mut();
        if let Some((planned, next)) = planned.zip(next)
            && planned.info.segment == seal.segment
        {
            planned.next = next;
        }
        drop(state);

        self.schedule_reconcile(id);
    }

    fn seals_unanswered(&self, seals: &[SealAndOpen], error: &ProposeError) {
        for seal in seals {
            tracing::warn!(
                partition = %self.partition_name(seal.partition), %error,
                "outcome of segment seal is unknown; retrying"
            );
        }
    }
}

// === impl Hosted ===

impl Hosted {
    /// Whether that segment is frozen for a planned seal.
    fn is_frozen(&self, segment: SegmentId) -> bool {
        let state = self.state.lock();
        state
            .frozen
            .as_ref()
            .is_some_and(|planned| planned.info.segment == segment)
    }
}

/// Returns whether one of two brokers is sidelined because no work passes between them.
fn is_cut_between(image: &Image, one: BrokerId, other: BrokerId) -> bool {
    [(one, other), (other, one)].iter().any(|(node, peer)| {
        matches!(image.sidelined(*node), Some(Sideline::Cut { peers }) if peers.contains(peer))
    })
}

/// Returns the initial ISR of the next segment. A replica that lags when `open` ends would hold up
/// the next segment from the first record on, so that replica joins only once it follows the new
/// segment.
fn first_isr(open: &SegmentRecord, replicas: &[Member]) -> Vec<Member> {
    let lags =
        |member: &Member| open.replicas.contains(&member.broker) && !open.isr.contains(member);
    let in_sync: Vec<Member> = replicas
        .iter()
        .copied()
        .filter(|member| !lags(member))
        .collect();
    if in_sync.len() >= open.min_insync_count() {
        in_sync
    } else {
        replicas.to_vec()
    }
}

/// Checks that the leader may begin a planned seal (R28) before the log is frozen, so that a roll
/// that the state machine would reject does not block appends.
fn may_freeze(hosted: &Hosted) -> Result<(), RollError> {
    let state = hosted.state.lock();
    let leader = state
        .replica
        .as_ref()
        .and_then(|replica| replica.leader())
        .ok_or(RollError::NotLeader)?;
    if !leader.may_append() {
        return Err(FreezeRejection::NotAppending.into());
    }
    if leader.pending().is_some() {
        return Err(FreezeRejection::ProposalPending.into());
    }
    if !leader.has_min_insync() {
        return Err(FreezeRejection::TooFewInSync.into());
    }
    Ok(())
}
