//! QoS 0 publishes that are enqueued. Nobody is told if one fails, so it is counted and logged here.
//!
//! Their tickets are looked at when the connection is awake anyway, and when it ends: a wake-up for
//! each message would cost as much as the message. One that waits for replicas holds up those behind it,
//! so a growing queue is swept as a whole. What is left is bounded by the queues of the log.

use std::{
    collections::VecDeque,
    future::Future,
    pin::Pin,
    task::{Context as TaskContext, Poll, Waker},
};

use mainstem_broker::{PublishError, PublishTicket};

use super::{Context, end::FAREWELL};

/// The tickets of one connection; boxed, since an idle one has none.
#[derive(Default)]
pub(crate) struct Unacked(Option<Box<Tickets>>);

struct Tickets {
    /// Oldest first.
    queue: VecDeque<PublishTicket>,
    /// The length at which the whole queue is looked at.
    sweep_at: usize,
}

/// Tickets that may wait behind the oldest before the first sweep.
const SWEEP_AT_MIN: usize = 1024;

// === impl Unacked ===

impl Unacked {
    pub(crate) fn push(&mut self, ticket: PublishTicket) {
        // A device that sleeps after a publish keeps that one.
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
            // Outside the task's budget, which is for the socket.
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

    /// Waits a little for the rest.
    pub(crate) async fn finish(self, context: &Context, client_id: &str) {
        let Some(tickets) = self.0 else { return };
        let all = async {
            for ticket in tickets.queue {
                report(context, client_id, ticket.reported_count(), ticket.await);
            }
        };
        // What takes longer is held up, not lost.
        let _ = context.env.timeout(FAREWELL, all).await;
    }
}

fn report(context: &Context, client_id: &str, count: usize, result: Result<(), PublishError>) {
    if let Err(error) = result {
        context.broker.mqtt().report_shed(client_id, count, &error);
    }
}
