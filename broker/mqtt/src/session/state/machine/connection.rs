//! The inputs that concern a session's present connection: its handover to the next connection,
//! and its reports to operators and to presence.

use mainstem_record::BrokerId;

use super::{SessionState, life::Life};
use crate::{
    presence::records::{ConnectionId, Event},
    session::state::connection::{Arrival, OnlineConnection},
};

/// The state that exists only while a session has a connection.
pub(super) struct Connection {
    /// True until the session follows the topics of its stored subscriptions.
    is_resuming: bool,
    handover: Handover,
    /// The details that operators see. `None` until the protocol crate has reported them.
    details: Option<Box<OnlineConnection>>,
}

/// Whether a session's current connection has been asked to make way for a new connection with the
/// same client id, and whether it is ready to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handover {
    /// No new connection is waiting to take over the session.
    NotAsked,
    /// A new connection wants the session, and the old connection has been asked to finish
    /// processing the packets that it has received.
    Asked,
    /// The old connection has nothing to finish, so a new connection may take over the session at
    /// once.
    Ready,
}

// === impl Connection ===

impl Connection {
    pub(super) fn new(hands_over: bool) -> Self {
        Self {
            is_resuming: true,
            handover: if hands_over {
                Handover::NotAsked
            } else {
                Handover::Ready
            },
            details: None,
        }
    }
}

// === impl SessionState ===

impl SessionState {
    fn connection(&self) -> Option<&Connection> {
        match &self.life {
            Life::Online(connection) | Life::Lost(connection) => Some(connection),
            Life::Offline(..) | Life::Gone(_) => None,
        }
    }

    /// Returns the connection, unless the connection with `epoch` is detached or fenced.
    fn connection_at(&mut self, epoch: u32) -> Option<&mut Connection> {
        match &mut self.life {
            Life::Online(own) | Life::Lost(own) if self.epoch == epoch => Some(own),
            _ => None,
        }
    }

    /// Whether the connection with `epoch` is neither detached nor fenced.
    pub(crate) fn is_connected(&self, epoch: u32) -> bool {
        self.epoch == epoch && self.is_online()
    }

    pub(crate) fn is_resuming(&self) -> bool {
        self.connection().is_some_and(|own| own.is_resuming)
    }

    pub(crate) fn details(&self) -> Option<&OnlineConnection> {
        self.connection()?.details.as_deref()
    }

    pub(crate) fn is_kicked(&self) -> bool {
        self.details().is_some_and(|details| details.is_kicked)
    }

    pub(crate) fn moved_to(&self) -> Option<BrokerId> {
        self.details()?.moved_to
    }

    /// Whether a rebalance that began at `began_ms` may move the client.
    pub(crate) fn is_movable(&self, began_ms: i64) -> bool {
        let is_old = |details: &OnlineConnection| details.connected_at_ms <= began_ms;
        self.is_online() && self.details().is_some_and(is_old) && self.moved_to().is_none()
    }

    /// Whether a takeover has to let the connection finish its received packets.
    pub(crate) fn needs_handover(&self) -> bool {
        matches!(self.connection(), Some(own) if own.handover != Handover::Ready)
    }

    /// Whether a new connection or an operator wants the connection with `epoch` to end.
    pub(crate) fn is_superseded(&self, epoch: u32) -> bool {
        let is_asked = |own: &Connection| own.handover == Handover::Asked;
        self.epoch != epoch
            || self.connection().is_some_and(is_asked)
            || self.is_kicked()
            || self.moved_to().is_some()
    }

    pub(crate) fn note_resumed(&mut self) {
        if let Some(connection) = self.connection_at(self.epoch) {
            connection.is_resuming = false;
        }
    }

    pub(crate) fn ask_for_handover(&mut self) {
        if let Some(connection) = self.connection_at(self.epoch) {
            connection.handover = Handover::Asked;
        }
    }

    pub(crate) fn hand_over(&mut self, epoch: u32) {
        if let Some(connection) = self.connection_at(epoch) {
            connection.handover = Handover::Ready;
        }
    }

    /// Asks the connection to close, if operators can see one, and returns its epoch.
    pub(crate) fn kick(&mut self) -> Option<u32> {
        self.connection_at(self.epoch)?.details.as_mut()?.is_kicked = true;
        Some(self.epoch)
    }

    /// Asks the connection to finish its work and to refer its client to `node`. Returns the
    /// connection's epoch, if operators can see a connection.
    pub(crate) fn move_to(&mut self, node: BrokerId) -> Option<u32> {
        self.connection_at(self.epoch)?.details.as_mut()?.moved_to = Some(node);
        Some(self.epoch)
    }

    pub(crate) fn note_details(&mut self, epoch: u32, details: Box<OnlineConnection>) {
        if let Some(connection) = self.connection_at(epoch) {
            connection.details = Some(details);
        }
    }

    pub(crate) fn note_arrival(&mut self, epoch: u32, arrival: Arrival, port: Option<u16>) {
        if let Some(connection) = self.connection_at(epoch)
            && let Some(details) = &mut connection.details
        {
            details.arrival = Some(arrival);
            details.listener_port = port;
        }
    }

    pub(crate) fn presence_id(&self) -> Option<ConnectionId> {
        self.presence.as_ref().map(|event| event.id)
    }

    /// Returns the `connected` event to append, which `begin` builds once for each connection.
    pub(crate) fn open_presence(
        &mut self,
        begin: impl FnOnce(&Self) -> Option<Event>,
    ) -> Option<Box<Event>> {
        if self.presence.is_none() {
            self.presence = begin(self).map(Box::new);
        }
        self.presence.clone().filter(|event| !event.has_ended())
    }

    /// Stops reporting the connection to presence, and returns its last event.
    pub(crate) fn take_presence(&mut self) -> Option<Box<Event>> {
        self.presence.take()
    }

    /// Notes why the current connection ends, if the connection is reported to presence and has no
    /// end reason yet.
    #[inline]
    pub(crate) fn note_end(&mut self, reason: &str, now_ms: impl FnOnce() -> i64) {
        if let Some(event) = &mut self.presence {
            event.record.end(reason, now_ms());
        }
    }

    /// Whether a presence event that may not be stored yet must still be appended, rather than
    /// being superseded by the session's end or a later connection.
    pub(crate) fn must_report(&self, event: &Event) -> bool {
        if event.has_ended() {
            // The tombstone of the session's claim also ends the connection, and the claim may be
            // given out again.
            !self.is_gone() || self.claim().is_none() || self.is_persistent()
        } else {
            !self.is_gone() && self.presence_id() == Some(event.id)
        }
    }
}
