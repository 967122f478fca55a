//! Partitions wherever they are led and held: appends that find the leader, reads that find the
//! records.
//!
//! What this node leads is used directly ([`PartitionAccess::Local`]); in a cluster of one nothing
//! else is ever seen. Appends to what another node leads, and all MQTT publishes of a cluster, go
//! through [`forward`]: one forwarding queue for each partition, so that their order holds across
//! retries. Reads go to the local replica, else over a stream from the leader ([`tail`]) or by a
//! request to a broker that holds the records; what is missing locally is read from other replicas
//! ([`remote_read`]) or from the object store ([`stored`]). A reader with filters gets only its own
//! records from each of these ([`selecting`]).
//!
//! The messages between nodes are in [`wire`], their handlers in [`serve_reads`] and
//! [`serve_appends`].

mod evicted_qos2;
mod forward;
mod matching;
mod open_transactions;
mod read_wire;
mod reader;
mod remote_read;
mod remote_select;
mod selecting;
mod sequence;
mod serve_appends;
mod serve_reads;
mod stored;
mod tail;
pub mod wire;

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use dashmap::DashMap;
use mainstem_env::BoxFuture;
use mainstem_log::{Append, AppendChain, AppendError, AppendTicket, Appended, Partition, Qos2Id};
use mainstem_metadata::{FeatureLevel, Image};
use mainstem_peers::{CALLS_PER_CONNECTION_MAX, Peers};
use mainstem_record::{BrokerId, Offset, PartitionId, TopicId};
use mainstem_replication::NotLed;
use tokio::sync::{Semaphore, oneshot};

pub(crate) use self::{
    forward::Forwarder,
    reader::ReaderSubscription,
    remote_read::is_missing_locally,
    stored::{StoreReads, is_only_stored},
};
pub use self::{matching::Lookup, reader::Reader};
use self::{
    tail::Tails,
    wire::{Guard, Item},
};
use crate::{
    core::{Core, PartitionWaiters},
    error_code::ErrorCode,
};

/// How long another node may take to answer a question.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Batches that are in flight to one leader. The rest of its connection's calls is left to reads, however
/// many partitions wait for a roll there.
const FORWARDED_CALLS_MAX: usize = CALLS_PER_CONNECTION_MAX / 2;

/// What became of an append.
pub type Outcome = Result<Appended, AppendError>;

/// What has to be done with a record that is stored before its append is answered.
pub type FollowUp = Box<dyn FnOnce(Appended) -> BoxFuture<'static, Outcome> + Send>;

/// An append that is enqueued in a partition that this node leads, or was rejected.
pub struct Enqueued {
    /// Completes with the outcome.
    pub ticket: Result<AccessTicket, AppendError>,
    /// Runs when the record is stored.
    pub follow_up: Option<FollowUp>,
}

/// Appends to partitions that this node leads what comes from a queue of this node or of another.
pub trait Appender: Send + Sync {
    /// Whether it is stopping, and takes no more appends from other nodes.
    fn is_closing(&self) -> bool;

    /// Whether a leader may be unable to check the guard of `item`, for as long as an outage lasts.
    fn is_unverifiable(&self, item: &Item) -> bool;

    /// Enqueues `items` in order, in `chain`. After the first transient failure none is enqueued.
    fn enqueue<'a>(
        &'a self,
        partition: PartitionId,
        items: &'a [&'a Item],
        chain: &'a AppendChain,
    ) -> BoxFuture<'a, Vec<Enqueued>>;

    /// The QoS 2 publishes in one read of any partition, and the offset after that read. `None` if it
    /// cannot be read now.
    fn read_qos2(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'_, Option<(Vec<Qos2Id>, Offset)>>;
}

/// What a node needs to reach partitions of other nodes.
pub struct Access {
    peers: Peers,
    forwarders: DashMap<PartitionId, Arc<Forwarder>>,
    /// By leader, how many more batches may be forwarded to it now.
    call_credits: DashMap<BrokerId, Arc<Semaphore>>,
    tails: Arc<Tails>,
    /// The readers that wait at the end of a partition, whose replicas may move meanwhile.
    waiting_readers: Arc<PartitionWaiters>,
    /// See [`Core::take_awaited_topics`].
    awaited: parking_lot::Mutex<std::collections::BTreeSet<mainstem_record::TopicId>>,
    /// Numbers of batches of appends; they only grow.
    numbers: AtomicU64,
}

/// Where appends to a partition go. They join the chain, if there is one.
#[derive(Clone)]
pub enum PartitionAccess {
    /// This node leads it.
    Local(Partition, Option<AppendChain>),
    /// Another one does, or nobody at the moment, or all wait in one queue whoever does.
    Remote(Arc<Forwarder>, Option<AppendChain>),
}

/// Completes as an [`AppendTicket`] does, whoever leads the partition.
#[derive(Debug)]
#[must_use = "an append may fail, and only its ticket reports the failure"]
pub enum AccessTicket {
    /// From this node's log.
    Local(AppendTicket),
    /// From a forwarding queue.
    Remote(oneshot::Receiver<Outcome>),
}

/// Who leads a partition now.
pub enum Leader {
    /// This node.
    Here(Partition),
    /// Another node.
    At(BrokerId),
    /// No node, for the moment.
    Nobody,
    /// The metadata has no such partition.
    Unknown,
}

// === impl Enqueued ===

impl Enqueued {
    /// Whether it was not enqueued, for a reason that may pass.
    pub fn is_to_be_retried(&self) -> bool {
        self.ticket.as_ref().is_err_and(AppendError::is_transient)
    }
}

// === impl Access ===

impl Access {
    /// Serves reads of other nodes from now on.
    pub(crate) fn start(core: &Arc<Core>, peers: Peers) -> Self {
        serve_reads::serve(core, &peers);
        let waiting_readers = Arc::<PartitionWaiters>::default();
        let (waiting, changes) = (waiting_readers.clone(), core.partition_changes());
        let stop = core.stop.clone();
        core.spawn("waiting readers", async move {
            stop.run_until_cancelled(waiting.follow(changes)).await;
        });
        Self {
            peers,
            waiting_readers,
            forwarders: DashMap::new(),
            call_credits: DashMap::new(),
            tails: Arc::default(),
            awaited: Default::default(),
            numbers: AtomicU64::new(1),
        }
    }

    /// The connections to other nodes.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    fn forwarder(&self, core: &Arc<Core>, id: PartitionId) -> Arc<Forwarder> {
        if let Some(known) = self.forwarders.get(&id) {
            return known.clone();
        }
        let fresh = || Forwarder::start(core, id);
        self.forwarders.entry(id).or_insert_with(fresh).clone()
    }

    fn call_credit(&self, leader: BrokerId) -> Arc<Semaphore> {
        let full = || Arc::new(Semaphore::new(FORWARDED_CALLS_MAX));
        self.call_credits.entry(leader).or_insert_with(full).clone()
    }

    fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }
}

// === impl Core ===

impl Core {
    /// Who leads a partition.
    pub fn leader(&self, id: PartitionId) -> Leader {
        if self.is_broken(id) {
            return Leader::Nobody;
        }
        match self.led(id) {
            Ok(partition) => Leader::Here(partition),
            Err(NotLed::OtherLeader { leader, .. }) => Leader::At(leader),
            Err(NotLed::NoLeader | NotLed::Opening | NotLed::Failed(_)) => Leader::Nobody,
            Err(NotLed::Unknown) => Leader::Unknown,
        }
    }

    /// Where appends to a partition go.
    pub(crate) fn writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        let Some(access) = self.access() else {
            return Ok(PartitionAccess::Local(self.writable_partition(id)?, None));
        };
        // What waits in a forwarder was asked for earlier, and must not be overtaken.
        let busy = access.forwarders.get(&id).map(|found| found.clone());
        if let Some(forwarder) = busy.filter(|forwarder| forwarder.is_busy()) {
            return Ok(PartitionAccess::Remote(forwarder, None));
        }
        match self.leader(id) {
            Leader::Here(partition) => Ok(PartitionAccess::Local(partition, None)),
            Leader::Unknown => Err(ErrorCode::UnknownTopicOrPartition),
            Leader::At(_) | Leader::Nobody => {
                if self.is_broken(id) {
                    return Err(ErrorCode::KafkaStorageError);
                }
                Ok(PartitionAccess::Remote(access.forwarder(self, id), None))
            }
        }
    }

    /// As [`Core::writer`], for appends that are tried again until they are stored: where others may come to
    /// lead a partition, all wait in one queue. What only this node has taken when they do goes to
    /// them from there, before anything that was asked for later.
    pub fn queued_writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        Ok(match (self.writer(id)?, self.access()) {
            (PartitionAccess::Local(..), Some(access)) if self.is_cluster() => {
                PartitionAccess::Remote(access.forwarder(self, id), None)
            }
            (writer, _) => writer,
        })
    }

    /// Tells what became of an append, after what has to be done with it: that goes on by itself.
    pub(crate) fn finish(
        &self,
        outcome: Outcome,
        follow_up: Option<FollowUp>,
        reply: oneshot::Sender<Outcome>,
    ) {
        // Not sent: who asked has gone, and the append stands.
        match (outcome, follow_up) {
            (Ok(appended), Some(follow_up)) => self.spawn("after an append", async move {
                let _ = reply.send(follow_up(appended).await);
            }),
            (outcome, _) => {
                let _ = reply.send(outcome);
            }
        }
    }

    /// Waits, for at most `limit`, until what this node is forwarding to clients' topics is answered.
    /// With `only`, it waits just for those topics.
    pub async fn drain_forwarded(&self, only: Option<&[TopicId]>, limit: Duration) {
        let Some(access) = self.access() else { return };
        let (image, mut draining) = (self.image(), Vec::new());
        for entry in &access.forwarders {
            let forwarder = entry.value().clone();
            let topic = image.topic_by_id(forwarder.id().topic);
            let is_wanted = only.is_none_or(|ids| ids.contains(&forwarder.id().topic));
            if is_wanted && forwarder.is_busy() && topic.is_some_and(|topic| !topic.internal) {
                draining.push(async move { forwarder.drain().await });
            }
        }
        let drained = futures_util::future::join_all(draining);
        let _ = self.env.timeout(limit, drained).await;
    }

    /// Whether every node reads a forwarded [`Append::Burst`].
    pub fn forwards_bursts(&self) -> bool {
        self.image().feature_level >= FeatureLevel::V2
    }

    /// Whether other nodes may own sessions and lead partitions.
    pub(crate) fn is_cluster(&self) -> bool {
        self.access().is_some() && self.image().brokers.len() > 1
    }
}

/// A broker of the image that is there to be asked.
fn is_reachable(image: &Image, broker: BrokerId) -> bool {
    image
        .brokers
        .get(&broker)
        .is_some_and(|broker| !broker.fenced)
}

// === impl PartitionAccess ===

impl PartitionAccess {
    /// The same access, whose appends join `chain`.
    #[inline]
    pub fn in_chain(self, chain: Option<AppendChain>) -> Self {
        match self {
            Self::Local(partition, _) => Self::Local(partition, chain),
            Self::Remote(forwarder, _) => Self::Remote(forwarder, chain),
        }
    }

    /// Enqueues the append; waits for room.
    ///
    /// # Errors
    /// [`AppendError::NotLeader`] also where the outcome is unknown.
    pub fn append(
        &self,
        append: Append,
    ) -> impl Future<Output = Result<AccessTicket, AppendError>> {
        self.append_guarded(append, || None)
    }

    /// As [`PartitionAccess::append`]. If it is forwarded, the leader judges it by `guard` first.
    ///
    /// # Errors
    /// As [`PartitionAccess::append`].
    pub async fn append_guarded(
        &self,
        append: Append,
        guard: impl FnOnce() -> Option<Guard>,
    ) -> Result<AccessTicket, AppendError> {
        match self {
            Self::Local(partition, chain) => {
                let ticket = partition.append_in(chain.as_ref(), append).await;
                ticket.map(AccessTicket::Local)
            }
            Self::Remote(forwarder, chain) => {
                let reply = forwarder.append(Item::new(append, guard())?, chain.clone());
                reply.await.map(AccessTicket::Remote)
            }
        }
    }
}

// === impl AccessTicket ===

impl Future for AccessTicket {
    type Output = Outcome;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Local(ticket) => Pin::new(ticket).poll(context),
            Self::Remote(receiver) => Pin::new(receiver)
                .poll(context)
                .map(|received| received.unwrap_or(Err(AppendError::Closed))),
        }
    }
}
