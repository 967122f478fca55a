//! The ticket that reports the outcome of an enqueued PUBLISH.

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
    order::{Appends, Parked},
};
use crate::publish::Enqueued;

/// A future that completes when the PUBLISH may be acknowledged. Dropping the ticket does not
/// cancel the publish.
#[derive(Debug)]
#[must_use = "a publish may fail, and only its ticket reports the failure"]
pub struct PublishTicket {
    ticket: Ticket,
    count: usize,
    /// The number of the client's publishes that are lost if the awaited append fails. For
    /// forwarded QoS 0, that append is the connection's previous one.
    reported_count: usize,
    /// For a publish that is forwarded to another leader: the connection's tracker that takes over
    /// the wait if this ticket is dropped, and the partition and QoS to file it under.
    forwarded: Option<(Arc<Appends>, (PartitionId, QoS))>,
    /// A handle on the connection's append chain, held until the publish's outcome is seen. See
    /// [`Appends::chain`].
    chain: Option<AppendChain>,
}

/// The pending step, such as a log append, that must finish before a client's PUBLISH may be
/// acknowledged. A [`PublishTicket`] waits for this step.
#[derive(Debug)]
pub(crate) enum Ticket {
    /// The publish's outcome has been reported or handed over, so there is nothing left to wait
    /// for.
    Done,
    /// The publish added no record, because it was a stored repeat or was shed, so there is nothing
    /// to wait for.
    Nothing,
    /// The append of a QoS 1 or 2 publish, which is acknowledged when durable. For QoS 2, the
    /// reference names the session state to mark as stored.
    Append(AccessTicket, Option<InboundRef>),
    /// The append of a QoS 0 publish. The client gets no acknowledgement, and the ticket only
    /// reports a loss.
    Unacked(AccessTicket),
    /// A retained publish, whose outcome a separate task reports once the retained entry is stored
    /// too.
    Task(
        oneshot::Receiver<Result<(), PublishError>>,
        Option<InboundRef>,
    ),
    /// A QoS 2 publish that waits in the connection's queue for its intent to be stored, before
    /// being appended.
    Queued(
        oneshot::Receiver<Result<Enqueued, PublishError>>,
        Option<InboundRef>,
    ),
}

// === impl Enqueued ===

impl Enqueued {
    pub(crate) fn into_ticket(self, stored: Option<InboundRef>) -> Ticket {
        match self {
            Self::Append(ticket) => Ticket::Append(ticket, stored),
            Self::Task(receiver) => Ticket::Task(receiver, stored),
        }
    }
}

// === impl PublishTicket ===

impl PublishTicket {
    /// Creates the ticket that reports the outcome of `count` enqueued publishes of a connection.
    /// `forwarded` is the partition, if the append waits in the queue to another node's leader.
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
        // The newest ticket of a queue is parked, and the previously parked ticket takes its place
        // here. So every loss is reported, either by the connection or when the connection is wound
        // up.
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

    /// Whether the publish adds a record to the log if it succeeds. False for QoS 0 that was shed,
    /// and for a repeat of a stored publish.
    pub fn is_appended(&self) -> bool {
        !matches!(self.ticket, Ticket::Nothing)
    }

    /// Returns the number of the client's publishes that this ticket covers, which exceeds 1 if
    /// later publishes were batched into the same append.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of QoS 0 publishes that are lost if the ticket fails. For forwarded
    /// publishes, the ticket reports on the previous append.
    pub fn reported_count(&self) -> usize {
        self.reported_count
    }

    /// Hands the ticket of a forwarded publish to the connection's tracker, which waits for it when
    /// the connection ends. Returns the ticket that the tracker held before.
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
                        stored.note_stored();
                    }
                    break result.map(|_| ()).map_err(|error| append_error(&error));
                }
                Self::Unacked(ticket) => match ready!(Pin::new(ticket).poll(context)) {
                    // A log that closes may have written the record, which is then no loss.
                    Ok(_) | Err(AppendError::Closed) => break Ok(()),
                    Err(error) => break Err(append_error(&error)),
                },
                Self::Task(receiver, stored) => {
                    let result = ready!(Pin::new(receiver).poll(context));
                    if let (Ok(Ok(())), Some(stored)) = (&result, &stored) {
                        stored.note_stored();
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

/// A reference to the unreleased QoS 2 publish that is updated once the record is stored.
#[derive(Debug, Clone)]
pub(crate) struct InboundRef {
    pub(crate) entry: Arc<SessionEntry>,
    pub(crate) packet_id: u16,
    pub(crate) sequence: u64,
}

// === impl InboundRef ===

impl InboundRef {
    fn note_stored(&self) {
        let mut state = self.entry.state.lock();
        state.note_publish_stored(self.packet_id, self.sequence);
    }
}
