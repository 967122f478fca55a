//! Routes appends to a partition's leader, and reads to a node that has the records.
//!
//! A partition that this node leads is used directly ([`PartitionAccess::Local`]), which is the
//! only case in a cluster of one. Appends to a partition that another node leads, and all MQTT
//! publishes of a cluster, go through [`forward`]. Each partition has one forwarding queue, so the
//! order holds across retries.
//!
//! A read goes to the local replica if there is one. Otherwise the records come over a stream from
//! the leader ([`tail`]), or by a request to a broker that holds the records. Locally missing
//! records are read from other replicas ([`remote_read`]) or from the object store
//! (`tier::stored`). A reader with filters gets only matching records from each source
//! ([`selecting`]), and a tail that only MQTT subscribers read gets only their records
//! ([`interest`]). Callers that need a leader's end offsets share their requests ([`leader_ends`]).
//!
//! The messages between nodes are in [`wire`], and the handlers are in [`serve_reads`],
//! [`serve_tails`] and [`serve_appends`].

mod charged;
mod evicted_qos2;
mod forward;
#[cfg(test)]
mod golden;
mod interest;
mod leader_ends;
mod open_transactions;
mod read_wire;
mod reader;
mod remote_read;
mod remote_select;
mod rounds;
mod selecting;
mod sequence;
mod serve_appends;
mod serve_reads;
mod serve_tails;
mod tail;
pub mod wire;

use std::{
    future::Future,
    pin::Pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use dashmap::DashMap;
use mainstem_env::{BoxFuture, Pacer};
use mainstem_log::{Append, AppendChain, AppendError, AppendTicket, Appended, Partition, Qos2Id};
use mainstem_peers::{CALLS_PER_CONNECTION_MAX, Peers};
use mainstem_record::{BrokerId, Offset, PartitionId, TopicId};
use mainstem_replication::NotLed;
use rustc_hash::FxBuildHasher;
use tokio::sync::{Semaphore, oneshot, watch};

pub(crate) use self::{
    forward::Forwarder, reader::ReaderSubscription, remote_read::is_missing_locally,
};
pub use self::{interest::Omitted, reader::Reader};
use self::{
    leader_ends::EndsRequests,
    rounds::Rounds,
    tail::Tails,
    wire::{Guard, Item},
};
use crate::{
    error_code::ErrorCode,
    node::LocalNode,
    partition::{Partitions, changes::PartitionWaiters},
    tier::Tiering,
};

/// The timeout for another node's answer to a read request.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of batches in flight to one leader. The connection's other calls stay free
/// for reads, however many partitions wait for a roll at that leader.
const FORWARDED_CALLS_MAX: usize = CALLS_PER_CONNECTION_MAX / 2;

/// The result of an append.
pub type Outcome = Result<Appended, AppendError>;

/// Work that runs after a record is stored and before the append is answered.
pub type FollowUp = Box<dyn FnOnce(Appended) -> BoxFuture<'static, Outcome> + Send>;

/// An append that is enqueued in a partition that this node leads, or was rejected.
pub struct Enqueued {
    /// Completes with the outcome.
    pub ticket: Result<AccessTicket, AppendError>,
    /// Runs when the record is stored.
    pub follow_up: Option<FollowUp>,
}

/// The leader's side of forwarding: appends the items of this node's or another node's forwarding
/// queue to a partition that this node leads.
pub trait Appender: Send + Sync {
    /// Whether the appender is stopping, and accepts no more appends from other nodes.
    fn is_closing(&self) -> bool;

    /// Whether a leader may be unable to check the guard of `item`, for as long as an outage lasts.
    fn is_unverifiable(&self, item: &Item) -> bool;

    /// Enqueues `items` in order, in `chain`. No item after the first transient failure is
    /// enqueued.
    fn enqueue<'a>(
        &'a self,
        partition: PartitionId,
        items: &'a [&'a Item],
        chain: &'a AppendChain,
    ) -> BoxFuture<'a, Vec<Enqueued>>;

    /// Reads once from any partition. Returns the QoS 2 publishes in that read and the next offset,
    /// or `None` if the partition cannot be read now.
    fn read_qos2(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> BoxFuture<'_, Option<(Vec<Qos2Id>, Offset)>>;
}

/// The connections, forwarding queues and tails through which a node reaches the partitions of
/// other nodes.
pub struct Access {
    peers: Peers,
    forwarders: DashMap<PartitionId, Arc<Forwarder>, FxBuildHasher>,
    /// The number of further batches that may be forwarded to each leader now.
    call_credits: DashMap<BrokerId, Arc<Semaphore>>,
    tails: Arc<Tails>,
    ends: Arc<EndsRequests>,
    /// The readers that wait at the end of a partition, whose replicas may move meanwhile.
    waiting_readers: Arc<PartitionWaiters>,
    /// See [`Routing::take_awaited_topics`].
    awaited: parking_lot::Mutex<std::collections::BTreeSet<mainstem_record::TopicId>>,
    /// The number of the next forwarded batch. The numbers only grow.
    numbers: AtomicU64,
}

/// The destination of appends to a partition. The appends join the chain, if there is one.
#[derive(Clone)]
pub enum PartitionAccess {
    /// This node leads the partition.
    Local(Partition, Option<AppendChain>),
    /// The appends go through the forwarding queue: another node leads, no node leads at the
    /// moment, or the writer always uses the queue.
    Remote(Arc<Forwarder>, Option<AppendChain>),
}

/// A future that completes like an [`AppendTicket`], whichever node leads the partition.
#[derive(Debug)]
#[must_use = "an append may fail, and only its ticket reports the failure"]
pub enum AccessTicket {
    /// A ticket of this node's log.
    Local(AppendTicket),
    /// The reply of a forwarding queue.
    Remote(oneshot::Receiver<Outcome>),
}

/// The current leader of a partition.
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

/// Appends to and reads from any partition, whichever node leads or holds the partition.
pub struct Routing {
    pub(crate) node: Arc<LocalNode>,
    partitions: Arc<Partitions>,
    tiering: Arc<Tiering>,
    /// `None` in a cluster that accepts no other nodes.
    access: Option<Access>,
    /// Appends the forwarded records. The MQTT engine installs the appender after the start, and
    /// forwarding queues wait until then.
    appender: OnceLock<Weak<dyn Appender>>,
    rounds: Arc<Rounds>,
    /// A counter that increases whenever partitions have been opened.
    opened: watch::Sender<u64>,
}

/// Reports each change in replication to [`Routing::opened_partitions`], because a newly opened
/// partition can be read.
async fn follow_opened(routing: Arc<Routing>) {
    let mut changes = routing.node.replication.changes();
    loop {
        tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
        routing.note_opened();
    }
}

// === impl Enqueued ===

impl Enqueued {
    /// Whether the append was rejected with a transient error.
    pub fn is_to_be_retried(&self) -> bool {
        self.ticket.as_ref().is_err_and(AppendError::is_transient)
    }
}

// === impl Access ===

impl Access {
    fn new(node: &Arc<LocalNode>, peers: Peers) -> Self {
        Self {
            ends: EndsRequests::new(node.clone(), peers.clone()),
            peers,
            waiting_readers: Arc::default(),
            forwarders: DashMap::default(),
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

    fn forwarder(&self, routing: &Arc<Routing>, id: PartitionId) -> Arc<Forwarder> {
        if let Some(known) = self.forwarders.get(&id) {
            return known.clone();
        }
        let fresh = || Forwarder::start(routing, id);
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

// === impl Routing ===

impl Routing {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        partitions: Arc<Partitions>,
        tiering: Arc<Tiering>,
    ) -> Self {
        let access = node.peers.clone().map(|peers| Access::new(&node, peers));
        Self {
            rounds: Rounds::new(node.clone()),
            node,
            partitions,
            tiering,
            access,
            appender: OnceLock::new(),
            opened: watch::Sender::new(0),
        }
    }

    /// Starts serving the reads of other nodes, and waking this node's readers. Does nothing in a
    /// cluster that accepts no other nodes.
    pub(crate) fn start(self: &Arc<Self>) {
        let Some(access) = self.access() else { return };
        serve_reads::serve(self);
        let waiting = access.waiting_readers.clone();
        let changes = self.partitions.partition_changes();
        let stop = self.node.stop.clone();
        self.node.spawn("waiting readers", async move {
            stop.run_until_cancelled(waiting.follow(changes)).await;
        });
        self.node
            .spawn("opened partitions", follow_opened(self.clone()));
    }

    /// Returns the access to partitions of other nodes, or `None` in a cluster that accepts no
    /// other nodes.
    #[inline]
    pub fn access(&self) -> Option<&Access> {
        self.access.as_ref()
    }

    /// Returns the appender for the records of other nodes, and for records that were queued while
    /// another node led.
    pub(crate) fn appender(&self) -> Option<Arc<dyn Appender>> {
        self.appender.get()?.upgrade()
    }

    /// Returns a channel that changes whenever a partition has become readable.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// Reports that a partition has become readable.
    pub(crate) fn note_opened(&self) {
        self.opened.send_modify(|count| *count += 1);
    }

    /// Returns the current leader of a partition.
    pub fn leader(&self, id: PartitionId) -> Leader {
        if self.partitions.is_broken(id) {
            return Leader::Nobody;
        }
        match self.partitions.led(id) {
            Ok(partition) => Leader::Here(partition),
            Err(NotLed::OtherLeader { leader, .. }) => Leader::At(leader),
            Err(NotLed::NoLeader | NotLed::Opening | NotLed::Failed(_)) => Leader::Nobody,
            Err(NotLed::Unknown) => Leader::Unknown,
        }
    }

    /// Returns the destination of appends to a partition.
    pub(crate) fn writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        let Some(access) = self.access() else {
            return Ok(PartitionAccess::Local(
                self.partitions.writable_partition(id)?,
                None,
            ));
        };

        // The appends in a forwarding queue came earlier, and must not be overtaken.
        let existing = access.forwarders.get(&id).map(|found| found.clone());
        if let Some(forwarder) = existing
            && forwarder.is_busy()
        {
            return Ok(PartitionAccess::Remote(forwarder, None));
        }

        match self.leader(id) {
            Leader::Here(partition) => Ok(PartitionAccess::Local(partition, None)),
            Leader::Unknown => Err(ErrorCode::UnknownTopicOrPartition),
            Leader::At(_) | Leader::Nobody => {
                if self.partitions.is_broken(id) {
                    return Err(ErrorCode::KafkaStorageError);
                }
                Ok(PartitionAccess::Remote(access.forwarder(self, id), None))
            }
        }
    }

    /// Like [`Self::writer`], for appends that are retried until stored. If another node may become
    /// the leader, all appends go through the forwarding queue. After a failover, the queue then
    /// sends the appends that only this node had taken to the new leader, before any later append.
    pub fn queued_writer(self: &Arc<Self>, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        Ok(match (self.writer(id)?, self.access()) {
            (PartitionAccess::Local(..), Some(access)) if self.node.is_cluster() => {
                PartitionAccess::Remote(access.forwarder(self, id), None)
            }
            (writer, _) => writer,
        })
    }

    /// Sends the outcome of an append to `reply`. A stored append's follow-up runs first, on a
    /// separate task.
    pub(crate) fn finish(
        &self,
        outcome: Outcome,
        follow_up: Option<FollowUp>,
        reply: oneshot::Sender<Outcome>,
    ) {
        // A failed send means that the caller has gone, and the append stays valid.
        match (outcome, follow_up) {
            (Ok(appended), Some(follow_up)) => self.node.spawn("after an append", async move {
                let _ = reply.send(follow_up(appended).await);
            }),
            (outcome, _) => {
                let _ = reply.send(outcome);
            }
        }
    }

    /// Waits up to `limit` until the appends that this node is forwarding to non-internal topics
    /// are answered. With `only`, waits just for those topics.
    pub async fn drain_forwarded(&self, only: Option<&[TopicId]>, limit: Duration) {
        let Some(access) = self.access() else { return };
        let image = self.node.image();
        let mut draining = Vec::new();
        for entry in &access.forwarders {
            let forwarder = entry.value().clone();
            let topic = image.topic_by_id(forwarder.id().topic);
            let is_wanted = only.is_none_or(|ids| ids.contains(&forwarder.id().topic));
            if is_wanted && forwarder.is_busy() && topic.is_some_and(|topic| !topic.internal) {
                draining.push(async move { forwarder.drain().await });
            }
        }
        let drained = futures_util::future::join_all(draining);
        let _ = self.node.env.timeout(limit, drained).await;
    }

    /// Times the forwarding of quiet clients' publishes by the passes of `pacer`. Only the first
    /// call has an effect.
    pub fn pace_forwarding(&self, pacer: &Pacer) {
        self.rounds.follow(pacer);
    }
}

// === impl PartitionAccess ===

impl PartitionAccess {
    /// Returns the same access, with appends that join `chain`.
    #[inline]
    pub fn in_chain(self, chain: Option<AppendChain>) -> Self {
        match self {
            Self::Local(partition, _) => Self::Local(partition, chain),
            Self::Remote(forwarder, _) => Self::Remote(forwarder, chain),
        }
    }

    /// Enqueues the append. Waits while the queue is full.
    ///
    /// # Errors
    /// [`AppendError::NotLeader`] is also returned if the outcome is unknown.
    pub fn append(
        &self,
        append: Append,
    ) -> impl Future<Output = Result<AccessTicket, AppendError>> {
        self.append_guarded(append, || None)
    }

    /// Like [`PartitionAccess::append`]. If the append is forwarded, the leader first checks
    /// `guard`.
    ///
    /// # Errors
    /// The same as for [`PartitionAccess::append`].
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
