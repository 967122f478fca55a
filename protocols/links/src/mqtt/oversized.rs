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

/// What the remote has said about a close at a large message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    TooLarge,
    /// Nothing, so the message may also be denied.
    Unexplained,
}

/// The smallest size that has failed for each topic, and the time until which that counts.
#[derive(Debug, Default)]
pub(super) struct Oversized(BTreeMap<String, (usize, Duration, Verdict)>);

impl Oversized {
    pub(super) fn note_close(&mut self, record: &Outgoing, verdict: Verdict, now: Duration) {
        self.0.retain(|_, (_, until, _)| now < *until);
        if self.0.len() >= TOPICS_MAX {
            self.0.pop_first();
        }

        let size = (record.body.content_bytes(), now + KEPT_FOR, verdict);
        self.0.insert(record.order_key().into_owned(), size);
    }

    /// Forgets a topic's size if the remote has taken a message that is no smaller, as after a retry.
    pub(super) fn note_accepted(&mut self, record: &Outgoing) {
        if self.verdict_on(record, Duration::ZERO).is_some() {
            self.0.remove(&*record.order_key());
        }
    }

    /// Returns the verdict on a message of the same topic that was no larger, if there is one.
    pub(super) fn verdict_on(&self, record: &Outgoing, now: Duration) -> Option<Verdict> {
        let (bytes, until, verdict) = self.0.get(&*record.order_key())?;
        (now < *until && record.body.content_bytes() >= *bytes).then_some(*verdict)
    }
}
