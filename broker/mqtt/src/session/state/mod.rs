//! The state of one session, which all services share. Nothing in this module knows a service.
//!
//! The locks may be taken only in this order:
//!
//! 1. `control` serialises connect, subscribe and disconnect.
//! 2. `writes` makes records reach the log in the order in which the state changed.
//! 3. `state` is held briefly and never across an await. The dispatcher of a partition takes this
//!    lock to push messages.
//!
//! The subscription trie is never locked inside `writes` or `state`.

pub(crate) mod connection;
pub(crate) mod due_wills;
pub(crate) mod encode;
pub(crate) mod machine;
pub(crate) mod order;
mod rights;
pub(crate) mod subscription;
#[cfg(test)]
mod tests;
pub(crate) mod ticket;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::machine::SessionState;
use self::subscription::Subscription;

/// The key of a session's will delay or expiry timer: the node's monotonic time at which the timer
/// fires, and a number that makes the key unique.
pub(crate) type TimerKey = (Duration, u64);

/// One client's MQTT session in memory: the state, and the locks that guard the state.
pub(crate) struct SessionEntry {
    /// The number that identifies this in-memory session within the process, in the subscription
    /// trie and the table of online sessions.
    pub(crate) number: u64,
    pub(crate) client_id: Arc<str>,
    /// The lock that serialises a session's connects, subscribes and disconnects.
    pub(crate) control: tokio::sync::Mutex<()>,
    /// The lock that is held while a session's records are built and enqueued, so that they reach
    /// the log in the order of the changes.
    pub(crate) writes: tokio::sync::Mutex<()>,
    pub(crate) state: Mutex<SessionState>,
    /// Wakes the session's connection when there are messages or other events.
    pub(crate) notify: Notify,
    /// Wakes the old and the new connection during a takeover of the session.
    pub(crate) handover: Notify,
}

// === impl SessionEntry ===

impl SessionEntry {
    pub(crate) fn new(number: u64, client_id: Arc<str>, state: SessionState) -> Self {
        Self {
            number,
            client_id,
            control: tokio::sync::Mutex::default(),
            writes: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
            notify: Notify::new(),
            handover: Notify::new(),
        }
    }

    /// Returns a copy of the subscriptions, for work that must not hold the state's lock.
    pub(crate) fn subscriptions(&self) -> Vec<Arc<Subscription>> {
        let state = self.state.lock();
        state.subscriptions().values().cloned().collect()
    }

    /// Waits until the state satisfies `is_reached`. The state is checked whenever
    /// [`SessionEntry::handover`] is notified.
    pub(crate) async fn until(&self, is_reached: impl Fn(&SessionState) -> bool) {
        loop {
            let changed = self.handover.notified();
            if is_reached(&self.state.lock()) {
                return;
            }
            changed.await;
        }
    }
}

impl std::fmt::Debug for SessionEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionEntry")
            .field("client_id", &self.client_id)
            .finish_non_exhaustive()
    }
}
