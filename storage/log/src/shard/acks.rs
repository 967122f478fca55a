//! Collects the acknowledgements of one turn of a shard, for delivery together.
//!
//! Completing a ticket can wake a thread. If tickets completed between the writes, each would find
//! that thread asleep again, costing a wake-up, two context switches and a one-message drain per
//! append. Delivery at the end of the turn wakes the thread once. Failures are rare, and are not
//! held back.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use crate::{
    partition::append::{Appended, TicketSender},
    shard::inbox::finish,
};

/// The capacity that is kept between turns, so that an idle shard does not hold the memory of one
/// large turn.
const IDLE_CAPACITY: usize = 1024;

/// The appends to acknowledge at the end of the turn, in order.
#[derive(Default)]
pub(crate) struct Acks {
    tickets: Vec<(TicketSender, Appended)>,
    /// The inbox permits of all these appends, merged into one permit for producers and one for
    /// leaders.
    permits: Vec<OwnedSemaphorePermit>,
}

// === impl Acks ===

impl Acks {
    /// Queues the acknowledgement of an append that has reached the requested durability.
    pub(crate) fn push(
        &mut self,
        ticket: TicketSender,
        appended: Appended,
        permit: OwnedSemaphorePermit,
    ) {
        self.tickets.push((ticket, appended));
        let held = self
            .permits
            .iter_mut()
            .find(|all| Arc::ptr_eq(all.semaphore(), permit.semaphore()));
        match held {
            Some(all) => all.merge(permit),
            None => self.permits.push(permit),
        }
    }

    /// Completes all tickets. The permits are released first, so that senders that wait for inbox
    /// room resume together with the senders that wait for an acknowledgement.
    pub(crate) fn deliver(&mut self) {
        self.permits.clear();
        for (ticket, appended) in self.tickets.drain(..) {
            finish(ticket, Ok(appended));
        }
        self.tickets.shrink_to(IDLE_CAPACITY);
    }
}
