//! The memory of the batches that wait to be written to one peer.
//!
//! A window never waits for the node's budget, only for its own bytes to be written. An empty window
//! admits one message of any size, and any other only what the share has room for. So a slow peer
//! delays no other, and no two nodes wait for each other's memory.
//!
//! These holders draw on the `replication` share:
//!
//! - A leader's stream holds the frames that are not written to the connection yet, one read from
//!   disk, and one frame of its backlog. When room is short, frames and reads shrink, and a frame
//!   waits until the one before it is written.
//! - A follower's stream holds the frames that its log has not written yet, and the slices of one
//!   frame. It returns less credit when room is short.
//! - The source of copies and remote reads holds the answers to one node until they are written.
//!   Chunks and reads then wait for the earlier answers, but tails and producer state do not,
//!   because a seal waits for those.
//! - A copying replica holds the chunks that it fetches and writes. It fetches no chunk ahead when
//!   room is short, and repairs fewer segments at a time with a small share.
//!
//! Acknowledgements, high watermarks, probes and the controller's calls are not charged.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_env::{Env, MemoryKind, MemoryLease};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The size below which windows and frames do not shrink, however little room there is.
pub(crate) const WINDOW_BYTES_MIN: usize = 64 << 10;

/// One peer's part of the memory for replication.
pub(crate) struct Window {
    lease: Mutex<MemoryLease>,
    shrunk: Notify,
    /// The lock that keeps the callers of [`Window::reserve`] in order.
    turn: tokio::sync::Mutex<()>,
}

/// Bytes that count against a window until the charge is dropped.
pub(crate) struct Charge {
    window: Arc<Window>,
    bytes: usize,
}

/// A payload that keeps its charge for as long as it exists.
struct Charged {
    payload: Bytes,
    _charge: Charge,
}

/// Returns an empty lease of the memory for replication.
pub(crate) fn lease(env: &Env) -> MemoryLease {
    env.memory().share(MemoryKind::Replication).lease()
}

// === impl Window ===

impl Window {
    pub(crate) fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self {
            lease: Mutex::new(lease(env)),
            shrunk: Notify::new(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the size that the next message should have at most, or `None` if that message must
    /// wait until the window has [`shrunk`](Self::shrunk).
    pub(crate) fn room(&self) -> Option<usize> {
        let lease = self.lease.lock();
        let room = lease.room();
        (room >= WINDOW_BYTES_MIN || lease.bytes() == 0).then_some(room.max(WINDOW_BYTES_MIN))
    }

    /// Completes once a charge has been dropped since the last call. Only one task may wait.
    pub(crate) async fn shrunk(&self) {
        self.shrunk.notified().await;
    }

    /// Charges bytes that exist already.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut lease = self.lease.lock();
        let total = lease.bytes() + bytes;
        lease.set(total);
        Charge {
            window: Arc::clone(self),
            bytes,
        }
    }

    /// Waits until the window admits another message, and charges `bytes` for it.
    pub(crate) async fn reserve(self: &Arc<Self>, bytes: usize) -> Charge {
        let _turn = self.turn.lock().await;
        while self.room().is_none() {
            self.shrunk().await;
        }
        self.charge(bytes)
    }
}

// === impl Charge ===

impl Charge {
    /// Returns `payload`, which now keeps this charge until the connection has written or dropped it.
    pub(crate) fn attach(self, payload: Bytes) -> Bytes {
        Bytes::from_owner(Charged {
            payload,
            _charge: self,
        })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut lease = self.window.lease.lock();
        let rest = lease.bytes() - self.bytes;
        lease.set(rest);
        drop(lease);
        self.window.shrunk.notify_one();
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}
