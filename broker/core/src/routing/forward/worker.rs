//! The task of a forwarding queue: it finds the leader, retries, and gives up.

use std::{
    collections::VecDeque,
    future::{pending, poll_fn},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mainstem_log::{Ack, AppendChain, AppendError};

use super::{Forwarder, Waiting, remote::Pipeline};
use crate::{
    core::Core,
    routing::{AccessTicket, Enqueued, FollowUp, Leader},
};

/// For how long appends are retried while none is answered: longer than a failover takes.
const TRIED_FOR: Duration = Duration::from_secs(20);
/// The pause before the leader is looked for again.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a queue frees spare memory, and checks whether its partition still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// An append that is enqueued in a partition that this node leads.
struct InFlight {
    waiting: Waiting,
    ticket: AccessTicket,
    follow_up: Option<FollowUp>,
}

pub(super) struct Worker {
    pub(super) core: Arc<Core>,
    pub(super) forwarder: Arc<Forwarder>,
    /// What is not in flight; in front what must be retried.
    pub(super) queue: VecDeque<Waiting>,
    /// What is in flight in this node's log, all of it in `chain`.
    in_flight: VecDeque<InFlight>,
    chain: AppendChain,
    /// What is in flight to another node. This or `in_flight` is empty.
    pub(super) pipeline: Pipeline,
    /// When an append was last answered, or came to an empty queue.
    pub(super) progressed_at: Duration,
    /// Until when it fails the appends whose guards cannot be checked, without trying them.
    sheds_until: Option<Duration>,
    /// Whether the queue may have QoS 2 publishes that are stored already.
    pub(super) has_doubts: bool,
}

/// What a worker does next.
pub(super) enum WorkerStep {
    /// Dispatches what waits.
    Go,
    /// Waits for an outcome, or for an append if none waits; at most so long.
    Wait(Option<Duration>),
    /// Retries after a pause.
    Pause,
    End,
}

// === impl Worker ===

impl Worker {
    pub(super) fn new(core: Arc<Core>, forwarder: Arc<Forwarder>) -> Self {
        Self {
            core,
            forwarder,
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            chain: AppendChain::default(),
            pipeline: Pipeline::default(),
            progressed_at: Duration::ZERO,
            sheds_until: None,
            has_doubts: false,
        }
    }

    pub(super) async fn run(mut self) {
        let (core, forwarder) = (self.core.clone(), self.forwarder.clone());
        let mut stopped = pin!(core.stop.cancelled());
        let mut check = core.env.sleep(CHECK_INTERVAL);
        let mut next = WorkerStep::Go;
        loop {
            next = match next {
                WorkerStep::Go => self.dispatch().await,
                WorkerStep::Wait(limit) => {
                    let timer = async {
                        match limit {
                            Some(limit) => core.env.sleep(limit).await,
                            None => pending().await,
                        }
                    };
                    let (has_calls, has_queue) =
                        (!self.pipeline.is_empty(), !self.queue.is_empty());
                    tokio::select! {
                        biased;
                        () = &mut stopped, if !has_calls => WorkerStep::End,
                        next = poll_fn(|context| self.poll_outcomes(context)) => next,
                        () = forwarder.arrived.notified(), if !has_queue => WorkerStep::Go,
                        () = timer => WorkerStep::Go,
                        () = &mut check => {
                            check = core.env.sleep(CHECK_INTERVAL);
                            self.check()
                        }
                    }
                }
                WorkerStep::Pause => {
                    self.shed_unverifiable();
                    self.give_up_if_late();
                    tokio::select! {
                        biased;
                        () = &mut stopped => WorkerStep::End,
                        () = core.env.sleep(PAUSE) => WorkerStep::Go,
                    }
                }
                WorkerStep::End => break,
            };
        }
        if let Some(access) = core.access() {
            access.forwarders.remove(&forwarder.id);
        }
        self.give_up(AppendError::NotLeader);
    }

    fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty() && self.pipeline.is_empty()
    }

    fn check(&mut self) -> WorkerStep {
        self.take_inbox();
        if self.is_empty() && matches!(self.core.leader(self.forwarder.id), Leader::Unknown) {
            return WorkerStep::End;
        }
        self.forwarder.inbox.lock().waiting.shrink_to_fit();
        self.queue.shrink_to_fit();
        self.in_flight.shrink_to_fit();
        WorkerStep::Go
    }

    /// Moves the inbox to the end of the queue.
    pub(super) fn take_inbox(&mut self) {
        let was_empty = self.is_empty();
        let mut inbox = self.forwarder.inbox.lock();
        if inbox.waiting.is_empty() {
            return;
        }
        match self.queue.is_empty() {
            true => std::mem::swap(&mut self.queue, &mut inbox.waiting),
            false => self.queue.append(&mut inbox.waiting),
        }
        drop(inbox);
        if was_empty {
            self.progressed_at = self.core.env.now();
        }
        if self.sheds_until.is_some() {
            self.shed_unverifiable();
        }
    }

    /// Puts what waits in flight, as far as the order allows.
    async fn dispatch(&mut self) -> WorkerStep {
        self.take_inbox();
        if self.queue.is_empty() {
            return WorkerStep::Wait(None);
        }
        if !self.pipeline.is_empty() {
            return self.extend_pipeline();
        }
        if self.in_flight.is_empty() && self.chain.failure().is_some() {
            self.chain = AppendChain::default();
        }
        if self.has_doubts && !matches!(self.core.leader(self.forwarder.id), Leader::Unknown) {
            let stop = self.core.stop.clone();
            let searched = stop.run_until_cancelled(Box::pin(self.answer_stored()));
            if searched.await.flatten().is_none() {
                return WorkerStep::Pause;
            }
            if self.queue.is_empty() {
                return WorkerStep::Go;
            }
        }
        match self.core.leader(self.forwarder.id) {
            Leader::Here(_) if self.chain.failure().is_none() => self.enqueue_locally().await,
            // They may have to be retried, before what is behind them.
            _ if !self.in_flight.is_empty() => {
                self.give_up_if_late();
                WorkerStep::Wait(Some(PAUSE))
            }
            Leader::At(leader) => self.start_pipeline(leader).await,
            Leader::Here(_) | Leader::Nobody => WorkerStep::Pause,
            Leader::Unknown => WorkerStep::End,
        }
    }

    async fn enqueue_locally(&mut self) -> WorkerStep {
        let Some(appender) = self.core.appender() else {
            return WorkerStep::Pause;
        };
        let items: Vec<_> = self.queue.iter().map(|waiting| &waiting.item).collect();
        let appends = appender.enqueue(self.forwarder.id, &items, &self.chain);
        let appends = appends.await;
        for append in appends {
            if append.is_to_be_retried() {
                self.shed_unacknowledged();
                return WorkerStep::Pause;
            }
            let Some(waiting) = self.queue.pop_front() else {
                break;
            };
            let Enqueued { ticket, follow_up } = append;
            match ticket {
                Err(error) => waiting.answer(Err(error)),
                // Nobody waits for it, and it leaves its room to others.
                Ok(_) if matches!(waiting.item.ack, Ack::None) => {}
                Ok(ticket) => self.in_flight.push_back(InFlight {
                    waiting,
                    ticket,
                    follow_up,
                }),
            }
        }
        WorkerStep::Wait(None)
    }

    /// Answers the appends in flight that are decided, in order.
    fn poll_outcomes(&mut self, context: &mut Context<'_>) -> Poll<WorkerStep> {
        if !self.pipeline.is_empty() {
            return self.poll_responses(context);
        }
        let mut next = Poll::Pending;
        while let Some(first) = self.in_flight.front_mut()
            && let Poll::Ready(outcome) = Pin::new(&mut first.ticket).poll(context)
        {
            if next.is_pending() && outcome.is_ok() {
                self.progressed_at = self.core.env.now();
            }
            if let Some(error) = outcome.err().filter(AppendError::is_transient) {
                self.chain.fail(error);
                let count = self.in_flight.len();
                for InFlight { waiting, .. } in self.in_flight.drain(..).rev() {
                    self.queue.push_front(waiting);
                }
                self.mark_retry(count);
                return Poll::Ready(self.failed(error));
            }
            if let Some(InFlight {
                waiting, follow_up, ..
            }) = self.in_flight.pop_front()
            {
                // What is done with a retained one may take long, and needs no room in the queue.
                self.core.finish(outcome, follow_up, waiting.reply);
            }
            next = Poll::Ready(WorkerStep::Go);
        }
        next
    }

    /// The first append has failed with a transient `error`, and all are back in the queue.
    pub(super) fn failed(&mut self, error: AppendError) -> WorkerStep {
        // A full disk can last. Clients hear of it at once, and hold their publishes back.
        if error == AppendError::NoSpace {
            self.give_up(error);
        }
        WorkerStep::Pause
    }

    /// What nobody waits for does not wait for a log that takes no appends.
    fn shed_unacknowledged(&mut self) {
        for waiting in std::mem::take(&mut self.queue) {
            match waiting.item.ack {
                Ack::None => waiting.answer(Err(AppendError::NotLeader)),
                _ => self.queue.push_back(waiting),
            }
        }
    }

    /// Fails the appends that the leader may not admit during an outage, which would hold up all others,
    /// and the appends behind them in their chains.
    fn shed_unverifiable(&mut self) {
        let Some(appender) = self.core.appender() else {
            return;
        };
        let now = self.core.env.now();
        for waiting in std::mem::take(&mut self.queue) {
            let failure = waiting.chain.as_ref().and_then(AppendChain::failure);
            let is_behind_one = self.sheds_until.is_some() && failure.is_some();
            if is_behind_one || appender.is_unverifiable(&waiting.item) {
                self.sheds_until = Some(now + TRIED_FOR);
                waiting.answer(Err(AppendError::NotLeader));
            } else {
                self.queue.push_back(waiting);
            }
        }
        self.sheds_until.take_if(|until| *until <= now);
    }

    fn give_up_if_late(&mut self) {
        let waited = self.core.env.now().saturating_sub(self.progressed_at);
        if waited >= TRIED_FOR && !self.is_empty() {
            self.give_up(AppendError::NotLeader);
        }
    }

    /// Fails all appends. Those behind the first may be of the same client, and must not be stored before
    /// what that client sends again.
    fn give_up(&mut self, error: AppendError) {
        // Held until their chains are broken.
        let mut inbox = self.forwarder.inbox.lock();
        inbox.given_up = Some((self.core.env.now(), error));
        let untaken = std::mem::take(&mut inbox.waiting);
        let in_flight = self.in_flight.drain(..).map(|it| it.waiting);
        let all = in_flight.chain(self.pipeline.abandon());
        for waiting in all.chain(self.queue.drain(..)).chain(untaken) {
            waiting.answer(Err(error));
        }
    }
}

impl Drop for Worker {
    /// Also when the task is dropped unfinished, no append may wait for it.
    fn drop(&mut self) {
        let mut inbox = self.forwarder.inbox.lock();
        inbox.is_closed = true;
        inbox.waiting.clear();
    }
}
