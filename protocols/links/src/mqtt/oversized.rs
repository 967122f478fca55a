//! The sizes at which a remote has closed the connection, by MQTT topic. This module does no I/O.
//!
//! Finding the message that causes a close takes several connections, during which all topics wait.
//! So a topic's further messages of at least that size count as too large without being sent.

use std::{collections::BTreeMap, time::Duration};

use crate::outbox::Outgoing;

/// The time after which a size is tried again, since the remote's limit may have been raised.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// The most topics that have a size.
const TOPICS_MAX: usize = 1024;

/// The smallest size that has failed for each topic, and the time until which that counts.
#[derive(Debug, Default)]
pub(super) struct Oversized(BTreeMap<String, (usize, Duration)>);

impl Oversized {
    pub(super) fn note_close(&mut self, record: &Outgoing, now: Duration) {
        self.0.retain(|_, (_, until)| now < *until);
        if self.0.len() >= TOPICS_MAX {
            self.0.pop_first();
        }

        let size = (record.body.content_bytes(), now + KEPT_FOR);
        self.0.insert(record.order_key().into_owned(), size);
    }

    /// Forgets a topic's size if the remote has taken a message that is no smaller, as after a retry.
    pub(super) fn note_accepted(&mut self, record: &Outgoing) {
        if self.covers(record, Duration::ZERO) {
            self.0.remove(&*record.order_key());
        }
    }

    pub(super) fn covers(&self, record: &Outgoing, now: Duration) -> bool {
        let known = self.0.get(&*record.order_key());
        known.is_some_and(|(bytes, until)| now < *until && record.body.content_bytes() >= *bytes)
    }
}
