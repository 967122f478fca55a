//! The inbox of a session: the messages that are queued for the client or in flight. The inbox does
//! no I/O and reads no clock.
//!
//! A follower of the log fills a queue ([`stream`], [`queue`]). When the queue is full, no message
//! is dropped, whatever the QoS: the follower keeps its position, and reads on once there is room.
//! Only QoS 0 that is more than [`QueueLimits::lag`] records behind by then is shed.
//!
//! I-MQTT-1: a matching record of QoS 1 or 2 is queued, handed out, in flight, done, or at or above
//! the follower's position. [`Inbox::positions`] passes no record that is queued or handed out, and
//! is stored together with the messages in flight.
//!
//! - [`reads`]: the choice of the next read of the log. Each of the [`replays`] has a separate
//!   stream.
//! - [`topics`]: the QoS 0 messages that have to wait for the window.
//! - [`pacing`]: the in-flight [`window`], and the [`holdup`] that a small one causes.
//! - [`flow`]: what a session may hold of the node's [`budget`]. Under [`pressure`], and for a client
//!   that does not read, messages are [`evicted`]. Shared [`payloads`] are charged once.
//! - [`backlog`]: the optional limits on the backlog.
//! - [`check`]: the checks of I-MQTT-1 that precede each write of the positions.

mod backlog;
pub(crate) mod budget;
pub(crate) mod check;
pub(crate) mod delivery;
mod evicted;
mod flow;
mod holdup;
pub(crate) mod inflight;
mod lazy;
pub(crate) mod matcher;
mod notes;
mod pacing;
pub(crate) mod payloads;
mod pressure;
mod queue;
mod reads;
mod replays;
mod stream;
pub(super) mod topics;
pub(crate) mod unread;
mod window;
mod withdraw;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
};

use mainstem_broker_follower::{LogFollower, TailPosition};
use mainstem_broker_mapping::QoS;
use mainstem_env::Timeline;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, TopicId};
use rustc_hash::FxHashMap;

use self::{
    backlog::Backlog,
    delivery::{Delivery, Origin, Token},
    flow::Flow,
    inflight::{InflightMessage, InflightSource},
    notes::SubscriptionNotes,
    pacing::Pacing,
    queue::DeliveryBatch,
    replays::Replay,
    stream::DeliveryStream,
};
pub(crate) use self::{
    backlog::BacklogLimits,
    budget::DeliveryBudget,
    holdup::Holdup,
    lazy::LazyInbox,
    replays::{ReplayGate, ReplaySlot},
    stream::{MatchedRange, ReadCounts, ReadJob, ReadPurpose, StreamId},
    window::WindowRule,
};
use super::records::packed::AmendableCheckpoint;
use super::retained::PendingRetained;
use crate::{
    limits::{BATCH_BYTES_MAX, BROADCAST_RESERVE},
    share::member::Member,
};

/// The capacity of [`Inbox::handed`] that is kept between batches, so that single messages need no
/// allocation.
const IDLE_HANDED_MAX: usize = 4;

/// The limits on a session's in-memory queue of messages to deliver.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    /// The number of records by which a subscriber may be behind the end of the log without losing
    /// QoS 0 messages.
    pub(crate) lag: i64,
}

/// The messages that are queued for one session or in flight to the client.
#[derive(Debug)]
pub(crate) struct Inbox {
    /// The log position and delivery queue of all of the session's subscriptions except `$replay`.
    own: DeliveryStream,
    replays: Vec<Replay>,
    /// True if the messages of `$replay` subscriptions come before the session's other messages in
    /// the next batch to the client.
    is_replays_turn: bool,
    flow: Flow,
    pacing: Pacing,
    /// The count of the session's undelivered messages, for enforcing the backlog limits. `None` if
    /// no such limit is configured.
    backlog: Option<Box<Backlog>>,
    /// The session's QoS 1 and 2 messages that have left the queues for the connection, and have no
    /// packet id in flight yet.
    handed: VecDeque<Token>,
    inflight: FxHashMap<u16, InflightMessage>,
    flights: u64,
    /// The progress of sending retained messages to new subscriptions. `None` unless a subscription
    /// has retained messages to come.
    retained: Option<Box<PendingRetained>>,
    /// The session's memberships in shared subscriptions that ask their groups for more messages
    /// once the queue has room.
    uncredited: Vec<Weak<Member>>,
    /// The inbox holds these notes, so that a session without subscriptions has none.
    notes: SubscriptionNotes,
    /// The checkpoint of this connection since which the follower has tracked its moves.
    pub(crate) amendable: Option<Arc<AmendableCheckpoint>>,
}

/// The records of shared subscriptions that go back to their groups for other members.
pub(crate) type Returned = Vec<(Arc<Member>, PartitionId, Offset)>;

// === impl Inbox ===

impl Inbox {
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self {
            own: DeliveryStream::new(None, limits),
            replays: Vec::new(),
            is_replays_turn: false,
            flow: Flow::default(),
            pacing: Pacing::default(),
            backlog: None,
            handed: VecDeque::new(),
            inflight: FxHashMap::default(),
            flights: 0,
            retained: None,
            uncredited: Vec::new(),
            notes: SubscriptionNotes::default(),
            amendable: None,
        }
    }

    /// Returns the number of this session's messages that wait in memory to be sent, including
    /// those of `$replay` subscriptions.
    pub(crate) fn queued(&self) -> usize {
        self.streams().map(|stream| stream.queue.pinned()).sum()
    }

    fn streams(&self) -> impl Iterator<Item = &DeliveryStream> {
        let replays = self.replays.iter().map(|replay| &replay.stream);
        std::iter::once(&self.own).chain(replays)
    }

    /// Returns the log position and queue of the plain subscriptions or of a `$replay`
    /// subscription. Returns `None` if that replay has ended.
    fn stream_mut(&mut self, id: StreamId) -> Option<&mut DeliveryStream> {
        Some(self.stream_and_retained(id)?.0)
    }

    /// Returns the delivery stream `id`. For the plain subscriptions, also returns the state of
    /// unsent retained messages, which must see each live message that the stream queues.
    fn stream_and_retained(
        &mut self,
        id: StreamId,
    ) -> Option<(&mut DeliveryStream, Option<&mut PendingRetained>)> {
        let Some(number) = id else {
            return Some((&mut self.own, self.retained.as_deref_mut()));
        };
        let replay = self
            .replays
            .iter_mut()
            .find(|replay| replay.start.number == number)?;
        Some((&mut replay.stream, None))
    }

    /// Returns the number of messages that have been put in flight so far.
    pub(super) fn flights(&self) -> u64 {
        self.flights
    }

    pub(crate) fn note_uncredited(&mut self, member: &Arc<Member>) {
        self.uncredited.push(Arc::downgrade(member));
    }

    /// Tells the shared subscriptions of a session how many more messages the session can take, for
    /// each membership that has used some credit. The inbox must have room, and `free` is the
    /// number of free slots in the connection's in-flight window.
    pub(crate) fn renew_credit(&mut self, free: usize) {
        if self.uncredited.is_empty() {
            return;
        }

        let allowance = self.flow.lasting_allowance();
        let room = self.own.queue.room(&allowance) as u64;
        let bytes = allowance
            .spare
            .max(allowance.floor)
            .min(allowance.read_ahead.max(BATCH_BYTES_MAX)) as u64;
        let free_max = self.left_for_groups(free + self.flow.withheld) as u64;
        let free = free_max.saturating_sub(self.flow.withheld as u64);

        let renew = |member: Arc<Member>| member.renew(room, bytes, free, free_max);
        self.uncredited
            .retain(|member| member.upgrade().is_some_and(renew));
    }

    pub(super) fn retained(&self) -> Option<&PendingRetained> {
        self.retained.as_deref()
    }

    pub(super) fn retained_mut(&mut self) -> Option<&mut PendingRetained> {
        self.retained.as_deref_mut()
    }

    /// Starts to track unsent retained messages, unless the inbox tracks some already.
    pub(super) fn begin_retained(&mut self) -> &mut PendingRetained {
        self.retained.get_or_insert_default()
    }

    pub(super) fn end_retained(&mut self) {
        debug_assert!(
            !self.retained().is_some_and(PendingRetained::has_work),
            "no subscription still waits for retained messages (I-MQTT-8)"
        );
        self.retained = None;
    }

    /// Returns the state of the session's unsent retained messages, and the log follower of the
    /// plain subscriptions, which that state may hold back.
    pub(super) fn retained_and_follower(
        &mut self,
    ) -> (Option<&mut PendingRetained>, &mut LogFollower) {
        (self.retained.as_deref_mut(), &mut self.own.follower)
    }

    /// Returns the log follower, which holds the read position of the session's plain subscriptions
    /// in each partition.
    pub(crate) fn follower(&self) -> &LogFollower {
        &self.own.follower
    }

    /// Returns the log follower of the session's plain subscriptions, for changing the followed
    /// Kafka topics.
    pub(crate) fn follower_mut(&mut self) -> &mut LogFollower {
        &mut self.own.follower
    }

    /// Returns the log follower of the plain subscriptions or of one `$replay` subscription.
    /// Returns `None` if that replay has ended.
    pub(crate) fn follower_of(&self, id: StreamId) -> Option<&LogFollower> {
        let Some(number) = id else {
            return Some(&self.own.follower);
        };
        let replay = self.replays.iter().find(|one| one.start.number == number)?;
        Some(&replay.stream.follower)
    }

    pub(crate) fn follower_of_mut(&mut self, id: StreamId) -> Option<&mut LogFollower> {
        Some(&mut self.stream_mut(id)?.follower)
    }

    /// Returns how many more messages may be queued for the plain subscriptions. The result is 0
    /// until half of the queue is free.
    pub(crate) fn room(&self) -> usize {
        self.own.queue.room(&self.flow.lasting_allowance())
    }

    /// Returns how many retained messages are worth reading now, and at least 1.
    pub(crate) fn room_for_retained(&self) -> usize {
        let bytes = self.flow.lasting_allowance().read_bytes();
        self.room().clamp(1, self.flow.messages_in(bytes))
    }

    /// Queues a retained message or a message of a shared subscription. Returns the delivery if it
    /// does not fit.
    pub(crate) fn push(&mut self, delivery: Delivery) -> Result<(), Delivery> {
        let mut allowance = self.flow.lasting_allowance();
        let pushed = self.own.queue.push(delivery, &mut allowance, None);
        self.spend(&allowance);
        pushed
    }

    /// Queues a `$SYS` message for the client. Such a QoS 0 message is not in the log, so it may
    /// use a reserve beyond the queue's limit. Returns whether the message fits.
    pub(crate) fn push_broadcast(&mut self, delivery: Delivery) -> bool {
        let queue = &mut self.own.queue;
        let fits = queue.pinned() < queue.limits.messages + BROADCAST_RESERVE;
        if fits {
            queue.enqueue(delivery);
        }
        fits
    }

    /// Queues the messages that the dispatcher of `tail` has matched for one stream, and empties
    /// `deliveries`. Returns whether the session has work to do.
    pub(crate) fn push_live(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        deliveries: &mut Vec<Delivery>,
    ) -> bool {
        let id = deliveries.first().and_then(|first| first.token.replay());
        let deliveries = deliveries.drain(..);
        let mut allowance = self.flow.allowance();
        let stream = self.stream_and_retained(id);
        let is_pushed = stream.is_some_and(|(stream, retained)| {
            stream.push_live(image, tail, deliveries, &mut allowance, retained)
        });
        self.spend(&allowance);
        is_pushed
    }

    /// Stops reading the Kafka topics for which `is_open` returns false. Topics that still exist
    /// keep the session's positions, or their messages would be delivered again.
    pub(crate) fn close_topics(&mut self, image: &Image, is_open: impl Fn(TopicId) -> bool) {
        let exists = |topic| image.topic_by_id(topic).is_some();
        // The queued messages are still sent, so the parked positions lie after those messages.
        self.own.follower.park(&is_open);
        self.own.follower.forget(|id| is_open(id) || exists(id));
        for replay in &mut self.replays {
            let stream = &mut replay.stream;
            stream.park(&self.handed, &is_open);
            stream.follower.forget(|id| is_open(id) || exists(id));
            stream.queue.retain_partitions(|id| is_open(id.topic));
        }
        self.settle();
    }

    /// Whether the session has a retained message that is not sent yet, either in the queue or
    /// handed to the connection.
    pub(super) fn holds_retained(&self) -> bool {
        let queued = self.own.queue.iter().map(|(_, delivery)| &delivery.token);
        self.handed.iter().chain(queued).any(Token::is_retained)
    }

    /// Returns, for each partition, the offset from which the session is still to get every
    /// matching record from the log, including QoS 0.
    pub(super) fn live_starts(&self) -> BTreeMap<PartitionId, Offset> {
        self.own.follower.complete_from().collect()
    }

    /// Whether the session's plain subscriptions are behind the end of the log by no more records
    /// than the delivery queue holds.
    pub(super) fn is_near_tails(&self) -> bool {
        self.own.follower.lag() <= self.own.queue.limits.messages as i64
    }

    /// Whether the session counts as a slow consumer: the session lags behind the log by more than
    /// the limit, and dropping QoS 0 messages does not help.
    pub(crate) fn is_too_slow(&self) -> bool {
        let queue = &self.own.queue;
        let waiting = queue.windowed().len();
        waiting == queue.pinned()
            && !self.is_excused()
            && (waiting > 0 || self.flow.is_stalled)
            && self.own.follower.lag() > queue.limits.lag
    }

    /// Takes the messages that may be sent now: up to `window` of QoS 1 and 2, and QoS 0, until the
    /// batch exceeds `bytes_max`. Expired messages are dropped, and counted in the second value.
    pub(crate) fn take(
        &mut self,
        window: usize,
        bytes_max: usize,
        time: &Timeline,
    ) -> (Vec<Delivery>, u64) {
        let mut batch =
            DeliveryBatch::new(window, bytes_max.min(self.flow.next_batch_bytes()), time);
        self.take_from_streams(&mut batch);

        for token in &batch.expired {
            self.acknowledge_shared(token);
        }
        let acked = batch
            .taken
            .iter()
            .filter(|taken| taken.qos > QoS::AtMostOnce);
        self.handed.extend(acked.map(|taken| taken.token.clone()));

        self.flow.note_taken(&batch);
        self.pause_backlog(true);
        self.settle();
        (batch.taken, batch.expired.len() as u64)
    }

    /// Fills `batch` from the queues of the plain subscriptions and of the replays. Replays come
    /// first in at most every other batch, and take turns among each other.
    fn take_from_streams(&mut self, batch: &mut DeliveryBatch) {
        if !self.is_replays_turn {
            self.own.queue.take(batch);
        }

        let from_own = batch.taken.len();
        for replay in &mut self.replays {
            replay.stream.queue.take(batch);
            replay.stream.follower.shrink();
        }
        if batch.taken.len() > from_own {
            self.replays.rotate_left(1);
        }

        if self.is_replays_turn {
            self.own.queue.take(batch);
        }
        self.own.follower.shrink();
        self.is_replays_turn = from_own > 0 && !self.replays.is_empty();
    }

    pub(super) fn acknowledge_shared(&self, token: &Token) {
        if let Origin::Shared(group) = &token.origin {
            group.acknowledge(token.partition, token.offset);
        }
    }

    /// Whether a message can be sent: one of QoS 0, or one of QoS 1 or 2 if `window` allows.
    pub(crate) fn has_deliverable(&self, window: usize) -> bool {
        let has_deliverable = |stream: &DeliveryStream| stream.queue.has_deliverable(window);
        !self.pacing.is_resending() && self.streams().any(has_deliverable)
    }

    /// Treats the messages that were handed out and never sent as done. The connection has
    /// discarded them as expired or oversized.
    pub(crate) fn forget_handed(&mut self) {
        while !self.handed.is_empty() {
            self.forget_first_handed();
        }
        self.handed.shrink_to(IDLE_HANDED_MAX);
    }

    /// Notes that a message that was handed out is now in flight or deliberately dropped.
    fn uncount(&mut self, token: &Token) {
        if matches!(token.origin, Origin::OwnFollower) {
            self.own.queue.uncount(1);
        }
    }

    fn forget_first_handed(&mut self) {
        if let Some(token) = self.handed.pop_front() {
            self.uncount(&token);
            self.acknowledge_shared(&token);
        }
    }

    /// Returns, for each partition, the lowest offset that has not been sent for the plain
    /// subscriptions. These positions and the messages in flight are all the delivery state that
    /// must be stored.
    pub(crate) fn positions(&self) -> Vec<(PartitionId, Offset)> {
        self.own.positions(&self.handed)
    }

    /// Returns those of [`Inbox::positions`] that [`LogFollower::moved`] names.
    pub(crate) fn moved_positions(&self) -> Option<Vec<(PartitionId, Offset)>> {
        self.own.moved_positions(&self.handed)
    }

    /// Returns the partitions, sorted, in which the session's position to store lags behind the
    /// dispatcher, because the session is catching up or has unsent messages.
    pub(crate) fn off_tail(&self) -> Vec<PartitionId> {
        let unsent = self.own.unsent(&self.handed).map(|(id, _)| id);
        let mut partitions: Vec<_> = self.own.follower.off_tail().chain(unsent).collect();
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    /// Handles the end of the connection: keeps the log positions and drops the delivery queues.
    /// Queued retained messages stay queued. Returns the records that go back to shared
    /// subscriptions.
    pub(crate) fn detach(&mut self) -> Returned {
        let mut returned = Returned::new();
        self.notes.with_starts = Vec::new();
        self.amendable = None;
        self.detach_replays();

        let has_dropped = self.handed.iter().any(Token::is_retained);
        let retained = self.retained.as_mut();
        let is_interrupted = retained.is_some_and(|pending| pending.on_detached(has_dropped));
        for delivery in self.own.detach(&self.handed) {
            match &delivery.token.origin {
                // The message's walk resumes after the last message that was sent.
                Origin::Retained(Some(_)) if is_interrupted => {}
                Origin::Retained(_) => self.own.queue.enqueue(delivery),
                Origin::Shared(group) => {
                    let token = &delivery.token;
                    returned.push((group.clone(), token.partition, token.offset));
                }
                Origin::OwnFollower | Origin::Replay(_) => {}
            }
        }
        for token in std::mem::take(&mut self.handed) {
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }

        // A message that a group still waits for goes to another member. That covers QoS 1, and QoS
        // 2 that was not sent.
        self.inflight.retain(|_, flight| {
            let InflightSource::Shared(group) = &mut flight.source else {
                return true;
            };
            let Some(group) = group.take() else {
                return true;
            };
            returned.push((group, flight.partition, flight.offset));
            false
        });

        // Sort the records, because the group may reassign the first before it hears of the last.
        returned.sort_by_key(|(_, partition, offset)| (*partition, *offset));

        self.flow = Flow::default();
        self.pacing = Pacing::default();
        self.backlog = None;
        self.uncredited = Vec::new();
        returned
    }
}

#[cfg(test)]
mod tests;
