//! Bounds the memory that a connected session holds, by what its client takes and by the node's
//! [budget](super::budget).
//!
//! A session is *stalled* while the socket accepts nothing, and also while the window is closed and
//! the client has not acknowledged anything on this connection. A further cap covers the queues of
//! all stalled sessions. A session that does not fit evicts its queued messages and reads them
//! again later.

use std::{cell::Cell, sync::Arc};

use mainstem_broker_mapping::QUEUED_OVERHEAD_BYTES;
use mainstem_env::MemoryLease;

use super::{
    Inbox,
    budget::{Allowance, DeliveryBudget, is_tight, spare_of},
    delivery::Origin,
    pressure::Reservation,
    queue::DeliveryBatch,
    stream::DeliveryStream,
};
use crate::{
    delivery::Wakeup,
    limits::{
        BATCH_BYTES_MAX, DELIVERY_FLOOR_BYTES, FIRST_BATCH_BYTES, FLIGHT_BYTES, GUARANTEED_WINDOW,
        QUEUE_ENTRY_BYTES, READ_AHEAD_BYTES_MIN, SMALL_DELIVERY_BYTES,
    },
};

/// The bytes that a connection must have taken to show that its client reads, if the client
/// acknowledges nothing.
const READER_BYTES_MIN: usize = 1 << 20;

/// The divisor that limits each batch of messages, for a client that has acknowledged nothing yet,
/// to a fraction of the bytes that the connection has taken before. Socket buffers accept a few
/// megabytes even for a client that does not read.
const BATCH_PART: usize = 256;

/// The flow control of a session's current connection: whether the client reads and acknowledges,
/// and the memory that is charged to the node's budget.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// The node's budget. `None` while the session has no connection.
    pub(super) budget: Option<Arc<DeliveryBudget>>,
    /// The memory that the session holds. `None` while the session has no connection.
    lease: Option<MemoryLease>,
    /// The session's part of the reserve for windows. `None` while the session has no connection.
    window_lease: Option<MemoryLease>,
    /// The bytes of the queued payloads that have a charge of their own, and are not in `lease`.
    shared_bytes: usize,
    /// The bytes that this session has charged under the cap on clients that do not read.
    charged: usize,
    /// The memory of the messages that the connection has got to resend, until it first reports
    /// or until an adaptive window has released them.
    pub(super) resend_bytes: usize,
    taken_bytes: usize,
    /// The cost of the largest recent batch, which fades with each smaller one.
    recent_batch: usize,
    /// The mean cost of a message in the last batch.
    recent_message: usize,
    /// The cost of the large message for which the queues had no memory, or 0.
    pub(super) wanted: usize,
    pub(super) reservation: Option<Box<Reservation>>,
    /// True if a lane has granted memory since the last round of relief.
    pub(super) is_grant_new: bool,
    /// The session's lag when it last lacked memory. `None` unless it is still excused for that.
    pub(super) excused_lag: Option<i64>,
    /// True if the connection's last request had an open window, and it has not stalled since.
    pub(super) can_take: bool,
    /// The number of messages that the connection's last request was granted.
    open_window: usize,
    /// The number of further messages that the largest window would have granted to that request.
    pub(super) withheld: usize,
    /// True if the client has taken messages since the last round of relief.
    pub(super) has_progress: bool,
    /// True if the session has had to give memory back, and reads nothing ahead while the share
    /// stays tight. It would otherwise read and evict the same messages in every round.
    pub(super) is_frugal: bool,
    /// True if the share has had nothing to spare at some look since the connection's last request.
    /// A later look could find memory, and so hide that the session needs to be woken.
    is_short: Cell<bool>,
    /// True if the last request was granted less than its window for lack of memory.
    is_window_cut: bool,
    pub(super) is_stalled: bool,
    has_acknowledged: bool,
    /// True while the connection waits for messages, and so runs as soon as it is woken.
    pub(super) is_waiting: bool,
    /// The token by which a dispatcher waits for this connection. Set from when the dispatcher
    /// wakes the connection until the connection runs.
    wakeup: Option<Wakeup>,
}

// === impl Flow ===

impl Flow {
    fn under_cap(&self) -> usize {
        self.budget
            .as_deref()
            .map_or(usize::MAX, DeliveryBudget::under_cap)
    }

    fn spare(&self) -> usize {
        // Shared payloads reduce the session's room as much as if they were in its lease.
        let spare = |lease| spare_of(lease).saturating_sub(self.shared_bytes / 2);
        self.lease.as_ref().map_or(usize::MAX, spare)
    }

    /// Returns the memory that further messages in flight may take. They cannot be taken back, so
    /// clients that `may_never_acknowledge` keep to the first half of the reserve.
    fn window_room(&self, may_never_acknowledge: bool) -> usize {
        let Some(lease) = &self.window_lease else {
            return usize::MAX;
        };

        if may_never_acknowledge {
            let reserve = lease.share();
            (reserve.bytes_max() / 2).saturating_sub(reserve.used())
        } else {
            lease.room().max(self.spare())
        }
    }

    pub(super) fn is_tight(&self) -> bool {
        self.lease
            .as_ref()
            .is_some_and(|lease| is_tight(lease.share()))
    }

    /// Whether the session can go on only once it gets memory.
    pub(super) fn is_starved(&self) -> bool {
        self.wanted > 0 || (self.is_short.get() && !self.can_take)
    }

    /// Whether the client has shown that it reads.
    pub(super) fn has_read(&self) -> bool {
        self.has_acknowledged || self.taken_bytes >= READER_BYTES_MIN
    }

    /// Returns the queued bytes up to which the session reads ahead: two of the client's batches.
    pub(super) fn read_ahead(&self) -> usize {
        READ_AHEAD_BYTES_MIN.max(2 * self.recent_batch)
    }

    /// Returns what the session may add to its queues from the log.
    pub(super) fn allowance(&self) -> Allowance {
        self.allowance_within(self.spare())
    }

    /// Returns what the session may add in messages that cannot be evicted. Such messages keep to
    /// the first half of the share.
    pub(super) fn lasting_allowance(&self) -> Allowance {
        let share = self.lease.as_ref().map(MemoryLease::share);
        let second_quarter = share.map_or(0, |share| share.bytes_max() / 8);
        self.allowance_within(self.spare().saturating_sub(second_quarter))
    }

    fn allowance_within(&self, spare: usize) -> Allowance {
        let is_tight = self.is_tight();
        let is_held_back = self.is_frugal || (is_tight && !self.can_take);
        let spare = if is_held_back { 0 } else { spare };
        if spare < SMALL_DELIVERY_BYTES {
            self.is_short.set(true);
        }

        let takeable = self.open_window.saturating_mul(self.recent_message);
        let floor = takeable
            .max(2 * self.recent_batch)
            .clamp(DELIVERY_FLOOR_BYTES, SMALL_DELIVERY_BYTES);
        // In a tight share, a read brings only what the client can take at once. Its memory is soon
        // free again, so that the next session can make a read that is worth its cost too.
        let (read_ahead, read_max) = if is_tight {
            (0, floor.max(takeable))
        } else {
            (self.read_ahead(), usize::MAX)
        };

        Allowance {
            under_cap: if self.is_stalled {
                self.under_cap()
            } else {
                usize::MAX
            },
            spare,
            floor: if self.can_take { floor } else { 0 },
            granted: match self.reservation.as_deref() {
                Some(Reservation::Granted(grant)) => grant.bytes(),
                _ => 0,
            },
            wanted: self.wanted,
            read_ahead,
            read_max,
            is_excused: self.excused_lag.is_some(),
            ..Allowance::default()
        }
    }

    /// Returns how many messages like the recent ones fit into `bytes`, and at least 1.
    pub(super) fn messages_in(&self, bytes: usize) -> usize {
        (bytes / self.recent_message.max(QUEUE_ENTRY_BYTES)).max(1)
    }

    /// Returns the bytes after which the next batch for the connection ends.
    pub(super) fn next_batch_bytes(&self) -> usize {
        let Allowance { spare, floor, .. } = self.allowance();
        let allowed = spare.max(floor).min(BATCH_BYTES_MAX);
        allowed.min(self.batch_bytes_max())
    }

    /// Notes that the connection has taken `batch`.
    pub(super) fn note_taken(&mut self, batch: &DeliveryBatch) {
        let count = batch.taken.len();
        if count == 0 {
            return;
        }
        let cost = batch.bytes + count * (QUEUED_OVERHEAD_BYTES + QUEUE_ENTRY_BYTES);
        self.taken_bytes = self.taken_bytes.saturating_add(batch.bytes);
        self.recent_batch = cost.max(self.recent_batch / 4 * 3);
        self.recent_message = cost / count;
        self.has_progress = true;
    }

    /// Returns the maximum bytes of messages to give the connection in one batch. The limit applies
    /// until the client acknowledges a message, because bytes that the socket does not accept stay
    /// in memory.
    fn batch_bytes_max(&self) -> usize {
        if self.budget.is_none() || self.has_acknowledged {
            usize::MAX
        } else {
            FIRST_BATCH_BYTES.max(self.taken_bytes / BATCH_PART)
        }
    }

    fn charge(&mut self, bytes: usize) {
        if let Some(budget) = &self.budget
            && bytes != self.charged
        {
            budget.charge_stalled(self.charged, bytes);
            self.charged = bytes;
        }
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.charge(0);
    }
}

// === impl Inbox ===

impl Inbox {
    /// Makes the present connection subject to the node's memory budget.
    pub(crate) fn set_budget(&mut self, budget: Arc<DeliveryBudget>) {
        self.flow.charge(0);
        self.flow.lease = Some(budget.share.lease());
        self.flow.window_lease = Some(budget.windows.lease());
        self.flow.budget = Some(budget);
    }

    /// Returns how many more messages shared subscriptions may send to this session: the `free`
    /// slots of the client's in-flight window, less the queued messages of shared subscriptions.
    /// Other messages do not count, or a busy subscription would keep the session's groups out of
    /// the window.
    pub(crate) fn left_for_groups(&self, free: usize) -> usize {
        let queued = self.own.queue.windowed();
        let shared = queued.filter(|entry| matches!(entry.token.origin, Origin::Shared(_)));
        free - shared.take(free).count()
    }

    /// Handles the connection's request for up to `window` messages of QoS 1 and 2, and returns the
    /// number that is granted, which may be lower under an adaptive window or to stay within the
    /// node's memory budget.
    pub(crate) fn ask(&mut self, mut window: usize) -> usize {
        self.release_resend_bytes();

        let guaranteed = GUARANTEED_WINDOW.saturating_sub(self.inflight.len());
        let may_never_acknowledge = !self.flow.has_acknowledged || self.pacing.seems_paused();
        let room = self.flow.window_room(may_never_acknowledge);
        let affordable = guaranteed.max(room / FLIGHT_BYTES);
        let unpaced = window.min(affordable);
        window = self.pacing.grant(window, self.inflight.len());
        self.flow.is_window_cut = window > affordable;
        self.flow.is_short.set(self.flow.is_window_cut);
        window = window.min(affordable);
        self.flow.withheld = unpaced - window;

        self.report_window_to_groups();
        (self.flow.can_take, self.flow.open_window) = (window > 0, window);
        self.review_pressure();

        if window == 0 {
            self.hold_backlog();
        }
        if window == 0 && self.flow.is_window_cut {
            self.excuse();
        }
        if window == 0 && !self.flow.has_acknowledged {
            self.stall();
        } else {
            self.flow.is_stalled = false;
        }

        self.settle();
        window
    }

    /// Marks the client as not reading until the next [`Inbox::ask`], and evicts the queued
    /// messages from memory if they exceed the cap on such clients.
    pub(crate) fn stall(&mut self) {
        self.hold_backlog();
        if std::mem::replace(&mut self.flow.is_stalled, true) {
            return;
        }
        self.flow.can_take = false;
        self.release_resend_bytes();
        let is_unused = |place: &mut Box<Reservation>| !matches!(**place, Reservation::Used(_));
        self.flow.reservation.take_if(is_unused);
        if self.queued_bytes() > self.flow.under_cap() {
            self.evict();
        }
        self.settle();
    }

    fn release_resend_bytes(&mut self) {
        if !self.pacing.holds_resends() {
            self.flow.resend_bytes = 0;
        }
    }

    /// Frees the memory of all that can be read from the log again.
    pub(super) fn evict(&mut self) {
        self.own.evict();
        for replay in &mut self.replays {
            replay.stream.evict();
        }
    }

    /// Notes that the client has acknowledged a message. Returns whether that releases messages
    /// that were held back.
    pub(crate) fn acknowledge(&mut self) -> bool {
        let is_released = self.pacing.release(self.inflight.len());
        let is_first = !std::mem::replace(&mut self.flow.has_acknowledged, true);
        self.settle();
        is_first || is_released || self.flow.is_window_cut
    }

    /// Whether a whole batch waits for a client that has not shown that it reads. Nothing more is
    /// read for such a client, because many such sessions may be waiting for reads at once.
    pub(crate) fn has_first_batch(&self) -> bool {
        self.own.queue.bytes() > self.flow.batch_bytes_max()
    }

    /// Records whether the session's connection is idle and waiting for messages, and releases any
    /// dispatcher that waits for the connection to run.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        self.flow.is_waiting = is_waiting;
        self.flow.wakeup = None;
    }

    /// Keeps a dispatcher's `wakeup` token until the connection has run, so that the dispatcher
    /// waits for the connection. Does nothing unless the connection is waiting for messages.
    pub(crate) fn woken_by(&mut self, wakeup: &Wakeup) {
        if self.flow.is_waiting && self.flow.wakeup.is_none() {
            self.flow.wakeup = Some(wakeup.clone());
        }
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.streams().map(|stream| stream.queue.bytes()).sum()
    }

    /// Returns the memory that the queued messages cost.
    pub(super) fn queued_cost(&self) -> usize {
        self.streams().map(|stream| stream.queue.cost()).sum()
    }

    /// Recomputes the bytes that this session charges to the node's memory budget.
    pub(super) fn settle(&mut self) {
        let flights = (self.inflight.len() + self.handed.len()) * FLIGHT_BYTES;
        let streams: usize = self.streams().map(DeliveryStream::held).sum();
        let flow = &mut self.flow;
        if let (Some(budget), Some(lease)) = (&flow.budget, &mut flow.lease) {
            flow.shared_bytes = self.own.queue.share_payloads(budget);
            for replay in &mut self.replays {
                flow.shared_bytes += replay.stream.queue.share_payloads(budget);
            }
            lease.set(streams - flow.shared_bytes + flights + flow.resend_bytes);
        }
        if let Some(lease) = &mut flow.window_lease {
            lease.set(flights.saturating_sub(GUARANTEED_WINDOW * FLIGHT_BYTES));
        }

        let bytes = if self.flow.is_stalled {
            self.queued_bytes()
        } else {
            0
        };
        self.flow.charge(bytes);
    }
}
