//! The owner of a session reports the beginning and the end of its connections to `__mqtt_sessions`.
//!
//! CONNACK waits until the beginning is stored. An end is enqueued before the session's next record, so it precedes
//! the next connection and the next claim. It repeats the beginning, which comes late when presence is switched on.

use std::sync::Arc;

use mainstem_broker_core::routing::{
    AccessTicket,
    wire::{Claim, Guard, GuardKind},
};
use mainstem_log::AppendError;

use super::{Session, SessionEntry, State, subscribe::pace};
use crate::{
    ConnectError,
    hub::Hub,
    limits::{APPLY_WAIT, RETRY_PAUSE},
    mqtt_api::{Presence, PresenceEvent},
    presence::{ConnectionId, Event},
};

/// What presence reports of a CONNECT and its CONNACK.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The protocol level: 3, 4 or 5.
    pub protocol_level: u8,
    /// Clean Start, or Clean Session of MQTT 3.
    pub clean_start: bool,
    /// Session Present.
    pub session_present: bool,
}

/// One append of an event, and the claim under which it was made.
type Attempt = (Result<AccessTicket, AppendError>, Option<Claim>);

// === impl Session ===

impl Session {
    /// After [`Session::set_connection_info`], for a client that has chosen its id: reports this connection
    /// to presence, now or when that is switched on. CONNACK may be sent when it returns.
    ///
    /// # Errors
    /// The event is not known to be stored. The caller rejects the CONNECT, and disconnects the session.
    pub async fn note_arrival(&self, arrival: Arrival) -> Result<(), ConnectError> {
        let (hub, entry) = (&self.hub, &self.entry);
        let event = {
            let mut state = entry.state.lock();
            let is_own = state.epoch == self.epoch;
            if let Some(link) = state.link.as_mut().filter(|_| is_own) {
                link.arrival = Some(arrival);
            }
            if !hub.presence.is_on() {
                return Ok(());
            }
            is_own.then(|| hub.open_event(entry, &mut state)).flatten()
        };
        let event = event.ok_or(ConnectError::Unavailable)?;
        let storing = async {
            let Some((ticket, claim)) = hub.append_event(entry, &event).await else {
                return false;
            };
            match async { ticket?.await }.await {
                Ok(_) => true,
                // A lone node has stored nothing, so no end has to wait in memory until there is space.
                Err(AppendError::NoSpace) if claim.is_none() => {
                    entry.state.lock().presence.take_if(|it| it.id == event.id);
                    false
                }
                Err(_) => hub.store_event(entry, &event, None).await,
            }
        };
        match Box::pin(hub.core.env.timeout(APPLY_WAIT, storing)).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(ConnectError::Unavailable),
        }
    }
}

// === impl State ===

impl State {
    /// Notes why the present connection ends, if it is reported and nothing else has ended it.
    #[inline]
    pub(super) fn note_end(&mut self, reason: &str, now_ms: impl FnOnce() -> i64) {
        if let Some(event) = &mut self.presence {
            event.record.end(reason, now_ms());
        }
    }

    /// Whether an event that may not be stored has to be appended (again).
    fn must_report(&self, event: &Event) -> bool {
        match event.has_ended() {
            // The tombstone of its claim ends the connection too, and the claim may be given out again.
            true => !self.gone || self.claim.is_none() || self.is_persistent(),
            false => !self.gone && self.presence.as_ref().is_some_and(|it| it.id == event.id),
        }
    }
}

// === impl Hub ===

impl Hub {
    /// Reports the connections that this node has now.
    pub(crate) async fn report_connected(self: &Arc<Self>) {
        for (at, entry) in self.sessions.all_online().iter().enumerate() {
            pace(at).await;
            let event = self.open_event(entry, &mut entry.state.lock());
            if let Some(event) = event {
                self.keep_reporting(entry, event, None);
            }
        }
    }

    /// The beginning of a session's connection, which is reported from now on; `None` if it has none to report.
    fn open_event(&self, entry: &SessionEntry, state: &mut State) -> Option<Box<Event>> {
        if state.presence.is_none() {
            state.presence = self.beginning(entry, state).map(Box::new);
        }
        state.presence.clone().filter(|event| !event.has_ended())
    }

    fn beginning(&self, entry: &SessionEntry, state: &State) -> Option<Event> {
        let link = state.link.as_ref()?;
        let (arrival, principal) = (link.arrival?, &state.caller.principal);
        let (owner, number) = (self.core.me(), self.next_number());
        let record = Presence {
            event: PresenceEvent::Connected,
            node: owner.broker.0,
            seq: 0,
            ts: link.connected_at_ms,
            clientid: entry.client_id.to_string(),
            username: (!principal.is_anonymous()).then(|| principal.name().to_owned()),
            ipaddress: state.caller.address.ip().to_canonical(),
            proto_ver: arrival.protocol_level,
            connected_at: link.connected_at_ms,
            keepalive: Some(link.info.keep_alive_s),
            clean_start: Some(arrival.clean_start),
            expiry_interval: Some(state.expiry_s),
            session_present: Some(arrival.session_present),
            disconnected_at: None,
            reason: None,
        };
        let id = ConnectionId { owner, number };
        Some(Event { id, record })
    }

    /// Enqueues the end of the connection that was detached, if it was reported. The caller holds `control`.
    pub(super) async fn report_end(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let Some(event) = entry.state.lock().presence.take() else {
            return;
        };
        if let Some(first) = Box::pin(self.append_event(entry, &event)).await {
            self.keep_reporting(entry, event, Some(first));
        }
    }

    async fn append_event(&self, entry: &SessionEntry, event: &Event) -> Option<Attempt> {
        let _order = entry.writes.lock().await;
        let claim = {
            let state = entry.state.lock();
            state.must_report(event).then_some(state.claim)?
        };
        let guard = Guard {
            client: entry.client_id.clone(),
            claim,
            kind: GuardKind::Present,
        };
        Some((self.append_owned(guard, &[event.encode()]).await, claim))
    }

    /// As [`Hub::store_event`], in the background.
    fn keep_reporting(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        event: Box<Event>,
        first: Option<Attempt>,
    ) {
        let (hub, entry) = (self.clone(), entry.clone());
        self.sessions.spawn_ending("mqtt presence", async move {
            let storing = hub.store_event(&entry, &event, first);
            hub.core.stop.run_until_cancelled(storing).await;
        });
    }

    /// Appends an event until it is stored, or until a later claim or connection has taken its place. Returns
    /// whether it is stored.
    async fn store_event(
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
            if (is_fenced && entry.state.lock().claim == claim) || self.has_later(event) {
                return false;
            }
            tracing::warn!(client_id = %entry.client_id, %error, "failed to store a presence event; retrying");
            self.core.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether this node reports a later connection of the same client.
    fn has_later(&self, event: &Event) -> bool {
        let entry = self.sessions.entries.get(&event.record.clientid);
        let present = entry.and_then(|entry| entry.state.lock().presence.as_ref().map(|it| it.id));
        present.is_some_and(|id| id.number > event.id.number)
    }
}
