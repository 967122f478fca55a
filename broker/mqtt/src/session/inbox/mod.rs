//! What waits for one session, and what is in flight to it. Pure: no I/O, no clock.
//!
//! For every partition that the session wants there is a *feed*. A live feed is pushed by the
//! partition's dispatcher. When the queue is full, no message is dropped, whatever its QoS: the feed
//! falls behind at its offset, nothing more is pushed, and the session itself reads the log from
//! there once it has room, until it has caught up with the dispatcher and is live again. Only
//! QoS 0 that is more than [`QueueLimits::lag`] records behind by then is shed.
//!
//! ```text
//!                queue full                          read up to what the dispatcher handles
//!   Live(from) ─────────────> Behind(next)  ────────────────────────────────> Live(next)
//! ```
//!
//! I-MQTT-1: a record of QoS 1 or 2 that matches is in the queue, handed out, in flight, done, or at
//! or above [`Inbox::positions`] of its partition. The positions are what survives, so nothing is
//! missed. Becoming live again is safe because a dispatcher announces which records it is about to
//! handle (`Position::begin`) before it matches them, and pushes under the same lock.
//!
//! - [`lane`]: a queue and its feeds. Each of the [`replays`] has its own.
//! - [`turns`]: which feed may go on.
//! - [`topics`]: which QoS 0 has to wait for the window.
//! - [`flow`]: the node's budget for clients that do not read.
//! - [`rewind`]: how a session that does not fit it gives its queue up.
//! - [`backlog`]: the optional limits on what waits.

mod backlog;
mod flow;
mod lane;
mod lazy;
mod overtakers;
mod owed;
mod replays;
mod rewind;
mod topics;
mod turns;
mod withdraw;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
};

use mainstem_broker_mapping::QoS;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};
use rustc_hash::FxHashMap;

use self::{
    backlog::Backlog,
    flow::Flow,
    lane::{Batch, Lane},
    replays::Replay,
};
pub(crate) use self::{backlog::BacklogLimits, flow::StallBudget, lazy::LazyInbox};
pub(crate) use super::{
    feed::{Feed, Mode, Qos0},
    flight::{Flight, FlightSource},
};
use super::{late_join::LateJobs, retained_job::RetainedJob};
use crate::{
    Delivery,
    delivery::{Origin, Token},
    limits::BROADCAST_RESERVE,
    share::Member,
};

/// How much may wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    /// Records by which a feed may be behind without loss.
    pub(crate) lag: i64,
}

/// What waits for one session, and what is in flight to it.
#[derive(Debug)]
pub(crate) struct Inbox {
    /// Of everything but replays.
    own: Lane,
    replays: Vec<Replay>,
    /// Whether the replays come first in the next batch.
    is_replays_turn: bool,
    flow: Flow,
    /// `None` without limits.
    backlog: Option<Box<Backlog>>,
    /// QoS 1 and 2, given out and not yet in flight.
    pub(super) handed: VecDeque<Token>,
    pub(super) inflight: FxHashMap<u16, Flight>,
    pub(super) flights: u64,
    /// Retained messages that are still to be queued.
    pub(crate) retained_jobs: VecDeque<RetainedJob>,
    /// Those that this node does not know yet.
    pub(super) late_jobs: Option<Box<LateJobs>>,
    /// Whose they are; `None` unless that is to be stored.
    owed: Option<Box<owed::Owed>>,
    /// Memberships of share groups that get new credit when there is room.
    pub(crate) uncredited: Vec<Weak<Member>>,
}

/// What a push did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Pushed {
    /// The session has something to do.
    pub(crate) wake: bool,
    /// QoS 0 messages that were too far behind.
    pub(crate) dropped: u64,
    /// Where reading goes on, if what was read counts.
    pub(crate) reached: Option<Offset>,
}

/// Records of shared subscriptions that others must get.
pub(crate) type Returned = Vec<(Arc<Member>, PartitionId, Offset)>;

// === impl Inbox ===

impl Inbox {
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self {
            own: Lane::new(limits, false),
            replays: Vec::new(),
            is_replays_turn: false,
            flow: Flow::default(),
            backlog: None,
            handed: VecDeque::new(),
            inflight: FxHashMap::default(),
            flights: 0,
            retained_jobs: VecDeque::new(),
            late_jobs: None,
            owed: None,
            uncredited: Vec::new(),
        }
    }

    /// The messages that wait in memory.
    pub(crate) fn queued(&self) -> usize {
        let replays = self.replays.iter().map(|replay| replay.lane.queued());
        self.own.queued() + replays.sum::<usize>()
    }

    /// The lane of a replay, or else that of everything else.
    fn lane_mut(&mut self, replay: Option<u64>) -> Option<&mut Lane> {
        match replay {
            Some(number) => self.replay_mut(number).map(|replay| &mut replay.lane),
            None => Some(&mut self.own),
        }
    }

    /// How many more messages may be read for it; 0 until half of the queue is free, so that reads
    /// are worth their while.
    pub(crate) fn room(&self) -> usize {
        self.own.room(self.flow.spare())
    }

    /// Queues a delivery that belongs to no feed (retained, shared); gives it back if it does not
    /// fit.
    pub(crate) fn push(&mut self, delivery: Delivery) -> Result<(), Delivery> {
        self.own.push(delivery, &mut self.flow.spare())?;
        self.settle();
        Ok(())
    }

    /// Queues QoS 0 that is not in the log, also beyond a full queue; whether it fits even so.
    pub(crate) fn push_broadcast(&mut self, delivery: Delivery) -> bool {
        let fits = self.own.queued() < self.own.limits.messages + BROADCAST_RESERVE;
        if fits {
            self.own.enqueue(delivery);
        }
        fits
    }

    /// Whether the record of a delivery is still to come from its feed, and will not be dropped. The feed must
    /// have become live after the subscription did; see [`Inbox::expect_retained`].
    pub(crate) fn will_read(&self, delivery: &Delivery) -> bool {
        let token = &delivery.token;
        self.own.feeds.get(&token.partition).is_some_and(|feed| {
            self.own.fate_of(feed, delivery) == Qos0::Deliver
                && match feed.mode {
                    Mode::Behind(next) => next <= token.offset,
                    Mode::Live(next) => next.max(feed.position.done()) <= token.offset,
                }
        })
    }

    /// What the dispatcher of a partition found, in order: all for one replay, or all for none.
    pub(crate) fn push_live(
        &mut self,
        partition: PartitionId,
        deliveries: &mut Vec<Delivery>,
    ) -> Pushed {
        let replay = deliveries.first().and_then(|first| first.token.replay());
        let spare = self.flow.spare();
        let lane = self.lane_mut(replay);
        let pushed = lane.map(|lane| lane.push_live(partition, deliveries, spare));
        deliveries.clear();
        self.settle();
        pushed.unwrap_or_default()
    }

    /// What the session read for a feed that was behind at `from`: all that matches up to `next`.
    pub(crate) fn push_read(
        &mut self,
        (replay, partition): (Option<u64>, PartitionId),
        (from, next): (Offset, Offset),
        deliveries: Vec<Delivery>,
    ) -> Pushed {
        let spare = self.flow.spare();
        let lane = self.lane_mut(replay);
        let pushed = lane.map(|lane| lane.push_read(partition, (from, next), deliveries, spare));
        self.settle();
        pushed.unwrap_or_default()
    }

    /// Whether the session follows a partition for its plain subscriptions.
    pub(crate) fn has_feed(&self, partition: PartitionId) -> bool {
        self.own.feeds.contains_key(&partition)
    }

    /// Follows a partition from now on; a feed that is there stays as it is.
    pub(crate) fn add_feed(&mut self, partition: PartitionId, feed: Feed) {
        self.own.add_feed(partition, feed);
    }

    /// Forgets the feeds of plain subscriptions that `keep` rejects.
    pub(crate) fn retain_feeds(&mut self, keep: impl FnMut(PartitionId) -> bool) {
        self.own.retain_feeds(keep);
    }

    /// Whether a feed of a replay, or else of the plain subscriptions, is behind.
    pub(crate) fn is_behind(&mut self, (replay, partition): (Option<u64>, PartitionId)) -> bool {
        let lane = self.lane_mut(replay).filter(|lane| !lane.behind.is_empty());
        let feed = lane.and_then(|lane| lane.feeds.get(&partition));
        feed.is_some_and(|feed| matches!(feed.mode, Mode::Behind(_)))
    }

    /// Forgets the feed of a partition that is gone.
    pub(crate) fn remove_feed(&mut self, (replay, partition): (Option<u64>, PartitionId)) {
        if let Some(lane) = self.lane_mut(replay) {
            lane.retain_feeds(|other| other != partition);
        }
    }

    /// A feed of plain subscriptions that is behind, and where it must go on.
    pub(crate) fn next_behind(
        &mut self,
        image: impl FnOnce() -> Arc<Image>,
    ) -> Option<(PartitionId, Offset)> {
        self.own.next_behind(image)
    }

    /// Drops the retained jobs that `keep` rejects.
    pub(crate) fn retain_jobs(&mut self, keep: impl Fn(&RetainedJob) -> bool) {
        self.retained_jobs.retain(&keep);
        if let Some(late) = &mut self.late_jobs {
            late.jobs.retain(|_, job| keep(job));
        }
    }

    /// By partition, from where every record is still to come from its feed.
    pub(super) fn live_starts(&self) -> BTreeMap<PartitionId, Offset> {
        let start = |(id, feed): (&PartitionId, &Feed)| {
            let furthest = self.own.given_up.furthest(*id, feed);
            (
                *id,
                furthest.max(feed.position.begun()).max(feed.online_from),
            )
        };
        self.own.feeds.iter().map(start).collect()
    }

    /// What of retained messages comes before anything that was published later, so that none comes after what
    /// has replaced it; unless too much has been published.
    pub(crate) fn first_retained(&self) -> Option<&RetainedJob> {
        let first = self.retained_jobs.front().filter(|job| job.is_new)?;
        (self.own.lag() <= self.own.limits.messages as i64).then_some(first)
    }

    /// Whether it is too far behind, and dropping QoS 0 does not help.
    pub(crate) fn is_too_slow(&self) -> bool {
        let own = &self.own;
        own.unacked_queue.is_empty()
            && (!own.acked_queue.is_empty() || self.flow.is_stalled)
            && own.lag() > own.limits.lag
    }

    /// Takes what may be sent now: `window` of QoS 1 and 2, and QoS 0, until they exceed `bytes_max`.
    /// What has expired is dropped; the second value counts it. Replays come first in every other
    /// batch at most, and take turns among each other.
    pub(crate) fn take(
        &mut self,
        window: usize,
        bytes_max: usize,
        now_ms: i64,
    ) -> (Vec<Delivery>, u64) {
        let mut batch = Batch::new(window, bytes_max.min(self.flow.batch_bytes_max()), now_ms);
        if !self.is_replays_turn {
            self.own.take(&mut batch);
        }
        let from_own = batch.taken.len();
        for replay in &mut self.replays {
            replay.lane.take(&mut batch);
        }
        if batch.taken.len() > from_own {
            self.replays.rotate_left(1);
        }
        if self.is_replays_turn {
            self.own.take(&mut batch);
        }
        self.is_replays_turn = from_own > 0 && !self.replays.is_empty();
        for token in &batch.expired {
            self.acknowledge_shared(token);
        }
        let acked = batch
            .taken
            .iter()
            .filter(|taken| taken.qos > QoS::AtMostOnce);
        self.handed.extend(acked.map(|taken| taken.token.clone()));
        self.flow.taken_bytes = self.flow.taken_bytes.saturating_add(batch.bytes);
        self.pause_backlog(true);
        self.settle();
        (batch.taken, batch.expired.len() as u64)
    }

    pub(super) fn acknowledge_shared(&self, token: &Token) {
        if let Origin::Shared(group) = &token.origin {
            group.acknowledge(token.partition, token.offset);
        }
    }

    /// Whether anything of QoS 0, or of QoS 1 or 2 if `window` allows, waits.
    pub(crate) fn has_deliverable(&self, window: usize) -> bool {
        let mut replays = self.replays.iter();
        !self.flow.is_resending
            && (self.own.has_deliverable(window)
                || replays.any(|replay| replay.lane.has_deliverable(window)))
    }

    /// What was handed out and never sent counts as done: the connection has let it go (expired,
    /// larger than the client takes).
    pub(crate) fn forget_handed(&mut self) {
        for token in std::mem::take(&mut self.handed) {
            self.acknowledge_shared(&token);
        }
    }

    /// Per partition the lowest offset that has not gone out for plain subscriptions: with what is in
    /// flight, all that must survive of them.
    pub(crate) fn positions(&self) -> Vec<(PartitionId, Offset)> {
        let handed = self.handed.iter().filter(|token| token.replay().is_none());
        self.own.positions(handed)
    }

    /// The connection has ended: drops the queue and all feeds. The caller has taken
    /// [`Inbox::positions`] before. Retained messages that were queued stay queued.
    pub(crate) fn detach(&mut self) -> Returned {
        let mut returned = Returned::new();
        self.park_replays();
        let is_interrupted = self.interrupt_owed();
        for delivery in self.own.clear() {
            match &delivery.token.origin {
                // Its walk goes on behind the last message that was sent.
                Origin::Retained(1..) if is_interrupted => {}
                Origin::Retained(_) => self.own.enqueue(delivery),
                Origin::Shared(group) => {
                    let token = &delivery.token;
                    returned.push((group.clone(), token.partition, token.offset));
                }
                Origin::Feed | Origin::Replay(_) => {}
            }
        }
        for token in std::mem::take(&mut self.handed) {
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }
        // What a group still waits for goes to another member: QoS 1, and QoS 2 that was not sent.
        self.inflight.retain(|_, flight| {
            let FlightSource::Shared(group) = &mut flight.source else {
                return true;
            };
            let Some(group) = group.take() else {
                return true;
            };
            returned.push((group, flight.partition, flight.offset));
            false
        });
        // The group may hand out the first before it hears of the last.
        returned.sort_by_key(|(_, partition, offset)| (*partition, *offset));
        self.flow = Flow::default();
        self.backlog = None;
        self.uncredited = Vec::new();
        let late = self
            .late_jobs
            .iter_mut()
            .flat_map(|it| it.jobs.values_mut());
        for job in self.retained_jobs.iter_mut().chain(late) {
            job.is_new = false;
        }
        // The jobs go on in the next connection.
        self.own.overtakers = (!self.retained_jobs.is_empty()).then(Box::default);
        returned
    }
}

#[cfg(test)]
mod tests;
