//! QoS 0 publishes that are enqueued. Nobody is told if one fails, so it is counted and logged here.
//!
//! Their tickets are looked at when the connection is awake anyway, and when it ends: a wake-up for
//! each message would cost as much as the message. The queue is bounded by those of the log.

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

/// Oldest first.
struct Tickets(VecDeque<PublishTicket>);

// === impl Unacked ===

impl Unacked {
    pub(crate) fn push(&mut self, ticket: PublishTicket) {
        // A device that sleeps after a publish keeps that one.
        let one = || Box::new(Tickets(VecDeque::with_capacity(1)));
        self.0.get_or_insert_with(one).0.push_back(ticket);
    }

    /// Reports the failures that are known by now.
    pub(crate) fn check(&mut self, context: &Context, client_id: &str) {
        let Some(tickets) = &mut self.0 else { return };
        let mut task = TaskContext::from_waker(Waker::noop());
        while let Some(oldest) = tickets.0.front_mut() {
            // Outside the task's budget, which is for the socket.
            let mut oldest = tokio::task::unconstrained(oldest);
            let Poll::Ready(result) = Pin::new(&mut oldest).poll(&mut task) else {
                return;
            };
            tickets.0.pop_front();
            report(context, client_id, result);
        }
        self.0 = None;
    }

    /// Waits a little for the rest.
    pub(crate) async fn finish(self, context: &Context, client_id: &str) {
        let Some(tickets) = self.0 else { return };
        let all = async {
            for ticket in tickets.0 {
                report(context, client_id, ticket.await);
            }
        };
        // What takes longer is held up, not lost.
        let _ = context.env.timeout(FAREWELL, all).await;
    }
}

fn report(context: &Context, client_id: &str, result: Result<(), PublishError>) {
    if let Err(error) = result {
        context.broker.mqtt().report_shed(client_id, &error);
    }
}
