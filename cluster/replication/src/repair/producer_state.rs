//! Fetches the producer state (of producers and sessions) that a new leader needs when the segments
//! before its own are missing locally: from other brokers, or else from the object store (R43).
//!
//! A leader, or a replica that copies a tail, takes the state from the first source that has it:
//!
//! 1. Its own files, if it has the previous segment or the file `producer-state`.
//! 2. A broker that holds the previous segment or replicates the open one. Without either file, a
//!    replica has the state while the open segment is empty, and from then on until it restarts.
//! 3. The index of the newest tiered segment, if the previous segment is tiered. While the store is
//!    down, the partition waits for the store or for a broker with the state.
//!
//! The state starts empty if a gap follows the tier end, as after a restore or an unclean recovery.
//! It also starts empty, with an error in the log, in these cases:
//!
//! - The index in the store is corrupt or missing.
//! - The previous segment has lost its last complete replica (R38).
//! - A gap follows the previous segment, all brokers keep saying that they lack the state, and no
//!   replica of the open segment is offline.

use std::time::Duration;

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord};
use mainstem_peers::CallError;
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{Repair, RepairHost, RepairInner, ask::AskError, tail::FetchGuard};
use crate::wire::Asked;

/// The pause before all sources are asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// The number of consecutive rounds in which every broker lacks the state, after which the state
/// counts as lost.
const ROUNDS_MAX: u32 = 10;

/// The outcome of one round of requests to all brokers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Installed,
    RejectedByAll,
    Unanswered,
}

/// The indexes of tiered segments.
pub trait TieredIndexes: Send + Sync + 'static {
    /// Returns the exported index of the segment that ends at the partition's tier end, or
    /// `Ok(None)` if the index is corrupt or permanently missing. An error is a message for the
    /// log, and means that the call should be retried.
    fn newest<'a>(
        &'a self,
        id: PartitionId,
        record: &'a PartitionRecord,
    ) -> BoxFuture<'a, Result<Option<Bytes>, String>>;
}

/// The reason why producer state was not fetched.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    Log(#[from] mainstem_log::PartitionError),
    #[error("object store: {0}")]
    Store(String),
    #[error("the previous segment is not tiered")]
    NotTiered,
}

impl FetchError {
    /// Whether the broker has responded that it lacks the state.
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Ask(AskError::Call(CallError::Rejected { .. })))
    }
}

impl<H: RepairHost> Repair<H> {
    /// Makes the object store the last source of producer state. Only the first call counts.
    pub(crate) fn set_tiered_indexes(&self, indexes: Box<dyn TieredIndexes>) {
        let _ = self.inner.tiered.set(indexes);
    }

    /// Fetches the producer state of a partition that this node should lead, if the log lacks the
    /// state. Asks other brokers until the state is installed or another segment is open. The host
    /// retries the leadership by itself.
    pub(super) fn fetch_producer_state(&self, id: PartitionId) {
        let inner = &self.inner;
        let Some(segment) = missing_producer_state(&**inner, id) else {
            return;
        };

        let repair = self.clone();
        self.spawn("fetch producer state", async move {
            let inner = &*repair.inner;
            let Some(_fetch_guard) = FetchGuard::take(inner, segment) else {
                return;
            };

            let place = (id, segment);
            if ask_all(inner, place).await == Round::Installed {
                return;
            }
            // A restore creates its topics one by one, and waits for each topic's leaders.
            if inner.host.image().is_restoring() && start_empty_if_lost(inner, place, false).await {
                return;
            }

            // Both sources are asked concurrently, because a store that hangs must not delay the
            // request to a broker that returns.
            tokio::select! {
                biased;
                () = keep_asking_store(inner, place) => {}
                () = keep_asking_brokers(inner, place) => {}
            }
        });
    }
}

/// Asks the brokers until the state is installed or no longer needed.
async fn keep_asking_brokers<H: RepairHost>(
    inner: &RepairInner<H>,
    place: (PartitionId, SegmentId),
) {
    let (id, segment) = place;
    let mut has_warned = false;
    let mut rejected_rounds = 0_u32;
    loop {
        inner.env.sleep(PAUSE).await;
        if missing_producer_state(inner, id) != Some(segment) {
            return;
        }

        rejected_rounds = match ask_all(inner, place).await {
            Round::Installed => return,
            Round::RejectedByAll => rejected_rounds.saturating_add(1),
            Round::Unanswered => 0,
        };
        if start_empty_if_lost(inner, place, rejected_rounds >= ROUNDS_MAX).await {
            return;
        }

        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                partition = %inner.host.image().partition_name(id), %segment,
                "cannot become leader yet: no replica has provided the producer state; retrying"
            );
        }
    }
}

/// Installs an empty state if the last records were lost with a broker that was declared lost, or
/// if no broker has the state after an unclean recovery. Does nothing while a replica that may have
/// the state is offline. Returns whether the empty state was installed.
async fn start_empty_if_lost<H: RepairHost>(
    inner: &RepairInner<H>,
    (id, segment): (PartitionId, SegmentId),
    nobody_has_it: bool,
) -> bool {
    let image = inner.host.image();
    let is_offline = |id| {
        image
            .brokers
            .get(id)
            .is_some_and(|broker| broker.fenced && !broker.lost)
    };
    let is_lost = image.partition(id).is_some_and(|record| {
        let mut replicas = record.active().into_iter().flat_map(|open| &open.replicas);
        let base = record.active().map(|open| open.base);
        let is_gone = |sealed: &SegmentRecord| {
            sealed.complete.is_empty() || (nobody_has_it && sealed.end < base)
        };
        last_with_records(record).is_some_and(|sealed| is_gone(sealed) && !record.is_tiered(sealed))
            && !replicas.any(is_offline)
    });
    if !is_lost {
        return false;
    }
    let Some(log) = inner.host.log(id) else {
        return false;
    };

    // A restored partition has no producer state to lose.
    if !image.is_restoring() {
        tracing::error!(
            partition = %image.partition_name(id), %segment,
            "the previous segment has no complete replica: starting with empty producer state"
        );
    }
    let installed = log.install_exported_producer_state(segment, None).await;
    installed.is_ok()
}

fn last_with_records(record: &PartitionRecord) -> Option<&SegmentRecord> {
    let has_records = |sealed: &&SegmentRecord| sealed.end.is_some_and(|end| end > sealed.base);
    record.segments.iter().rev().find(has_records)
}

/// Asks the store until the state is installed.
async fn keep_asking_store<H: RepairHost>(inner: &RepairInner<H>, place: (PartitionId, SegmentId)) {
    while let Err(error) = ask_store(inner, place).await {
        tracing::debug!(
            partition = %inner.host.image().partition_name(place.0), %error,
            "failed to fetch producer state from the object store"
        );
        inner.env.sleep(PAUSE).await;
    }
}

/// Installs the state that a fenced replica needs before it copies a tail from `source`. A source that has
/// the tail may still lack the state at its base.
pub(super) async fn fetch_for_tail<H: RepairHost>(
    inner: &RepairInner<H>,
    source: BrokerId,
    place: (PartitionId, SegmentId),
) -> Result<(), FetchError> {
    let Err(error) = ask_one(inner, source, place).await else {
        return Ok(());
    };
    let image = inner.host.image();
    let record = image.partition(place.0);
    let is_tiered = record.is_some_and(|record| follows_tiered(record));
    if !is_tiered && !error.is_rejection() {
        return Err(error);
    }
    match ask_all(inner, place).await {
        Round::Installed => Ok(()),
        Round::RejectedByAll | Round::Unanswered if is_tiered => ask_store(inner, place).await,
        Round::RejectedByAll | Round::Unanswered => Err(error),
    }
}

/// Whether the store has the last records before the open segment.
fn follows_tiered(record: &PartitionRecord) -> bool {
    record.tiered_range().is_some() && record.untiered().next().is_none()
}

async fn ask_store<H: RepairHost>(
    inner: &RepairInner<H>,
    (id, segment): (PartitionId, SegmentId),
) -> Result<(), FetchError> {
    let image = inner.host.image();
    let record = image
        .partition(id)
        .filter(|record| follows_tiered(record))
        .ok_or(FetchError::NotTiered)?;
    let open = record
        .active()
        .filter(|open| open.id == segment)
        .ok_or(FetchError::NotTiered)?;

    let partition = image.partition_name(id);
    // After a restore or an unclean recovery, the producers' last batches are lost anyway.
    let mut index = None;
    // No coordinator of this cluster would end a transaction that is open in the old cluster's state.
    let follows_restore = record
        .restored
        .is_some_and(|restored| restored.base == open.base);
    if record.tier_end() == open.base && !follows_restore {
        let off = || FetchError::Store("tiered storage is not enabled on this node".to_owned());
        let newest = inner.tiered.get().ok_or_else(off)?.newest(id, record);
        index = newest.await.map_err(FetchError::Store)?;
        if index.is_none() {
            tracing::error!(
                %partition,
                "no replica has provided the producer state, and its copy in the object store is \
                 corrupt or missing: starting with empty producer state"
            );
        }
    }

    let is_restored = index.is_some();
    if let Some(log) = inner.host.log(id) {
        log.install_exported_producer_state(segment, index).await?;
    }
    if is_restored {
        tracing::info!(%partition, %segment, "restored producer state from the object store");
    }
    Ok(())
}

/// Returns the open segment of a partition, if this node should lead it and the log lacks the
/// producer state.
fn missing_producer_state<H: RepairHost>(
    inner: &RepairInner<H>,
    id: PartitionId,
) -> Option<SegmentId> {
    let image = inner.host.image();
    let open = image.partition(id)?.active()?;
    let log = inner.host.log(id)?;
    let is_mine = open.leader_member() == inner.host.me();
    let writes = log.last_segment().map(|last| last.id);
    (is_mine && log.needs_producer_state() && writes == Some(open.id)).then_some(open.id)
}

/// Asks each broker that may have the producer state, until one provides it.
async fn ask_all<H: RepairHost>(inner: &RepairInner<H>, place: (PartitionId, SegmentId)) -> Round {
    let (partition, segment) = place;
    let image = inner.host.image();
    let Some(record) = image.partition(partition) else {
        return Round::Unanswered;
    };

    let mut round = Round::RejectedByAll;
    for broker in producer_state_sources(&image, record, inner.host.me()) {
        match ask_one(inner, broker, place).await {
            Ok(()) => {
                tracing::info!(
                    partition = %image.partition_name(partition), %segment, from = %broker,
                    "restored producer state"
                );
                return Round::Installed;
            }
            Err(error) => {
                if !error.is_rejection() {
                    round = Round::Unanswered;
                }
                tracing::debug!(
                    partition = %image.partition_name(partition), %segment, from = %broker, %error,
                    "failed to fetch producer state"
                );
            }
        }
    }
    round
}

async fn ask_one<H: RepairHost>(
    inner: &RepairInner<H>,
    broker: BrokerId,
    place: (PartitionId, SegmentId),
) -> Result<(), FetchError> {
    let producer_state = |position| Asked::ProducerState { position };
    let producer_state = inner.asker.whole(broker, place, producer_state).await?;
    if let Some(log) = inner.host.log(place.0) {
        log.install_producer_state(producer_state).await?;
    }
    Ok(())
}

/// Returns the other brokers that may have the state: first the complete replicas of the last
/// records, then the replicas of the open segment.
fn producer_state_sources(image: &Image, record: &PartitionRecord, me: Member) -> Vec<BrokerId> {
    let holders = last_with_records(record).into_iter().flat_map(|sealed| {
        let current = sealed.complete.iter().map(|copy| copy.member());
        current.filter(|member| image.is_current(*member))
    });
    let replicas = record.active().into_iter().flat_map(|open| &open.replicas);
    let mut brokers = Vec::new();
    for broker in holders.map(|member| member.broker).chain(replicas.copied()) {
        if broker != me.broker && !brokers.contains(&broker) {
            brokers.push(broker);
        }
    }
    brokers
}
