//! The node's budget for messages on their way to clients, and what it allows one session.
//!
//! Queues grow only while a quarter of the node's share for delivery stays free. Beyond that, a
//! session whose client can take a message still gets a few small ones, so nothing stops it. A
//! large message waits in a *lane*, which it occupies until the client's socket has taken it.
//! Clients that have shown that they read have a lane of their own.
//!
//! That last quarter is the *reserve* for in-flight windows. It has an account of its own, so the
//! bytes that wait for one client never narrow the window of another.
//!
//! A client that has acknowledged nothing, or that has become silent, keeps to the first half of
//! the reserve. The others may use all of it, and whatever the share has to spare. So paused
//! readers cannot keep a new collector from getting its window after its first flush.
//!
//! Clients that do not read cannot each get a copy of a large message, because they keep their
//! places in the lane. The price is that other clients can wait behind them until their write stall
//! closes them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use mainstem_broker_mapping::Message;
use mainstem_env::{Memory, MemoryKind, MemoryLease, MemoryShare, MemoryWait};

use super::payloads::SharedPayloads;
use crate::limits::{CATCH_UP_READ_BYTES, QUEUE_ENTRY_BYTES, SMALL_DELIVERY_BYTES};

/// The rounds of relief after which the sessions have given back all that they can. The first round
/// only finds out which of them are idle.
const RELIEF_ROUNDS: usize = 2;

/// The memory that all sessions of a node may hold for their clients.
#[derive(Debug)]
pub(crate) struct DeliveryBudget {
    pub(crate) share: MemoryShare,
    pub(super) payloads: SharedPayloads,
    /// The lanes of the clients that have not shown that they read, and of those that have. A lane
    /// only limits how much is in flight. The messages themselves are charged to `share`.
    lanes: [MemoryShare; 2],
    /// The reserve, which counts the messages in flight beyond each client's minimum. Like a lane,
    /// it is only a limit.
    pub(super) windows: MemoryShare,
    /// The further cap on the queues of clients that do not read (`mqtt.max.stalled.bytes`).
    stalled_max: usize,
    stalled: AtomicUsize,
    /// True if a session has begun to wait for memory since the last round of relief.
    has_starved: AtomicBool,
    /// The number of consecutive rounds of relief that have found the share tight.
    tight_rounds: AtomicUsize,
}

/// The bytes that a session may add to its queues at one moment.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    /// The bytes that are left under the cap on clients that do not read.
    pub(super) under_cap: usize,
    /// The bytes that the share has to spare for this session.
    pub(super) spare: usize,
    /// The bytes that each queue may hold whatever the share has. 0 if the client can take nothing.
    pub(super) floor: usize,
    /// The bytes that a lane has granted for one large message.
    pub(super) granted: usize,
    /// The cost of the large message that was last rejected, or 0.
    pub(super) wanted: usize,
    /// The queued bytes up to which a queue asks for another read.
    pub(super) read_ahead: usize,
    /// The most that the messages of one read may cost.
    pub(super) read_max: usize,
    /// True while the session may be behind because of a lack of memory or of an adaptive window.
    pub(super) is_excused: bool,
    /// True if only `is_excused` has kept a QoS 0 message from being shed.
    pub(super) has_spared: bool,
    /// True if the share has rejected a message.
    pub(super) has_rejected: bool,
    /// The cost of the message that has used the grant.
    pub(super) used_grant: Option<usize>,
}

/// Returns the memory that `message` costs in a queue, if no other queue holds it.
pub(crate) fn cost_of(message: &Message) -> usize {
    message.queued_bytes() + QUEUE_ENTRY_BYTES
}

/// Whether more than half of `share` is in use, so that idle holders must give their memory back.
pub(crate) fn is_tight(share: &MemoryShare) -> bool {
    share.used() > share.bytes_max() / 2
}

/// Returns the bytes by which `lease` may grow while a quarter of its share stays free.
pub(crate) fn spare_of(lease: &MemoryLease) -> usize {
    lease.room().saturating_sub(lease.share().bytes_max() / 8)
}

// === impl DeliveryBudget ===

impl DeliveryBudget {
    pub(crate) fn new(memory: &Memory, stalled_max: usize) -> Self {
        let lane = || Memory::new(memory.bytes_max() / 8).share(MemoryKind::Delivery);
        Self {
            share: memory.share(MemoryKind::Delivery),
            payloads: SharedPayloads::default(),
            lanes: [lane(), lane()],
            windows: Memory::new(memory.bytes_max() / 4).share(MemoryKind::Delivery),
            stalled_max,
            stalled: AtomicUsize::new(0),
            has_starved: AtomicBool::new(false),
            tight_rounds: AtomicUsize::new(0),
        }
    }

    /// Waits for a place of `bytes` in the lane of a client that `has_read`, or has not.
    pub(crate) fn enter_lane(&self, has_read: bool, bytes: usize) -> MemoryWait {
        self.lanes[usize::from(has_read)].take(bytes)
    }

    /// Whether the sessions must be visited now, to take memory back or to wake those that wait.
    pub(crate) fn needs_relief(&self) -> bool {
        self.has_starved.swap(false, Ordering::SeqCst)
            || is_tight(&self.share)
            || self.lanes.iter().any(|lane| lane.used() > 0)
    }

    /// Notes that a round of relief begins.
    pub(crate) fn count_round(&self) {
        if is_tight(&self.share) {
            self.tight_rounds.fetch_add(1, Ordering::Relaxed);
        } else {
            self.tight_rounds.store(0, Ordering::Relaxed);
        }
    }

    /// Whether the share is tight although the sessions have given back what they can.
    pub(super) fn stays_tight(&self) -> bool {
        self.tight_rounds.load(Ordering::Relaxed) > RELIEF_ROUNDS && is_tight(&self.share)
    }

    pub(super) fn note_starved(&self) {
        self.has_starved.store(true, Ordering::SeqCst);
    }

    /// Returns the bytes that are left under the cap on clients that do not read.
    pub(crate) fn under_cap(&self) -> usize {
        let stalled = self.stalled.load(Ordering::Relaxed);
        self.stalled_max.saturating_sub(stalled)
    }

    /// Replaces a session's `former` charge under that cap by `bytes`.
    pub(super) fn charge_stalled(&self, former: usize, bytes: usize) {
        // If `bytes` is smaller, the addition wraps around to a subtraction.
        let change = bytes.wrapping_sub(former);
        self.stalled.fetch_add(change, Ordering::Relaxed);
    }
}

// === impl Allowance ===

impl Allowance {
    /// Whether a read is worth its cost for a queue that holds `held` bytes. If so, the queue
    /// accepts the next message, unless that turns out to be a large one.
    pub(super) fn has_room(&self, held: usize) -> bool {
        let is_served = (held == 0 && self.wanted == 0) || self.granted >= self.wanted.max(1);
        self.under_cap > 0
            && (self.spare >= self.wanted.max(SMALL_DELIVERY_BYTES)
                || (self.floor > 0 && is_served))
    }

    /// Returns the cost of the messages after which one read ends.
    pub(super) fn read_bytes(&self) -> usize {
        let usual = self.read_ahead.max(2 * CATCH_UP_READ_BYTES);
        self.spare
            .max(self.floor)
            .min(self.read_max)
            .clamp(1, usual)
    }

    /// Decides whether a queue that holds `held` bytes may add `message`, and counts it if so.
    pub(super) fn admit(&mut self, message: &Arc<Message>, held: usize) -> bool {
        if self.under_cap == 0 {
            return false;
        }

        let cost = cost_of(message);
        let is_large = cost > SMALL_DELIVERY_BYTES;
        // A message that many sessions get at once is in memory only once.
        let is_light = || cost / Arc::strong_count(message) <= SMALL_DELIVERY_BYTES;
        let fits = cost <= self.spare
            || held + cost <= self.floor
            || (held == 0 && self.floor > 0 && is_light());
        if !fits && is_large && cost <= self.granted {
            (self.granted, self.used_grant) = (0, Some(cost));
        } else if !fits {
            self.has_rejected = true;
            self.wanted = self.wanted.max(if is_large { cost } else { 0 });
            return false;
        }

        if cost >= self.wanted {
            self.wanted = 0;
        }
        self.spare = self.spare.saturating_sub(cost);
        self.under_cap = self.under_cap.saturating_sub(message.queued_bytes());
        true
    }
}
