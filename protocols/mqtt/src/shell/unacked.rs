//! Tracks enqueued QoS 0 publishes. The client never learns of a failure, so failures are counted
//! and logged here.
//!
//! A wake-up for each message would cost as much as the message. So tickets are checked only when
//! the connection is awake anyway, and when it ends. A ticket that waits for replicas holds up the
//! later ones, so a growing queue is swept as a whole. The log's queues bound the tickets that
//! remain.

use std::{
    collections::VecDeque,
    future::Future,
    pin::Pin,
    task::{Context as TaskContext, Poll, Waker},
};

use mainstem_broker::{PublishError, PublishTicket};

use super::{Context, end::CLOSE_STEP_TIMEOUT};

/// The tickets of one connection; boxed, since an idle one has none.
#[derive(Default)]
pub(crate) struct Unacked(Option<Box<Tickets>>);

struct Tickets {
    /// Oldest first.
    queue: VecDeque<PublishTicket>,
    /// The length at which the whole queue is swept.
    sweep_at: usize,
}

/// The queue length that triggers the first sweep.
const SWEEP_AT_MIN: usize = 1024;

// === impl Unacked ===

impl Unacked {
    pub(crate) fn push(&mut self, ticket: PublishTicket) {
        // The queue starts with room for one ticket, because a device that sleeps after a publish
        // keeps the allocation.
        let one = || {
            Box::new(Tickets {
                queue: VecDeque::with_capacity(1),
                sweep_at: SWEEP_AT_MIN,
            })
        };
        self.0.get_or_insert_with(one).queue.push_back(ticket);
    }

    /// Reports the failures that are known by now.
    pub(crate) fn check(&mut self, context: &Context, client_id: &str) {
        let Some(tickets) = &mut self.0 else { return };

        let mut task = TaskContext::from_waker(Waker::noop());
        let mut is_done = |ticket: &mut PublishTicket| {
            let count = ticket.reported_count();
            // The poll must not use the task's cooperative budget, which is for the socket.
            let mut ticket = tokio::task::unconstrained(ticket);
            let Poll::Ready(result) = Pin::new(&mut ticket).poll(&mut task) else {
                return false;
            };
            report(context, client_id, count, result);
            true
        };

        while tickets.queue.front_mut().is_some_and(&mut is_done) {
            tickets.queue.pop_front();
        }
        if tickets.queue.len() >= tickets.sweep_at {
            tickets.queue.retain_mut(|ticket| !is_done(ticket));
            tickets.sweep_at = SWEEP_AT_MIN.max(2 * tickets.queue.len());
        }

        if tickets.queue.is_empty() {
            self.0 = None;
        }
    }

    /// Waits up to [`CLOSE_STEP_TIMEOUT`] for the remaining tickets, and reports their failures.
    pub(crate) async fn finish(self, context: &Context, client_id: &str) {
        let Some(tickets) = self.0 else { return };
        let all = async {
            for ticket in tickets.queue {
                report(context, client_id, ticket.reported_count(), ticket.await);
            }
        };
        // A publish that takes longer is delayed, not lost.
        let _ = context.env.timeout(CLOSE_STEP_TIMEOUT, all).await;
    }
}

fn report(context: &Context, client_id: &str, count: usize, result: Result<(), PublishError>) {
    if let Err(error) = result {
        context.broker.mqtt().report_shed(client_id, count, &error);
    }
}
