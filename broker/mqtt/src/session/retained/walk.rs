//! Reads and queues the retained messages of the phase that has the turn.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_retained::{Retained, RetainedEntry};

use super::{
    PendingRetained,
    phase::{Phase, Verdict},
    stages::WalkEvent,
};
use crate::{
    limits::RETRY_PAUSE,
    rules::{Rules, withhold_retained},
    session::state::{SessionEntry, SessionState},
};

/// The pause in sending retained messages while the session's live delivery has not reached the
/// next retained message's record.
const LOG_PAUSE: Duration = Duration::from_millis(5);

/// Reads a subscription's retained messages from the index, and queues them for one connection.
pub(crate) struct Walker<'a> {
    pub(crate) core: &'a Arc<Core>,
    pub(crate) index: &'a Arc<Retained>,
    pub(crate) rules: Option<&'a Rules>,
    pub(crate) entry: &'a Arc<SessionEntry>,
    /// The session's epoch for this connection. A later epoch means that the connection was taken
    /// over.
    pub(crate) epoch: u32,
}

impl Walker<'_> {
    /// Reads the next retained messages of a subscription and queues them. `phase` is a copy of the
    /// subscription's progress, and the original in the session is advanced.
    pub(crate) async fn advance(&self, phase: &Phase) {
        let index = self.index;
        let client_id = &*self.entry.client_id;
        let filters = phase.subscription.filters();
        let room = self.entry.state.lock().inbox().room_for_retained();
        let is_in_order = phase.walk_id().is_some();

        let stride = if is_in_order {
            index.stride_in_order(filters, &phase.next, room).await
        } else {
            index.stride(&filters[phase.part], &phase.next, room).await
        };
        let mut stride = match stride {
            Ok(stride) => stride,
            Err(error) => {
                tracing::warn!(
                    %client_id,
                    reason = "unavailable",
                    %error,
                    "failed to read retained messages; retrying"
                );
                let state = &mut *self.entry.state.lock();
                if self.is_current(state, phase) {
                    state.advance_walk(WalkEvent::Failed);
                    self.resume_after(RETRY_PAUSE);
                }
                return;
            }
        };

        let entries = &mut stride.entries;
        entries.retain(|entry| phase.includes(index, client_id, entry));
        withhold_retained(self.core, self.rules, entries);

        let state = &mut *self.entry.state.lock();
        if !self.is_current(state, phase) {
            return;
        }

        let (passed, must_wait) = self.offer(state, phase, entries);
        state.advance_walk(if passed < entries.len() {
            let passed = &entries[..passed];
            WalkEvent::Stopped { passed, must_wait }
        } else if let Some(next) = stride.next {
            WalkEvent::Continued(next)
        } else if !is_in_order && phase.part + 1 < filters.len() {
            WalkEvent::NextPart(phase.part + 1)
        } else {
            WalkEvent::PassEnded
        });
        if must_wait {
            self.resume_after(LOG_PAUSE);
        }
    }

    /// Whether the connection and the retained delivery that `copy` was made from have outlasted
    /// the read.
    fn is_current(&self, state: &SessionState, copy: &Phase) -> bool {
        let first = state.inbox().retained().and_then(PendingRetained::first);
        state.is_connected(self.epoch) && first.is_some_and(|own| own.is_for(&copy.subscription))
    }

    /// Queues the retained messages `entries` in order. Returns how many are queued or skipped, and
    /// whether the next one has to wait for older live messages from the log.
    fn offer(
        &self,
        state: &mut SessionState,
        phase: &Phase,
        entries: &[RetainedEntry],
    ) -> (usize, bool) {
        for (passed, entry) in entries.iter().enumerate() {
            let inbox = state.inbox();
            let Some(pending) = inbox.retained() else {
                unreachable!("the phase is pending");
            };

            let delivery = phase.delivery(entry);
            // The log brings no certificate, and a newer one is announced to the session.
            let verdict = if !entry.message.is_certificate {
                phase.verdict(
                    &delivery,
                    inbox.follower(),
                    &pending.replacements,
                    self.index,
                )
            } else if self.index.is_present(entry) {
                Verdict::Queue
            } else {
                Verdict::Skip
            };

            match verdict {
                Verdict::Wait => return (passed, true),
                Verdict::Skip => {}
                Verdict::Queue => {
                    if !state.queue(delivery) {
                        return (passed, false);
                    }
                }
            }
        }

        (entries.len(), false)
    }

    fn resume_after(&self, pause: Duration) {
        let entry = self.entry.clone();
        let pause = self.core.env.sleep(pause);
        self.core.spawn("mqtt retained", async move {
            pause.await;
            entry.state.lock().advance_walk(WalkEvent::PauseEnded);
            entry.notify.notify_one();
        });
    }
}
