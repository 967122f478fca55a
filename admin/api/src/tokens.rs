//! Login sessions, so that a browser keeps a token instead of a password. Sessions exist only in
//! this node's memory, so other nodes do not know them, and a restart ends them.

use std::{collections::HashMap, sync::Arc};

use mainstem_broker::{
    Principal,
    security::{Admitted, Login, Operation, Resource, Revision, Security, generate_password},
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use super::{
    call::{BODY_BYTES_MAX, Call},
    login,
    reply::{Rejection, Reply, as_json},
};

/// The lifetime of a session, unless its JWT expires earlier.
const LIFETIME_MS: i64 = 12 * 3_600_000;
/// The maximum number of sessions of one principal. At this limit or at [`TOTAL_MAX`], a new
/// session ends the oldest.
const PER_PRINCIPAL_MAX: usize = 100;
const TOTAL_MAX: usize = 10_000;

/// The sessions, by token.
#[derive(Default)]
pub(super) struct Tokens(Mutex<HashMap<String, LoginSession>>);

struct LoginSession {
    /// The login, whose expiry is the end of the session.
    login: Login,
    /// The user's revision at the login. The session ends with the password that it has used, and
    /// when the roles change.
    revision: Option<Revision>,
    /// The admission, which remembers a ban even after the ban is lifted.
    admitted: Option<Arc<Admitted>>,
    began_ms: i64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Empty {}

pub(super) fn info(call: &Call) -> Reply {
    let mut info = json!({ "security": call.is_secured() });
    // The demo's node has users and ACLs, although its admin API asks for no login.
    if !call.is_secured() && call.security().is_ok() {
        info["client_security"] = true.into();
    }
    Ok(as_json(&info))
}

pub(super) async fn log_in(mut call: Call) -> Reply {
    let security = call.security()?;
    let Empty {} = call.json(BODY_BYTES_MAX).await?;
    if login::session_token(&call.head.headers).is_some() {
        let text = "a session does not renew itself: log in with a password or a JWT";
        return Err(Rejection::Invalid(text.to_owned()));
    }

    let grant = call.grant().ok_or(Rejection::NoCredentials)?;
    let mut login = grant.login.clone();
    let began_ms = call.env().wall_ms();
    let expires_at_ms = login
        .expires_at_ms
        .unwrap_or(i64::MAX)
        .min(began_ms + LIFETIME_MS);
    login.expires_at_ms = Some(expires_at_ms);

    let token = generate_password(&*call.env().random);
    let entry = LoginSession {
        revision: grant.revision.clone(),
        login,
        admitted: Some(grant.admitted.clone()),
        began_ms,
    };
    call.admin().tokens.insert(token.clone(), entry);

    let authorizer = security.authorizer();
    Ok(as_json(&json!({
        "token": token,
        "principal": &*call.caller.principal.0,
        "expires_at_ms": expires_at_ms,
        "may_alter": authorizer.allows(&call.caller, Operation::Alter, Resource::Cluster),
    })))
}

pub(super) async fn log_out(mut call: Call) -> Reply {
    call.security()?;
    let Empty {} = call.json(BODY_BYTES_MAX).await?;
    if let Some(token) = login::session_token(&call.head.headers) {
        call.admin().tokens.0.lock().remove(&token);
    }
    Ok(as_json(&json!({})))
}

impl Tokens {
    /// Returns the login of the session `token`, unless the session has lapsed.
    pub(super) fn find(&self, token: &str, security: &Security, now_ms: i64) -> Option<Login> {
        let sessions = self.0.lock();
        let entry = sessions.get(token).filter(|entry| entry.is_live(now_ms))?;
        let name = entry.login.principal.name();
        let revision = security.users().revision(name, entry.login.password_id);
        let revocation = entry
            .admitted
            .as_ref()
            .and_then(|admitted| admitted.check());
        (revision == entry.revision && revocation.is_none()).then(|| entry.login.clone())
    }

    fn insert(&self, token: String, new: LoginSession) {
        let mut sessions = self.0.lock();
        sessions.retain(|_, entry| entry.is_live(new.began_ms));

        let mut make_room = |of: Option<&Principal>, count_max| {
            let is_counted =
                |entry: &LoginSession| of.is_none_or(|of| entry.login.principal == *of);
            let counted = || sessions.iter().filter(|(_, entry)| is_counted(entry));
            if counted().count() < count_max {
                return;
            }

            let oldest = counted().min_by_key(|(_, entry)| entry.began_ms);
            if let Some(oldest) = oldest.map(|(token, _)| token.clone()) {
                sessions.remove(&oldest);
            }
        };

        make_room(Some(&new.login.principal), PER_PRINCIPAL_MAX);
        make_room(None, TOTAL_MAX);
        sessions.insert(token, new);
    }
}

impl LoginSession {
    fn is_live(&self, now_ms: i64) -> bool {
        self.login.expires_at_ms.is_some_and(|end| now_ms <= end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(user: &str, began_ms: i64) -> LoginSession {
        let login = Login {
            principal: Principal::user(user),
            expires_at_ms: Some(began_ms + LIFETIME_MS),
            ..Login::anonymous()
        };
        LoginSession {
            login,
            revision: None,
            admitted: None,
            began_ms,
        }
    }

    #[test]
    fn a_user_displaces_only_its_own_sessions_and_expired_ones_go() {
        let tokens = Tokens::default();
        tokens.insert("other".to_owned(), entry("bob", 0));
        for number in 1..=101 {
            tokens.insert(number.to_string(), entry("eve", number));
        }
        let has = |token: &str| tokens.0.lock().contains_key(token);
        assert_eq!([has("other"), has("1"), has("2")], [true, false, true]);
        tokens.insert("late".to_owned(), entry("bob", LIFETIME_MS + 102));
        assert_eq!(tokens.0.lock().len(), 1);
    }
}
