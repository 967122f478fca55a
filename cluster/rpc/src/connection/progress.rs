//! The deadline of a call, which counts from the call's last progress.
//!
//! On a thin line, a request or an answer may need far longer than the call's timeout, or wait
//! behind other bytes. A retry would only add to those bytes. Yet traffic alone must not extend a
//! deadline, or a call to a hung handler would wait for ever on a busy connection. Two kinds of
//! Pong tell the cases apart:
//!
//! - A listener that receives bytes without a break sends a **receipt**, which names the first
//!   request that has not arrived. A receipt restarts the timeouts of that request and all later
//!   ones.
//! - The Pong to a Ping is queued behind all finished answers. So a call whose timeout has passed
//!   sends a Ping, and fails when the Pong arrives before the answer, or when no bytes arrive for
//!   the length of the timeout.
//!
//! So a call waits for as long as bytes move. If its handler hangs, the call fails after the
//! timeout and one round trip, which includes the queues of a full line. If the peer is dead or
//! paused, the call fails one timeout after its start or after the last received byte, or when the
//! connection is closed as silent.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::Env;
use tokio::sync::Notify;

use super::{Connection, Place, Side};
use crate::{CallError, Unreachable, frame::Kind};

/// The time between two receipts. A faster transfer causes none.
pub(super) const RECEIPT_INTERVAL: Duration = Duration::from_millis(250);
/// The bit that marks the id of a Pong as a receipt. The other bits hold a request id.
const RECEIPT_BIT: u64 = 1 << 63;

/// The stage that a call, or the opening of a stream, has reached.
#[derive(Debug, Default)]
pub(crate) struct Attempt {
    /// Set once the peer is connected.
    pub(super) connection: OnceLock<Arc<Connection>>,
    /// The request's id, which is set once the request may reach the peer.
    pub(super) id: OnceLock<u64>,
    /// The place of a call that has waited for one.
    pub(super) place: Option<Place>,
}

/// The pings of one connection, in both directions.
#[derive(Debug, Default)]
pub(super) struct Pings {
    /// The id of the last ping that this side has sent.
    sent: AtomicU64,
    /// The highest id that the peer has answered.
    answered: AtomicU64,
    pong_arrived: Notify,
    /// The id of the peer's last ping whose pong has found no room in the outbox.
    deferred: AtomicU64,
    ping_deferred: Notify,
}

// === impl Attempt ===

impl Attempt {
    pub(crate) fn in_place(place: Place) -> Self {
        Self {
            place: Some(place),
            ..Self::default()
        }
    }

    /// Completes when the attempt has made no progress for `timeout`.
    pub(crate) async fn timed_out(&self, env: &Env, timeout: Duration) -> CallError {
        env.sleep(timeout).await;
        if let Some(connection) = self.connection.get() {
            Box::pin(connection.until_stalled(self, timeout)).await;
        }
        match self.id.get() {
            Some(_) => CallError::TimedOut,
            None => CallError::Unreachable(Unreachable::TimedOut),
        }
    }
}

// === impl Connection ===

impl Connection {
    async fn until_stalled(&self, attempt: &Attempt, timeout: Duration) {
        loop {
            let moved_at = self.request_moved_at(attempt);
            let left = self.time_left(moved_at, timeout);
            if !left.is_zero() {
                self.env.sleep(left).await;
                continue;
            }
            // Receipts may be queued behind other bytes, as the answer may.
            let is_drained = self.drain_answers(timeout).await;
            if !is_drained || self.request_moved_at(attempt) == moved_at {
                return;
            }
        }
    }

    /// Returns the time of the last receipt that has shown the request to be on its way.
    fn request_moved_at(&self, attempt: &Attempt) -> Duration {
        let table = self.table.lock();
        let request = attempt.id.get().and_then(|id| table.unanswered.get(id));
        request.map_or(table.receipt_at, |request| request.moved_at)
    }

    /// Waits for all answers that the peer has finished. Returns false if no bytes arrive for
    /// `timeout`.
    async fn drain_answers(&self, timeout: Duration) -> bool {
        let ping = self.send_ping();
        loop {
            let pong_arrived = self.pings.pong_arrived.notified();
            if self.pings.answered.load(Ordering::Acquire) >= ping {
                return true;
            }
            let left = self.time_left(self.heard_at(), timeout);
            if left.is_zero() {
                return false;
            }
            // The loop checks again after a pong and after a timeout alike.
            let _ = self.env.timeout(left, pong_arrived).await;
        }
    }

    fn time_left(&self, since: Duration, timeout: Duration) -> Duration {
        since.saturating_add(timeout).saturating_sub(self.env.now())
    }

    /// Queues a ping, and returns its id.
    pub(super) fn send_ping(&self) -> u64 {
        let id = self.pings.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let ping = self.outbox.frame(Kind::Ping, id, Bytes::new());
        self.outbox.push_small(ping);
        id
    }

    /// Queues the pong behind all finished answers, including those that wait for room.
    pub(super) fn take_ping(&self, id: u64) {
        if let Some(room) = self.outbox.try_reserve_header() {
            let pong = self.outbox.frame(Kind::Pong, id, Bytes::new());
            self.outbox.push(pong, room);
        } else {
            self.pings.deferred.store(id, Ordering::Relaxed);
            self.pings.ping_deferred.notify_one();
        }
    }

    /// Queues the pongs that need to wait for room, until the outbox is closed.
    pub(super) async fn answer_deferred_pings(&self) {
        loop {
            self.pings.ping_deferred.notified().await;
            let id = self.pings.deferred.load(Ordering::Relaxed);
            let Some(room) = self.outbox.reserve(0).await else {
                return;
            };
            let pong = self.outbox.frame(Kind::Pong, id, Bytes::new());
            self.outbox.push(pong, room);
        }
    }

    pub(super) fn take_pong(&self, id: u64) {
        if id & RECEIPT_BIT == 0 {
            self.pings.answered.fetch_max(id, Ordering::Release);
            self.pings.pong_arrived.notify_waiters();
            return;
        }
        let now = self.env.now();
        let mut table = self.table.lock();
        table.receipt_at = now;
        for (_, request) in table.unanswered.range_mut(id & !RECEIPT_BIT..) {
            request.moved_at = now;
        }
    }

    /// Tells the dialler that its bytes arrive. The dialler's pings are stuck behind those bytes, so
    /// the receipt also keeps the connection from being closed as silent.
    pub(super) fn send_receipt(&self) {
        if self.side == Side::Accepted {
            let id = self.table.lock().next_id | RECEIPT_BIT;
            let receipt = self.outbox.frame(Kind::Pong, id, Bytes::new());
            self.outbox.push_small(receipt);
        }
    }
}
