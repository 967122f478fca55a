//! Remembers for operators how each client's last connection ended. This is only in memory.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use mainstem_admin_types::mqtt::{Counters, LastDisconnect};
use parking_lot::Mutex;

use crate::{incidents::UserKey, session::state::connection::Activity};

/// The maximum number of clients' last disconnects in each of the two maps that remember them for
/// operators. When the newer map is full, the older one is dropped as a whole.
const GENERATION_MAX: usize = 25_000;

#[derive(Clone, Copy)]
pub(crate) struct Departure {
    pub(crate) at_ms: i64,
    pub(crate) user: UserKey,
    pub(crate) reason: &'static str,
    pub(crate) counters: Counters,
    /// Once remembered, this covers the client's earlier connections too.
    pub(crate) activity: Activity,
}

/// The in-memory state for operators who inspect an MQTT client: recent disconnects, and the lock
/// for counting backlogs.
#[derive(Default)]
pub(crate) struct Devices {
    /// The last disconnect of each recent client, in two generations with the newer first. The key
    /// is a hash of the client id, which may be 64 KiB long.
    departures: Mutex<[HashMap<u64, Departure>; 2]>,
    /// Held while a session's backlog is counted for an operator, so that such counts take one
    /// thread at most.
    pub(crate) counting: tokio::sync::Mutex<()>,
}

fn key(client_id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    client_id.hash(&mut hasher);
    hasher.finish()
}

// === impl Devices ===

impl Devices {
    /// Remembers a client's last disconnect, and returns the one before.
    pub(crate) fn remember(&self, client_id: &str, mut departure: Departure) -> Option<Departure> {
        let key = key(client_id);
        let [newer, older] = &mut *self.departures.lock();
        let previous = newer.get(&key).or_else(|| older.get(&key)).copied();
        if let Some(previous) = previous {
            departure.activity = departure.activity.merge(previous.activity);
        }

        if newer.len() >= GENERATION_MAX {
            std::mem::swap(newer, older);
            newer.clear();
        }
        newer.insert(key, departure);
        previous
    }

    pub(crate) fn forget_user(&self, user: UserKey) {
        for generation in self.departures.lock().iter_mut() {
            generation.retain(|_, departure| departure.user != user);
        }
    }

    fn find(&self, client_id: &str) -> Option<Departure> {
        let key = key(client_id);
        self.departures
            .lock()
            .iter()
            .find_map(|generation| generation.get(&key).copied())
    }

    /// Returns the activity of the client's remembered connections to this node that have ended.
    pub(crate) fn activity(&self, client_id: &str) -> Option<Activity> {
        Some(self.find(client_id)?.activity)
    }

    /// Returns the end of the client's last connection to this `node`, if that is still remembered.
    pub(crate) fn last_disconnect(&self, client_id: &str, node: i32) -> Option<LastDisconnect> {
        let found = self.find(client_id)?;
        Some(LastDisconnect {
            at_ms: found.at_ms,
            node,
            reason: found.reason.to_owned(),
            counters: found.counters,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_two_generations_of_disconnects_are_kept() {
        let devices = Devices::default();
        for number in 0..=2 * GENERATION_MAX {
            let departure = Departure {
                at_ms: 1,
                user: UserKey::of(None),
                reason: "client",
                counters: Counters::default(),
                activity: Activity::default(),
            };
            devices.remember(&number.to_string(), departure);
        }
        let is_known = |number: usize| devices.last_disconnect(&number.to_string(), 1).is_some();
        assert!(!is_known(GENERATION_MAX - 1));
        assert!(is_known(GENERATION_MAX) && is_known(2 * GENERATION_MAX));
    }
}
