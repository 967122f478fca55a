//! A connection's reports to operators and to presence.

use std::{net::IpAddr, time::Duration};

use mainstem_admin_types::mqtt::{ConnectionEnd, SentPackets};
use mainstem_log::AppendError;

use super::handle::Session;
use crate::{
    incidents::{EARLY_LOSS_MS, NotedEnd, QuotaPause, TAKEN_OVER, UserKey, is_loss, keeps_failing},
    limits::APPLY_WAIT,
    session::{
        records::WillOrigin,
        state::connection::{Arrival, ConnectionInfo, OnlineConnection},
        store::devices::Departure,
    },
    types::ConnectError,
};

/// An orderly disconnect counts toward flapping if the client's previous disconnect is this recent.
/// A device that connects once a minute to publish is not in trouble.
const HASTY_MS: i64 = 10_000;

// === impl Session ===

impl Session {
    /// Records the protocol, transport and keep alive of this connection, which makes the client
    /// appear in operators' listings.
    pub fn set_connection_info(&self, info: ConnectionInfo) {
        let details = Box::new(OnlineConnection {
            info,
            connected_at_ms: self.connections.core.env.wall_ms(),
            arrival: None,
            listener_port: None,
            is_kicked: false,
            moved_to: None,
            counters: self.counters.clone(),
        });
        self.entry.state.lock().note_details(self.epoch, details);
    }

    /// Reports this connection to presence, now or when presence is switched on. Call this after
    /// [`Session::set_connection_info`], for a client that has chosen its own id. CONNACK may be
    /// sent on return.
    ///
    /// # Errors
    /// The event is not known to be stored. The caller rejects the CONNECT, and disconnects the session.
    pub async fn note_arrival(&self, arrival: Arrival) -> Result<(), ConnectError> {
        self.note_arrival_at(None, arrival).await
    }

    /// Reports this connection to presence as [`Session::note_arrival`] does, and includes the port
    /// of the listener that accepted the connection.
    ///
    /// # Errors
    /// As [`Session::note_arrival`].
    pub async fn note_arrival_at(
        &self,
        listener_port: Option<u16>,
        arrival: Arrival,
    ) -> Result<(), ConnectError> {
        let connections = &self.connections;
        let entry = &self.entry;
        let event = {
            let mut state = entry.state.lock();
            let is_own = state.epoch() == self.epoch;
            state.note_arrival(self.epoch, arrival, listener_port);
            if !connections.presence.is_on() {
                return Ok(());
            }
            if !is_own {
                return Err(ConnectError::Unavailable);
            }
            connections.events.open_event(entry, &mut state)
        };
        let event = event.ok_or(ConnectError::Unavailable)?;

        let storing = async {
            let Some((ticket, claim)) = connections.events.append_event(entry, &event).await else {
                return false;
            };
            match async { ticket?.await }.await {
                Ok(_) => true,
                // A lone node has stored nothing, so no end has to wait in memory until there is space.
                Err(AppendError::NoSpace) if claim.is_none() => {
                    let mut state = entry.state.lock();
                    if state.presence_id() == Some(event.id) {
                        state.take_presence();
                    }
                    false
                }
                Err(_) => connections.events.store_event(entry, &event, None).await,
            }
        };

        match Box::pin(connections.core.env.timeout(APPLY_WAIT, storing)).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(ConnectError::Unavailable),
        }
    }

    /// Adds one accepted publish and its payload bytes to this connection's traffic counters, which
    /// operators see. `now` is the caller's last reading of the monotonic clock.
    pub fn count_published(&self, payload_bytes: usize, now: Duration) {
        self.counters.received(payload_bytes as u64, now);
    }

    /// Records why this connection ends. `reason` is the label of
    /// `mainstem_mqtt_disconnects_total`.
    pub fn note_end(&self, reason: &'static str) {
        let host = self.entry.state.lock().caller().address.ip();
        self.note_end_from(host, reason);
    }

    /// As [`Session::note_end`], with the client's address. After a takeover, the session has the
    /// address of the next connection.
    pub fn note_end_from(&self, host: IpAddr, reason: &'static str) {
        self.note_end_after(host, reason, None);
    }

    /// As [`Session::note_end_from`], with the data that the connection has `sent`, if that is known.
    /// The verdict on a device shows this data if its connections keep ending early.
    pub fn note_end_after(&self, host: IpAddr, reason: &'static str, sent: Option<SentPackets>) {
        let departure = Departure {
            at_ms: self.connections.core.env.wall_ms(),
            user: self.user_key(),
            reason,
            counters: self.counters.read(),
            activity: self.counters.activity(&self.connections.core.env),
        };

        let mut has_assigned_id = false;
        let mut is_early = false;
        {
            let mut state = self.entry.state.lock();
            if state.epoch() == self.epoch {
                has_assigned_id = state
                    .details()
                    .is_some_and(|details| details.arrival.is_none());
                is_early = state.details().is_some_and(|details| {
                    departure.at_ms - details.connected_at_ms <= EARLY_LOSS_MS
                });
                state.note_end(reason, || departure.at_ms);
            }
        }

        // The rest is kept only in memory, where no operator would see it any more.
        let sessions = &self.connections.sessions;
        if sessions.stop.is_closing_all() {
            return;
        }

        let at_ms = departure.at_ms;
        let previous = sessions.devices.remember(self.client_id(), departure);
        if previous.is_some_and(|previous| is_loss(previous.reason)) {
            sessions.incidents.forget_loss(self.client_id(), at_ms);
        }

        let is_hasty = previous.is_some_and(|previous| at_ms - previous.at_ms <= HASTY_MS);
        // A client with an assigned id comes back under another id, and would stay lost forever.
        if !has_assigned_id && (is_hasty || is_loss(reason) || reason == TAKEN_OVER) {
            let end = ConnectionEnd {
                at_ms,
                node: self.connections.core.node_id().0,
                reason: reason.to_owned(),
                host: Some(host.to_canonical()),
            };
            let is_early_loss = is_early && reason == "connection_lost";
            let sent = if is_early_loss { sent } else { None };
            sessions.incidents.note_end(
                &self.entry.client_id,
                departure.user,
                NotedEnd { end, sent },
            );
        }

        // A device that connects only to publish stays in trouble between its connections.
        if !has_assigned_id && keeps_failing(reason) {
            self.prolong_failure(at_ms);
        }
    }

    pub(super) fn user_key(&self) -> UserKey {
        UserKey::of(self.user.as_ref().map(|user| user.principal.name()))
    }

    /// Records that the quota with this name pauses the connection. The device then counts as
    /// throttled for 30 seconds.
    pub fn note_throttled(&self, quota: &str) {
        let pause = QuotaPause {
            at_ms: self.connections.core.env.wall_ms(),
            quota: quota.to_owned(),
        };
        let incidents = &self.connections.sessions.incidents;
        incidents.note_pause(&self.entry.client_id, pause);
    }

    /// Records whether this node has ended the connection because it cannot serve the client. If so,
    /// or if this node has been out of contact, the client may already be back at another node under
    /// a new client id, and the will does not replace the values that were retained meanwhile.
    pub fn note_loss(&self, is_sent_away: bool) {
        let mut state = self.entry.state.lock();
        if state.epoch() == self.epoch
            && state.will().is_some()
            && let Some(details) = state.details()
            && let losses = &self.connections.wills.losses
            && let Some(lost_at) = losses.own_loss(details.connected_at_ms, is_sent_away)
        {
            state.note_will_origin(WillOrigin::LostAt(lost_at));
        }
    }
}
