//! The last warnings and errors of the process, for `mainstem debug bundle`.
//!
//! Events about clients are kept separately, so that a flood of client events does not evict the
//! node's own.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde_json::Value;
use tracing::{Event, Level};

use super::format;
use crate::escape;

/// The number of events about clients that are kept, and also the number of other events.
const EVENTS_MAX: usize = 500;
/// The text fields that are kept of an event about a client. Other fields may quote the request: an
/// MQTT topic, for example, is the key of a record.
const CLIENT_TEXTS: [&str; 9] = [
    "message",
    "client_id",
    "reason",
    "peer",
    "listener",
    "api",
    "group",
    "partition",
    "error",
];

static RECENT: Mutex<Recent> = Mutex::new(Recent::new());

struct Recent {
    of_clients: VecDeque<Value>,
    of_node: VecDeque<Value>,
}

/// Keeps the event if the level is WARN or ERROR.
pub(super) fn keep(event: &Event<'_>, suppressed: u64) {
    let metadata = event.metadata();
    if !matches!(*metadata.level(), Level::WARN | Level::ERROR) {
        return;
    }
    let is_of_client = metadata.fields().field("client_id").is_some();
    let object = format::object(event, suppressed, |name, text| {
        if is_of_client && !CLIENT_TEXTS.contains(&name) {
            escape::HIDDEN.to_owned()
        } else {
            escape::without_url_secrets(text)
        }
    });
    RECENT.lock().push(is_of_client, object);
}

/// Returns the kept events, oldest first, each in the shape of a line of the JSON log.
pub fn warnings() -> Vec<Value> {
    RECENT.lock().all()
}

// === impl Recent ===

impl Recent {
    const fn new() -> Self {
        Self {
            of_clients: VecDeque::new(),
            of_node: VecDeque::new(),
        }
    }

    fn push(&mut self, is_of_client: bool, object: Value) {
        let events = if is_of_client {
            &mut self.of_clients
        } else {
            &mut self.of_node
        };
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(object);
    }

    fn all(&self) -> Vec<Value> {
        let both = self.of_node.iter().chain(&self.of_clients);
        let mut all: Vec<Value> = both.cloned().collect();
        all.sort_by(|a, b| a["timestamp"].as_str().cmp(&b["timestamp"].as_str()));
        all
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_flood_about_clients_evicts_only_its_own_oldest() {
        let at = |time: usize| json!({ "timestamp": format!("{time:05}") });
        let mut recent = Recent::new();
        recent.push(false, at(0));
        for time in 1..=2 * EVENTS_MAX {
            recent.push(true, at(time));
        }
        recent.push(false, at(2 * EVENTS_MAX + 1));
        let times = std::iter::once(0).chain(EVENTS_MAX + 1..=2 * EVENTS_MAX + 1);
        assert_eq!(recent.all(), times.map(at).collect::<Vec<_>>());
    }
}
