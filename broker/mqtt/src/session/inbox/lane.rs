//! A queue and the feeds that fill it. A session has one lane for all its plain subscriptions, and
//! one for each replay.

use std::collections::{HashMap, VecDeque};

use mainstem_broker_mapping::{Message, QoS};
use mainstem_record::{Offset, PartitionId};

use super::{Feed, Mode, Pushed, Qos0, QueueLimits, rewind::GivenUp, topics::WaitingTopics};
use crate::{
    Delivery,
    delivery::{Origin, Token, route_order::RouteOrder},
    limits::DELIVERIES_PER_CALL_MAX,
};

/// A queue and the feeds that fill it.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) limits: QueueLimits,
    /// QoS 0 waits in `acked_queue` too: it keeps its place, and counts for the positions.
    is_ordered: bool,
    /// QoS 0 and the rest apart, so that a full window does not hold QoS 0 back; the number orders
    /// them among each other. QoS 0 is in `acked_queue` if a message of its topic was waiting there.
    pub(super) unacked_queue: VecDeque<(u64, Delivery)>,
    pub(super) acked_queue: VecDeque<(u64, Delivery)>,
    /// Of `acked_queue`; present once QoS 0 has met messages there.
    waiting_topics: Option<Box<WaitingTopics>>,
    pub(super) given_up: GivenUp,
    /// Whether a retained message may be in `acked_queue`.
    may_hold_retained: bool,
    sequence: u64,
    pub(super) bytes: usize,
    /// What is to come next did not fit; until some of the queue is taken.
    is_full: bool,
    pub(super) feeds: HashMap<PartitionId, Feed>,
    /// The feeds that are behind.
    pub(super) behind: VecDeque<PartitionId>,
    /// Where the read that is in flight must stop, for the order across a change of the routes.
    pub(super) read_limit: Option<Offset>,
    pub(super) order: RouteOrder,
    /// Present while retained messages are to come.
    pub(super) overtakers: Option<Box<super::overtakers::Overtakers>>,
}

/// What one call hands out, from all lanes.
pub(super) struct Batch {
    /// How many more of QoS 1 and 2 it may have.
    window: usize,
    count_max: usize,
    bytes_max: usize,
    now_ms: i64,
    pub(super) bytes: usize,
    pub(super) taken: Vec<Delivery>,
    pub(super) expired: Vec<Token>,
}

// === impl Batch ===

impl Batch {
    pub(super) fn new(window: usize, bytes_max: usize, now_ms: i64) -> Self {
        Self {
            window,
            count_max: window.max(DELIVERIES_PER_CALL_MAX),
            bytes_max,
            now_ms,
            bytes: 0,
            taken: Vec::new(),
            expired: Vec::new(),
        }
    }
}

// === impl Lane ===

impl Lane {
    pub(super) fn new(limits: QueueLimits, is_ordered: bool) -> Self {
        Self {
            limits,
            is_ordered,
            unacked_queue: VecDeque::new(),
            acked_queue: VecDeque::new(),
            waiting_topics: None,
            given_up: GivenUp::default(),
            may_hold_retained: false,
            sequence: 0,
            bytes: 0,
            is_full: false,
            feeds: HashMap::new(),
            behind: VecDeque::new(),
            read_limit: None,
            order: RouteOrder::default(),
            overtakers: None,
        }
    }

    pub(super) fn queued(&self) -> usize {
        self.unacked_queue.len() + self.acked_queue.len()
    }

    fn has_room_for(&self, message: &Message) -> bool {
        // One message always fits, however large it is.
        self.queued() == 0
            || (self.queued() < self.limits.messages
                && self.bytes + message.queued_bytes() <= self.limits.bytes)
    }

    /// How many more messages may be read for it; 0 until half of the queue is free, so that reads
    /// are worth their while. Here and below, `spare` is the bytes that the node allows it to add.
    pub(super) fn room(&self, spare: usize) -> usize {
        if spare == 0 || (self.is_full && self.queued() > 0) {
            return 0;
        }
        if self.bytes > self.limits.bytes / 2 || self.queued() > self.limits.messages / 2 {
            return 0;
        }
        (self.limits.messages - self.queued()).max(1)
    }

    pub(super) fn enqueue(&mut self, delivery: Delivery) {
        if let Some(overtakers) = &mut self.overtakers {
            overtakers.note(&delivery);
        }
        self.withdraw_replaced(&delivery);
        self.bytes += delivery.message.queued_bytes();
        self.sequence += 1;
        let queue = match delivery.qos == QoS::AtMostOnce && self.may_pass(&delivery.message) {
            true => &mut self.unacked_queue,
            false => &mut self.acked_queue,
        };
        queue.push_back((self.sequence, delivery));
    }

    /// Whether QoS 0 may pass what waits for the window (I-MQTT-7).
    fn may_pass(&mut self, message: &Message) -> bool {
        if self.is_ordered || self.acked_queue.is_empty() {
            return !self.is_ordered;
        }
        let topics = self.waiting_topics.get_or_insert_default();
        !topics.contains(&self.acked_queue, &message.topic)
    }

    /// What becomes of a delivery that `feed` reads from the log.
    pub(super) fn fate_of(&self, feed: &Feed, delivery: &Delivery) -> Qos0 {
        let token = &delivery.token;
        match self.given_up.is_due(token.partition, token.offset) {
            Some(true) => Qos0::Deliver,
            Some(false) => Qos0::Offline,
            None => feed.fate_of(delivery, self.limits.lag),
        }
    }

    /// QoS 0 need not wait for the window behind the retained message that it replaces.
    fn withdraw_replaced(&mut self, new: &Delivery) {
        let is_retained = |it: &Delivery| matches!(it.token.origin, Origin::Retained(_));
        self.may_hold_retained =
            is_retained(new) || (self.may_hold_retained && !self.acked_queue.is_empty());
        let is_live = matches!(new.token.origin, Origin::Feed);
        if self.may_hold_retained && is_live && new.qos == QoS::AtMostOnce && new.message.retain {
            self.acked_queue.retain(|(_, old)| {
                let is_replaced = is_retained(old)
                    && old.message.topic == new.message.topic
                    && old.token.partition == new.token.partition
                    && old.token.offset < new.token.offset;
                self.bytes -= usize::from(is_replaced) * old.message.queued_bytes();
                if is_replaced {
                    self.waiting_topics = None;
                }
                !is_replaced
            });
        }
    }

    /// Queues a delivery; gives it back if it does not fit.
    pub(super) fn push(&mut self, delivery: Delivery, spare: &mut usize) -> Result<(), Delivery> {
        if *spare == 0 || !self.has_room_for(&delivery.message) {
            self.is_full = true;
            return Err(delivery);
        }
        *spare = spare.saturating_sub(delivery.message.queued_bytes());
        self.enqueue(delivery);
        Ok(())
    }

    /// What the dispatcher of a partition found, in order.
    pub(super) fn push_live(
        &mut self,
        partition: PartitionId,
        deliveries: &mut Vec<Delivery>,
        mut spare: usize,
    ) -> Pushed {
        let mut pushed = Pushed::default();
        let (from, online_from) = match self.feeds.get(&partition) {
            Some(Feed {
                mode: Mode::Live(from),
                online_from,
                ..
            }) => (*from, *online_from),
            // Behind: it reads them itself. No feed: it does not want them any more.
            _ => return pushed,
        };
        let mut passed = from;
        for delivery in deliveries.drain(..) {
            let offset = delivery.token.offset;
            // Behind an open transaction, the dispatcher finds what was published while it was offline.
            let is_kept = offset >= online_from || delivery.qos > QoS::AtMostOnce;
            if offset < from || !self.given_up.is_due(partition, offset).unwrap_or(is_kept) {
                continue;
            }
            pushed.wake = true;
            if self.push(delivery, &mut spare).is_err() {
                self.set_mode(partition, Mode::Behind(offset));
                return pushed;
            }
            passed = offset.next();
        }
        // The dispatcher says that it has passed them a little later. Until then a position below one
        // of them could be written together with its flight, and it would come a second time.
        if let Some(feed) = self.feeds.get_mut(&partition) {
            feed.mode = Mode::Live(passed);
        }
        pushed
    }

    /// What the session read for a feed that was behind at `from`: all that matches up to `next`.
    pub(super) fn push_read(
        &mut self,
        partition: PartitionId,
        (from, next): (Offset, Offset),
        mut deliveries: Vec<Delivery>,
        mut spare: usize,
    ) -> Pushed {
        let mut pushed = Pushed::default();
        let Some(feed) = self.feeds.get(&partition) else {
            return pushed;
        };
        if feed.mode != Mode::Behind(from) || self.read_limit.is_some_and(|limit| limit <= from) {
            return pushed;
        }
        let next = self.read_limit.take().map_or(next, |limit| limit.min(next));
        deliveries.truncate(deliveries.partition_point(|delivery| delivery.token.offset < next));
        let mut shed = Vec::new();
        deliveries.retain(|delivery| {
            let fate = self.fate_of(feed, delivery);
            shed.extend((fate == Qos0::Shed).then_some(delivery.token.offset));
            fate == Qos0::Deliver
        });
        let mut reached = next;
        let acked = deliveries.iter().filter(|it| it.qos > QoS::AtMostOnce);
        self.acked_queue.reserve(acked.count());
        for delivery in deliveries {
            if let Err(left) = self.push(delivery, &mut spare) {
                reached = left.token.offset;
                break;
            }
            pushed.wake = true;
        }
        self.set_mode(partition, Mode::Behind(reached));
        // What lies behind it is read again, and counted then.
        pushed.dropped = shed.partition_point(|offset| *offset < reached) as u64;
        pushed.reached = Some(reached);
        pushed
    }

    pub(super) fn set_mode(&mut self, partition: PartitionId, mode: Mode) {
        let Some(feed) = self.feeds.get_mut(&partition) else {
            return;
        };
        feed.mode = mode;
        self.behind.retain(|other| *other != partition);
        if matches!(mode, Mode::Behind(_)) {
            self.behind.push_back(partition);
        }
    }

    /// Has the live feeds go on by reading, from the first record that was not pushed to them.
    pub(super) fn fall_behind(&mut self) {
        let known = self.behind.len();
        for (partition, feed) in &mut self.feeds {
            if matches!(feed.mode, Mode::Live(_)) {
                feed.mode = Mode::Behind(feed.next());
                self.behind.push_back(*partition);
            }
        }
        // The order of a hash map would differ between two runs of a simulation.
        self.behind.make_contiguous()[known..].sort_unstable();
    }

    /// Follows a partition from now on; a feed that is there stays as it is.
    pub(super) fn add_feed(&mut self, partition: PartitionId, feed: Feed) {
        if self.feeds.contains_key(&partition) {
            return;
        }
        if matches!(feed.mode, Mode::Behind(_)) {
            self.behind.push_back(partition);
        }
        self.order.add_feed(partition);
        self.feeds.insert(partition, feed);
    }

    /// Forgets the feeds that `keep` rejects.
    pub(super) fn retain_feeds(&mut self, mut keep: impl FnMut(PartitionId) -> bool) {
        self.feeds.retain(|partition, _| keep(*partition));
        self.order.retain(keep);
        self.given_up.forget_passed(&self.feeds);
        let feeds = &self.feeds;
        self.behind
            .retain(|partition| feeds.contains_key(partition));
    }

    /// The feeds that are behind, and where each goes on.
    pub(super) fn feeds_behind(&self) -> impl Iterator<Item = (PartitionId, &Feed, Offset)> {
        self.behind.iter().filter_map(|partition| {
            let feed = self.feeds.get(partition)?;
            match feed.mode {
                Mode::Behind(next) => Some((*partition, feed, next)),
                Mode::Live(_) => None,
            }
        })
    }

    /// How far a feed that is behind lags, in records. Giving up the queue adds nothing to it.
    pub(super) fn lag(&self) -> i64 {
        let lags = self
            .feeds_behind()
            .map(|(id, feed, _)| feed.position.lag(self.given_up.furthest(id, feed)));
        lags.max().unwrap_or(0)
    }

    /// Whether anything waits that `window` allows to be sent.
    pub(super) fn has_deliverable(&self, window: usize) -> bool {
        !self.unacked_queue.is_empty() || self.next_acked(window).is_some()
    }

    /// The number of the first of `acked_queue`, if `window` allows it to be sent.
    fn next_acked(&self, window: usize) -> Option<u64> {
        let (sequence, delivery) = self.acked_queue.front()?;
        (window > 0 || delivery.qos == QoS::AtMostOnce).then_some(*sequence)
    }

    /// Moves what may be sent now to `batch`.
    pub(super) fn take(&mut self, batch: &mut Batch) {
        self.is_full = false;
        let due = self.unacked_queue.len() + self.acked_queue.len().min(batch.window);
        batch.taken.reserve(due.min(DELIVERIES_PER_CALL_MAX));
        while batch.taken.len() < batch.count_max && batch.bytes <= batch.bytes_max {
            let queue = match (self.unacked_queue.front(), self.next_acked(batch.window)) {
                (Some((first, _)), Some(second)) if second < *first => &mut self.acked_queue,
                (None, Some(_)) => &mut self.acked_queue,
                _ => &mut self.unacked_queue,
            };
            let Some((_, delivery)) = queue.pop_front() else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(delivery.message.queued_bytes());
            if delivery.message.is_expired(batch.now_ms) {
                batch.expired.push(delivery.token);
                continue;
            }
            batch.window -= usize::from(delivery.qos > QoS::AtMostOnce);
            batch.bytes += delivery.message.topic.len() + delivery.message.payload.len();
            batch.taken.push(delivery);
        }
        self.give_back_memory();
    }

    /// Takes the deliveries that `is_removed` names out of the queue; it sees those of QoS 1 and 2
    /// first, each kind in order.
    pub(super) fn remove(&mut self, mut is_removed: impl FnMut(u64, &Delivery) -> bool) {
        let mut freed = 0;
        let mut keep = |(sequence, delivery): &(u64, Delivery)| {
            let is_removed = is_removed(*sequence, delivery);
            freed += usize::from(is_removed) * delivery.message.queued_bytes();
            !is_removed
        };
        self.acked_queue.retain(&mut keep);
        self.unacked_queue.retain(&mut keep);
        self.bytes = self.bytes.saturating_sub(freed);
        self.is_full &= freed == 0;
        self.waiting_topics.take_if(|_| freed > 0);
        self.give_back_memory();
    }

    /// A burst must not cost an idle session its memory for ever.
    fn give_back_memory(&mut self) {
        self.given_up.forget_passed(&self.feeds);
        self.waiting_topics.take_if(|_| self.acked_queue.is_empty());
        for queue in [&mut self.unacked_queue, &mut self.acked_queue] {
            if queue.is_empty() && queue.capacity() > 64 {
                queue.shrink_to(0);
            }
        }
    }

    /// Per partition the lowest offset that has not gone out. `handed` is what has left this lane and
    /// is not in flight yet.
    pub(super) fn positions<'a>(
        &'a self,
        handed: impl Iterator<Item = &'a Token>,
    ) -> Vec<(PartitionId, Offset)> {
        let mut lowest: HashMap<PartitionId, Offset> = HashMap::new();
        let queued = self.acked_queue.iter().map(|(_, delivery)| &delivery.token);
        for token in queued.chain(handed).filter(|token| token.is_fed()) {
            let entry = lowest.entry(token.partition).or_insert(token.offset);
            *entry = token.offset.min(*entry);
        }
        let position = |(partition, feed): (&PartitionId, &Feed)| {
            let passed = feed.next();
            let unsent = lowest.get(partition).copied().unwrap_or(passed);
            (*partition, passed.min(unsent))
        };
        let mut all: Vec<_> = self.feeds.iter().map(position).collect();
        all.sort_unstable();
        all
    }

    /// Drops the queue and all feeds; returns what was queued of QoS 1 and 2.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = Delivery> + use<> {
        let former = std::mem::replace(self, Self::new(self.limits, self.is_ordered));
        let queued = former.acked_queue.into_iter().map(|(_, delivery)| delivery);
        queued.filter(|delivery| delivery.qos > QoS::AtMostOnce)
    }
}
