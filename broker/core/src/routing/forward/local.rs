//! The appends of a forwarding queue that are in flight in this node's own log.
//!
//! The queue keeps every append until the log has answered, because the log rejects the appends
//! that wait for the next segment if another node leads that segment. A QoS 0 publish is answered
//! at its write, and must not keep its room in the queue while an earlier append waits for the
//! replicas. So the two kinds wait in separate lists, and their numbers restore the order for a
//! retry.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use mainstem_log::AppendError;

use super::{
    QueuedAppend,
    worker::{ForwardWorker, WorkerStep},
};
use crate::routing::{AccessTicket, FollowUp, Outcome};

/// The appends in flight in a partition that this node leads.
#[derive(Default)]
pub(super) struct LocalPipeline {
    /// The appends that are retried after any transient failure, oldest first.
    acknowledged: VecDeque<LocalAppend>,
    /// The QoS 0 publishes, oldest first.
    at_most_once: VecDeque<LocalAppend>,
    /// The failed appends, which are retried once both lists are empty.
    retries: Vec<LocalAppend>,
    next_number: u64,
}

struct LocalAppend {
    /// The append's place in the order of the queue.
    number: u64,
    queued: QueuedAppend,
    ticket: AccessTicket,
    follow_up: Option<FollowUp>,
}

// === impl LocalPipeline ===

impl LocalPipeline {
    pub(super) fn is_empty(&self) -> bool {
        self.is_answered() && self.retries.is_empty()
    }

    fn is_answered(&self) -> bool {
        self.acknowledged.is_empty() && self.at_most_once.is_empty()
    }

    pub(super) fn push(
        &mut self,
        queued: QueuedAppend,
        ticket: AccessTicket,
        follow_up: Option<FollowUp>,
    ) {
        let list = if queued.is_at_most_once() {
            &mut self.at_most_once
        } else {
            &mut self.acknowledged
        };
        list.push_back(LocalAppend {
            number: self.next_number,
            queued,
            ticket,
            follow_up,
        });
        self.next_number += 1;
    }

    /// Stops waiting for the outcomes, and returns the appends in order.
    pub(super) fn abandon(&mut self) -> Vec<QueuedAppend> {
        let mut all = std::mem::take(&mut self.retries);
        all.extend(self.acknowledged.drain(..));
        all.extend(self.at_most_once.drain(..));
        all.sort_by_key(|append| append.number);
        all.into_iter().map(|append| append.queued).collect()
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.acknowledged.shrink_to_fit();
        self.at_most_once.shrink_to_fit();
    }

    /// Removes the oldest append of either list, if the log has answered that append.
    fn next_answered(&mut self, context: &mut Context<'_>) -> Option<(LocalAppend, Outcome)> {
        for list in [&mut self.at_most_once, &mut self.acknowledged] {
            if let Some(first) = list.front_mut()
                && let Poll::Ready(outcome) = Pin::new(&mut first.ticket).poll(context)
            {
                return Some((list.pop_front()?, outcome));
            }
        }
        None
    }
}

// === impl ForwardWorker ===

impl ForwardWorker {
    /// Answers the completed appends in flight. After a transient failure, returns the failed
    /// appends to the front of the queue as soon as no other append is in flight.
    pub(super) fn poll_tickets(&mut self, context: &mut Context<'_>) -> Poll<WorkerStep> {
        let mut next = Poll::Pending;
        while let Some((append, outcome)) = self.local.next_answered(context) {
            if next.is_pending() && outcome.is_ok() {
                self.progressed_at = self.routing.node.env.now();
            }
            next = Poll::Ready(WorkerStep::Go);
            self.settle_local(append, outcome);
        }

        if self.local.retries.is_empty() || !self.local.is_answered() {
            return next;
        }
        Poll::Ready(self.requeue_local())
    }

    /// Answers an append that the log has completed, or keeps the append for a retry.
    #[inline]
    fn settle_local(&mut self, append: LocalAppend, outcome: Outcome) {
        let local = &mut self.local;
        match outcome.err().filter(AppendError::is_transient) {
            Some(error) if !append.queued.is_at_most_once() => {
                self.chain.fail(error);
                local.retries.push(append);
                local.retries.extend(local.acknowledged.drain(..));
            }
            Some(error) if append.queued.is_proven_unwritten(error) => {
                self.chain.fail(error);
                local.retries.push(append);
            }
            // The follow-up of a retained publish may take long, and needs no capacity in the
            // queue.
            _ => {
                let reply = append.queued.reply;
                self.routing.finish(outcome, append.follow_up, reply);
            }
        }
    }

    /// Returns the failed appends to the front of the queue. No other append may be in flight.
    fn requeue_local(&mut self) -> WorkerStep {
        let retries = self.local.abandon();
        let count = retries.len();
        for queued in retries.into_iter().rev() {
            self.queue.push_front(queued);
        }
        self.mark_retry(count);

        let error = self.chain.failure().unwrap_or(AppendError::NotLeader);
        self.after_transient_failure(error)
    }
}
