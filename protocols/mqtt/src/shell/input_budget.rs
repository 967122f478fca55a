//! Keeps the unread and unanswered packets of all connections within the node's share of memory for
//! input.
//!
//! While the share has room, a connection reads freely, and is charged for the bytes that have
//! arrived, never for a length that a packet only declares. Under pressure:
//!
//! - Each connection may still buffer [`OWN_BYTES`], and have [`LIGHT_BYTES`] of publishes with the
//!   broker. So pings, acknowledgements and light publishers go on, whatever the others hold.
//! - A connection that needs more first waits for its own publishes, and then queues for a *turn*.
//!   A turn covers the whole rest of a packet, so its holder never waits again before the packet is
//!   stored. The oldest request may overdraw the share, so incomplete packets cannot deadlock.
//! - The turns of heavy publishers are large requests, which the share lets smaller ones pass.
//!
//! A QoS 0 publish has no answer, and counts until the log's queue has taken it.

use std::{
    pin::Pin,
    task::{Context as TaskContext, Poll},
};

use mainstem_env::{MemoryLease, MemoryShare, MemoryWait};

use super::input::{Input, READ_BYTES_MAX};
use crate::codec::packet::PacketType;

/// The buffer that belongs to the fixed cost of a connection, and is not charged.
const OWN_BYTES: usize = 1 << 10;

/// The charge for unanswered publishes from which a publisher is heavy.
const LIGHT_BYTES: usize = 4 << 10;

/// The bytes of small packets that a heavy publisher reads in one turn. This is less than a full
/// read, after which TLS would read ahead.
const TURN_READ_BYTES: usize = 12 << 10;

/// The memory that the turn of a heavy publisher has for the overhead of its publishes.
const TURN_OVERHEAD_BYTES: usize = 48 << 10;

/// The part of a packet that must have arrived for a turn to be kept while the peer sends nothing.
const EARNEST_BYTES: usize = 32 << 10;

/// One connection's part of the share. In its methods, `publishes` is the charge for the
/// connection's unanswered publishes.
pub(crate) struct InputBudget {
    lease: MemoryLease,
    /// The bytes that the connection may hold, as of the last [`Self::update_limit`].
    limit: usize,
    wait: Option<Box<MemoryWait>>,
    turn: Option<Box<Turn>>,
    /// True from [`LIGHT_BYTES`] of unanswered publishes until the stream is drained.
    is_heavy: bool,
    is_paused: bool,
}

/// Memory that was granted under pressure.
struct Turn {
    /// The size below which the lease does not shrink during the turn.
    lease_bytes: usize,
    /// The bytes that may still be read.
    unread: usize,
}

/// Returns the charge for a buffer. Each byte counts twice, because the log will copy it.
fn buffer_charge(capacity: usize) -> usize {
    2 * capacity.saturating_sub(OWN_BYTES)
}

// === impl InputBudget ===

impl InputBudget {
    pub(crate) fn new(share: &MemoryShare) -> Self {
        Self {
            lease: share.lease(),
            limit: 0,
            wait: None,
            turn: None,
            is_heavy: false,
            is_paused: false,
        }
    }

    /// Charges a buffer of `capacity` and the publishes.
    pub(crate) fn charge(&mut self, capacity: usize, publishes: usize) {
        let granted = self.turn.as_ref().map_or(0, |turn| turn.lease_bytes);
        let used = buffer_charge(capacity) + publishes;
        self.lease.set(used.max(granted));
        self.is_heavy |= publishes >= LIGHT_BYTES;
    }

    /// Finds out how much more may be held. Call this after a charge, before taking more input.
    pub(crate) fn update_limit(&mut self) {
        self.limit = self.lease.bytes() + self.lease.room_unless_pressed();
    }

    /// Whether another PUBLISH may be decoded. If not, the answer to an earlier one makes room.
    pub(crate) fn takes_publish(&self, input: &Input, publishes: usize) -> bool {
        publishes < LIGHT_BYTES || buffer_charge(input.capacity()) + publishes < self.limit
    }

    /// Whether the last attempt to read had to wait for memory.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Whether the incomplete packet in `input` holds enough memory to be in the way of others.
    pub(crate) fn holds_much(&self, input: &Input) -> bool {
        input.capacity() >= READ_BYTES_MAX
            || (input.len() >= OWN_BYTES && self.lease.is_overdrawn())
    }

    pub(crate) fn is_pressed(&self) -> bool {
        self.lease.share().is_pressed()
    }

    /// Returns the size of the next read, for an input without a complete packet. After `Pending`,
    /// the task is woken by its turn or by the answer to a publish. An urgent connection reads its
    /// small packets without a turn.
    pub(crate) fn poll_read_size(
        &mut self,
        task: &mut TaskContext<'_>,
        input: &Input,
        publishes: usize,
        is_urgent: bool,
    ) -> Poll<usize> {
        loop {
            self.turn.take_if(|turn| turn.unread < input.missing());
            let size = self.read_size(input, publishes, is_urgent);
            self.is_paused = size.is_none();
            if let Some(size) = size {
                self.wait = None;
                return Poll::Ready(size);
            }
            if publishes > 0 || self.poll_turn(task, input.missing()).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Returns the size of a read that needs no wait, if there is one.
    pub(crate) fn read_size(
        &mut self,
        input: &Input,
        publishes: usize,
        is_urgent: bool,
    ) -> Option<usize> {
        self.charge(input.capacity(), publishes);
        self.update_limit();

        if input.capacity() > input.len() {
            return Some(input.capacity() - input.len());
        }
        if let Some(turn) = &self.turn {
            // A read must not end far within a packet, whose start would then wait for a turn.
            return Some(match input.len() {
                0 => OWN_BYTES,
                len if len + input.missing() <= OWN_BYTES => turn.unread,
                _ => input.missing(),
            });
        }

        let used = buffer_charge(input.capacity()) + publishes;
        let spare = self.limit.saturating_sub(used);
        if spare >= 2 * input.growth() + LIGHT_BYTES {
            // Half of the spare memory is left for the overhead of the publishes.
            return Some(spare / 4);
        }

        let is_publishing = input.next_type() == Some(PacketType::Publish);
        let must_queue = self.is_heavy && is_publishing && !is_urgent;
        (input.len() < OWN_BYTES && !must_queue).then(|| OWN_BYTES - input.len())
    }

    fn poll_turn(&mut self, task: &mut TaskContext<'_>, missing: usize) -> Poll<()> {
        let (unread, overhead) = if self.is_heavy {
            (missing.max(TURN_READ_BYTES), TURN_OVERHEAD_BYTES)
        } else {
            (missing, LIGHT_BYTES)
        };
        if self.lease.is_overdrawn() {
            // The rest of the last turn's read must not keep the overdraft that this turn may need.
            let mut within = self.lease.share().lease();
            within.set(self.lease.bytes());
            self.lease = within;
        }
        let ask = || Box::new(self.lease.share().take(2 * unread + overhead));
        let wait = self.wait.get_or_insert_with(ask);
        Pin::new(&mut **wait).poll(task).map(|granted| {
            self.wait = None;
            self.lease.merge(granted);
            self.turn = Some(Box::new(Turn {
                lease_bytes: self.lease.bytes(),
                unread,
            }));
        })
    }

    pub(crate) fn note_read(&mut self, count: usize) {
        if let Some(turn) = &mut self.turn {
            turn.unread = turn.unread.saturating_sub(count);
        }
    }

    /// Notes that the stream has no more bytes for now. That ends a turn, unless much of its packet
    /// has arrived, or the share has no room for the part that has.
    pub(crate) fn note_drained(&mut self, input: &mut Input) {
        self.is_heavy = false;
        let is_large = input.len() >= OWN_BYTES;
        if input.len() >= EARNEST_BYTES || (is_large && self.lease.is_overdrawn()) {
            return;
        }
        if self.turn.take().is_some() && is_large {
            // With a full buffer, the connection would ask for the next turn at once.
            input.make_room();
        }
    }

    /// Gives up the turn, or the place in the queue, because something else keeps the connection
    /// from reading.
    pub(crate) fn stand_back(&mut self) {
        self.wait = None;
        self.turn = None;
        self.is_paused = false;
    }
}
