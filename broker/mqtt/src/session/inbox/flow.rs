//! Bounds the memory that clients which do not read can cost.
//!
//! A session is *stalled* while the socket accepts nothing, and also while the window is closed and
//! the client has not acknowledged anything on this connection. One budget per node covers the
//! queues of all stalled sessions, and the messages in flight to clients that have acknowledged
//! none. A session that does not fit evicts its queued messages and reads them again later. Clients
//! that read are bound only by the limits of their own queues.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::{Inbox, delivery::Origin};
use crate::{
    delivery::Wakeup,
    limits::{FIRST_BATCH_BYTES, FLIGHT_BYTES, UNACKNOWLEDGED_WINDOW_MIN},
};

/// The divisor that limits each batch of messages, for a client that has acknowledged nothing yet,
/// to a fraction of the bytes that the connection has taken before. Socket buffers accept a few
/// megabytes even for a client that does not read.
const BATCH_PART: usize = 256;

/// The node-wide limit on the memory that is held for MQTT clients that do not read their socket or
/// acknowledge messages.
#[derive(Debug)]
pub(crate) struct StallBudget {
    bytes_max: usize,
    used: AtomicUsize,
}

/// The flow control of a session's current connection: the in-flight window, whether the client
/// reads and acknowledges, and the memory charged to the node's budget for clients that do not.
#[derive(Debug, Default)]
pub(super) struct Flow {
    /// The node-wide memory budget for clients that do not read. `None` while the session has no
    /// connection.
    budget: Option<Arc<StallBudget>>,
    /// The bytes that this session has charged to the node's memory budget for clients that do not
    /// read.
    charged: usize,
    pub(super) taken_bytes: usize,
    pub(super) is_stalled: bool,
    has_acknowledged: bool,
    /// The maximum number of unacknowledged QoS 1 and 2 messages on this connection: the client's
    /// Receive Maximum.
    window: usize,
    /// True while more messages of an earlier connection are being resent than the client's Receive
    /// Maximum allows at once. QoS 0 must not pass those messages.
    pub(super) is_resending: bool,
    /// True while the connection waits for messages, and so runs as soon as it is woken.
    is_waiting: bool,
    /// The token by which a dispatcher waits for this connection. Set from when the dispatcher
    /// wakes the connection until the connection runs.
    wakeup: Option<Wakeup>,
}

// === impl StallBudget ===

impl StallBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            used: AtomicUsize::new(0),
        }
    }
}

// === impl Flow ===

impl Flow {
    fn free(&self) -> usize {
        self.budget.as_ref().map_or(usize::MAX, |budget| {
            let used = budget.used.load(Ordering::Relaxed);
            budget.bytes_max.saturating_sub(used)
        })
    }

    /// Returns the bytes that the session may add to its delivery queues: the free part of the
    /// node's budget if the client is stalled, and otherwise no limit.
    pub(super) fn spare(&self) -> usize {
        if self.is_stalled {
            self.free()
        } else {
            usize::MAX
        }
    }

    /// Returns the maximum bytes of messages to give the connection in one batch. The limit applies
    /// until the client acknowledges a message, because bytes that the socket does not accept stay
    /// in memory.
    pub(super) fn batch_bytes_max(&self) -> usize {
        if self.budget.is_none() || self.has_acknowledged {
            usize::MAX
        } else {
            FIRST_BATCH_BYTES.max(self.taken_bytes / BATCH_PART)
        }
    }

    fn charge(&mut self, bytes: usize) {
        let Some(budget) = self.budget.as_ref().filter(|_| bytes != self.charged) else {
            return;
        };
        // If `bytes` is smaller, the addition wraps around to a subtraction.
        let change = bytes.wrapping_sub(self.charged);
        budget.used.fetch_add(change, Ordering::Relaxed);
        self.charged = bytes;
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.charge(0);
    }
}

// === impl Inbox ===

impl Inbox {
    /// Makes the present connection subject to the node's memory budget for clients that do not
    /// read.
    pub(crate) fn set_budget(&mut self, budget: Arc<StallBudget>) {
        self.flow.charge(0);
        self.flow.budget = Some(budget);
    }

    /// Sets the maximum number of unacknowledged messages (Receive Maximum) for a new connection,
    /// on which the messages in flight are about to be resent.
    pub(crate) fn set_window(&mut self, window: u16) {
        self.flow.window = usize::from(window.max(1));
        self.flow.is_resending = self.inflight.len() > self.flow.window;
    }

    /// Returns the maximum number of unacknowledged QoS 1 and 2 messages on the session's current
    /// connection, which is the client's Receive Maximum.
    pub(crate) fn window(&self) -> usize {
        self.flow.window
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
    /// number that is granted. A client that has acknowledged nothing yet may get fewer, to stay
    /// within the node's memory budget.
    pub(crate) fn ask(&mut self, mut window: usize) -> usize {
        if !self.flow.has_acknowledged {
            let granted = UNACKNOWLEDGED_WINDOW_MIN.saturating_sub(self.inflight.len());
            window = window.min(granted.max(self.flow.free() / FLIGHT_BYTES));
        }
        if window == 0 {
            self.hold_backlog();
        }
        if window == 0 && !self.flow.has_acknowledged {
            self.stall();
        } else {
            self.flow.is_stalled = false;
            self.settle();
        }
        window
    }

    /// Marks the client as not reading until the next [`Inbox::ask`], and evicts the queued
    /// messages from memory if they exceed the node's budget for such clients.
    pub(crate) fn stall(&mut self) {
        self.hold_backlog();
        if std::mem::replace(&mut self.flow.is_stalled, true) {
            return;
        }
        if self.queued_bytes() > self.flow.free() {
            self.own.queue.evict();
            for replay in &mut self.replays {
                replay.stream.queue.evict();
            }
        }
        self.settle();
    }

    /// Notes that the client has acknowledged a message. Returns whether that releases messages
    /// that were held back.
    pub(crate) fn acknowledge(&mut self) -> bool {
        let is_resent = self.flow.is_resending && self.inflight.len() <= self.flow.window;
        self.flow.is_resending &= !is_resent;
        !std::mem::replace(&mut self.flow.has_acknowledged, true) || is_resent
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

    fn queued_bytes(&self) -> usize {
        self.streams().map(|stream| stream.queue.bytes()).sum()
    }

    /// Recomputes the bytes that this session charges to the node's memory budget for clients that
    /// do not read or acknowledge.
    pub(super) fn settle(&mut self) {
        let mut bytes = 0;
        if self.flow.is_stalled {
            bytes += self.queued_bytes();
        }
        if !self.flow.has_acknowledged {
            bytes += (self.inflight.len() + self.handed.len()) * FLIGHT_BYTES;
        }
        self.flow.charge(bytes);
    }
}
