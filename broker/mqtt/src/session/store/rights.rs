//! Decides whose a session is, and whether a removal or a ban has revoked the session or its will.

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

    /// As [`Standing::of`], for a session of this node: one that has ended is nobody's.
    pub(crate) fn standing(&self, state: &SessionState, claimant: Option<&User>) -> Standing {
        match Standing::of(self.rules.as_deref(), state.user.as_deref(), claimant) {
            Standing::Foreign if !state.online && !state.is_persistent() => Standing::Over,
            standing => standing,
        }
    }

    /// Audits a CONNECT to another user's session, and returns its error.
    pub(crate) fn reject_foreign(&self, caller: &Caller) -> ConnectError {
        if let Some(rules) = &self.rules {
            let session = format_args!("mqtt-session:{}", caller.client_id);
            rules.security.audit().denied(caller, "connect", &session);
        }
        ConnectError::NotAuthorized
    }

    /// Whether a client's will is to be dropped, because its user is removed or it is banned.
    pub(crate) fn is_will_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        let rules = self.rules.as_ref();
        rules.is_some_and(|rules| rules.is_revoked(caller, user))
    }

    /// Drops the will of an offline session if it is revoked, and takes the expiry interval from the
    /// session of a removed user. Whether it did either.
    pub(crate) fn revoke(&self, state: &mut SessionState) -> bool {
        if self.rules.is_none() || state.online || state.gone {
            return false;
        }
        let user = state.user.as_deref();
        let ends = state.is_persistent() && self.is_removed(user);
        let drops = state.will.is_some() && self.is_will_revoked(&state.caller, user);
        if ends {
            state.expiry_s = 0;
        }
        if drops {
            state.will = None;
        }
        ends || drops
    }

    pub(crate) fn is_revoked(&self, entry: &SessionEntry) -> bool {
        let state = entry.state.lock();
        let user = state.user.as_deref();
        !state.online
            && match state.will {
                Some(_) => self.is_will_revoked(&state.caller, user),
                None => self.is_removed(user),
            }
    }
}
