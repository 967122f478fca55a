//! Audits the end of a session whose client id is the name of another, stored user.
//!
//! A session that is not persistent disappears with its connection, and possibly at another node. So
//! a CONNECT looks at the session before each step that can end it.

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::User;

use crate::{
    rules::Standing,
    session::{state::SessionState, store::Sessions},
};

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
        if let Some(user) = state.user()
            && self.sessions.standing(state, self.claimant) == Standing::Displaced
        {
            self.record(user);
        }
    }

    /// Records the event if the CONNECT displaces the session that the applied records show.
    pub(crate) fn check_stored(&mut self) {
        let Some(rules) = self.sessions.rules.as_deref() else {
            return;
        };

        let client_id = &self.caller.client_id;
        if let Some(user) = self.sessions.owners.user(client_id)
            && Standing::of(Some(rules), client_id, Some(&*user), self.claimant)
                == Standing::Displaced
        {
            self.record(&user);
        }
    }

    fn record(&mut self, displaced: &User) {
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
