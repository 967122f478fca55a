//! What becomes of a PUBLISH that has taken its place.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use mainstem_broker_core::routing::AccessTicket;
use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_log::{AppendChain, AppendError};
use mainstem_record::PartitionId;
use tokio::sync::oneshot;

use super::{
    SessionEntry,
    intents::Inbound,
    order::{Appends, Parked},
};
use crate::publish::Enqueued;

/// Completes when the PUBLISH may be acknowledged. Dropping it does not take the publish back.
#[derive(Debug)]
#[must_use = "a publish may fail, and only its ticket reports the failure"]
pub struct PublishTicket {
    ticket: Ticket,
    count: usize,
    /// The publishes that `ticket` reports on.
    reported_count: usize,
    /// Of a forwarded publish: who waits for it if this is dropped, and its queue.
    forwarded: Option<(Arc<Appends>, (PartitionId, QoS))>,
    /// Held until the outcome is seen: see [`Appends::chain`].
    chain: Option<AppendChain>,
}

/// What a [`PublishTicket`] waits for.
#[derive(Debug)]
pub(crate) enum Ticket {
    /// There is nothing to wait for.
    Done,
    /// Nothing was appended, and there is nothing to wait for.
    Nothing,
    /// Appended; acknowledged when durable.
    Append(AccessTicket, Option<Stored>),
    /// Appended; nobody is acknowledged.
    Unacked(AccessTicket),
    /// A task sees to it.
    Task(oneshot::Receiver<Result<(), PublishError>>, Option<Stored>),
    /// Waits for its turn in the QoS 2 queue.
    Queued(
        oneshot::Receiver<Result<Enqueued, PublishError>>,
        Option<Stored>,
    ),
}

// === impl Enqueued ===

impl Enqueued {
    pub(crate) fn into_ticket(self, stored: Option<Stored>) -> Ticket {
        match self {
            Self::Append(ticket) => Ticket::Append(ticket, stored),
            Self::Task(receiver) => Ticket::Task(receiver, stored),
        }
    }
}

// === impl PublishTicket ===

impl PublishTicket {
    /// `forwarded`: the partition, if the publish waits in its forwarding queue.
    pub(crate) fn new(
        ticket: Ticket,
        count: usize,
        qos: QoS,
        forwarded: Option<PartitionId>,
        appends: &Arc<Appends>,
    ) -> Self {
        let mut new = Self {
            ticket,
            count,
            reported_count: count,
            forwarded: forwarded.map(|id| (appends.clone(), (id, qos))),
            chain: None,
        };
        // The last one of a queue is parked, and its place is taken by the one that was: so the loss
        // of each is reported, by the connection or when it is wound up.
        if qos == QoS::AtMostOnce
            && new.forwarded.is_some()
            && let Some(displaced) = new.abandon()
        {
            (new.ticket, new.reported_count) = displaced;
        }
        new
    }

    pub(crate) fn holding(mut self, chain: Option<AppendChain>) -> Self {
        self.chain = chain;
        self
    }

    /// Whether there is a record for it, if it does not fail: there is none for QoS 0 that was shed,
    /// and none for a repeat of what was stored before.
    pub fn is_appended(&self) -> bool {
        !matches!(self.ticket, Ticket::Nothing)
    }

    /// How many publishes it stands for: one, and the followers that were taken with it.
    pub fn count(&self) -> usize {
        self.count
    }

    /// How many QoS 0 publishes are lost if it fails. If they are forwarded, it reports on the append before
    /// its own.
    pub fn reported_count(&self) -> usize {
        self.reported_count
    }

    /// Returns the ticket that it displaces, if it is parked.
    fn abandon(&mut self) -> Option<Parked> {
        if matches!(self.ticket, Ticket::Done | Ticket::Nothing) {
            return None;
        }
        let ticket = std::mem::replace(&mut self.ticket, Ticket::Done);
        let (appends, queue) = self.forwarded.take()?;
        appends.park(queue, (ticket, self.count))
    }
}

impl Drop for PublishTicket {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl Future for PublishTicket {
    type Output = Result<(), PublishError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.ticket).poll(context));
        self.chain = None;
        Poll::Ready(result)
    }
}

// === impl Ticket ===

impl Future for Ticket {
    type Output = Result<(), PublishError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let closing = || PublishError::Transient("the node is shutting down".to_owned());
        let result = loop {
            match &mut *self {
                Self::Done | Self::Nothing => return Poll::Ready(Ok(())),
                Self::Append(ticket, stored) => {
                    let result = ready!(Pin::new(ticket).poll(context));
                    if let (Ok(_), Some(stored)) = (&result, &stored) {
                        stored.update(|known| known.is_stored = true);
                    }
                    break result.map(|_| ()).map_err(|error| append_error(&error));
                }
                Self::Unacked(ticket) => match ready!(Pin::new(ticket).poll(context)) {
                    // A forwarding queue hands it to its own log and does not wait for the outcome.
                    Ok(_) | Err(AppendError::Closed) => break Ok(()),
                    Err(error) => break Err(append_error(&error)),
                },
                Self::Task(receiver, stored) => {
                    let result = ready!(Pin::new(receiver).poll(context));
                    if let (Ok(Ok(())), Some(stored)) = (&result, &stored) {
                        stored.update(|known| known.is_stored = true);
                    }
                    break result.unwrap_or_else(|_| Err(closing()));
                }
                Self::Queued(receiver, stored) => {
                    let enqueued = ready!(Pin::new(receiver).poll(context));
                    let stored = stored.take();
                    match enqueued.unwrap_or_else(|_| Err(closing())) {
                        Ok(enqueued) => *self = enqueued.into_ticket(stored),
                        Err(error) => break Err(error),
                    }
                }
            }
        };
        *self = Self::Done;
        Poll::Ready(result)
    }
}

/// Whose record is stored.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) entry: Arc<SessionEntry>,
    pub(crate) packet_id: u16,
    pub(crate) sequence: u64,
}

// === impl Stored ===

impl Stored {
    pub(crate) fn update(&self, change: impl FnOnce(&mut Inbound)) {
        let mut state = self.entry.state.lock();
        let known = state.inbound.get_mut(&self.packet_id);
        if let Some(known) = known.filter(|known| known.sequence == self.sequence) {
            change(known);
        }
    }
}
