//! The owner of a session reports the beginning and the end of each connection to
//! `__mqtt_sessions`.
//!
//! CONNACK waits until the beginning is stored. An end is enqueued before the session's next
//! record, and so precedes the next connection and the next claim. The end event repeats the
//! beginning, which arrives late when presence is switched on.

use std::sync::Arc;

use mainstem_admin_types::mqtt::{Presence, PresenceEvent};
use mainstem_broker_core::{
    Core,
    routing::{
        AccessTicket,
        wire::{Claim, Guard, GuardKind},
    },
};
use mainstem_log::AppendError;

use super::{
    pace::pace,
    state::{SessionEntry, SessionState},
    store::{Sessions, writer::SessionWriter},
};
use crate::{
    limits::RETRY_PAUSE,
    presence::records::{ConnectionId, Event},
};

/// One append of a presence event to `__mqtt_sessions`, and the session's ownership claim under
/// which the append was made.
type Attempt = (Result<AccessTicket, AppendError>, Option<Claim>);

/// The service that writes a presence event to `__mqtt_sessions` when an MQTT connection of this
/// node begins or ends.
pub(crate) struct ConnectionEvents {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
}

// === impl ConnectionEvents ===

impl ConnectionEvents {
    /// Reports all of this node's current connections as presence events, when presence is switched
    /// on.
    pub(crate) async fn report_connected(self: &Arc<Self>) {
        for (at, entry) in self.sessions.all_online().iter().enumerate() {
            pace(at).await;
            let event = self.open_event(entry, &mut entry.state.lock());
            if let Some(event) = event {
                self.keep_reporting(entry, event, None);
            }
        }
    }

    /// Returns the `connected` presence event of a session's connection, and marks the connection
    /// as reported. Returns `None` if there is no connection to report.
    pub(crate) fn open_event(
        &self,
        entry: &SessionEntry,
        state: &mut SessionState,
    ) -> Option<Box<Event>> {
        state.open_presence(|state| self.beginning(entry, state))
    }

    fn beginning(&self, entry: &SessionEntry, state: &SessionState) -> Option<Event> {
        let details = state.details()?;
        let arrival = details.arrival?;

        let principal = &state.caller().principal;
        let owner = self.core.me();
        let number = self.sessions.next_number();
        let protocol_name = match arrival.protocol_level {
            3 => "MQIsdp",
            _ => "MQTT",
        };

        let record = Presence {
            event: PresenceEvent::Connected,
            node: owner.broker.0,
            seq: 0,
            ts: details.connected_at_ms,
            clientid: entry.client_id.to_string(),
            username: (!principal.is_anonymous()).then(|| principal.name().to_owned()),
            ipaddress: state.caller().address.ip().to_canonical(),
            proto_ver: arrival.protocol_level,
            sockport: details.listener_port,
            protocol: Some("mqtt".to_owned()),
            proto_name: Some(protocol_name.to_owned()),
            connected_at: details.connected_at_ms,
            keepalive: Some(details.info.keep_alive_s),
            clean_start: Some(arrival.clean_start),
            expiry_interval: Some(state.expiry_s()),
            session_present: Some(arrival.session_present),
            disconnected_at: None,
            reason: None,
        };

        let id = ConnectionId { owner, number };
        Some(Event { id, record })
    }

    /// Enqueues the `disconnected` presence event of the session's ended connection, if the
    /// connection was reported. The caller holds the `control` lock.
    pub(crate) async fn report_end(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let Some(event) = entry.state.lock().take_presence() else {
            return;
        };
        if let Some(first) = Box::pin(self.append_event(entry, &event)).await {
            self.keep_reporting(entry, event, Some(first));
        }
    }

    pub(crate) async fn append_event(
        &self,
        entry: &SessionEntry,
        event: &Event,
    ) -> Option<Attempt> {
        let _order = entry.writes.lock().await;
        let claim = {
            let state = entry.state.lock();
            state.must_report(event).then_some(state.claim())?
        };
        let guard = Guard {
            client: entry.client_id.clone(),
            claim,
            kind: GuardKind::Present,
        };
        Some((
            self.writer.append_owned(guard, &[event.encode()]).await,
            claim,
        ))
    }

    /// Starts a background task that retries appending a presence event until the event is stored
    /// or superseded.
    fn keep_reporting(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        event: Box<Event>,
        first: Option<Attempt>,
    ) {
        let events = self.clone();
        let entry = entry.clone();
        self.sessions.spawn_ending("mqtt presence", async move {
            let storing = events.store_event(&entry, &event, first);
            events.core.stop.run_until_cancelled(storing).await;
        });
    }

    /// Appends a presence event to `__mqtt_sessions` until the event is stored, or until a later
    /// claim or connection has superseded it. Returns whether the event is stored.
    pub(crate) async fn store_event(
        &self,
        entry: &SessionEntry,
        event: &Event,
        mut first: Option<Attempt>,
    ) -> bool {
        loop {
            let attempt = match first.take() {
                None => self.append_event(entry, event).await,
                first => first,
            };
            let Some((ticket, claim)) = attempt else {
                return false;
            };
            let Err(error) = async { ticket?.await }.await else {
                return true;
            };
            let is_fenced = error == AppendError::InvalidProducerEpoch;
            if (is_fenced && entry.state.lock().claim() == claim) || self.has_later(event) {
                return false;
            }
            tracing::warn!(
                client_id = %entry.client_id,
                reason = "unavailable",
                %error,
                "failed to store a presence event; retrying"
            );
            self.core.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether this node has reported a later connection of the same client to presence than the
    /// one in `event`.
    fn has_later(&self, event: &Event) -> bool {
        let entry = self.sessions.entries.get(&event.record.clientid);
        let present = entry.and_then(|entry| entry.state.lock().presence_id());
        present.is_some_and(|id| id.number > event.id.number)
    }
}
