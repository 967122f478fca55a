//! Serves the appends that other nodes forward to the partitions that this node leads.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dashmap::DashMap;
use mainstem_env::{BoxFuture, MemoryKind};
use mainstem_log::Ack;
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::{BrokerId, PartitionId};
use tokio::sync::{Mutex, Notify, oneshot};

use super::{
    AccessTicket, Appender, Enqueued, Outcome, Routing,
    sequence::{BatchSequencer, OutOfTurn},
    wire::{ForwardedBatch, Item, VERSION, encode_outcomes},
};
use crate::{
    calls::{Code, Reply, malformed, stopping},
    codec::{Input, Reader},
};

/// The time that a batch waits for its predecessor, which was sent earlier on the same connection.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_millis(500);
/// The memory of one append besides its records, which stay slices of the call's body: the decoded
/// item, and an estimate for the ticket and the place in the log's queue.
const APPEND_BYTES: usize = size_of::<Item>() + size_of::<Enqueued>() + 256;

/// The batches of one sender for one partition.
#[derive(Default)]
struct IncomingPipeline {
    /// Locked while a batch is enqueued.
    sequencer: Mutex<BatchSequencer>,
    /// Wakes the batches that wait for a predecessor.
    advanced: Notify,
    /// The number of enqueued batches whose responses must not linger.
    urgent_batches: AtomicU64,
}

/// Serves [`Service::PRODUCE`].
struct AppendService {
    routing: Weak<Routing>,
    pipelines: DashMap<(PartitionId, BrokerId), Arc<IncomingPipeline>>,
}

// === impl Routing ===

impl Routing {
    /// Installs `appender` for the forwarded appends of this node and of other nodes, and starts
    /// serving them.
    pub fn serve_appends(self: &Arc<Self>, appender: Weak<dyn Appender>) {
        self.appender.get_or_init(|| appender);
        let appends = AppendService {
            routing: Arc::downgrade(self),
            pipelines: DashMap::new(),
        };
        if let Some(peers) = &self.node.peers {
            peers.serve(Service::PRODUCE, Arc::new(appends));
        }
    }

    /// Returns the time within which this node's next pass should send `node` a replication frame.
    /// Returns `None` if forwarding is not paced, or `node` does not follow the partition.
    fn next_frame_within(&self, id: PartitionId, node: BrokerId) -> Option<Duration> {
        let period = self.rounds.period()?;
        let image = self.node.image();
        let open = image.partition(id)?.active()?;
        open.replicas.contains(&node).then_some(period)
    }
}

// === impl AppendService ===

impl Handler for AppendService {
    fn call<'a>(&'a self, from: &'a PeerIdentity, body: Bytes) -> BoxFuture<'a, Reply> {
        Box::pin(async move { self.append(from.node, body, &mut Duration::default()).await })
    }

    fn call_with_linger<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
        linger: &'a mut Duration,
    ) -> BoxFuture<'a, Reply> {
        Box::pin(self.append(from.node, body, linger))
    }

    /// The broker's own writes must not starve behind publishes. A retained publish even waits for
    /// such a write while it holds memory.
    fn is_essential(&self, body: &[u8]) -> bool {
        let is_own = || {
            let id: PartitionId = Reader::versioned(body, VERSION)?.get()?;
            let image = self.routing.upgrade()?.node.image();
            Some(image.topic_by_id(id.topic)?.is_brokers_own())
        };
        is_own() == Some(true)
    }
}

impl AppendService {
    /// Appends a batch. Sets `linger` if only quiet clients wait for the response, which can then
    /// travel with the next replication frame.
    async fn append(&self, from: BrokerId, body: Bytes, linger: &mut Duration) -> Reply {
        let (routing, appender) = self.serving().ok_or_else(stopping)?;
        let batch = ForwardedBatch::decode(&body).ok_or_else(malformed)?;
        let id = batch.partition;
        if !routing.partitions.leads(id) {
            // A rejection tells the sender that nothing was appended, so the sender retries QoS 0
            // publishes too.
            return Err(Code::NotLeader.with("this node does not lead the partition"));
        }

        // The call's body holds a part of this share already, so the rest is charged without a wait.
        let memory = routing.node.env.memory();
        let mut lease = memory.share(MemoryKind::Forwarded).lease();
        lease.set(batch.items.len() * APPEND_BYTES);

        let is_deferrable = batch.items.iter().all(|item| item.ack == Ack::Deferrable);
        let pipeline = self.pipelines.entry((id, from)).or_default().clone();
        let urgent_before = pipeline.urgent_batches.load(Relaxed);
        let appends = pipeline.enqueue(&routing, &*appender, batch).await?;
        if !is_deferrable {
            pipeline.urgent_batches.fetch_add(1, Relaxed);
        }

        let outcomes = await_outcomes(&routing, appends).await;

        // The sender settles responses in order, so an urgent successor waits for this one too.
        let is_urgent = pipeline.urgent_batches.load(Relaxed) != urgent_before;
        if !is_urgent && outcomes.iter().all(Result::is_ok) {
            *linger = routing.next_frame_within(id, from).unwrap_or_default();
        }

        Ok(encode_outcomes(&outcomes))
    }

    /// Returns the parts that serve an append, or `None` if this node is stopping.
    fn serving(&self) -> Option<(Arc<Routing>, Arc<dyn Appender>)> {
        let routing = self.routing.upgrade()?;
        let appender = routing
            .appender()
            .filter(|appender| !appender.is_closing())?;
        Some((routing, appender))
    }
}

/// Waits for `appends` and for their follow-ups, which run concurrently.
async fn await_outcomes(routing: &Routing, appends: Vec<Enqueued>) -> Vec<Outcome> {
    let mut outcomes = Vec::with_capacity(appends.len());
    let mut unfinished = Vec::new();
    for Enqueued { ticket, follow_up } in appends {
        let outcome = match ticket {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        if follow_up.is_some() {
            let (reply, receiver) = oneshot::channel();
            routing.finish(outcome, follow_up, reply);
            unfinished.push((outcomes.len(), AccessTicket::Remote(receiver)));
        }
        outcomes.push(outcome);
    }

    for (index, ticket) in unfinished {
        outcomes[index] = ticket.await;
    }
    outcomes
}

// === impl IncomingPipeline ===

impl IncomingPipeline {
    /// Enqueues `batch` after its predecessor. A rejection means that no item of the batch was
    /// appended.
    async fn enqueue(
        &self,
        routing: &Routing,
        appender: &dyn Appender,
        batch: ForwardedBatch,
    ) -> Result<Vec<Enqueued>, Rejection> {
        let gap = || Code::OutOfSequence.with("the preceding batch is not stored");
        loop {
            let mut sequencer = self.sequencer.lock().await;
            match sequencer.admit(batch.position) {
                Ok(chain) => {
                    self.advanced.notify_waiters();
                    let items: Vec<_> = batch.items.iter().collect();
                    let appends = appender.enqueue(batch.partition, &items, &chain).await;
                    if !appends.iter().any(Enqueued::is_to_be_retried) {
                        sequencer.enqueued(chain);
                    }
                    return Ok(appends);
                }
                Err(OutOfTurn::Early) => {
                    let advanced = self.advanced.notified();
                    drop(sequencer);
                    routing
                        .node
                        .env
                        .timeout(PREDECESSOR_TIMEOUT, advanced)
                        .await
                        .map_err(|_| gap())?;
                }
                Err(OutOfTurn::Gap) => return Err(gap()),
                Err(OutOfTurn::Stale) => {
                    let text = "stale forwarded batch: a later one was already appended";
                    return Err(Code::Stale.with(text));
                }
            }
        }
    }
}
