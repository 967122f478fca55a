//! The limit on persistent sessions, `mqtt.max.sessions`.
//!
//! Every node holds the stored sessions of the whole cluster in memory, so all of those count. At the
//! limit the keeper ends dormant sessions (`keeper/room.rs`), and a new persistent session waits for
//! that. A clean session ends with its connection, so the limit of connections bounds those.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_config::Config;

use super::Sessions;

/// A CONNECT trusts the keeper's last count if that is this far below the limit. A fresh count locks
/// every partition's table.
const FAR_BELOW: usize = 100_000;
/// The longest time that a CONNECT waits for dormant sessions to end.
const ROOM_WAIT: Duration = Duration::from_secs(5);
/// The pause between two counts during that wait.
const ROOM_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct SessionLimit {
    pub(crate) sessions_max: usize,
    /// See [`Config::former_sessions_max`].
    pub(crate) former_sessions_max: usize,
    pub(crate) may_end_dormant: bool,
    last_count: AtomicUsize,
    /// True if the node is at the limit, and the keeper has found no session that may end.
    is_exhausted: AtomicBool,
}

// === impl SessionLimit ===

impl SessionLimit {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            sessions_max: config.mqtt.sessions_max,
            former_sessions_max: config.former_sessions_max(),
            may_end_dormant: config.may_end_dormant_sessions(),
            last_count: AtomicUsize::new(0),
            is_exhausted: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Ordering::Relaxed);
    }

    /// Whether the node is at the limit, and no session can end to make room.
    pub(crate) fn rejects_new_sessions(&self) -> bool {
        self.last_count.load(Ordering::Relaxed) >= self.sessions_max && !self.expects_room()
    }

    fn expects_room(&self) -> bool {
        self.may_end_dormant && !self.is_exhausted.load(Ordering::Relaxed)
    }
}

// === impl Sessions ===

impl Sessions {
    /// Counts the sessions for their limit.
    pub(crate) fn count_held(&self) -> usize {
        let parts = self.owners.parts().iter();
        let count = parts
            .map(|part| part.known.lock().table.persistent_count())
            .sum();
        self.limit.last_count.store(count, Ordering::Relaxed);
        count
    }

    /// Whether the client has no session, and the limit admits no new persistent one.
    pub(crate) fn lacks_room_for(&self, client: &str) -> bool {
        self.is_full() && !self.owners.has(client) && self.entries.get(client).is_none()
    }

    /// Waits until the node is below the limit, unless no session can end for that.
    pub(crate) async fn wait_for_room(&self) {
        let env = &self.core.env;
        let deadline = env.now() + ROOM_WAIT;
        while self.limit.expects_room() && env.now() < deadline && self.is_full() {
            env.sleep(ROOM_PAUSE).await;
        }
    }

    fn is_full(&self) -> bool {
        let limit = &self.limit;
        let last_count = limit.last_count.load(Ordering::Relaxed);
        last_count + FAR_BELOW >= limit.sessions_max && self.count_held() >= limit.sessions_max
    }
}
