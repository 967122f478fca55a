//! Stores a session of another broker as an offline session.
//!
//! A connection that subscribes and leaves writes its session three times, and joins the trie and
//! the dispatchers in between. An import of a fleet needs only the result, so this module builds a
//! private entry, and writes the final records once.

use std::sync::Arc;

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{QoS, UserId};
use mainstem_broker_mqtt_base::SubscribeFilter;

use super::{Connections, adopt::Queued};
use crate::{
    session::{
        state::{SessionEntry, SessionState},
        subscriptions::imported::is_importable,
    },
    types::{ConnectError, ConnectRequest},
};

/// A persistent session that another broker has kept for a client.
#[derive(Debug, Clone, Copy)]
pub struct ImportedSession<'a> {
    /// The seconds from now after which the session expires, which must not be 0.
    pub expiry_s: u32,
    /// The subscriptions, which get no retained messages. A filter that
    /// [`ImportedSession::supports`] denies is rejected.
    pub subscriptions: &'a [SubscribeFilter],
    /// The messages that the next connection gets first, in order.
    pub queue: &'a [Queued],
}

// === impl ImportedSession ===

impl ImportedSession<'_> {
    /// Whether a subscription to `filter` can be made without a connection. A filter that begins
    /// with `$` may join a shared subscription or begin a replay, and so needs a connection.
    pub fn supports(filter: &str) -> bool {
        is_importable(filter)
    }
}

// === impl Connections ===

impl Connections {
    /// Durably stores `imported` as the offline session of `caller`, and returns the granted QoS or
    /// the reason code for each subscription.
    pub(crate) async fn import(
        &self,
        caller: &Caller,
        user_id: Option<UserId>,
        imported: ImportedSession<'_>,
    ) -> Result<Vec<Result<QoS, u8>>, ConnectError> {
        let client = &caller.client_id;
        self.check_connect(&ConnectRequest {
            client_id: client.to_string(),
            clean_start: false,
            session_expiry_s: imported.expiry_s,
            v5: true,
            hands_over: false,
            will: None,
            receive_maximum: u16::MAX,
        })?;

        let sessions = &self.sessions;
        if client.is_empty()
            || sessions.owners.has(client)
            || sessions.entries.get(client).is_some()
        {
            return Err(ConnectError::ClientIdentifier);
        }
        if sessions.lacks_room_for(client) {
            return Err(ConnectError::TooManySessions);
        }

        let user = match &self.rules {
            Some(rules) => rules.user_of(caller, user_id)?,
            None => None,
        };
        let env = &self.core.env;
        let limits = sessions.queue_limits();
        let mut state = SessionState::new(env.random_uuid(), caller.clone(), user, limits);
        let expiry_s_max = self.core.config.mqtt.session_expiry_s_max;
        state.import(imported.expiry_s.min(expiry_s_max), env.wall_ms());
        for queued in imported.queue {
            state.adopt_flight(queued.packet_id, queued.flight());
        }

        let entry = Arc::new(SessionEntry::new(0, client.clone(), state));
        let stored = self
            .subscriptions
            .store_imported(&entry, imported.subscriptions);
        stored.await.map_err(|_| ConnectError::Unavailable)
    }
}
