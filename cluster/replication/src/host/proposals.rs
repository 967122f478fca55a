//! Batches this node's metadata proposals, so that one command covers many partitions.
//!
//! Each kind of proposal has one task, and so at most one command in flight. Proposals that arrive
//! meanwhile go into the next command.

use std::time::Duration;

use mainstem_metadata::{
    AlterIsr, Applied, ApplyError, BeginSeal, Command, EvictReplica, Image, ProposeError,
    RemoveCopy, Reservation, SealReason, SegmentCopy,
};
use mainstem_record::{PartitionId, SegmentId};

use super::{Host, queue::Queue};
use crate::machine::leader::{AlterIsrOutcome, IsrProposal, SealProposal};

/// The maximum number of entries in one command.
const CHANGES_MAX: usize = 1024;
/// The delay before a command without a result is proposed again.
const RETRY: Duration = Duration::from_millis(250);

/// The queued proposals, by kind.
#[derive(Default)]
pub(crate) struct Proposals {
    isr: Queue<IsrProposal>,
    pub(super) seals: Queue<SealProposal>,
    stuck: Queue<BeginSeal>,
    evict: Queue<EvictReplica>,
    add: Queue<SegmentCopy>,
    durable: Queue<SegmentCopy>,
    corrupt: Queue<SegmentCopy>,
    remove: Queue<RemoveCopy>,
    reserve: Queue<Reservation>,
}

/// A list of changes, each with its partition and segment.
type Batch<T> = Vec<((PartitionId, SegmentId), T)>;

// === impl Proposals ===

impl Proposals {
    /// Queues a leader's ISR change. The outcome is passed to the leader's state machine.
    pub(super) fn alter_isr(&self, id: PartitionId, proposal: IsrProposal) {
        self.isr.put(id, proposal.segment, proposal);
    }

    /// Queues a leader's planned seal (R28).
    pub(super) fn seal(&self, id: PartitionId, proposal: SealProposal) {
        self.seals.put(id, proposal.segment, proposal);
    }

    /// Queues a stuck leader's or a failed replica's request that the controller seal the segment.
    pub(super) fn begin_seal(&self, seal: BeginSeal) {
        self.stuck.put(seal.partition, seal.segment, seal);
    }

    /// Queues a failed follower's request to leave the ISR (R50).
    pub(super) fn evict(&self, eviction: EvictReplica) {
        self.evict
            .put(eviction.partition, eviction.segment, eviction);
    }

    /// Queues a leader's reservation of offsets (R51).
    pub(super) fn reserve(&self, reservation: Reservation) {
        self.reserve
            .put(reservation.partition, reservation.segment, reservation);
    }

    /// Queues the report that a complete copy was verified locally (R34).
    pub(crate) fn add_complete(&self, copy: SegmentCopy) {
        self.add.put(copy.partition, copy.segment, copy);
    }

    /// Queues the report that a complete copy is synced (R32).
    pub(crate) fn mark_durable(&self, copy: SegmentCopy) {
        self.durable.put(copy.partition, copy.segment, copy);
    }

    /// Queues the report that a complete copy is corrupt (R35).
    pub(crate) fn mark_corrupt(&self, copy: SegmentCopy) {
        self.corrupt.put(copy.partition, copy.segment, copy);
    }

    /// Queues the report that a copy must no longer be read (R35).
    pub(crate) fn remove_complete(&self, copy: RemoveCopy) {
        self.remove.put(copy.partition, copy.segment, copy);
    }
}

// === impl Host ===

impl Host {
    /// Starts the tasks that propose.
    pub(super) fn start_proposing(&self) {
        let host = self.clone();
        self.spawn("alter isr", async move { host.propose_isr().await });

        let host = self.clone();
        let stuck = async move {
            let queue = &host.proposals().stuck;
            let command = |seals| Command::BeginSeal {
                seals,
                reason: SealReason::LeaderStuck,
            };
            host.propose_all(queue, command).await;
        };
        self.spawn("begin seal", stuck);

        let host = self.clone();
        let evict = async move {
            let queue = &host.proposals().evict;
            host.propose_all(queue, |evictions| Command::EvictReplicas { evictions })
                .await;
        };
        self.spawn("evict replica", evict);

        let host = self.clone();
        let add = async move {
            let queue = &host.proposals().add;
            host.propose_all(queue, |copies| Command::AddComplete { copies })
                .await;
        };
        self.spawn("add complete", add);

        let host = self.clone();
        let durable = async move {
            let queue = &host.proposals().durable;
            host.propose_all(queue, |copies| Command::MarkDurable { copies })
                .await;
        };
        self.spawn("mark durable", durable);

        let host = self.clone();
        let corrupt = async move {
            let queue = &host.proposals().corrupt;
            host.propose_all(queue, |copies| Command::MarkCorrupt { copies })
                .await;
        };
        self.spawn("mark corrupt", corrupt);

        let host = self.clone();
        let remove = async move {
            let queue = &host.proposals().remove;
            host.propose_all(queue, |copies| Command::RemoveComplete { copies })
                .await;
        };
        self.spawn("remove complete", remove);

        let host = self.clone();
        let reserve = async move {
            let command = |reservations| Command::ReserveOffsets { reservations };
            host.propose_all(&host.proposals().reserve, command).await;
        };
        self.spawn("reserve offsets", reserve);
    }

    /// Proposes the leaders' ISR changes, and passes each outcome to its leader (R15).
    async fn propose_isr(&self) {
        loop {
            let batch = self.inner.proposals.isr.next(CHANGES_MAX).await;
            let changes = batch
                .iter()
                .map(|((partition, segment), proposal)| AlterIsr {
                    partition: *partition,
                    segment: *segment,
                    version: proposal.version,
                    isr: proposal.isr.iter().copied().collect(),
                });
            let command = Command::AlterIsr {
                changes: changes.collect(),
            };
            match self.inner.metadata.propose(command).await {
                Ok(Applied::IsrAltered { results }) => {
                    for (((partition, _), proposal), result) in batch.into_iter().zip(results) {
                        self.isr_outcome(partition, &proposal, outcome_of(&result));
                    }
                }
                Ok(other) => panic!("unexpected metadata response to AlterIsr: {other:?}"),
                // Without a response, the state machine proposes the change again (R17).
                Err(error) => tracing::debug!(%error, "ISR change request failed; retrying"),
            }
        }
    }

    fn isr_outcome(&self, id: PartitionId, proposal: &IsrProposal, outcome: AlterIsrOutcome) {
        let Some(hosted) = self.hosted(id) else {
            return;
        };
        hosted.feed(self, proposal.segment, |replica, now| {
            let leader = replica.leader_mut();
            let effects = leader.map(|leader| leader.isr_outcome(proposal, outcome, now));
            ((), effects.unwrap_or_default())
        });
    }

    /// Proposes each batch of `queue` until the batch has a result. A rejection is only logged, and
    /// the next check of the image handles the consequences.
    async fn propose_all<T: Clone>(&self, queue: &Queue<T>, command: impl Fn(Vec<T>) -> Command) {
        loop {
            let batch: Batch<T> = queue.next(CHANGES_MAX).await;
            let changes = batch.iter().map(|(_, change)| change.clone()).collect();
            match self.inner.metadata.propose(command(changes)).await {
                Ok(applied) => log_rejections(&self.image(), &batch, &applied),
                Err(ProposeError::Apply(error)) => {
                    tracing::warn!(%error, "metadata rejected a batch of segment updates");
                }
                Err(error) => {
                    tracing::debug!(%error, "segment update request failed; retrying");
                    queue.put_back(batch);
                    self.inner.env.sleep(RETRY).await;
                }
            }
        }
    }
}

fn outcome_of(result: &Result<u32, ApplyError>) -> AlterIsrOutcome {
    match result {
        Ok(_) => AlterIsrOutcome::Applied,
        Err(error) if error.is_final() => AlterIsrOutcome::RejectedPermanently,
        Err(ApplyError::StaleVersion { .. } | ApplyError::StaleSegment { .. }) => {
            AlterIsrOutcome::VersionMoved
        }
        Err(_) => AlterIsrOutcome::NotNow,
    }
}

fn log_rejections<T>(image: &Image, batch: &Batch<T>, applied: &Applied) {
    let errors: Vec<Option<&ApplyError>> = match applied {
        Applied::CopiesChanged { results } => {
            results.iter().map(|result| result.as_ref().err()).collect()
        }
        Applied::SealsBegun { results } | Applied::IsrAltered { results } => {
            results.iter().map(|result| result.as_ref().err()).collect()
        }
        other => panic!("unexpected metadata response to a segment update: {other:?}"),
    };
    for (((partition, segment), _), error) in batch.iter().zip(errors) {
        if let Some(error) = error {
            tracing::debug!(
                partition = %image.partition_name(*partition), %segment, %error,
                "metadata rejected a segment update"
            );
        }
    }
}
