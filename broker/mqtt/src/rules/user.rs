//! Decides which user a session belongs to, and who may connect to the session.

use std::sync::Arc;

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{User, UserId};

use super::Rules;
use crate::types::ConnectError;

/// The decision whether a connecting client may resume the existing session with its client id,
/// must start a new session, or is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The connecting client may resume the existing session, because the session belongs to the
    /// client's user or to no user, or may change its user.
    Own,
    /// The connecting client gets a new session and inherits nothing, because the existing session
    /// has ended or belonged to a user that is gone.
    Over,
    /// The connecting client gets a new session and inherits nothing. The existing session belongs
    /// to another user and ends, because the client id is the name of the connecting stored user.
    Displaced,
    /// The CONNECT is rejected, because the existing session with this client id belongs to another
    /// user.
    Foreign,
}

/// Decides whether the connecting user `claimant` may resume a session that belongs to `user`, must
/// start a new session because `user` is gone, or is rejected. `claimant` is `None` for an
/// anonymous client.
fn standing(user: &User, claimant: Option<&User>, is_removed: impl Fn() -> bool) -> Standing {
    let namesake = claimant.filter(|claimant| claimant.principal == user.principal);
    match namesake.map(|claimant| (user.id, claimant.id)) {
        Some((own, other)) if own == other => Standing::Own,
        // A device that moves from the login service to the stored users keeps its session.
        Some((Some(UserId::OF_SERVICE), _)) => Standing::Own,
        // The name was given to a new user, whether or not this node knows of that.
        Some((Some(own), Some(other))) if own.0 < other.0 => Standing::Over,
        _ if is_removed() => Standing::Over,
        // A user of a token or a certificate may be stored between two logins.
        Some((None, _) | (_, None)) => Standing::Own,
        _ => Standing::Foreign,
    }
}

/// Whether `claimant` is the stored user with the name `client_id`, and `user` has another name.
fn displaces(client_id: &str, user: &User, claimant: &User) -> bool {
    let is_stored = claimant.id.is_some_and(|id| id != UserId::OF_SERVICE);
    is_stored && claimant.principal.name() == client_id && claimant.principal != user.principal
}

// === impl Standing ===

impl Standing {
    /// Decides whether the connecting user `claimant` may resume the session of `client_id` that
    /// belongs to `user`, must start a new session, or is rejected. Without security, any client may
    /// resume any session.
    pub(crate) fn of(
        rules: Option<&Rules>,
        client_id: &str,
        user: Option<&User>,
        claimant: Option<&User>,
    ) -> Standing {
        let (Some(rules), Some(user)) = (rules, user) else {
            return Standing::Own;
        };

        let is_displaced = || claimant.is_some_and(|claimant| displaces(client_id, user, claimant));
        match standing(user, claimant, || rules.is_removed(user)) {
            Standing::Foreign if rules.allows_user_change => Standing::Own,
            Standing::Foreign if is_displaced() => Standing::Displaced,
            found => found,
        }
    }
}

// === impl Rules ===

impl Rules {
    /// Returns the user of a caller that has logged in with `id`, or `None` for an anonymous
    /// caller. Fails if the user is removed.
    pub(crate) fn user_of(
        &self,
        caller: &Caller,
        id: Option<UserId>,
    ) -> Result<Option<Arc<User>>, ConnectError> {
        let principal = caller.principal.clone();
        if principal.is_anonymous() {
            return Ok(None);
        }
        let id = if caller.is_of_service() {
            Some(UserId::OF_SERVICE)
        } else {
            id.or_else(|| self.security.users().id_of(principal.name()))
        };
        let user = User { principal, id };
        if self.is_removed(&user) {
            Err(ConnectError::NotAuthorized)
        } else {
            Ok(Some(Arc::new(user)))
        }
    }

    pub(crate) fn is_removed(&self, user: &User) -> bool {
        let users = self.security.users();
        user.id
            .is_some_and(|id| users.is_removed(user.principal.name(), id))
    }

    /// Returns the user to store as the author of a message: `user`, or the anonymous user
    /// for `None`.
    pub(crate) fn author_of<'a>(&'a self, user: Option<&'a User>) -> &'a User {
        user.unwrap_or(&self.anonymous)
    }

    /// Whether the users are loaded. Until then, roles and removals are unknown.
    pub(crate) fn knows_users(&self) -> bool {
        self.security.users().is_loaded()
    }

    /// Whether the will or delayed message of a client must be dropped, because the user is removed
    /// or the client is banned.
    pub(crate) fn is_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        user.is_some_and(|user| self.is_removed(user)) || self.security.bans().is_banned(caller)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::Principal;

    use super::*;

    fn user(name: &str, id: Option<i64>) -> User {
        User {
            principal: Principal::user(name),
            id: id.map(UserId),
        }
    }

    #[test]
    fn only_the_stored_user_with_the_name_of_the_id_displaces_another_user() {
        let guest = user("guest", Some(1));
        assert!(displaces("ann", &guest, &user("ann", Some(5))));
        assert!(!displaces("ann:1", &guest, &user("ann", Some(5))));
        assert!(!displaces("ann", &guest, &user("ann", None)));
        assert!(!displaces(
            "ann",
            &guest,
            &user("ann", Some(UserId::OF_SERVICE.0))
        ));
        assert!(!displaces(
            "ann",
            &user("ann", Some(9)),
            &user("ann", Some(5))
        ));
    }

    #[test]
    fn a_session_goes_on_only_for_its_own_user() {
        use Standing::{Foreign, Over, Own};
        let of_service = Some(UserId::OF_SERVICE.0);
        for (id, claimant, is_removed, expected) in [
            (Some(5), Some(user("ann", Some(5))), false, Own),
            (None, Some(user("ann", None)), false, Own),
            (None, Some(user("ann", Some(5))), false, Own),
            (Some(5), Some(user("ann", None)), false, Own),
            (Some(5), Some(user("ann", None)), true, Over),
            (Some(5), Some(user("ann", Some(9))), false, Over),
            (Some(5), Some(user("ann", Some(2))), false, Foreign),
            (Some(5), Some(user("bob", Some(9))), false, Foreign),
            (Some(5), Some(user("bob", Some(9))), true, Over),
            (Some(5), Some(user("ann", of_service)), false, Foreign),
            (Some(5), Some(user("ann", of_service)), true, Over),
            (of_service, Some(user("ann", Some(5))), false, Own),
            (of_service, Some(user("bob", of_service)), false, Foreign),
            (None, Some(user("bob", None)), false, Foreign),
            (Some(5), None, false, Foreign),
            (Some(5), None, true, Over),
        ] {
            let found = standing(&user("ann", id), claimant.as_ref(), || is_removed);
            assert_eq!(found, expected, "{id:?} {claimant:?} {is_removed}");
        }
    }
}
