//! Reads and queues the retained messages of the phase that has the turn.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_retained::{Retained, RetainedEntry};

use super::{
    PendingRetained,
    phase::{LOG_WAITS_MAX, Phase, Stage, Verdict},
};
use crate::{
    limits::RETRY_PAUSE,
    rules::{Rules, withhold_retained},
    session::{
        inbox::Inbox,
        state::{SessionEntry, SessionState},
    },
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
        let room = self.entry.state.lock().inbox().room().max(1);
        let is_in_order = phase.walk_id().is_some();
        let stride = if is_in_order {
            index.stride_in_order(filters, &phase.next, room).await
        } else {
            index.stride(&filters[phase.part], &phase.next, room).await
        };
        let mut stride = match stride {
            Ok(stride) => stride,
            Err(error) => {
                tracing::warn!(%client_id, %error, "failed to read retained messages; retrying");
                if let Some(own) = self.original(&mut self.entry.state.lock(), phase) {
                    self.pause(own, RETRY_PAUSE);
                }
                return;
            }
        };
        let entries = &mut stride.entries;
        entries.retain(|entry| phase.includes(index, client_id, entry));
        withhold_retained(self.core, self.rules, entries);
        let state = &mut *self.entry.state.lock();
        if self.original(state, phase).is_none() {
            return;
        }
        let (passed, must_wait) = self.offer(state.inbox_mut(), phase, entries);
        let Some(own) = self.original(state, phase) else {
            return;
        };
        if must_wait {
            own.log_waits += 1;
            self.pause(own, LOG_PAUSE);
        } else if own.log_waits < LOG_WAITS_MAX {
            own.log_waits = 0;
        }
        if passed < entries.len() {
            if let Some(last) = entries[..passed].last() {
                own.next.pass(last);
            }
        } else if let Some(next) = stride.next {
            own.next = next;
        } else if !is_in_order && phase.part + 1 < filters.len() {
            own.begin_part(phase.part + 1);
        } else if let Some(pending) = state.inbox_mut().retained_mut() {
            pending.end_pass();
        }
    }

    /// Returns the session's own state of the retained delivery that `copy` was made from, unless
    /// that delivery or the connection has ended during the read.
    fn original<'s>(&self, state: &'s mut SessionState, copy: &Phase) -> Option<&'s mut Phase> {
        let is_connected = state.is_connected(self.epoch);
        let first = state.inbox_mut().retained_mut()?.first_mut()?;
        (is_connected && first.is_for(&copy.subscription)).then_some(first)
    }

    /// Queues the retained messages `entries` in order. Returns how many are queued or skipped, and
    /// whether the next one has to wait for older live messages from the log.
    fn offer(&self, inbox: &mut Inbox, phase: &Phase, entries: &[RetainedEntry]) -> (usize, bool) {
        for (passed, entry) in entries.iter().enumerate() {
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
                    if inbox.push(delivery).is_err() {
                        return (passed, false);
                    }
                }
            }
        }
        (entries.len(), false)
    }

    fn pause(&self, phase: &mut Phase, pause: Duration) {
        if let Stage::Walking(turn) = phase.stage {
            phase.stage = Stage::Paused(turn);
        }
        let entry = self.entry.clone();
        let pause = self.core.env.sleep(pause);
        self.core.spawn("mqtt retained", async move {
            pause.await;
            let mut state = entry.state.lock();
            let pending = state.inbox_mut().retained_mut();
            if let Some(first) = pending.and_then(PendingRetained::first_mut)
                && let Stage::Paused(turn) = first.stage
            {
                first.stage = Stage::Walking(turn);
            }
            drop(state);
            entry.notify.notify_one();
        });
    }
}
