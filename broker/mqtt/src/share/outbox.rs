//! The queue of the requests or events that wait to be sent to one node.

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::protocol::JoinId;

/// A queue of shared subscription requests or events that wait to be sent to one node. Credit and
/// [`SHARE_PEER_BYTES_MAX`] bound the queue.
pub(super) struct Outbox<T> {
    pub(super) waiting: Mutex<Vec<(JoinId, T)>>,
    pub(super) filled: Notify,
}

// === impl Outbox ===

impl<T> Outbox<T> {
    pub(super) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            filled: Notify::new(),
        }
    }

    pub(super) fn push(&self, id: JoinId, message: T) {
        self.waiting.lock().push((id, message));
        self.filled.notify_one();
    }

    pub(super) fn take(&self) -> Vec<(JoinId, T)> {
        std::mem::take(&mut self.waiting.lock())
    }

    pub(super) async fn next(&self) -> Vec<(JoinId, T)> {
        self.filled.notified().await;
        self.take()
    }
}
