//! Passes the client's requests to the broker in order, and tracks the pending results.
//!
//! Only one *step* is enqueued with the broker at a time: publishes, a SUBSCRIBE or an UNSUBSCRIBE.
//! No later packet is decoded until the step is enqueued. A PUBLISH then leaves a ticket, and many
//! tickets can be open at once. Releases (PUBREL) need no order, and are made durable concurrently.
//!
//! Publishes that were read together are decoded first and queued as a `burst`. Each step takes as
//! many publishes as the broker stores in one append.
//!
//! A publish that fails transiently keeps its position: no later packet is read, and no later
//! message of this client is stored first. `retry` does the same for a PUBLISH that fails after it
//! was enqueued, for example on a full disk.

mod burst;
mod held;
mod retry;

use std::{
    collections::VecDeque,
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use mainstem_broker::{self as broker, PublishError, PublishTicket, Session};
use mainstem_env::{BoxFuture, Env};

use super::{convert, mount, spare::SpareSlots};
use crate::{
    codec::{PacketId, Subscribe, Unsubscribe},
    link,
    machine::{InboundPublish, Receipt},
};
use burst::Burst;
use held::HeldTopics;
use retry::{Retry, RetryState};
pub(crate) use retry::{Status, Ticket};

/// The number of attempts for a PUBLISH that fails transiently. Reading pauses meanwhile, and each
/// retry waits for [`ATTEMPT_PAUSE`]. After the last attempt the connection is closed, and the
/// client resends.
const ATTEMPTS_MAX: u32 = 20;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(250);

/// The number of releases in flight at which reading pauses.
const RELEASES_MAX: usize = 256;

/// The total size of unanswered publishes at which the reading of QoS 1 and 2 publishes pauses.
const UNANSWERED_BYTES_MAX: usize = 8 << 20;

/// The memory of an unanswered publish besides its bytes: its entries in the queues of this module,
/// and the header of its record.
const PUBLISH_OVERHEAD_BYTES: usize = 384;

thread_local! {
    static SPARE_TICKETS: SpareSlots<Ticket> = const { SpareSlots::new() };
}

/// The request that is being enqueued with the broker.
pub(crate) enum Step<'s> {
    Publish(BoxFuture<'s, (Burst, Result<PublishTicket, PublishError>)>),
    Subscribe(BoxFuture<'s, Stepped>),
    Unsubscribe {
        packet_id: PacketId,
        future: BoxFuture<'s, Result<Vec<bool>, PublishError>>,
    },
}

/// The result of a [`Step`].
pub(crate) enum Stepped {
    /// The result for the publishes at the front of the burst, which [`Inbound::pop_publish`] must
    /// remove.
    Published(Result<PublishTicket, PublishError>),
    Subscribed(
        Box<Subscribe>,
        Result<Vec<Result<broker::QoS, u8>>, PublishError>,
    ),
    Unsubscribed(PacketId, Result<Vec<bool>, PublishError>),
}

type Release<'s> = (PacketId, BoxFuture<'s, Result<bool, PublishError>>);

/// The client's requests that the broker has not answered.
#[derive(Default)]
pub(crate) struct Inbound<'s> {
    step: Option<Step<'s>>,
    /// Empty while a step owns the burst.
    burst: Burst,
    tickets: VecDeque<Ticket>,
    ticket_bytes: usize,
    /// The number and the size of the publishes in the burst, even while a step owns it.
    burst_count: usize,
    burst_bytes: usize,
    /// The bytes of other packets that share a buffer with the unanswered publishes.
    pinned_bytes: usize,
    retry_state: RetryState,
    /// The retry of the oldest ticket.
    retry: Option<Retry<'s>>,
    releases: Vec<Release<'s>>,
    /// `None` unless the client is a link.
    held: Option<Box<HeldTopics>>,
}

// === impl Inbound ===

impl<'s> Inbound<'s> {
    /// Returns the state for a link, whose publishes must not overtake a rejected one.
    pub(crate) fn of_link(receive_maximum: u16) -> Self {
        Self {
            held: Some(Box::new(HeldTopics::new(receive_maximum))),
            ..Self::default()
        }
    }

    /// Whether the next packet may be decoded.
    pub(crate) fn is_open(&self) -> bool {
        self.step.is_none()
            && self.burst.is_empty()
            && self.releases.len() < RELEASES_MAX
            && self.retry_state == RetryState::Flowing
    }

    /// Whether there is room to keep another PUBLISH until the broker answers.
    pub(crate) fn has_room(&self) -> bool {
        self.ticket_bytes < UNANSWERED_BYTES_MAX
    }

    /// The size of the unanswered publishes.
    pub(crate) fn bytes(&self) -> usize {
        self.burst_bytes + self.ticket_bytes
    }

    /// The memory that the unanswered publishes take, including their copies in the log's queues.
    pub(crate) fn charge(&self) -> usize {
        match self.burst_count + self.tickets.len() {
            0 => 0,
            count => 2 * self.bytes() + count * PUBLISH_OVERHEAD_BYTES + self.pinned_bytes,
        }
    }

    /// Notes that the latest publishes keep `bytes` of other packets in memory.
    pub(crate) fn pin(&mut self, bytes: usize) {
        self.pinned_bytes += bytes;
    }

    /// Whether a SUBSCRIBE is in flight. The new subscription's messages should not be sent before
    /// the SUBACK.
    pub(crate) fn is_subscribing(&self) -> bool {
        matches!(self.step, Some(Step::Subscribe(_)))
    }

    /// Whether a decoded PUBLISH is still to be enqueued with the broker.
    pub(crate) fn has_unsent_publish(&self) -> bool {
        matches!(self.step, Some(Step::Publish(_)))
            || !self.burst.is_empty()
            || self.retry_state != RetryState::Flowing
    }

    /// Whether nothing waits for the broker.
    pub(crate) fn is_idle(&self) -> bool {
        self.step.is_none()
            && self.burst.is_empty()
            && self.tickets.is_empty()
            && self.releases.is_empty()
    }

    /// Queues a PUBLISH that was decoded at `now`.
    pub(crate) fn publish(&mut self, publish: InboundPublish, now: Duration) {
        debug_assert!(self.step.is_none());
        if self.bytes() == 0 {
            self.pinned_bytes = 0;
        }
        self.burst_count += 1;
        self.burst_bytes += publish_bytes(&publish);
        self.burst.push(publish, now);
    }

    /// Whether the packet that begins with `first_byte` may be decoded into the burst.
    pub(crate) fn burst_takes(&self, first_byte: u8) -> bool {
        self.burst.takes(first_byte)
    }

    /// Whether a burst waits, and no earlier publish has to be retried first.
    pub(crate) fn can_start_burst(&self) -> bool {
        !self.burst.is_empty() && self.retry_state == RetryState::Flowing
    }

    /// Notes that the broker has rejected a publish.
    pub(crate) fn note_rejection(&mut self, publish: &InboundPublish) {
        if let Some(held) = &mut self.held
            && publish.receipt.is_some()
        {
            held.hold(publish.topic.as_str());
        }
    }

    /// Removes the burst's first publish if it would overtake a rejected one, and returns its
    /// receipt. Call this once before each [`Inbound::start_burst`].
    pub(crate) fn pop_held(&mut self) -> Option<Receipt> {
        let held = self.held.as_mut()?;
        if held.is_empty() {
            return None;
        }

        let first = self.burst.first()?;
        if first.receipt.is_none() || held.admits(first.topic.as_str(), first.dup) {
            return None;
        }
        let (publish, _) = self.pop_publish()?;
        publish.receipt
    }

    /// Starts to enqueue the burst, which [`Inbound::can_start_burst`] must allow. Returns the
    /// ticket if the burst was enqueued at once. Otherwise a step has begun.
    pub(crate) fn start_burst(
        &mut self,
        session: &'s Session,
        env: &'s Env,
    ) -> Option<PublishTicket> {
        // While a topic is held, each publish must pass `pop_held`.
        let has_hold = self.held.as_ref().is_some_and(|held| !held.is_empty());
        let count = if has_hold { 1 } else { self.burst.len() };

        let tried = self.burst.try_enqueue(session, count);
        if let Some(Ok(ticket)) = tried {
            return Some(ticket);
        }
        let burst = std::mem::take(&mut self.burst);
        let enqueued = burst.enqueue(session, env, count, tried);
        self.step = Some(Step::Publish(Box::pin(enqueued)));
        None
    }

    /// Removes the first PUBLISH of the burst, and returns it with the time at which it was
    /// decoded.
    pub(crate) fn pop_publish(&mut self) -> Option<(InboundPublish, Duration)> {
        let (publish, decoded_at) = self.burst.pop()?;
        self.burst_count -= 1;
        self.burst_bytes -= publish_bytes(&publish);
        Some((publish, decoded_at))
    }

    pub(crate) fn subscribe(
        &mut self,
        session: &'s Session,
        subscribe: &Subscribe,
        is_bridge: bool,
    ) {
        debug_assert!(self.step.is_none());
        let id = subscribe.subscription_identifier();
        let mut filters: Vec<_> = subscribe
            .subscriptions
            .iter()
            .map(|subscription| convert::filter_up(subscription, id, is_bridge))
            .collect();
        if let Some(mount_point) = session.mount_point() {
            for asked in &mut filters {
                asked.filter = mount_point.filter(&asked.filter);
            }
        }
        let subscribe = Box::new(subscribe.clone());
        self.step = Some(Step::Subscribe(Box::pin(async move {
            Stepped::Subscribed(subscribe, session.subscribe(filters).await)
        })));
    }

    pub(crate) fn unsubscribe(&mut self, session: &'s Session, unsubscribe: &Unsubscribe) {
        debug_assert!(self.step.is_none());
        let filters = unsubscribe
            .filters
            .iter()
            .map(|filter| mount::full_filter(session.mount_point(), filter))
            .collect();
        self.step = Some(Step::Unsubscribe {
            packet_id: unsubscribe.packet_id,
            future: session.unsubscribe(filters),
        });
    }

    pub(crate) fn release(&mut self, session: &'s Session, id: PacketId) {
        // The future is dropped if the connection ends first.
        session.note_pubrel(id.get());
        self.releases
            .push((id, Box::pin(session.release(id.get()))));
    }

    pub(crate) fn wait_for(&mut self, ticket: Ticket) {
        if self.tickets.capacity() == 0 && self.burst.is_empty() {
            self.tickets = SPARE_TICKETS.with(SpareSlots::lend);
        }
        self.tickets.reserve(self.burst.len() + 1);
        self.ticket_bytes += publish_bytes(&ticket.publish);
        self.tickets.push_back(ticket);
    }

    fn pop_ticket(&mut self) -> Option<Ticket> {
        let ticket = self.tickets.pop_front()?;
        self.ticket_bytes -= publish_bytes(&ticket.publish);
        self.pinned_bytes -= self.pinned_bytes / (self.tickets.len() + 1);
        Some(ticket)
    }

    /// Queues a PUBLISH that could not be enqueued for an ordered retry. No later packet is read
    /// until then.
    pub(crate) fn hold_back(&mut self, ticket: Ticket) {
        self.wait_for(ticket);
        if self.retry_state == RetryState::Flowing {
            self.retry_state = RetryState::Failing;
        }
    }

    /// Polls the current step, and returns its result once it is done.
    pub(crate) fn poll_step(&mut self, task: &mut TaskContext<'_>) -> Option<Stepped> {
        let done = match self.step.as_mut()? {
            Step::Publish(future) => future.as_mut().poll(task).map(|(burst, result)| {
                self.burst = burst;
                Stepped::Published(result)
            }),
            Step::Subscribe(future) => future.as_mut().poll(task),
            Step::Unsubscribe { packet_id, future } => future
                .as_mut()
                .poll(task)
                .map(|result| Stepped::Unsubscribed(*packet_id, result)),
        };
        match done {
            Poll::Ready(stepped) => {
                self.step = None;
                Some(stepped)
            }
            Poll::Pending => None,
        }
    }

    /// Polls the releases, and returns one that is done.
    pub(crate) fn poll_release(
        &mut self,
        task: &mut TaskContext<'_>,
    ) -> Option<(PacketId, Result<bool, PublishError>)> {
        for at in 0..self.releases.len() {
            let (id, future) = self.releases.get_mut(at)?;
            if let Poll::Ready(result) = future.as_mut().poll(task) {
                let id = *id;
                drop(self.releases.swap_remove(at));
                return Some((id, result));
            }
        }
        None
    }

    /// Frees the memory that an idle connection does not need.
    pub(crate) fn free_idle_buffers(&mut self) {
        SPARE_TICKETS.with(|spare| spare.take_back(&mut self.tickets));
        self.burst.free_idle_buffers();
        if self.releases.is_empty() {
            self.releases = Vec::new();
        }
    }
}

pub(super) fn publish_bytes(publish: &InboundPublish) -> usize {
    publish.topic.text().len() + publish.properties.raw().len() + publish.payload.len()
}

fn to_broker_publish(publish: &InboundPublish) -> broker::Publish {
    to_broker_publish_in(publish, String::new())
}

/// Like [`to_broker_publish`], and reuses the memory of `topic`.
fn to_broker_publish_in(publish: &InboundPublish, mut topic: String) -> broker::Publish {
    publish.topic.as_str().clone_into(&mut topic);
    broker::Publish {
        topic,
        payload: publish.payload.clone(),
        qos: convert::qos_up(publish.qos),
        retain: publish.retain,
        packet_id: publish.packet_id.map_or(0, PacketId::get),
        properties: link::unstamped(&publish.properties, publish.origin),
    }
}
