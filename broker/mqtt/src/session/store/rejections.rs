//! Notes rejected connections for operators. A rejected client has not proved its client id, so
//! nothing here touches a session or presence.

use std::{net::SocketAddr, sync::Arc};

use mainstem_admin_types::mqtt::RejectedConnect;
use mainstem_broker_core::Protocol;

use super::Sessions;

/// The maximum length that is kept of a claimed user name.
const USER_BYTES_MAX: usize = 128;

impl Sessions {
    /// Notes each failed MQTT login from now on. Only the audit learns the exact reason.
    pub(crate) fn follow_failed_logins(self: &Arc<Self>) {
        let Some(rules) = &self.rules else { return };
        let sessions = Arc::downgrade(self);
        rules
            .security
            .audit()
            .on_failed_login(move |caller, reason| {
                if caller.protocol == Protocol::Mqtt
                    && let Some(sessions) = sessions.upgrade()
                {
                    let principal = &caller.principal;
                    let user = (!principal.is_anonymous()).then(|| principal.name());
                    sessions
                        .incidents
                        .count_failed_login(sessions.core.env.wall_ms());
                    sessions.note_rejection(&caller.client_id, user, caller.address, reason);
                }
            });
    }

    pub(crate) fn note_rejection(
        &self,
        client_id: &str,
        user: Option<&str>,
        address: SocketAddr,
        reason: &str,
    ) {
        if client_id.is_empty() {
            return;
        }
        let user = user.filter(|name| !name.is_empty());
        let rejection = RejectedConnect {
            at_ms: self.core.env.wall_ms(),
            node: self.core.node_id().0,
            reason: reason.to_owned(),
            host: address.ip().to_canonical(),
            user: user.map(|name| name[..name.floor_char_boundary(USER_BYTES_MAX)].to_owned()),
        };
        self.incidents
            .note_rejection(client_id, self.is_device(client_id), rejection);
    }

    /// Whether a client id is known to be real: the id has had a connection or has a session, or is
    /// the name of a user.
    fn is_device(&self, client_id: &str) -> bool {
        let users = self.rules.as_ref().map(|rules| rules.security.users());
        self.devices
            .last_disconnect(client_id, self.core.node_id().0)
            .is_some()
            || self.incidents.loss(client_id).is_some()
            || self.owners.has_records(client_id)
            || users.is_some_and(|users| users.id_of(client_id).is_some())
    }
}
