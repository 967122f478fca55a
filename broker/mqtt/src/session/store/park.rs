//! Parking: an offline session gives up its entry, and exists only as applied records until it is
//! needed.
//!
//! The entry is removed once the session's last records are applied here, so the table is exact for
//! every session without an entry. A session with state that records do not hold keeps the entry:
//! see [`SessionState::is_parkable`].

use std::{cell::LazyCell, sync::Arc};

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::Offset;
use tokio_util::sync::CancellationToken;

use super::writer::SessionWriter;
use crate::{
    limits::SUBSCRIPTION_BATCH_BYTES,
    session::{
        retained::stored::settle_retained,
        state::{SessionEntry, SessionState, encode, subscription::Subscription},
    },
};

/// The maximum number of subscriptions that are rewritten without their passed start offsets when a
/// connection ends.
const RETIRED_AT_ONCE: usize = 1024;

// === impl SessionState ===

impl SessionState {
    /// Whether the offline session can be dropped from memory, because the stored records hold all
    /// of it and only the expiry is still to come. A will has a timer, and QoS 2 publishes and
    /// retained phases have more state in memory than is written.
    fn is_parkable(&self) -> bool {
        !self.online
            && !self.gone
            && self.is_persistent()
            && self.will.is_none()
            && self.inbound.is_empty()
            && !self
                .inbox
                .retained
                .as_ref()
                .is_some_and(|all| all.is_active())
            && !self.inbox.has_deliverable(1)
    }

    /// Notes whether the session's state was durably stored after the connection with this `epoch`
    /// ended.
    pub(crate) fn note_stored(&mut self, epoch: u32, is_durable: bool) {
        self.is_offline_stored |= is_durable && self.epoch == epoch && !self.online;
    }

    /// Drops the subscriptions' start offsets that the session's positions have reached, because
    /// nothing below a position is delivered anyway. Returns the records of the subscriptions that
    /// have changed.
    fn retire_starts(&mut self, client: &str) -> Vec<KeyValue> {
        settle_retained(&mut self.inbox);
        let inbox = &self.inbox;
        let positions = LazyCell::new(|| inbox.positions());
        let mut records = Vec::new();
        let mut bytes = 0;
        let plain = self.subscriptions.values_mut().filter(|one| {
            let has_starts = !one.starts.is_empty() || one.in_progress.size_bytes() > 0;
            let has_walk = inbox
                .retained
                .as_ref()
                .is_some_and(|all| all.has_walk(&one.full));
            one.is_plain() && !has_walk && (has_starts || one.has_stale_record)
        });
        for subscription in plain.take(RETIRED_AT_ONCE) {
            let stale = || {
                subscription
                    .has_stale_record
                    .then(|| Subscription::clone(subscription))
            };
            let Some(retired) = subscription
                .without_passed_starts(&positions)
                .or_else(stale)
            else {
                continue;
            };
            *subscription = Arc::new(Subscription {
                has_stale_record: false,
                ..retired
            });
            let record = encode::subscription(client, subscription);
            bytes += record.key.len() + record.value.as_ref().map_or(0, bytes::Bytes::len);
            records.push(record);
            if bytes >= SUBSCRIPTION_BATCH_BYTES {
                break;
            }
        }
        self.subscriptions_version += 1;
        records
    }
}

// === impl SessionWriter ===

impl SessionWriter {
    /// Stores the state of an offline session and, if possible, drops the session from memory once
    /// the write is applied. The returned token is cancelled when the write is over. Returns `None`
    /// if the session is online again.
    pub(crate) async fn store_offline(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
    ) -> Result<Option<CancellationToken>, PublishError> {
        let client = &entry.client_id;
        let mut is_parkable = false;
        let build = |state: &mut SessionState| {
            if state.online {
                return Vec::new();
            }
            is_parkable = state.is_parkable();
            // Use one batch, so that a subscription loses its starts only together with the cursors
            // that replace them.
            let mut records = state.retire_starts(client);
            if self.sessions.has_intent_marks() {
                records.extend(entry.due_marks(state));
            }
            records.push(encode::session(client, state));
            records.push(encode::outbound(client, state));
            records
        };
        let Some(ticket) = self.write(entry, epoch, build).await? else {
            return Ok(None);
        };
        let writer = self.clone();
        let entry = entry.clone();
        let stored = CancellationToken::new();
        let storing = stored.clone().drop_guard();
        self.core.spawn("mqtt session park", async move {
            let parking = async {
                let appended = ticket.await;
                entry.state.lock().note_stored(epoch, appended.is_ok());
                drop(storing);
                // If the write has failed, only the entry knows the session's state.
                if let Some(appended) = appended.ok().filter(|_| is_parkable) {
                    writer.park(&entry, epoch, appended.last_offset).await;
                }
            };
            writer.core.stop.run_until_cancelled(parking).await;
        });
        Ok(Some(stored))
    }

    async fn park(&self, entry: &SessionEntry, epoch: u32, last_record: Offset) {
        let part = self.sessions.owners.part_of(&entry.client_id);
        part.applied(last_record.next()).await;
        let pending = entry.state.lock().pending();
        if let Some(pending) = pending {
            pending.wait().await;
        }
        let _control = entry.control.lock().await;
        {
            let mut state = entry.state.lock();
            if state.epoch != epoch || !state.is_parkable() || state.pending().is_some() {
                return;
            }
            state.gone = true;
            self.sessions.timers.cancel(&mut state.timers);
        }
        // The tombstones of an earlier session are before these records.
        part.known.lock().ended.remove(&entry.client_id);
        self.sessions.entries.remove(entry);
    }
}
