//! Appends to a partition that another node leads, or may lead before they are stored.
//!
//! All of this node's appends to one partition wait in one forwarding queue. To another node its
//! worker sends what waits as one batch, and sends the next only when it knows the outcome of this
//! one. While this node leads, appends are enqueued on the log in order, and are answered as they
//! are stored. What may not have been appended is retried, at whoever leads then, before anything
//! behind it. So the order holds over a fail-over. A batch may be appended twice if its response
//! was lost: a publish of QoS 1 may repeat, one of QoS 2 is deduplicated by its identity, and
//! records of an internal topic are the latest values from the only writer of their keys, which
//! nothing of the same writer can have overtaken.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::Env;
use mainstem_log::{Ack, AppendError};
use mainstem_peers::{CallError, Service};
use mainstem_record::{BrokerId, LeaderEpoch, PartitionId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::{
    AccessTicket, Enqueued, Leader, Outcome, Then, is_undecided,
    wire::{ForwardedBatch, ITEMS_MAX, Item, What, decode_outcomes},
};
use crate::core::Core;

/// Appends that wait for one partition.
const WAITING_MAX: usize = 4096;
/// Bytes of appends that wait for one partition.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// Bytes of one batch.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long the leader may take for a batch.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long an append is tried again: longer than a fail-over takes.
const TRIED_FOR: Duration = Duration::from_secs(20);
/// The pause before the leader is looked for again.
const PAUSE: Duration = Duration::from_millis(50);
/// For how long nothing is taken after all that waited was given up: by then its clients have heard of it,
/// and send it again before anything newer.
const CALM: Duration = Duration::from_millis(250);
/// How often a queue that nobody uses looks whether its partition is still there.
const IDLE: Duration = Duration::from_secs(60);

/// The queue of appends to one partition. Ends with the node, or with the partition.
pub(crate) struct Forwarder {
    id: PartitionId,
    sender: mpsc::Sender<Waiting>,
    /// Room for appends that are not answered.
    bytes: Arc<Semaphore>,
    /// When all that waited was last given up, in microseconds; 0: never.
    given_up: Arc<AtomicU64>,
    env: Env,
}

type Reply = oneshot::Sender<Outcome>;

/// One append in the queue.
struct Waiting {
    item: Item,
    since: Duration,
    reply: Reply,
    /// Held until it is answered.
    _bytes: OwnedSemaphorePermit,
}

/// An append that is enqueued in a partition that this node leads.
struct InFlight {
    waiting: Waiting,
    ticket: AccessTicket,
    then: Option<Then>,
}

struct Worker {
    core: Arc<Core>,
    id: PartitionId,
    receiver: mpsc::Receiver<Waiting>,
    /// What is not enqueued yet; in front what must be tried again.
    queue: VecDeque<Waiting>,
    /// What is enqueued here, in the segment of one leader epoch, and is not stored yet.
    in_flight: VecDeque<InFlight>,
    epoch: LeaderEpoch,
    given_up: Arc<AtomicU64>,
}

/// What a worker waits for.
enum Event {
    Came(Waiting),
    /// What became of the first that is enqueued here.
    Stored(Outcome),
    Idle,
    End,
}

/// What is to be done after an attempt.
enum Next {
    Go,
    Pause,
    Gone,
}

// === impl Forwarder ===

impl Forwarder {
    pub(crate) fn start(core: &Arc<Core>, id: PartitionId) -> Arc<Self> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let given_up = Arc::default();
        let worker = Worker {
            core: core.clone(),
            id,
            receiver,
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            epoch: LeaderEpoch::NONE,
            given_up: Arc::clone(&given_up),
        };
        core.spawn("forwarded appends", worker.run());
        Arc::new(Self {
            id,
            sender,
            bytes: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            given_up,
            env: core.env.clone(),
        })
    }

    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    /// Whether anything waits.
    pub(crate) fn is_busy(&self) -> bool {
        self.bytes.available_permits() < WAITING_BYTES_MAX
    }

    pub(crate) async fn append(
        &self,
        item: Item,
    ) -> Result<oneshot::Receiver<Outcome>, AppendError> {
        let began = self.env.now();
        let bytes = self.bytes.clone().acquire_many_owned(cost(&item)).await;
        let room = self.sender.reserve().await;
        let (Ok(bytes), Ok(room)) = (bytes, room) else {
            return Err(AppendError::NotLeader);
        };
        // What was before it in the queue is gone, perhaps of the same client.
        let given_up = Duration::from_micros(self.given_up.load(Ordering::SeqCst));
        let calm = match &item.what {
            What::Record { .. } => CALM,
            // Of an internal topic: whoever wrote what was given up begins anew.
            What::Records(_) => Duration::ZERO,
        };
        if !given_up.is_zero() && began < given_up + calm {
            return Err(AppendError::NotLeader);
        }
        let (waiting, receiver) = Waiting::new(item, bytes);
        room.send(waiting);
        Ok(receiver)
    }
}

/// What an append takes of the queue; one that is longer than the queue takes all of it.
fn cost(item: &Item) -> u32 {
    u32::try_from(item.size_bytes().min(WAITING_BYTES_MAX)).unwrap_or(u32::MAX)
}

impl std::fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Forwarder").field(&self.id).finish()
    }
}

// === impl Waiting ===

impl Waiting {
    fn new(item: Item, bytes: OwnedSemaphorePermit) -> (Self, oneshot::Receiver<Outcome>) {
        let (reply, receiver) = oneshot::channel();
        let waiting = Self {
            item,
            since: Duration::ZERO,
            reply,
            _bytes: bytes,
        };
        (waiting, receiver)
    }

    fn answer(self, outcome: Outcome) {
        // Not there any more: who asked has gone, and the append stands.
        let _ = self.reply.send(outcome);
    }
}

/// Completes when the first one is decided; never, if there is none.
async fn first_stored(in_flight: &mut VecDeque<InFlight>) -> Outcome {
    match in_flight.front_mut() {
        Some(first) => (&mut first.ticket).await,
        None => std::future::pending().await,
    }
}

// === impl Worker ===

impl Worker {
    async fn run(mut self) {
        let stop = self.core.stop.clone();
        loop {
            let next = match self.queue.is_empty() {
                true => match self.event().await {
                    Event::Came(first) => {
                        self.take(first);
                        self.attempt().await
                    }
                    Event::Stored(outcome) => self.settle_in_flight(outcome),
                    Event::Idle if !matches!(self.core.leader(self.id), Leader::Unknown) => {
                        Next::Go
                    }
                    Event::Idle | Event::End => Next::Gone,
                },
                false => self.attempt().await,
            };
            match next {
                Next::Go => {}
                Next::Pause => {
                    self.give_up_late();
                    tokio::select! {
                        biased;
                        () = stop.cancelled() => break,
                        () = self.core.env.sleep(PAUSE) => {}
                    }
                }
                Next::Gone => break,
            }
        }
        self.end();
    }

    async fn event(&mut self) -> Event {
        let (is_idle, may_come) = (self.in_flight.is_empty(), self.in_flight.len() < ITEMS_MAX);
        let idle = async {
            match is_idle {
                true => self.core.env.sleep(IDLE).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.core.stop.cancelled() => Event::End,
            outcome = first_stored(&mut self.in_flight) => Event::Stored(outcome),
            first = self.receiver.recv(), if may_come => first.map_or(Event::End, Event::Came),
            () = idle => Event::Idle,
        }
    }

    /// Puts what waits into the queue, up to one batch.
    fn take(&mut self, first: Waiting) {
        let now = self.core.env.now();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(mut waiting) = next {
            waiting.since = now;
            bytes += waiting.item.size_bytes();
            self.queue.push_back(waiting);
            let is_full = bytes >= BATCH_BYTES_MAX || self.queue.len() >= ITEMS_MAX;
            next = match is_full {
                true => None,
                false => self.receiver.try_recv().ok(),
            };
        }
    }

    async fn attempt(&mut self) -> Next {
        let leader = self.core.leader(self.id);
        if let Leader::Here(partition) = &leader
            && (self.in_flight.is_empty() || self.epoch == partition.epoch())
        {
            self.epoch = partition.epoch();
            return self.enqueue_locally().await;
        }
        if !self.in_flight.is_empty() {
            // Of another epoch: it may have to be tried again, before what is behind it.
            let outcome = tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return Next::Gone,
                outcome = first_stored(&mut self.in_flight) => outcome,
                // Not for ever, whatever the log does.
                () = self.core.env.sleep(PAUSE) => return Next::Pause,
            };
            return self.settle_in_flight(outcome);
        }
        match leader {
            Leader::At(leader) => self.ask(leader).await,
            Leader::Here(_) | Leader::Nobody => Next::Pause,
            Leader::Unknown => Next::Gone,
        }
    }

    async fn enqueue_locally(&mut self) -> Next {
        let Some(appender) = self.core.appender() else {
            return Next::Pause;
        };
        let items = self.queue.iter().map(|waiting| waiting.item.clone());
        for enqueued in appender.enqueue(self.id, items.collect()).await {
            let Enqueued { ticket, then } = enqueued;
            if matches!(&ticket, Err(error) if is_undecided(error)) {
                self.give_up_unacknowledged();
                return Next::Pause;
            }
            let Some(waiting) = self.queue.pop_front() else {
                break;
            };
            match ticket {
                Err(error) => waiting.answer(Err(error)),
                // Nobody waits for it, and it leaves its room to others.
                Ok(_) if matches!(waiting.item.ack, Ack::None) => {}
                Ok(ticket) => self.in_flight.push_back(InFlight {
                    waiting,
                    ticket,
                    then,
                }),
            }
        }
        Next::Go
    }

    /// Answers the first that is enqueued here, or has all of them tried again.
    fn settle_in_flight(&mut self, outcome: Outcome) -> Next {
        if matches!(&outcome, Err(error) if is_undecided(error)) {
            let in_flight = self.in_flight.drain(..).map(|it| it.waiting);
            self.queue = in_flight.chain(std::mem::take(&mut self.queue)).collect();
            return Next::Pause;
        }
        if let Some(InFlight { waiting, then, .. }) = self.in_flight.pop_front() {
            // What is done with a retained one may take long, and needs no room in the queue.
            let Waiting { reply, .. } = waiting;
            self.core.finish(outcome, then, reply);
        }
        Next::Go
    }

    /// What one call takes of the queue.
    fn next_batch(&self) -> Vec<Item> {
        let mut bytes = 0;
        let batch = self.queue.iter().take(ITEMS_MAX).take_while(|waiting| {
            let has_room = bytes < BATCH_BYTES_MAX;
            bytes += waiting.item.size_bytes();
            has_room
        });
        batch.map(|waiting| waiting.item.clone()).collect()
    }

    async fn ask(&mut self, leader: BrokerId) -> Next {
        let Some(access) = self.core.access() else {
            return Next::Gone;
        };
        let credit = access.call_credit(leader);
        let Ok(_credit) = credit.acquire().await else {
            return Next::Gone;
        };
        // The wait may have outlasted a failover.
        if !matches!(self.core.leader(self.id), Leader::At(now) if now == leader) {
            return Next::Go;
        }
        let batch = ForwardedBatch {
            partition: self.id,
            incarnation: self.core.me().incarnation,
            number: access.next_number(),
            items: self.next_batch(),
        };
        let call = access
            .peers
            .call(leader, Service::PRODUCE, batch.encode(), CALL_TIMEOUT);
        match call.await {
            Ok(body) => match decode_outcomes(&body) {
                Some(outcomes) if outcomes.len() == batch.items.len() => self.settle(outcomes),
                _ => {
                    tracing::error!(
                        %leader,
                        partition = %self.core.partition_name(self.id),
                        "malformed response to forwarded appends; retrying"
                    );
                    Next::Pause
                }
            },
            Err(CallError::Closed) => Next::Gone,
            Err(error) => {
                if error.is_outcome_unknown() {
                    self.give_up_unacknowledged();
                }
                tracing::debug!(
                    %leader,
                    partition = %self.core.partition_name(self.id),
                    %error,
                    "failed to forward appends; retrying"
                );
                Next::Pause
            }
        }
    }

    /// Answers what is decided, up to the first that is to be tried again.
    fn settle(&mut self, outcomes: Vec<Outcome>) -> Next {
        for outcome in outcomes {
            if matches!(&outcome, Err(error) if is_undecided(error)) {
                self.give_up_unacknowledged();
                return Next::Pause;
            }
            if let Some(waiting) = self.queue.pop_front() {
                waiting.answer(outcome);
            }
        }
        Next::Go
    }

    /// At most once is the promise of what nobody waits for: it is not sent a second time.
    fn give_up_unacknowledged(&mut self) {
        for waiting in std::mem::take(&mut self.queue) {
            match waiting.item.ack {
                Ack::None => waiting.answer(Err(AppendError::NotLeader)),
                Ack::Written | Ack::Durable | Ack::Unhurried => self.queue.push_back(waiting),
            }
        }
    }

    /// Nobody waits for ever. What is behind may be of the same client, and must not be stored before what
    /// this client sends again.
    fn give_up_late(&mut self) {
        let now = self.core.env.now();
        let is_late = |waiting: &Waiting| now.saturating_sub(waiting.since) >= TRIED_FOR;
        let first = self.in_flight.front().map(|it| &it.waiting);
        if first.or(self.queue.front()).is_some_and(is_late) {
            self.give_up();
        }
    }

    fn end(&mut self) {
        if let Some(access) = self.core.access() {
            access.forwarders.remove(&self.id);
        }
        self.receiver.close();
        self.give_up();
    }

    fn give_up(&mut self) {
        let now = self.core.env.now().as_micros().max(1);
        let now = u64::try_from(now).unwrap_or(u64::MAX);
        self.given_up.store(now, Ordering::SeqCst);
        let in_flight = self.in_flight.drain(..).map(|it| it.waiting);
        for waiting in in_flight.chain(self.queue.drain(..)) {
            waiting.answer(Err(AppendError::NotLeader));
        }
        while let Ok(waiting) = self.receiver.try_recv() {
            waiting.answer(Err(AppendError::NotLeader));
        }
    }
}
