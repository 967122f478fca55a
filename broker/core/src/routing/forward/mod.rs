//! Forwards appends to a partition that another node leads, or may lead before the appends are
//! stored.
//!
//! All of this node's appends to one partition wait in one forwarding queue. The queue's [`worker`]
//! enqueues the appends on the log while this node leads ([`local`]), and otherwise sends batches to
//! the leader ([`remote`]). In both cases the worker does not wait for one outcome before the next
//! append. The appends in flight form an [`AppendChain`], so no append is stored after a failed one.
//!
//! An append with an unknown outcome is retried at the current leader, before any later append. So
//! the order holds across a failover. A batch may be appended twice if the response was lost. A QoS
//! 1 publish may then be duplicated. A QoS 2 publish is deduplicated by identity or by a
//! [`search`]. A record of an internal topic is harmless to repeat: the record is the latest value
//! from the key's only writer, and no later record of that writer can have overtaken the retry.
//!
//! A QoS 0 publish must not be stored twice, so the queue retries it only with a proof that nothing
//! was stored ([`QueuedAppend::is_proven_unwritten`]). A planned change of the leader always gives
//! that proof: the former leader replicates what it has written, and rejects the rest unwritten.

mod local;
mod remote;
mod search;
mod worker;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mainstem_env::Env;
use mainstem_log::{Ack, AppendChain, AppendError};
use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use self::worker::ForwardWorker;
use super::{
    Outcome, Routing,
    wire::{Item, Payload},
};

/// The maximum number of unanswered appends to one partition.
const WAITING_MAX: usize = 4096;
/// The maximum total size of the unanswered appends to one partition.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// The time for which publishes are rejected after the whole queue has failed. By then the clients
/// have seen the failure, and resend the failed publishes before newer ones.
const REJECT_AFTER_FAILURE: Duration = Duration::from_millis(250);

/// The forwarding queue of one partition. The queue ends when the node stops or the partition is
/// deleted.
pub struct Forwarder {
    id: PartitionId,
    inbox: Mutex<Inbox>,
    /// Notified when the inbox is no longer empty.
    arrived: Notify,
    /// The free capacity for unanswered appends, in bytes.
    capacity: Arc<Semaphore>,
    env: Env,
}

/// The appends that the worker has not taken yet.
#[derive(Default)]
struct Inbox {
    appends: VecDeque<QueuedAppend>,
    /// The time and the error of the last failure of the whole queue.
    last_failure: Option<(Duration, AppendError)>,
    /// True once the worker has ended.
    is_closed: bool,
}

/// One append in the queue.
struct QueuedAppend {
    item: Item,
    /// The writer's chain, which breaks if the queue fails this append.
    chain: Option<AppendChain>,
    reply: oneshot::Sender<Outcome>,
    /// The append's share of the queue's capacity, held until the append is answered.
    _capacity: OwnedSemaphorePermit,
}

// === impl Forwarder ===

impl Forwarder {
    pub(crate) fn start(routing: &Arc<Routing>, id: PartitionId) -> Arc<Self> {
        let forwarder = Arc::new(Self {
            id,
            inbox: Mutex::default(),
            arrived: Notify::new(),
            capacity: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            env: routing.node.env.clone(),
        });
        let worker = ForwardWorker::new(routing.clone(), forwarder.clone());
        routing.node.spawn("forwarded appends", worker.run());
        forwarder
    }

    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Whether any append is unanswered.
    pub(crate) fn is_busy(&self) -> bool {
        self.capacity.available_permits() < WAITING_BYTES_MAX
    }

    /// Waits until all queued appends are answered. Later appends wait meanwhile.
    pub(crate) async fn drain(&self) {
        let all = u32::try_from(WAITING_BYTES_MAX).unwrap_or(u32::MAX);
        drop(self.capacity.acquire_many(all).await);
    }

    /// Enqueues `item`, and returns a receiver for the outcome. Waits while the queue is full.
    pub async fn append(
        &self,
        item: Item,
        chain: Option<AppendChain>,
    ) -> Result<oneshot::Receiver<Outcome>, AppendError> {
        let began = self.env.now();
        let capacity = self
            .capacity
            .clone()
            .acquire_many_owned(cost(&item))
            .await
            .map_err(|_| AppendError::NotLeader)?;

        let (reply, receiver) = oneshot::channel();
        let mut inbox = self.inbox.lock();
        inbox.check_accepts(&item, chain.as_ref(), began)?;

        let is_first = inbox.appends.is_empty();
        inbox.appends.push_back(QueuedAppend {
            item,
            chain,
            reply,
            _capacity: capacity,
        });
        drop(inbox);

        if is_first {
            self.arrived.notify_one();
        }
        Ok(receiver)
    }
}

/// Returns the capacity that an append takes. The minimum cost bounds the number of appends. An
/// append that is larger than the queue takes the whole capacity.
fn cost(item: &Item) -> u32 {
    let bytes = item
        .size_bytes()
        .clamp(WAITING_BYTES_MAX / WAITING_MAX, WAITING_BYTES_MAX);
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Forwarder").field(&self.id).finish()
    }
}

// === impl Inbox ===

impl Inbox {
    /// Rejects an append if the worker has ended, or if the append could overtake the retry of a
    /// failed append. `began` is the time at which the append began to wait for capacity.
    fn check_accepts(
        &self,
        item: &Item,
        chain: Option<&AppendChain>,
        began: Duration,
    ) -> Result<(), AppendError> {
        if self.is_closed {
            return Err(AppendError::NotLeader);
        }

        // Earlier appends in the queue have just failed, and may have come from the same client.
        if let Some((failed_at, error)) = self.last_failure {
            let rejects_for = match &item.payload {
                Payload::Record { .. } | Payload::Burst { .. } => REJECT_AFTER_FAILURE,
                // An internal topic needs no pause, because the writer of a failed record starts
                // again.
                Payload::Records(_) => Duration::ZERO,
            };
            if began < failed_at + rejects_for {
                return Err(error);
            }
        }

        // The writer has not seen the chain's failure yet, however old the failure is.
        match chain.and_then(AppendChain::failure) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

// === impl QueuedAppend ===

impl QueuedAppend {
    /// Whether the append is a quiet client's publish, which a busy leader may delay.
    fn is_unhurried(&self) -> bool {
        self.item.ack == Ack::Unhurried
    }

    /// Whether the append is a QoS 0 publish that is dropped if it may be stored already.
    fn is_at_most_once(&self) -> bool {
        self.item.ack == Ack::None
    }

    /// Whether the leader's `error` proves that the partition has moved away without this append.
    /// The error has then broken the chain, so no later append in flight is stored either.
    fn is_proven_unwritten(&self, error: AppendError) -> bool {
        match error {
            AppendError::NotLeaderUnwritten => true,
            // A former leader removes a partition of which it holds no record. The ticket of an
            // append without an acknowledgement completes at the write, so no removal can fail it
            // afterwards.
            AppendError::Removed => self.is_at_most_once(),
            _ => false,
        }
    }

    fn answer(self, outcome: Outcome) {
        // The chain is broken and released before the caller can see the failure.
        if let (Some(chain), Err(error)) = (self.chain, outcome) {
            chain.fail(error);
        }
        // The append stays valid even if the caller has gone.
        let _ = self.reply.send(outcome);
    }
}
