//! Parking: an offline session gives up its entry, and exists only as applied records until it is
//! needed.
//!
//! The entry is removed once the session's last records are applied here, so the table is exact for
//! every session without an entry. A session with state that records do not hold keeps the entry:
//! see [`SessionState::is_parkable`].

use std::sync::Arc;

use mainstem_broker_core::routing::AccessTicket;
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_log::AppendError;
use mainstem_record::Offset;
use tokio_util::sync::CancellationToken;

use super::writer::SessionWriter;
use crate::session::state::{SessionEntry, SessionState, encode};

/// The part of an offline session's state that a write stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OfflineWrite {
    Whole,
    /// For a session that is already stored as offline, and whose will has gone since.
    WithoutPositions,
}

/// An enqueued write of an offline session.
pub(crate) struct WrittenOffline {
    pub(crate) ticket: AccessTicket,
    /// True if the stored records hold all of the session after this write.
    is_parkable: bool,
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
        let writing = self.write_offline(entry, epoch, OfflineWrite::Whole);
        let Some(written) = writing.await? else {
            return Ok(None);
        };

        let writer = self.clone();
        let entry = entry.clone();
        let stored = CancellationToken::new();
        let storing = stored.clone().drop_guard();
        self.core.spawn("mqtt session park", async move {
            let parking = async {
                let appended = written.ticket.await;
                entry.state.lock().note_stored(epoch, appended.is_ok());
                drop(storing);
                // If the write has failed, only the entry knows the session's state.
                if let Ok(appended) = appended
                    && written.is_parkable
                {
                    writer.park(&entry, epoch, appended.last_offset).await;
                }
            };
            writer.core.stop.run_until_cancelled(parking).await;
        });
        Ok(Some(stored))
    }

    /// Enqueues the state of an offline session. Returns `None` if the session is online again.
    pub(crate) async fn write_offline(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        part: OfflineWrite,
    ) -> Result<Option<WrittenOffline>, PublishError> {
        let written = self.try_write_offline(entry, epoch, part).await;
        let needs_reload =
            matches!(written, Err(PublishError::Transient(_))) && entry.state.lock().needs_reload();
        if needs_reload && self.reload_positions(entry).await {
            return self.try_write_offline(entry, epoch, part).await;
        }
        written
    }

    async fn try_write_offline(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        part: OfflineWrite,
    ) -> Result<Option<WrittenOffline>, PublishError> {
        let client = &entry.client_id;
        let mut is_parkable = false;
        let build = |state: &mut SessionState| {
            if state.is_online() {
                return Vec::new();
            }
            is_parkable = state.is_parkable();

            // Use one batch, so that a subscription loses its starts only together with the cursors
            // that replace them.
            let mut records = match part {
                OfflineWrite::Whole => state.retire_starts(client),
                OfflineWrite::WithoutPositions => Vec::new(),
            };
            records.extend(entry.due_marks(state));
            records.extend(entry.intent_tombstones(&state.unfinished_pubrels()));
            records.extend(state.take_site_report(client));
            records.push(encode::session(client, state));
            if part == OfflineWrite::Whole {
                records.push(encode::outbound(client, state));
            }
            records
        };
        let ticket = self.write(entry, epoch, build).await?;
        Ok(ticket.map(|ticket| WrittenOffline {
            ticket,
            is_parkable,
        }))
    }

    /// Waits until the write of an offline session is durable, and does not park the session.
    pub(crate) async fn until_stored(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        ticket: AccessTicket,
    ) -> Result<(), PublishError> {
        let Some(appended) = self.core.stop.run_until_cancelled(ticket).await else {
            return Err(append_error(&AppendError::Closed));
        };

        entry.state.lock().note_stored(epoch, appended.is_ok());
        appended.map(drop).map_err(|error| append_error(&error))
    }

    async fn park(&self, entry: &SessionEntry, epoch: u32, last_record: Offset) {
        let part = self.sessions.owners.part_of(&entry.client_id);
        part.applied(last_record.next()).await;
        let pending = entry.state.lock().pending();
        if let Some(pending) = pending {
            pending.wait().await;
        }
        let _control = entry.control.lock().await;
        let Some(timers) = entry.state.lock().park(epoch) else {
            return;
        };
        self.sessions.timers.cancel(timers);
        // The tombstones of an earlier session are before these records.
        part.known.lock().ended.remove(&entry.client_id);
        self.sessions.entries.remove(entry);
    }
}
