//! Transaction markers. The coordinator sends markers to the leaders of a transaction's partitions,
//! and the leaders append them.
//!
//! Without an epoch bump, a marker that arrives late would end the producer's next transaction. The
//! log rejects late markers of an earlier coordinator, and this module rejects late markers of the
//! same coordinator. A node raises its **generation** whenever it gives up on a call, and a leader
//! rejects a call whose generation is below the highest seen.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_broker_core::{
    Core, ErrorCode,
    coordinator::{Term, code_of},
    core::leads_since,
    leader_of,
    transaction::TransactionMarker,
};
use mainstem_env::BoxFuture;
use mainstem_record::{BrokerId, LeaderEpoch, Member, PartitionId, ProducerId};
use parking_lot::Mutex;
use prometheus::IntCounter;

use super::{TransactionService, machine::Span, rpc};
use crate::{Groups, groups::OFFSETS_TOPIC};

/// The longest time that a leader waits for the markers of one call to be committed.
pub(super) const WRITE_LIMIT: Duration = Duration::from_secs(5);

/// The first and the longest pause before markers are sent again.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The time for which markers may fail before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// One transaction's markers for one leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MarkerCall {
    pub(super) sender: Member,
    pub(super) generation: u64,
    pub(super) marker: TransactionMarker,
    /// The partitions, each with the leader epoch that the sender knows.
    pub(super) partitions: Vec<(PartitionId, LeaderEpoch)>,
}

/// A leader's answer to a [`MarkerCall`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Marked {
    /// One code for each partition of the call.
    pub(super) codes: Vec<ErrorCode>,
    /// The spans in the partitions where the transaction was open.
    pub(super) spans: Vec<(PartitionId, Span)>,
}

/// Sends and appends markers.
pub(super) struct Markers {
    core: Arc<Core>,
    shared: Weak<TransactionService>,
    pub(super) groups: Groups,
    retries: IntCounter,
    generation: AtomicU64,
    /// The latest incarnation and generation of each sender.
    senders: Mutex<BTreeMap<BrokerId, (u64, u64)>>,
}

/// Completes when a marker is committed.
type Written = BoxFuture<'static, Result<(), ErrorCode>>;

// === impl Markers ===

impl Markers {
    pub(super) fn new(
        core: Arc<Core>,
        shared: Weak<TransactionService>,
        groups: Groups,
        retries: IntCounter,
    ) -> Self {
        Self {
            core,
            shared,
            groups,
            retries,
            generation: AtomicU64::new(0),
            senders: Mutex::default(),
        }
    }

    /// Raises the generation, so that a call in flight fails once a later call has reached the same
    /// leader.
    pub(super) fn fence_calls(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Sends the marker until every partition has committed it or is deleted. Returns the spans of
    /// the transaction's records, or `None` if the term ends first.
    pub(super) async fn deliver(
        self: &Arc<Self>,
        term: &Term,
        marker: TransactionMarker,
        mut partitions: Vec<PartitionId>,
    ) -> Option<Vec<(PartitionId, Span)>> {
        let env = &self.core.env;
        let mut spans = Vec::new();
        let mut pause = RETRY_PAUSE_MIN;
        let mut warn_at = env.now() + WARN_AFTER;
        loop {
            // The generation is read first. If the term is not over afterwards, the next term has a
            // later generation.
            let generation = self.generation.load(Ordering::SeqCst);
            if term.is_over() {
                return None;
            }

            let failed = self.send(generation, marker, &partitions, &mut spans).await;
            let Some(&(first, code)) = failed.first() else {
                return Some(spans);
            };

            self.retries.inc_by(failed.len() as u64);
            if env.now() >= warn_at {
                warn_at = env.now() + WARN_AFTER;
                tracing::warn!(
                    partition = %self.core.node.partition_name(first),
                    reason = code.name(),
                    producer_id = marker.producer.id.0,
                    "failed to write a transaction marker; retrying"
                );
            }

            partitions = failed.into_iter().map(|(id, _)| id).collect();
            env.sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }

    /// Calls all leaders at once. Returns the partitions that still need the marker.
    async fn send(
        self: &Arc<Self>,
        generation: u64,
        marker: TransactionMarker,
        partitions: &[PartitionId],
        spans: &mut Vec<(PartitionId, Span)>,
    ) -> Vec<(PartitionId, ErrorCode)> {
        let image = self.core.image();
        let mut failed = Vec::new();
        let mut by_leader: BTreeMap<BrokerId, Vec<_>> = BTreeMap::new();
        for &id in partitions {
            // The image is at least as new as when the partition was added, so a missing partition
            // is deleted.
            let Some(record) = image.partition(id) else {
                continue;
            };
            match leader_of(&image, record) {
                Some(leader) => by_leader
                    .entry(leader)
                    .or_default()
                    .push((id, record.epoch())),
                None => failed.push((id, ErrorCode::LeaderNotAvailable)),
            }
        }

        let is_alone = by_leader.len() == 1;
        let mut calls = Vec::with_capacity(by_leader.len());
        for (leader, partitions) in by_leader {
            let ids: Vec<PartitionId> = partitions.iter().map(|(id, _)| *id).collect();
            let call = MarkerCall {
                sender: self.core.me(),
                generation,
                marker,
                partitions,
            };
            let call = self.clone().call(leader, call);
            // A single call runs inline, because another task would wake another thread.
            let call: BoxFuture<'_, _> = if is_alone {
                Box::pin(call)
            } else {
                let task = self.core.env.start("transaction markers", call);
                Box::pin(async { task.await.ok().flatten() })
            };
            calls.push((ids, call));
        }

        for (ids, call) in calls {
            let codes = call.await.map(|marked: Marked| {
                spans.extend(marked.spans);
                marked.codes
            });
            let codes = codes.unwrap_or_else(|| vec![ErrorCode::NetworkException; ids.len()]);
            // A later producer epoch in the partition means that the transaction has ended there.
            let is_done = |code| matches!(code, ErrorCode::None | ErrorCode::InvalidProducerEpoch);
            failed.extend(
                ids.into_iter()
                    .zip(codes)
                    .filter(|(_, code)| !is_done(*code)),
            );
        }

        failed
    }

    /// Makes one call to a leader. Returns `None` if the outcome is unknown.
    async fn call(self: Arc<Self>, leader: BrokerId, call: MarkerCall) -> Option<Marked> {
        let marked = if leader == self.core.node_id() {
            Some(self.serve(&call).await)
        } else {
            rpc::send_markers(&self.core, leader, &call).await
        };
        if marked
            .as_ref()
            .is_none_or(|marked| marked.codes.contains(&ErrorCode::RequestTimedOut))
        {
            self.fence_calls();
        }
        marked
    }

    /// Serves a coordinator's call.
    pub(super) async fn serve(&self, call: &MarkerCall) -> Marked {
        let producer = call.marker.producer.id;
        let mut spans = Vec::new();
        let mut partitions = Vec::with_capacity(call.partitions.len());
        for &(id, epoch) in &call.partitions {
            let ready = match (
                self.shared.upgrade(),
                self.core.partitions.writable_partition(id),
            ) {
                (Some(shared), Ok(_)) => shared.settle(id, producer).await.map(|_| epoch),
                (_, Err(code)) => Err(code),
                (None, _) => Err(ErrorCode::NotLeaderOrFollower),
            };
            let span = ready.ok().and_then(|_| self.span(id, producer));
            spans.push(span.map(|span| (id, span)));
            partitions.push((id, ready));
        }

        let check = |id: PartitionId, ready: Result<LeaderEpoch, ErrorCode>| {
            let epoch = ready?;
            let image = self.core.image();
            let record = image.partition(id);
            // If another node has led since that epoch, that node may have received the retry.
            if !record.is_some_and(|record| leads_since(record, self.core.me(), epoch)) {
                return Err(ErrorCode::NotLeaderOrFollower);
            }

            let mine = (call.sender.incarnation.0, call.generation);
            let mut senders = self.senders.lock();
            let latest = senders.entry(call.sender.broker).or_default();
            *latest = mine.max(*latest);
            if *latest == mine {
                Ok(())
            } else {
                Err(ErrorCode::TransactionCoordinatorFenced)
            }
        };
        let codes = self.write(call.marker, &partitions, check).await;

        // A rejected marker has ended nothing. A marker that timed out is committed later.
        let is_written = |code| matches!(code, ErrorCode::None | ErrorCode::RequestTimedOut);
        let spans = spans
            .into_iter()
            .zip(&codes)
            .filter(|(_, code)| is_written(**code))
            .filter_map(|(span, _)| span)
            .collect();
        Marked { codes, spans }
    }

    /// Returns the span of the producer's open transaction in a partition.
    fn span(&self, id: PartitionId, producer: ProducerId) -> Option<Span> {
        let partition = self.core.partitions.partition(id).ok()?;
        let producer = partition.producer(producer)?;
        let first = producer.transaction_start?;
        // Committed offsets have no sequences, so the producer state lacks their last offset.
        let last = if producer.last_offset < first {
            partition.ends().log_end.plus(-1).max(first)
        } else {
            producer.last_offset
        };
        Some(Span { first, last })
    }

    /// Appends the marker to partitions that this node leads, each right after its `check`, and
    /// waits until the markers are committed. Returns a code for each partition.
    pub(super) async fn write<T: Copy + Sync>(
        &self,
        marker: TransactionMarker,
        partitions: &[(PartitionId, T)],
        check: impl Fn(PartitionId, T) -> Result<(), ErrorCode> + Sync,
    ) -> Vec<ErrorCode> {
        let mut codes = vec![ErrorCode::RequestTimedOut; partitions.len()];
        let write_all = async {
            let mut enqueued = Vec::with_capacity(partitions.len());
            for &(id, extra) in partitions {
                enqueued.push(match check(id, extra) {
                    Ok(()) => self.enqueue(id, marker).await,
                    Err(code) => Err(code),
                });
            }
            for (code, enqueued) in codes.iter_mut().zip(enqueued) {
                let result = match enqueued {
                    Ok(written) => written.await,
                    Err(code) => Err(code),
                };
                *code = result.err().unwrap_or(ErrorCode::None);
            }
        };
        let _ = self.core.env.timeout(WRITE_LIMIT, write_all).await;
        codes
    }

    async fn enqueue(
        &self,
        id: PartitionId,
        marker: TransactionMarker,
    ) -> Result<Written, ErrorCode> {
        let partition = self.core.partitions.writable_partition(id)?;
        let image = self.core.image();
        if let Some(topic) = image.topic_by_id(id.topic).filter(|topic| topic.internal) {
            return if topic.name == OFFSETS_TOPIC {
                self.groups.end_transaction(id.index, marker).await
            } else {
                Err(ErrorCode::InvalidTopicException)
            };
        }
        // Each retry would append another marker that cannot be committed.
        let (in_sync, needed) = self.core.partitions.in_sync(id);
        if in_sync < needed {
            return Err(ErrorCode::NotEnoughReplicas);
        }
        let appended = partition.append(marker.append(self.core.env.wall_ms()));
        let ticket = appended.await.map_err(|error| code_of(&error))?;
        Ok(Box::pin(async move {
            ticket.await.map(drop).map_err(|error| code_of(&error))
        }))
    }
}
