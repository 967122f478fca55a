//! Acknowledgements of one turn of a shard, delivered together.
//!
//! Completing a ticket can wake a thread. One after the other, between the writes, each would find
//! that thread asleep again: a wake, two switches and a drain of a single message for every append.
//! Delivered at the end of the turn they find it asleep once. Failures are not held back: they are rare.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use crate::{
    partition::append::{Appended, TicketSender},
    shard::inbox::finish,
};

/// Room for so many is kept; one large turn must not leave its room to a shard that falls silent.
const IDLE_CAPACITY: usize = 1024;

/// What is to be acknowledged at the end of the turn, in order.
#[derive(Default)]
pub(crate) struct Acks {
    tickets: Vec<(TicketSender, Appended)>,
    /// The room in the inbox of all of them: one permit for producers, one for leaders.
    permits: Vec<OwnedSemaphorePermit>,
}

// === impl Acks ===

impl Acks {
    /// The append has become what its ticket waits for.
    pub(crate) fn push(
        &mut self,
        ticket: TicketSender,
        appended: Appended,
        permit: OwnedSemaphorePermit,
    ) {
        self.tickets.push((ticket, appended));
        let mut held = self.permits.iter_mut();
        match held.find(|all| Arc::ptr_eq(all.semaphore(), permit.semaphore())) {
            Some(all) => all.merge(permit),
            None => self.permits.push(permit),
        }
    }

    /// Completes all tickets, and gives their room back first: who waits for room goes on with who
    /// waits for an acknowledgement.
    pub(crate) fn deliver(&mut self) {
        self.permits.clear();
        for (ticket, appended) in self.tickets.drain(..) {
            finish(ticket, Ok(appended));
        }
        self.tickets.shrink_to(IDLE_CAPACITY);
    }
}
