//! The batches of a forwarding queue that are in flight to another node.
//!
//! Responses are settled in order. The first failure ends the pipeline, and all unanswered appends
//! return to the front of the queue. If that failure leaves the outcome open, the queue first awaits
//! the outcomes of the later QoS 0 publishes, which it would otherwise have to drop. The leader's
//! side is in [`crate::routing::sequence`].

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{MaybeDone, maybe_done};
use mainstem_env::{BoxFuture, MemoryKind};
use mainstem_log::{Ack, AppendError};
use mainstem_peers::{CallError, Service};
use mainstem_record::BrokerId;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    QueuedAppend,
    worker::{ForwardWorker, WorkerStep},
};
use crate::routing::{
    Access, FORWARDED_CALLS_MAX, Leader,
    charged::charged,
    sequence::BatchPosition,
    wire::{ITEMS_MAX, decode_outcomes, encode_batch},
};

/// The maximum number of batches of one partition in flight. One more may follow a batch that the
/// leader may be delaying.
const CALLS_MAX: u32 = 4;
/// The minimum time between two batches in flight. With a shorter round trip, waiting for the
/// response costs little and gives larger batches.
const SPACING_MIN: Duration = Duration::from_millis(1);
/// The number of calls to a leader that only the first batch of a pipeline may use, so that a few
/// paused partitions cannot take all calls.
const FIRST_CALLS_RESERVED: usize = FORWARDED_CALLS_MAX / 2;
/// A batch is closed at this size.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The timeout for the leader's response to a batch.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

type Response = Result<Bytes, CallError>;

/// The batches in flight, all to one leader, oldest first.
#[derive(Default)]
pub(super) struct OutgoingPipeline {
    calls: VecDeque<BatchCall>,
    /// The appends of answered batches that are retried once the remaining `calls` are answered.
    retries: Vec<QueuedAppend>,
    /// The round-trip time of the last answered batch.
    round_trip: Duration,
}

/// One batch in flight.
struct BatchCall {
    leader: BrokerId,
    number: u64,
    sent_at: Duration,
    appends: Vec<QueuedAppend>,
    response: MaybeDone<BoxFuture<'static, Response>>,
}

// === impl OutgoingPipeline ===

impl OutgoingPipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Whether the leader may be delaying the newest batch. Any other kind of append ends that
    /// delay, and so must not wait for the response.
    pub(super) fn may_be_delayed(&self) -> bool {
        self.calls
            .back()
            .is_some_and(|call| call.appends.iter().all(QueuedAppend::is_unhurried))
    }

    /// Stops waiting for the responses, and returns the appends in order.
    pub(super) fn abandon(&mut self) -> impl DoubleEndedIterator<Item = QueuedAppend> {
        let unanswered = self.calls.drain(..).flat_map(|call| call.appends);
        self.retries.drain(..).chain(unanswered)
    }

    fn has_at_most_once(&self) -> bool {
        let mut appends = self.calls.iter().flat_map(|call| &call.appends);
        appends.any(QueuedAppend::is_at_most_once)
    }

    /// Returns the interval that spreads the batches over one round trip. Batches that are sent
    /// back to back are also answered together, and the next append would wait as long as behind a
    /// single batch.
    fn spacing(&self) -> Duration {
        (self.round_trip / CALLS_MAX).max(SPACING_MIN)
    }
}

// === impl ForwardWorker ===

impl ForwardWorker {
    /// Sends the first batch of a pipeline. No batch may be in flight.
    pub(super) async fn start_pipeline(&mut self, leader: BrokerId) -> WorkerStep {
        let routing = self.routing.clone();
        let Some(access) = routing.access() else {
            return WorkerStep::End;
        };
        if routing.node.stop.is_cancelled() {
            return WorkerStep::End;
        }

        let Ok(credit) = access.call_credit(leader).acquire_owned().await else {
            return WorkerStep::End;
        };
        // The wait may have outlasted a failover.
        if !self.is_led_by(leader) {
            return WorkerStep::Go;
        }

        self.take_inbox();
        if self.queue.is_empty() {
            return WorkerStep::Go;
        }
        self.send(access, leader, credit)
    }

    /// Sends another batch behind the batches in flight, if the spacing and the call limits allow.
    pub(super) fn extend_pipeline(&mut self) -> WorkerStep {
        let routing = self.routing.clone();
        let (Some(access), Some(last)) = (routing.access(), self.remote.calls.back()) else {
            return WorkerStep::End;
        };

        let ends_delay =
            self.remote.may_be_delayed() && !self.queue.iter().all(QueuedAppend::is_unhurried);
        let calls_max = if ends_delay { CALLS_MAX + 1 } else { CALLS_MAX };
        if self.remote.calls.len() >= calls_max as usize || !self.remote.retries.is_empty() {
            return WorkerStep::Wait(None);
        }

        let leader = last.leader;
        let due = last.sent_at + self.remote.spacing();
        let early = due.saturating_sub(routing.node.env.now());
        if !early.is_zero() && !ends_delay {
            return WorkerStep::Wait(Some(early));
        }

        let credits = access.call_credit(leader);
        if !routing.node.stop.is_cancelled()
            && self.is_led_by(leader)
            && credits.available_permits() > FIRST_CALLS_RESERVED
            && let Ok(credit) = credits.try_acquire_owned()
        {
            return self.send(access, leader, credit);
        }

        WorkerStep::Wait(None)
    }

    /// Retries the batches in flight if their leader was replaced because it is fenced or has a fault.
    /// Such a node may never learn of that, and would hold the batches until they time out. Any other
    /// former leader soon says which of them it has stored.
    pub(super) fn leave_replaced_leader(&mut self) -> WorkerStep {
        let image = self.routing.node.image();
        let is_replaced = |call: &BatchCall| {
            let open = image
                .partition(self.forwarder.id)
                .and_then(|record| record.active());
            let former = image.brokers.get(&call.leader);
            open.is_some_and(|open| open.leader != call.leader)
                && former.is_none_or(|former| former.fenced || former.has_fault())
        };
        if self.remote.calls.front().is_some_and(is_replaced) {
            self.requeue(VecDeque::new(), Some(AppendError::NotLeader));
        }
        WorkerStep::Go
    }

    fn is_led_by(&self, leader: BrokerId) -> bool {
        matches!(self.routing.leader(self.forwarder.id), Leader::At(current) if current == leader)
    }

    /// Sends the front of the queue to `leader` as one batch. `credit` is held until the response.
    fn send(
        &mut self,
        access: &Access,
        leader: BrokerId,
        credit: OwnedSemaphorePermit,
    ) -> WorkerStep {
        let appends = self.take_batch();
        let quiet = appends.iter().filter(|queued| queued.is_unhurried());
        self.routing.rounds.count(leader, quiet.count());

        let position = BatchPosition {
            incarnation: self.routing.node.me().incarnation,
            number: access.next_number(),
            predecessor: self.remote.calls.back().map(|call| call.number),
        };
        let body = self.encode_call(position, &appends);

        let peers = access.peers.clone();
        let response: BoxFuture<'static, Response> = Box::pin(async move {
            let _credit = credit;
            peers
                .call(leader, Service::PRODUCE, body, CALL_TIMEOUT)
                .await
        });
        self.remote.calls.push_back(BatchCall {
            leader,
            number: position.number,
            sent_at: self.routing.node.env.now(),
            appends,
            response: maybe_done(response),
        });

        WorkerStep::Wait((!self.queue.is_empty()).then(|| self.remote.spacing()))
    }

    /// Removes as many appends from the front of the queue as fit into one batch.
    fn take_batch(&mut self) -> Vec<QueuedAppend> {
        let mut bytes = 0;
        let count = self
            .queue
            .iter()
            .take(ITEMS_MAX)
            .take_while(|queued| {
                let has_room = bytes < BATCH_BYTES_MAX;
                bytes += queued.item.size_bytes();
                has_room
            })
            .count();
        self.queue.drain(..count).collect()
    }

    /// Encodes the body of a call, and charges it to the node's memory budget.
    fn encode_call(&self, position: BatchPosition, appends: &[QueuedAppend]) -> Bytes {
        let items = appends.iter().map(|queued| &queued.item);
        let body = encode_batch(self.forwarder.id, position, items);
        // The copy counts as input, like the publishes. In the share for forwarded appends, it would
        // keep this node from serving the leader that it waits for.
        charged(&self.routing.node.env, MemoryKind::Input, body)
    }

    /// Polls all calls, and settles the oldest call once the response has arrived.
    pub(super) fn poll_responses(&mut self, context: &mut Context<'_>) -> Poll<WorkerStep> {
        let calls = &mut self.remote.calls;
        for call in calls.iter_mut() {
            let _ = Pin::new(&mut call.response).poll(context);
        }
        if let Some(first) = calls.front_mut()
            && let Some(response) = Pin::new(&mut first.response).take_output()
            && let Some(call) = calls.pop_front()
        {
            return Poll::Ready(match response {
                Ok(body) => self.settle(call, &body),
                Err(error) => self.call_failed(call, &error),
            });
        }
        Poll::Pending
    }

    /// Answers the appends of a call. From the first append that must be retried, only QoS 0
    /// publishes are answered.
    fn settle(&mut self, call: BatchCall, body: &[u8]) -> WorkerStep {
        let mut appends = VecDeque::from(call.appends);
        let Some(outcomes) = decode_outcomes(body).filter(|all| all.len() == appends.len()) else {
            return self.retry_after_malformed_response(call.leader, appends);
        };

        let now = self.routing.node.env.now();
        self.remote.round_trip = now.saturating_sub(call.sent_at);
        if appends.iter().all(QueuedAppend::is_unhurried) {
            self.routing.rounds.answered();
        }

        for outcome in outcomes {
            let Some(queued) = appends.pop_front() else {
                break;
            };

            let retries = &mut self.remote.retries;
            match outcome.err().filter(AppendError::is_transient) {
                // A former leader answers `NotLeader` to a retained publish whose entry it could not
                // store, and may have stored the appends after it. `Removed` proves nothing for this
                // append, but does for the QoS 0 publishes after it.
                Some(AppendError::NotLeader | AppendError::Removed)
                    if !queued.is_at_most_once() =>
                {
                    retries.push(queued)
                }
                Some(error) => {
                    let unknown = (!queued.is_proven_unwritten(error)).then_some(error);
                    appends.push_front(queued);
                    self.requeue(appends, unknown);
                    return self.after_transient_failure(error);
                }
                None if !retries.is_empty() && !queued.is_at_most_once() => retries.push(queued),
                None => {
                    queued.answer(outcome);
                    self.progressed_at = now;
                }
            }
        }

        if self.remote.retries.is_empty() || self.remote.has_at_most_once() {
            return WorkerStep::Go;
        }
        self.requeue(appends, Some(AppendError::NotLeader));
        WorkerStep::Pause
    }

    fn retry_after_malformed_response(
        &mut self,
        leader: BrokerId,
        appends: VecDeque<QueuedAppend>,
    ) -> WorkerStep {
        tracing::error!(
            %leader,
            partition = %self.routing.node.partition_name(self.forwarder.id),
            "malformed response to forwarded appends; retrying"
        );
        self.requeue(appends, Some(AppendError::NotLeader));
        WorkerStep::Pause
    }

    /// Retries the appends of a call that has no response.
    fn call_failed(&mut self, call: BatchCall, error: &CallError) -> WorkerStep {
        tracing::debug!(
            leader = %call.leader,
            partition = %self.routing.node.partition_name(self.forwarder.id),
            %error,
            "failed to forward appends; retrying"
        );

        // If this batch was not enqueued, the leader enqueues no later batch of the pipeline
        // either.
        let unknown = error.is_outcome_unknown().then_some(AppendError::NotLeader);
        self.requeue(call.appends.into(), unknown);

        match error {
            CallError::Closed => WorkerStep::End,
            CallError::Busy => {
                // A leader that is short of memory pauses the queue, and never makes it fail.
                self.progressed_at = self.routing.node.env.now();
                WorkerStep::Pause
            }
            _ => WorkerStep::Pause,
        }
    }

    /// Returns the earlier retries, `first` and all later appends in flight to the front of the
    /// queue. If `unknown` is set, the appends may already be stored. Unacknowledged appends then
    /// fail with that error, because their guarantee is at most once.
    fn requeue(&mut self, first: VecDeque<QueuedAppend>, unknown: Option<AppendError>) {
        let behind = self.queue.len();
        let earlier = std::mem::take(&mut self.remote.retries);
        let may_be_stored = unknown.is_some() || !earlier.is_empty();

        let answered = earlier.into_iter().chain(first);
        for queued in answered.chain(self.remote.abandon()).rev() {
            match (queued.item.ack, unknown) {
                (Ack::None, Some(error)) => queued.answer(Err(error)),
                _ => self.queue.push_front(queued),
            }
        }

        if may_be_stored {
            let count = self.queue.len() - behind;
            self.mark_retry(count);
        }
    }
}
