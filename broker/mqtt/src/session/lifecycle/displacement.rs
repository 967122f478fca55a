//! Audits the end of a session whose client id is the name of another, stored user.
//!
//! A session that is not persistent disappears with its connection. So a CONNECT looks at a local
//! session before each step that can end it, and another node reports the session that it releases.

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::User;

use crate::session::{state::SessionState, store::Sessions};

/// Records at most one audit event for a CONNECT that ends another user's session.
pub(crate) struct DisplacementAudit<'a> {
    sessions: &'a Sessions,
    caller: &'a Caller,
    claimant: Option<&'a User>,
    is_recorded: bool,
}

impl<'a> DisplacementAudit<'a> {
    pub(crate) fn new(
        sessions: &'a Sessions,
        caller: &'a Caller,
        claimant: Option<&'a User>,
    ) -> Self {
        Self {
            sessions,
            caller,
            claimant,
            is_recorded: false,
        }
    }

    /// Records the event if the CONNECT displaces a session that this node holds.
    pub(crate) fn check_local(&mut self, state: &SessionState) {
        if let Some(user) = self.sessions.displaced_user(state, self.claimant) {
            self.record(&user);
        }
    }

    /// Records that the CONNECT ends the session of the user `displaced`.
    pub(crate) fn record(&mut self, displaced: &User) {
        if self.is_recorded {
            return;
        }
        self.is_recorded = true;

        if let Some(rules) = &self.sessions.rules {
            let session = format!(
                "mqtt-session:{} of {}",
                self.caller.client_id, displaced.principal
            );
            rules
                .security
                .audit()
                .changed(self.caller, "take-client-id", &session);
        }
    }
}
