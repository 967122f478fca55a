//! Decides which user a session belongs to, and whether a removal or a ban has revoked the session
//! or the will.

use std::sync::Arc;

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::User;

use super::Sessions;
use crate::{
    rules::Standing,
    session::state::{SessionEntry, SessionState},
    types::ConnectError,
};

// === impl Sessions ===

impl Sessions {
    /// Whether `user` is known to be removed. Without security nobody is.
    pub(crate) fn is_removed(&self, user: Option<&User>) -> bool {
        let known = self.rules.as_ref().zip(user);
        known.is_some_and(|(rules, user)| rules.is_removed(user))
    }

    /// Returns whether a session of this node belongs to the connecting user `claimant`, belongs to
    /// another user, or is over. A session that has ended belongs to no user.
    pub(crate) fn standing(&self, state: &SessionState, claimant: Option<&User>) -> Standing {
        let user = state.user().map(Arc::as_ref);
        let has_ended = !state.is_online() && !state.is_persistent();
        match Standing::of(
            self.rules.as_deref(),
            &state.caller().client_id,
            user,
            claimant,
        ) {
            Standing::Foreign | Standing::Displaced if has_ended => Standing::Over,
            standing => standing,
        }
    }

    /// Returns the user of a session of this node, if a CONNECT of `claimant` takes the client id
    /// away from that user.
    pub(crate) fn displaced_user(
        &self,
        state: &SessionState,
        claimant: Option<&User>,
    ) -> Option<User> {
        let user = state.user()?;
        (self.standing(state, claimant) == Standing::Displaced).then(|| User::clone(user))
    }

    /// Audits a CONNECT to another user's session, and returns the error for the client.
    pub(crate) fn reject_foreign(&self, caller: &Caller) -> ConnectError {
        if let Some(rules) = &self.rules {
            let session = format_args!("mqtt-session:{}", caller.client_id);
            rules.security.audit().denied(caller, "connect", &session);
        }
        ConnectError::NotAuthorized
    }

    /// Whether a client's will must be dropped, because the user is removed or the client is
    /// banned.
    pub(crate) fn is_will_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| rules.is_revoked(caller, user))
    }

    /// Drops the revoked will of an offline session, and sets the expiry interval of a removed
    /// user's session to 0. Returns whether either happened.
    pub(crate) fn revoke(&self, state: &mut SessionState) -> bool {
        if self.rules.is_none() || !state.is_kept_offline() {
            return false;
        }
        let user = state.user().map(Arc::as_ref);
        let ends = state.is_persistent() && self.is_removed(user);
        let drops = state.will().is_some() && self.is_will_revoked(state.caller(), user);
        if ends {
            state.expire();
        }
        if drops {
            state.take_will();
        }
        ends || drops
    }

    pub(crate) fn is_revoked(&self, entry: &SessionEntry) -> bool {
        let state = entry.state.lock();
        let user = state.user().map(Arc::as_ref);
        !state.is_online()
            && match state.will() {
                Some(_) => self.is_will_revoked(state.caller(), user),
                None => self.is_removed(user),
            }
    }
}
