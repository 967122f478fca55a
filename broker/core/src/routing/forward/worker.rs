//! The task of a forwarding queue. The task finds the leader, retries appends, and fails the queue
//! if no append makes progress.

use std::{
    collections::VecDeque,
    future::{pending, poll_fn},
    ops::ControlFlow,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mainstem_log::{Ack, AppendChain, AppendError};
use mainstem_metadata::Image;
use mainstem_record::PartitionId;

use super::{Forwarder, QueuedAppend, local::LocalPipeline, remote::OutgoingPipeline};
use crate::routing::{Enqueued, Leader, Routing};

/// The time for which appends are retried without any answer. A failover takes less time.
const RETRY_LIMIT: Duration = Duration::from_secs(20);
/// The pause before the leader is looked up again.
const PAUSE: Duration = Duration::from_millis(50);
/// The interval at which a queue frees spare memory, and checks whether the partition still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which a queue with batches in flight checks whether their leader was replaced.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct ForwardWorker {
    pub(super) routing: Arc<Routing>,
    pub(super) forwarder: Arc<Forwarder>,
    /// The appends that are not in flight, with retries at the front.
    pub(super) queue: VecDeque<QueuedAppend>,
    /// The appends in flight in this node's log, which all belong to `chain`.
    pub(super) local: LocalPipeline,
    pub(super) chain: AppendChain,
    /// The batches in flight to another node. Either this pipeline or `local` is empty.
    pub(super) remote: OutgoingPipeline,
    /// The time at which an append was last answered, or arrived at an empty queue.
    pub(super) progressed_at: Duration,
    /// The time that the node had missed when an append last arrived at an empty queue.
    missed_before: Duration,
    /// The time until which appends whose guards cannot be checked are failed without an attempt.
    sheds_until: Option<Duration>,
    /// Whether the queue may hold QoS 2 publishes that are already stored.
    pub(super) has_doubts: bool,
}

/// The next step of a worker.
pub(super) enum WorkerStep {
    /// Dispatches the queued appends.
    Go,
    /// Waits for an outcome, or for an append that could be dispatched. The value is an optional
    /// timeout.
    Wait(Option<Duration>),
    /// Retries after a pause.
    Pause,
    End,
}

/// Whether a broker that stores the partition's new records holds its topic.
fn is_held(image: &Image, id: PartitionId) -> bool {
    let Some(active) = image.partition(id).and_then(|record| record.active()) else {
        return false;
    };

    active
        .replicas
        .iter()
        .filter_map(|replica| image.brokers.get(replica))
        .any(|broker| !broker.fenced && broker.held_topics.contains(&id.topic))
}

// === impl ForwardWorker ===

impl ForwardWorker {
    pub(super) fn new(routing: Arc<Routing>, forwarder: Arc<Forwarder>) -> Self {
        Self {
            routing,
            forwarder,
            queue: VecDeque::new(),
            local: LocalPipeline::default(),
            chain: AppendChain::default(),
            remote: OutgoingPipeline::default(),
            progressed_at: Duration::ZERO,
            missed_before: Duration::ZERO,
            sheds_until: None,
            has_doubts: false,
        }
    }

    pub(super) async fn run(mut self) {
        let routing = self.routing.clone();
        let forwarder = self.forwarder.clone();
        let mut stopped = pin!(routing.node.stop.cancelled());
        let mut housekeeping = routing.node.env.sleep(CHECK_INTERVAL);
        let mut leader_check = routing.node.env.sleep_until_tick(LEADER_CHECK_INTERVAL);

        let mut next = WorkerStep::Go;
        loop {
            next = match next {
                WorkerStep::Go => self.dispatch().await,
                WorkerStep::Wait(limit) => {
                    let timer = async {
                        match limit {
                            Some(limit) => routing.node.env.sleep(limit).await,
                            None => pending().await,
                        }
                    };
                    let has_calls = !self.remote.is_empty();
                    let takes_appends = self.queue.is_empty() || self.remote.may_be_delayed();
                    tokio::select! {
                        biased;
                        () = &mut stopped, if !has_calls => WorkerStep::End,
                        next = poll_fn(|context| self.poll_outcomes(context)) => next,
                        () = forwarder.arrived.notified(), if takes_appends => WorkerStep::Go,
                        () = timer => WorkerStep::Go,
                        () = &mut leader_check, if has_calls => {
                            leader_check = routing.node.env.sleep_until_tick(LEADER_CHECK_INTERVAL);
                            self.leave_replaced_leader()
                        }
                        () = &mut housekeeping => {
                            housekeeping = routing.node.env.sleep(CHECK_INTERVAL);
                            self.end_or_shrink()
                        }
                    }
                }
                WorkerStep::Pause => {
                    self.shed_unverifiable();
                    self.fail_all_if_late();
                    tokio::select! {
                        biased;
                        () = &mut stopped => WorkerStep::End,
                        () = self.pause() => WorkerStep::Go,
                    }
                }
                WorkerStep::End => break,
            };
        }

        if let Some(access) = routing.access() {
            access.forwarders.remove(&forwarder.id);
        }
        self.fail_all(AppendError::NotLeader);
    }

    /// Waits before a retry. Fails the appends if the node has missed time since they arrived: a
    /// record with the old time would be acknowledged, and then expire at once.
    async fn pause(&mut self) {
        let env = &self.routing.node.env;
        env.sleep(PAUSE).await;
        env.clocks_compared().await;
        if self.has_missed_time() && !self.is_empty() {
            self.fail_all(AppendError::NotLeader);
        }
    }

    /// Whether the node has missed time since an append last arrived at an empty queue.
    fn has_missed_time(&self) -> bool {
        self.routing.node.has_missed_time_since(self.missed_before)
    }

    fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.local.is_empty() && self.remote.is_empty()
    }

    /// Ends the worker if the queue is empty and the partition is gone. Otherwise frees spare memory.
    fn end_or_shrink(&mut self) -> WorkerStep {
        self.take_inbox();
        if self.is_empty() && matches!(self.routing.leader(self.forwarder.id), Leader::Unknown) {
            return WorkerStep::End;
        }

        self.forwarder.inbox.lock().appends.shrink_to_fit();
        self.queue.shrink_to_fit();
        self.local.shrink_to_fit();
        WorkerStep::Go
    }

    /// Moves the inbox to the end of the queue.
    pub(super) fn take_inbox(&mut self) {
        let was_empty = self.is_empty();
        let mut inbox = self.forwarder.inbox.lock();
        if inbox.appends.is_empty() {
            return;
        }

        if self.queue.is_empty() {
            std::mem::swap(&mut self.queue, &mut inbox.appends)
        } else {
            self.queue.append(&mut inbox.appends)
        }
        drop(inbox);

        if was_empty {
            self.missed_before = self.routing.node.missed_time();
            self.progressed_at = self.routing.node.env.now();
        }
        if self.sheds_until.is_some() {
            self.shed_unverifiable();
        }
    }

    /// Puts queued appends in flight, as far as the order allows.
    async fn dispatch(&mut self) -> WorkerStep {
        self.take_inbox();
        self.shed_floods();
        if self.queue.is_empty() {
            return WorkerStep::Wait(None);
        }
        if !self.remote.is_empty() {
            return self.extend_pipeline();
        }

        if self.local.is_empty() && self.chain.failure().is_some() {
            self.chain = AppendChain::default();
        }
        if self.has_doubts
            && let ControlFlow::Break(next) = self.resolve_doubts().await
        {
            return next;
        }

        match self.routing.leader(self.forwarder.id) {
            Leader::Here(_) if self.chain.failure().is_none() => self.enqueue_locally().await,
            // The appends in flight may need a retry, which must precede the queued appends.
            _ if !self.local.is_empty() => {
                self.fail_all_if_late();
                WorkerStep::Wait(Some(PAUSE))
            }
            Leader::At(leader) => self.start_pipeline(leader).await,
            Leader::Here(_) | Leader::Nobody => WorkerStep::Pause,
            Leader::Unknown => WorkerStep::End,
        }
    }

    /// Answers the retried QoS 2 publishes that are already stored. Breaks with the worker's next
    /// step if the dispatch cannot continue.
    async fn resolve_doubts(&mut self) -> ControlFlow<WorkerStep> {
        if matches!(self.routing.leader(self.forwarder.id), Leader::Unknown) {
            return ControlFlow::Continue(());
        }

        let stop = self.routing.node.stop.clone();
        let searched = stop
            .run_until_cancelled(Box::pin(self.answer_stored()))
            .await;
        if searched.flatten().is_none() {
            return ControlFlow::Break(WorkerStep::Pause);
        }
        if self.queue.is_empty() {
            return ControlFlow::Break(WorkerStep::Go);
        }

        ControlFlow::Continue(())
    }

    /// Enqueues all queued appends on this node's log.
    async fn enqueue_locally(&mut self) -> WorkerStep {
        let Some(appender) = self.routing.appender() else {
            return WorkerStep::Pause;
        };

        let node = &self.routing.node;
        if node.commits_alone(self.forwarder.id) {
            Box::pin(node.reveal_pauses()).await;
            if self.has_missed_time() {
                return WorkerStep::Pause;
            }
        }

        let quiet = self.queue.iter().filter(|queued| queued.is_unhurried());
        self.routing.rounds.count(node.me().broker, quiet.count());
        let items: Vec<_> = self.queue.iter().map(|queued| &queued.item).collect();
        let appends = appender
            .enqueue(self.forwarder.id, &items, &self.chain)
            .await;

        self.track_enqueued(appends)
    }

    /// Moves the appends that the log has taken from the queue to the local pipeline, and answers
    /// those that it has rejected permanently. The queue keeps all from the first transient failure on.
    fn track_enqueued(&mut self, appends: Vec<Enqueued>) -> WorkerStep {
        for append in appends {
            if append.is_to_be_retried() {
                if !matches!(append.ticket, Err(AppendError::NotLeaderUnwritten)) {
                    self.shed_unacknowledged();
                }
                return WorkerStep::Pause;
            }

            let Some(queued) = self.queue.pop_front() else {
                break;
            };
            let Enqueued { ticket, follow_up } = append;
            match ticket {
                Err(error) => queued.answer(Err(error)),
                Ok(ticket) => self.local.push(queued, ticket, follow_up),
            }
        }

        WorkerStep::Wait(None)
    }

    /// Answers the completed appends in flight.
    fn poll_outcomes(&mut self, context: &mut Context<'_>) -> Poll<WorkerStep> {
        if !self.remote.is_empty() {
            return self.poll_responses(context);
        }
        self.poll_tickets(context)
    }

    /// Handles a transient `error` of the first append. All appends are already back in the queue.
    pub(super) fn after_transient_failure(&mut self, error: AppendError) -> WorkerStep {
        // A disk can stay full for long. Clients get the error at once, and hold their publishes
        // back.
        if error == AppendError::NoSpace {
            self.fail_all(error);
        }
        WorkerStep::Pause
    }

    /// Fails the appends that a held partition would reject, since each of them would fail the quiet
    /// clients' appends behind it. Later appends of the same chains fail too.
    fn shed_floods(&mut self) {
        if self.queue.is_empty() || !is_held(&self.routing.node.image(), self.forwarder.id) {
            return;
        }

        // The lock is held until the chains of all failed appends are broken.
        let mut inbox = self.forwarder.inbox.lock();
        self.queue.append(&mut inbox.appends);
        for queued in std::mem::take(&mut self.queue) {
            let failure = queued.chain.as_ref().and_then(AppendChain::failure);
            if queued.item.payload.is_quiet() && failure.is_none() {
                self.queue.push_back(queued);
            } else {
                queued.answer(Err(AppendError::NoSpace));
            }
        }
    }

    /// Fails the unacknowledged appends, which do not wait for a log that accepts no appends.
    fn shed_unacknowledged(&mut self) {
        for queued in std::mem::take(&mut self.queue) {
            match queued.item.ack {
                Ack::None => queued.answer(Err(AppendError::NotLeader)),
                _ => self.queue.push_back(queued),
            }
        }
    }

    /// Fails the appends whose guards the leader may be unable to check during an outage, because
    /// these appends would block all others. Later appends of the same chains fail too.
    fn shed_unverifiable(&mut self) {
        let Some(appender) = self.routing.appender() else {
            return;
        };
        let now = self.routing.node.env.now();
        for queued in std::mem::take(&mut self.queue) {
            let failure = queued.chain.as_ref().and_then(AppendChain::failure);
            let is_behind_one = self.sheds_until.is_some() && failure.is_some();
            if is_behind_one || appender.is_unverifiable(&queued.item) {
                self.sheds_until = Some(now + RETRY_LIMIT);
                queued.answer(Err(AppendError::NotLeader));
            } else {
                self.queue.push_back(queued);
            }
        }
        self.sheds_until.take_if(|until| *until <= now);
    }

    fn fail_all_if_late(&mut self) {
        let waited = self
            .routing
            .node
            .env
            .now()
            .saturating_sub(self.progressed_at);
        if waited >= RETRY_LIMIT && !self.is_empty() {
            self.fail_all(AppendError::NotLeader);
        }
    }

    /// Fails all appends. Later appends may come from the same client as the first, and must not be
    /// stored before that client's retry.
    fn fail_all(&mut self, error: AppendError) {
        // The lock is held until the chains of all failed appends are broken.
        let mut inbox = self.forwarder.inbox.lock();
        inbox.last_failure = Some((self.routing.node.env.now(), error));
        let untaken = std::mem::take(&mut inbox.appends);

        let in_flight = self
            .local
            .abandon()
            .into_iter()
            .chain(self.remote.abandon());
        for queued in in_flight.chain(self.queue.drain(..)).chain(untaken) {
            queued.answer(Err(error));
        }
    }
}

impl Drop for ForwardWorker {
    /// Closes the inbox, so that no append waits for a task that was dropped unfinished.
    fn drop(&mut self) {
        let mut inbox = self.forwarder.inbox.lock();
        inbox.is_closed = true;
        inbox.appends.clear();
    }
}
