//! The largest message that the remote has accepted on this connection, for each first level.
//!
//! A remote may limit the size by topic, as Mainstem does with `max.message.bytes`, and MQTT cannot
//! announce that. So a larger message goes alone, and no later message of its topic can overtake it.

use std::collections::BTreeMap;

use mainstem_broker_mapping::topic::split_first_level;

use crate::outbox::Outgoing;

/// The size that every remote is taken to accept.
const SAFE_BYTES: usize = 1024;
/// The most first levels that are remembered. One more starts the table afresh.
const LEVELS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct AcceptedSizes(BTreeMap<String, usize>);

impl AcceptedSizes {
    /// Whether the remote has yet to show that it takes a message as large as `record`.
    pub(super) fn is_untried(&self, record: &Outgoing) -> bool {
        let bytes = record.body.content_bytes();
        if bytes <= SAFE_BYTES {
            return false;
        }

        let topic = record.order_key();
        let (level, _) = split_first_level(&topic);
        self.0.get(level).is_none_or(|accepted| *accepted < bytes)
    }

    /// Notes that the remote has accepted `record`.
    pub(super) fn note(&mut self, record: &Outgoing) {
        if !self.is_untried(record) {
            return;
        }
        if self.0.len() >= LEVELS_MAX {
            self.0.clear();
        }

        let topic = record.order_key();
        let (level, _) = split_first_level(&topic);
        self.0.insert(level.to_owned(), record.body.content_bytes());
    }
}
