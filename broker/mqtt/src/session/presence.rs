//! The owner of a session reports the beginning and the end of its connections to `__mqtt_sessions`.
//!
//! No client waits for an event to be stored. An end is enqueued before the session's next record, so it precedes
//! the next connection and the next claim. A beginning may come late: the end repeats it.

use std::sync::Arc;

use mainstem_broker_core::routing::{
    AccessTicket,
    wire::{Claim, Guard, GuardKind},
};
use mainstem_log::AppendError;

use super::{Session, SessionEntry, State, subscribe::pace};
use crate::{
    hub::Hub,
    limits::RETRY_PAUSE,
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
    /// to presence, now or when that is switched on.
    pub fn note_arrival(&self, arrival: Arrival) {
        {
            let mut state = self.entry.state.lock();
            let is_own = state.epoch == self.epoch;
            let Some(link) = state.link.as_mut().filter(|_| is_own) else {
                return;
            };
            link.arrival = Some(arrival);
        }
        if self.hub.presence.is_on() {
            self.hub.report_beginning(&self.entry);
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
            self.report_beginning(entry);
        }
    }

    fn report_beginning(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let event = {
            let mut state = entry.state.lock();
            if state.presence.is_none() {
                state.presence = self.beginning(entry, &state).map(Box::new);
            }
            state.presence.clone()
        };
        if let Some(event) = event.filter(|event| !event.has_ended()) {
            self.keep_reporting(entry, event, None);
        }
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

    /// Appends an event until it is stored, or until a later claim or connection has taken its place.
    fn keep_reporting(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        event: Box<Event>,
        mut first: Option<Attempt>,
    ) {
        let (hub, entry, stop) = (self.clone(), entry.clone(), self.core.stop.clone());
        let reporting = async move {
            loop {
                let attempt = match first.take() {
                    None => hub.append_event(&entry, &event).await,
                    first => first,
                };
                let Some((ticket, claim)) = attempt else {
                    return;
                };
                let Err(error) = async { ticket?.await }.await else {
                    return;
                };
                let is_fenced = error == AppendError::InvalidProducerEpoch;
                if (is_fenced && entry.state.lock().claim == claim) || hub.has_later(&event) {
                    return;
                }
                tracing::warn!(client_id = %entry.client_id, %error, "failed to store a presence event; retrying");
                hub.core.env.sleep(RETRY_PAUSE).await;
            }
        };
        self.sessions.spawn_ending("mqtt presence", async move {
            stop.run_until_cancelled(reporting).await;
        });
    }

    /// Whether this node reports a later connection of the same client.
    fn has_later(&self, event: &Event) -> bool {
        let entry = self.sessions.entries.get(&event.record.clientid);
        let present = entry.and_then(|entry| entry.state.lock().presence.as_ref().map(|it| it.id));
        present.is_some_and(|id| id.number > event.id.number)
    }
}
