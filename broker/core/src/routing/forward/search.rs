//! Searches the log for retried QoS 2 publishes, in a partition that may have evicted the
//! publishers' sessions.
//!
//! Such a partition would store the publishes again. So before each retry the worker asks the
//! leader. If the leader has evicted sessions, the worker reads the log from the oldest retried
//! publish on, while the queue waits. The retry carries the offset that the search has reached, and
//! fails transiently if an eviction has overtaken the search.

use std::collections::HashSet;

use mainstem_log::{Appended, Doubt, Qos2Id};
use mainstem_record::{Offset, TimestampMs};

use super::{QueuedAppend, worker::ForwardWorker};
use crate::routing::wire::Payload;

/// The maximum time by which the clock of a leader that stamps records may be behind this node's
/// clock.
const CLOCK_SKEW_MS: i64 = 5000;

/// The outcome of a publish that the search has found.
const FOUND: Appended = Appended {
    base_offset: Offset(-1),
    last_offset: Offset(-1),
    log_append_time: None,
    log_start: Offset::ZERO,
    duplicate: true,
};

// === impl QueuedAppend ===

impl QueuedAppend {
    /// Returns the identity and the search state of a QoS 2 publish that may already be stored.
    /// Returns `None` for any other append.
    fn in_doubt(&self) -> Option<(Qos2Id, Doubt)> {
        match &self.item.payload {
            Payload::Record { qos2, .. } => qos2.zip(self.item.doubt),
            Payload::Burst { .. } | Payload::Records(_) => None,
        }
    }
}

// === impl ForwardWorker ===

impl ForwardWorker {
    /// Marks the QoS 2 publishes among the first `count` queued appends as possibly stored.
    pub(super) fn mark_retry(&mut self, count: usize) {
        for QueuedAppend { item, .. } in self.queue.iter_mut().take(count) {
            if let Payload::Record {
                qos2: Some(_),
                timestamp,
                ..
            } = &item.payload
            {
                item.doubt.get_or_insert(Doubt {
                    since: *timestamp,
                    searched_to: Offset::ZERO,
                });
                self.has_doubts = true;
            }
        }
    }

    /// Answers the retried publishes that are already stored and that the leader may not recognise.
    /// Returns `None` if the search cannot be completed now. No batch may be in flight to another
    /// node.
    pub(super) async fn answer_stored(&mut self) -> Option<()> {
        let routing = self.routing.clone();
        let id = self.forwarder.id;
        let oldest_ms = self
            .queue
            .iter()
            .filter_map(QueuedAppend::in_doubt)
            .map(|(_, doubt)| doubt.since.0)
            .min();
        let Some(oldest_ms) = oldest_ms else {
            self.has_doubts = false;
            return Some(());
        };

        let since = TimestampMs(oldest_ms.saturating_sub(CLOCK_SKEW_MS));
        let evicted = routing.evicted_qos2(id, since).await?;
        self.note_found(&[], evicted.start);
        while let Some(from) = self.searched_to()
            && from < evicted.end
        {
            let appender = routing.appender()?;
            let (found, next) = appender.read_qos2(id, from).await?;
            self.note_found(&found, next);
        }

        self.has_doubts = false;
        Some(())
    }

    /// Returns the offset at which the search continues, or `None` if no publish is in doubt.
    fn searched_to(&self) -> Option<Offset> {
        let doubts = self.queue.iter().filter_map(QueuedAppend::in_doubt);
        doubts.map(|(_, doubt)| doubt.searched_to).min()
    }

    /// Applies one read of the search, which ends before `next`.
    fn note_found(&mut self, found: &[Qos2Id], next: Offset) {
        // The epoch is ignored, because an earlier connection may have stored the publish under a
        // lower epoch.
        let key = |id: &Qos2Id| (id.session, id.sequence);
        let found: HashSet<_> = found.iter().map(key).collect();
        for mut queued in std::mem::take(&mut self.queue) {
            match queued.in_doubt() {
                Some((id, _)) if found.contains(&key(&id)) => queued.answer(Ok(FOUND)),
                _ => {
                    if let Some(doubt) = &mut queued.item.doubt {
                        doubt.searched_to = doubt.searched_to.max(next);
                    }
                    self.queue.push_back(queued);
                }
            }
        }
    }
}
