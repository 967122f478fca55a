//! The sizes at which a remote has closed the connection, by MQTT topic. This module does no I/O.
//!
//! Finding the message that causes a close takes several connections, during which all topics wait.
//! So a topic's further messages of at least that size count as too large without being sent.

use std::{collections::BTreeMap, time::Duration};

use crate::outbox::Outgoing;

/// The time after which a size is tried again, since the remote's limit may have been raised.
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// The time for which a size also applies to retried messages, which is about that of one retry.
const RETRY_TIME: Duration = Duration::from_secs(30);
/// The most topics that have a size.
const TOPICS_MAX: usize = 1024;

/// The remote's explanation of a close at a large message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    TooLarge,
    /// There is none, so the message may also be denied.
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

    /// Returns the verdict that spares a message its try. An unfit message has been retried on purpose.
    pub(super) fn verdict_before_sending(
        &self,
        record: &Outgoing,
        now: Duration,
    ) -> Option<Verdict> {
        match record.set_aside_as {
            None => self.verdict_on(record, now),
            Some(_) if record.is_unfit => None,
            Some(_) => self.verdict_on(record, now + KEPT_FOR - RETRY_TIME),
        }
    }

    /// Returns the verdict on a message of the same topic that was no larger, if there is one.
    fn verdict_on(&self, record: &Outgoing, now: Duration) -> Option<Verdict> {
        let (bytes, until, verdict) = self.0.get(&*record.order_key())?;
        (now < *until && record.body.content_bytes() >= *bytes).then_some(*verdict)
    }
}
