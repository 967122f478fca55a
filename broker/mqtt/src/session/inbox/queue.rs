//! The messages that have been chosen for a client and wait to be sent.
//!
//! Each entry is a decision that is made once: the record, the granted QoS and the subscription
//! ids. While the client reads, an entry also pins the message in memory. For a client that does
//! not read, the messages are evicted and the decisions are kept ([`super::evicted`]).
//!
//! I-MQTT-7: the messages of a topic leave in arrival order, whatever the QoS.

use std::{collections::VecDeque, sync::Arc};

use mainstem_broker_mapping::{Message, QoS};
use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionId};

use super::{
    QueueLimits,
    budget::{Allowance, DeliveryBudget},
    delivery::{Delivery, Origin, Token},
    evicted::EvictedMessages,
    payloads::SHARED_PAYLOAD_BYTES_MIN,
    topics::WaitingTopics,
};
use crate::{
    limits::{DELIVERIES_PER_CALL_MAX, QUEUE_ENTRY_BYTES},
    session::retained::PendingRetained,
};

/// The queue of messages that wait to be sent to a client, for the session's plain subscriptions or
/// for one `$replay` subscription.
#[derive(Debug)]
pub(super) struct DeliveryQueue {
    pub(super) limits: QueueLimits,
    /// True for the queue of a `$replay` subscription, in which QoS 0 never passes other messages
    /// and counts for the stored positions.
    is_ordered: bool,
    /// The QoS 0 messages that need not wait for the client's window. The sequence number orders
    /// each message relative to `windowed`.
    passing: VecDeque<(u64, Delivery)>,
    /// The messages that wait for the client's in-flight window: QoS 1 and 2, and QoS 0 that must
    /// stay behind a waiting message of the same topic.
    windowed: VecDeque<(u64, Delivery)>,
    /// The queue entries whose messages were dropped from memory, and must be read from the log
    /// again. These follow the log's entries in `passing` and `windowed`. No new message is
    /// accepted until all evicted messages are reloaded.
    evicted: Option<Box<EvictedMessages>>,
    /// An index of the MQTT topics of the messages that wait for the client's in-flight window.
    /// Built only when a QoS 0 message arrives while messages wait.
    waiting_topics: Option<Box<WaitingTopics>>,
    /// True if a retained message may be among the messages that wait for the client's in-flight
    /// window.
    may_hold_retained: bool,
    sequence: u64,
    bytes: PinnedBytes,
    /// The sequence number of the first message whose large payload the queue has not tried to
    /// share yet.
    first_unshared: Option<u64>,
    /// True from when a message did not fit the delivery queue until the connection takes some
    /// messages.
    is_full: bool,
    /// The number of QoS 1 and 2 messages of plain subscriptions that the queue has accepted, and
    /// that are neither in flight nor deliberately dropped. Messages that are handed out still count.
    unsent_count: usize,
}

/// The bytes of memory that the messages in a delivery queue take. Evicted messages do not count.
#[derive(Debug, Default)]
struct PinnedBytes {
    all: usize,
    /// The part of `all` that lies in payloads with a charge of their own.
    shared: usize,
}

/// The batch of messages that one call collects for the connection, from all delivery queues of a
/// session.
pub(super) struct DeliveryBatch {
    /// The number of QoS 1 and 2 messages that may still be added to this batch before the client's
    /// in-flight window is full.
    window: usize,
    count_max: usize,
    bytes_max: usize,
    time: Timeline,
    pub(super) bytes: usize,
    pub(super) taken: Vec<Delivery>,
    pub(super) expired: Vec<Token>,
}

// === impl DeliveryBatch ===

impl DeliveryBatch {
    pub(super) fn new(window: usize, bytes_max: usize, time: &Timeline) -> Self {
        Self {
            window,
            count_max: window.max(DELIVERIES_PER_CALL_MAX),
            bytes_max,
            time: time.clone(),
            bytes: 0,
            taken: Vec::new(),
            expired: Vec::new(),
        }
    }
}

// === impl DeliveryQueue ===

impl DeliveryQueue {
    pub(super) fn new(limits: QueueLimits, is_ordered: bool) -> Self {
        Self {
            limits,
            is_ordered,
            passing: VecDeque::new(),
            windowed: VecDeque::new(),
            evicted: None,
            waiting_topics: None,
            may_hold_retained: false,
            sequence: 0,
            bytes: PinnedBytes::default(),
            first_unshared: None,
            is_full: false,
            unsent_count: 0,
        }
    }

    /// Returns the number of this delivery queue's messages that are in memory, rather than
    /// evicted.
    pub(super) fn pinned(&self) -> usize {
        self.passing.len() + self.windowed.len()
    }

    /// Returns the bytes of memory that the queued messages take. Evicted messages do not count.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.all
    }

    /// Gives the new messages' payloads the node's charge, if other sessions may share them. Returns
    /// the bytes of all such payloads in the queue.
    pub(super) fn share_payloads(&mut self, budget: &DeliveryBudget) -> usize {
        let Some(first) = self.first_unshared.take() else {
            return self.bytes.shared;
        };
        for list in [&mut self.passing, &mut self.windowed] {
            for (_, new) in list.iter_mut().rev().take_while(|(at, _)| *at >= first) {
                new.charge = budget.payloads.charge(&new.message, &budget.share);
                self.bytes.shared += shared_bytes(new);
            }
        }
        self.bytes.shared
    }

    /// Returns the memory that the queued messages cost the node, with their entries.
    pub(super) fn cost(&self) -> usize {
        self.bytes() + self.pinned() * QUEUE_ENTRY_BYTES
    }

    /// Returns the memory that the queue holds, with its references to evicted messages.
    pub(super) fn held(&self) -> usize {
        self.cost() + self.evicted.as_ref().map_or(0, |evicted| evicted.bytes())
    }

    /// Iterates over the queued deliveries that are in memory, with their sequence numbers: first
    /// those that wait for the in-flight window, and then the other QoS 0 messages, each in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(u64, Delivery)> + Clone {
        self.windowed.iter().chain(&self.passing)
    }

    /// Iterates in order over the queued deliveries that wait for a free slot in the client's
    /// in-flight window.
    pub(super) fn windowed(&self) -> impl ExactSizeIterator<Item = &Delivery> {
        self.windowed.iter().map(|(_, delivery)| delivery)
    }

    pub(super) fn has_evicted(&self) -> bool {
        self.evicted.is_some()
    }

    /// Returns how many new messages may be read from the log into the delivery queue, which is 0
    /// while messages are evicted.
    pub(super) fn room(&self, allowance: &Allowance) -> usize {
        if self.has_evicted() {
            return 0;
        }
        self.room_to_pin(allowance)
    }

    /// Returns how many more messages the delivery queue may hold in memory. The result is 0 until
    /// half of the queue is free, so that reads of the log are worth their cost. It is also 0 while
    /// the queue holds all that the session reads ahead.
    pub(super) fn room_to_pin(&self, allowance: &Allowance) -> usize {
        if !allowance.has_room(self.cost()) || (self.is_full && self.pinned() > 0) {
            return 0;
        }
        let bytes_max = allowance.read_ahead.min(self.limits.bytes / 2);
        if self.bytes() > bytes_max || self.pinned() > self.limits.messages / 2 {
            return 0;
        }
        (self.limits.messages - self.pinned()).max(1)
    }

    /// Queues a delivery, or returns the delivery if it does not fit.
    pub(super) fn push(
        &mut self,
        delivery: Delivery,
        allowance: &mut Allowance,
        retained: Option<&mut PendingRetained>,
    ) -> Result<(), Delivery> {
        if self.has_evicted() {
            return Err(delivery);
        }
        let bytes = delivery.message.queued_bytes();
        // An empty queue accepts one message of any size.
        let fits = self.pinned() == 0
            || (self.pinned() < self.limits.messages && self.bytes() + bytes <= self.limits.bytes);
        if !fits || !allowance.admit(&delivery.message, self.cost()) {
            self.is_full = true;
            return Err(delivery);
        }
        if let Some(retained) = retained {
            retained.on_queued(&delivery);
        }
        if is_counted(&delivery) {
            self.unsent_count += 1;
        }
        self.enqueue(delivery);
        Ok(())
    }

    /// Adds a message to the session's delivery queue, even if the queue's limits on messages and
    /// bytes are exceeded.
    pub(super) fn enqueue(&mut self, mut delivery: Delivery) {
        self.withdraw_replaced(&delivery);
        self.bytes.all += delivery.message.queued_bytes();
        self.sequence += 1;
        if delivery.message.payload.len() >= SHARED_PAYLOAD_BYTES_MIN {
            // A message that waits for an offline client holds nothing of the budget.
            delivery.charge = None;
            self.first_unshared.get_or_insert(self.sequence);
        }
        if delivery.qos == QoS::AtMostOnce && self.may_pass(&delivery.message) {
            self.passing.push_back((self.sequence, delivery));
        } else {
            self.windowed.push_back((self.sequence, delivery));
        }
    }

    /// Whether a QoS 0 message may pass the messages that wait for the window (I-MQTT-7).
    fn may_pass(&mut self, message: &Message) -> bool {
        if self.is_ordered || self.windowed.is_empty() {
            return !self.is_ordered;
        }
        let topics = self.waiting_topics.get_or_insert_default();
        !topics.contains(&self.windowed, &message.topic)
    }

    /// Removes a queued retained message that the live QoS 0 message `new` replaces, so that `new`
    /// need not wait for the window.
    fn withdraw_replaced(&mut self, new: &Delivery) {
        self.may_hold_retained =
            new.token.is_retained() || (self.may_hold_retained && !self.windowed.is_empty());
        let is_live = matches!(new.token.origin, Origin::OwnFollower);
        if self.may_hold_retained && is_live && new.qos == QoS::AtMostOnce && new.message.retain {
            self.windowed.retain(|(_, old)| {
                let is_replaced = old.token.is_retained()
                    && old.message.topic == new.message.topic
                    && old.token.partition == new.token.partition
                    && old.token.offset < new.token.offset;
                if is_replaced {
                    unpin(&mut self.bytes, old);
                    self.waiting_topics = None;
                }
                !is_replaced
            });
        }
    }

    /// Frees the memory of the queued messages that can be read from the log again, and keeps only
    /// references to the records.
    pub(super) fn evict(&mut self) {
        // Retained messages stay, and must not get ahead of older ones.
        let retained = self.iter().filter(|(_, entry)| entry.token.is_retained());
        let kept_to = retained.map(|(sequence, _)| *sequence).max();
        let is_evicted = |sequence: u64, entry: &Delivery| {
            Some(sequence) > kept_to && entry.token.is_from_own_follower()
        };
        let mut evicted = self.evicted.take().unwrap_or_default();
        let mut entries: Vec<_> = self.iter().filter(|(at, e)| is_evicted(*at, e)).collect();
        entries.sort_unstable_by_key(|(sequence, _)| *sequence);
        evicted.prepend(entries.into_iter().map(|(_, entry)| entry));
        self.evicted = (!evicted.is_empty()).then_some(evicted);
        let unsent_count = self.unsent_count;
        self.remove(is_evicted);
        self.unsent_count = unsent_count;
        self.passing.shrink_to_fit();
        self.windowed.shrink_to_fit();
    }

    /// Returns the partitions and offsets of the first `count` queued messages that were evicted
    /// from memory, for reading them again.
    pub(super) fn first_evicted(&self, count: usize) -> Vec<(PartitionId, Offset)> {
        let evicted = self.evicted.iter().flat_map(|evicted| evicted.records());
        evicted.take(count).map(|(record, _)| record).collect()
    }

    /// Puts a message that was read again from the log back into the first evicted queue entry, or
    /// drops the entry if `message` is `None`. Returns `false`, and does nothing, if that entry
    /// does not refer to `record`, or if `allowance` does not admit the message.
    pub(super) fn reload(
        &mut self,
        record: (PartitionId, Offset),
        message: Option<Arc<Message>>,
        allowance: &mut Allowance,
    ) -> bool {
        if message
            .as_ref()
            .is_some_and(|message| !allowance.admit(message, self.cost()))
        {
            self.is_full = true;
            return false;
        }

        let first = self.evicted.as_ref().and_then(|all| all.records().next());
        let evicted = self.evicted.as_mut();
        let Some(complete) = evicted.and_then(|evicted| evicted.pop(record)) else {
            return false;
        };
        self.evicted.take_if(|evicted| evicted.is_empty());

        if let Some(message) = message {
            self.enqueue(complete(message));
        } else if first.is_some_and(|(_, qos)| qos > QoS::AtMostOnce) {
            self.uncount(1);
        }
        true
    }

    /// Whether any queued message can be sent while the client's in-flight window has `window` free
    /// slots.
    pub(super) fn has_deliverable(&self, window: usize) -> bool {
        !self.passing.is_empty() || self.next_windowed(window).is_some()
    }

    /// Returns the sequence number of the first message that waits for the client's in-flight
    /// window, if `window` free slots allow sending that message.
    fn next_windowed(&self, window: usize) -> Option<u64> {
        let (sequence, delivery) = self.windowed.front()?;
        (window > 0 || delivery.qos == QoS::AtMostOnce).then_some(*sequence)
    }

    /// Moves messages from this delivery queue to the connection's `batch` in order, as far as the
    /// client's in-flight window and the batch's limits allow. Expired messages are set aside.
    pub(super) fn take(&mut self, batch: &mut DeliveryBatch) {
        self.is_full = false;
        let due = self.passing.len() + self.windowed.len().min(batch.window);
        batch.taken.reserve(due.min(DELIVERIES_PER_CALL_MAX));

        while batch.taken.len() < batch.count_max && batch.bytes <= batch.bytes_max {
            let queue = match (self.passing.front(), self.next_windowed(batch.window)) {
                (Some((first, _)), Some(second)) if second < *first => &mut self.windowed,
                (None, Some(_)) => &mut self.windowed,
                _ => &mut self.passing,
            };
            let Some((sequence, delivery)) = queue.pop_front() else {
                break;
            };
            debug_assert!(
                !self.is_overtaking(sequence, &delivery.message.topic),
                "a message passes no earlier one of its topic (I-MQTT-7)"
            );

            unpin(&mut self.bytes, &delivery);
            if delivery.message.has_expired(&batch.time) {
                if is_counted(&delivery) {
                    self.uncount(1);
                }
                batch.expired.push(delivery.token);
                continue;
            }

            batch.window -= usize::from(delivery.qos > QoS::AtMostOnce);
            batch.bytes += delivery.message.topic.len() + delivery.message.payload.len();
            batch.taken.push(delivery);
        }

        self.give_back_memory();
    }

    /// Whether a list begins with a message of `topic` that was queued before `sequence`.
    fn is_overtaking(&self, sequence: u64, topic: &str) -> bool {
        let lists = [&self.windowed, &self.passing];
        let mut firsts = lists.into_iter().filter_map(VecDeque::front);
        firsts.any(|(at, first)| *at < sequence && first.message.topic == topic)
    }

    /// Removes the queued in-memory deliveries that `is_removed` selects. The predicate sees the
    /// deliveries in the order of [`Self::iter`].
    pub(super) fn remove(&mut self, mut is_removed: impl FnMut(u64, &Delivery) -> bool) {
        let before = self.pinned();
        let mut dropped = 0;
        let mut keep = |(sequence, delivery): &(u64, Delivery)| {
            let is_removed = is_removed(*sequence, delivery);
            if is_removed {
                unpin(&mut self.bytes, delivery);
                if is_counted(delivery) {
                    dropped += 1;
                }
            }
            !is_removed
        };
        self.windowed.retain(&mut keep);
        self.passing.retain(&mut keep);
        self.uncount(dropped);
        if self.pinned() < before {
            self.is_full = false;
            self.waiting_topics = None;
        }
        self.give_back_memory();
    }

    /// Removes all queued deliveries, including evicted ones, from the partitions for which `keep`
    /// returns false.
    pub(super) fn retain_partitions(&mut self, keep: impl Fn(PartitionId) -> bool) {
        self.remove(|_, delivery| !keep(delivery.token.partition));
        if let Some(evicted) = &mut self.evicted {
            evicted.retain_partitions(keep);
        }
        self.evicted.take_if(|evicted| evicted.is_empty());
    }

    /// Frees the capacity of empty lists, so that a burst does not cost an idle session memory for
    /// ever.
    fn give_back_memory(&mut self) {
        assert!(
            self.pinned() > 0 || self.bytes() == 0,
            "an empty queue has no bytes"
        );

        if self.windowed.is_empty() {
            self.waiting_topics = None;
        }
        for queue in [&mut self.passing, &mut self.windowed] {
            if queue.is_empty() && queue.capacity() > 64 {
                queue.shrink_to(0);
            }
        }
    }

    /// Returns the partitions and offsets of the queued log records that the session's stored
    /// position must not pass, because the messages have not been sent.
    pub(super) fn unsent(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let pinned = self
            .windowed()
            .map(|delivery| &delivery.token)
            .filter(|token| token.is_from_own_follower())
            .map(|token| (token.partition, token.offset));
        let evicted = self
            .evicted
            .iter()
            .flat_map(|evicted| evicted.records())
            .filter(|(_, qos)| self.is_ordered || *qos > QoS::AtMostOnce)
            .map(|(record, _)| record);
        pinned.chain(evicted)
    }

    pub(super) fn unsent_count(&self) -> usize {
        self.unsent_count
    }

    /// Notes that `count` messages of [`Self::unsent_count`] are in flight or deliberately dropped.
    pub(super) fn uncount(&mut self, count: usize) {
        self.unsent_count = self.unsent_count.saturating_sub(count);
    }

    /// Returns the records of [`Self::unsent_count`] that are still queued or evicted.
    pub(super) fn counted(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let pinned = self
            .windowed()
            .filter(|delivery| is_counted(delivery))
            .map(|delivery| (delivery.token.partition, delivery.token.offset));
        let evicted = self.evicted.iter().flat_map(|evicted| evicted.records());
        pinned.chain(evicted.filter_map(|(record, qos)| (qos > QoS::AtMostOnce).then_some(record)))
    }

    /// Empties the delivery queue, and returns the QoS 1 and 2 deliveries that were in memory.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = Delivery> + use<> {
        let former = std::mem::replace(self, Self::new(self.limits, self.is_ordered));
        let queued = former.windowed.into_iter().map(|(_, delivery)| delivery);
        queued.filter(|delivery| delivery.qos > QoS::AtMostOnce)
    }
}

fn is_counted(delivery: &Delivery) -> bool {
    delivery.qos > QoS::AtMostOnce && matches!(delivery.token.origin, Origin::OwnFollower)
}

/// Subtracts a message from the byte count of a queue.
fn unpin(bytes: &mut PinnedBytes, delivery: &Delivery) {
    let own = delivery.message.queued_bytes();
    assert!(bytes.all >= own, "a queue has counted each of its messages");
    bytes.all -= own;
    bytes.shared -= shared_bytes(delivery);
}

fn shared_bytes(delivery: &Delivery) -> usize {
    delivery
        .charge
        .as_ref()
        .map_or(0, |_| delivery.message.payload.len())
}
