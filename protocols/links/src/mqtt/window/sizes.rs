//! The largest message that the remote has accepted on this connection, for each topic.
//!
//! A remote may limit the size by topic, as Mainstem does with `max.message.bytes`, and MQTT cannot
//! announce that. So a larger message goes alone, and no later message of its topic can overtake it.

use std::collections::BTreeMap;

use mainstem_record::murmur2;

use crate::outbox::Outgoing;

/// The size that every remote is taken to accept.
const SAFE_BYTES: usize = 128;
/// The most topics that are remembered. One more starts the table afresh.
const TOPICS_MAX: usize = 100_000;

/// The sizes by the hash of the topic, so that long topics take no more memory.
#[derive(Default)]
pub(super) struct AcceptedSizes(BTreeMap<i32, usize>);

fn key_of(record: &Outgoing) -> i32 {
    murmur2(record.order_key().as_bytes())
}

impl AcceptedSizes {
    /// Whether the remote has yet to show that it takes a message as large as `record`.
    pub(super) fn is_untried(&self, record: &Outgoing) -> bool {
        let bytes = record.body.content_bytes();
        if bytes <= SAFE_BYTES {
            return false;
        }

        let accepted = self.0.get(&key_of(record));
        accepted.is_none_or(|accepted| *accepted < bytes)
    }

    /// Notes that the remote has accepted `record`.
    pub(super) fn note(&mut self, record: &Outgoing) {
        if !self.is_untried(record) {
            return;
        }
        if self.0.len() >= TOPICS_MAX {
            self.0.clear();
        }

        self.0.insert(key_of(record), record.body.content_bytes());
    }
}
