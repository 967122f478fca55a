//! Authenticates and authorizes a request: first by HTTP Basic, Bearer or a session token, then by
//! the ACLs on Cluster.

use std::sync::Arc;

use axum::http::{HeaderMap, header};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_broker::{
    Caller,
    security::{Admitted, Login, LoginError, Resource, Revision, Security},
};

use super::{
    comparison::UnknownNode, connection::AdminConnection, reply::Rejection, routes::Access,
};

/// The content of an `Authorization` header. Never `Debug`.
enum Credentials {
    /// An empty name, which may accompany a token, becomes `None`.
    Basic {
        name: Option<String>,
        password: Vec<u8>,
    },
    Bearer(String),
    /// A token of [`super::tokens`].
    Session(String),
}

/// The login and right that admitted a request. Both can lapse while the body arrives.
pub(super) struct Grant {
    security: Security,
    pub(super) admitted: Arc<Admitted>,
    pub(super) login: Login,
    /// The user's revision at the time that the credentials were checked.
    pub(super) revision: Option<Revision>,
    access: Access,
    ends_own_session: bool,
    /// The prefix of the user's mount point, if the Allows of its token hold only below it.
    pub(super) token_prefix: Option<String>,
}

/// Logs the anonymous `caller` in, sets the caller's principal, and checks the right to `access`.
/// No decision is cached, so a removal, a ban or a changed rule applies to the next request.
pub(super) async fn authorize(
    session: &AdminConnection,
    caller: &mut Caller,
    headers: &HeaderMap,
    access: Access,
) -> Result<Grant, Rejection> {
    let here = session.admin.node()?;
    let security = here.security.as_ref().ok_or(Rejection::SecurityDisabled)?;
    let authenticator = security.authenticator();
    let began = session.env.now();
    let Some(value) = headers.get(header::AUTHORIZATION) else {
        authenticator.reject(caller, "no credentials", began).await;
        return Err(Rejection::NoCredentials);
    };
    let login = match value.to_str().ok().and_then(Credentials::parse) {
        Some(Credentials::Basic { name, password }) => {
            let name = name.as_deref();
            authenticator.password(caller, name, &password).await?
        }
        Some(Credentials::Bearer(token)) => authenticator.token(caller, token.as_bytes()).await?,
        Some(Credentials::Session(token)) => {
            let tokens = &session.admin.tokens;
            let now_ms = session.env.wall_ms();
            let Some(login) = tokens.find(&token, security, now_ms) else {
                authenticator.reject(caller, "unknown session", began).await;
                return Err(Rejection::Lapsed);
            };
            login
        }
        None => {
            let reason = "malformed credentials";
            authenticator.reject(caller, reason, began).await;
            return Err(LoginError::BadCredentials.into());
        }
    };
    login.apply(caller);
    let admitted = match security.admission().admit(caller, &login) {
        Ok(admitted) => admitted,
        Err(error) => {
            authenticator.delay_failure(began).await;
            return Err(error.into());
        }
    };

    let ends_own_session = access == Access::Logout && session_token(headers).is_some();
    let mut grant = Grant {
        security: security.clone(),
        admitted: Arc::new(admitted),
        revision: security
            .users()
            .revision(login.principal.name(), login.password_id),
        login,
        access,
        ends_own_session,
        token_prefix: None,
    };

    if !security.authorizer().is_super_user(&caller.principal) {
        match session.admin.mount_points.confine(here, caller).await {
            Ok(prefix) => grant.token_prefix = prefix,
            // A publish or a lookup would take the missing Allows for a lasting denial.
            Err(UnknownNode(node)) if matches!(access, Access::Publish | Access::Lookup) => {
                return Err(Rejection::UnknownMountPoints(node));
            }
            // The other routes must work, because they show and remove the node.
            Err(_) => {}
        }
    }

    grant.check(caller, session.env.wall_ms())?;
    Ok(grant)
}

/// Returns the request's session token, if the request has one.
pub(super) fn session_token(headers: &HeaderMap) -> Option<String> {
    match Credentials::parse(headers.get(header::AUTHORIZATION)?.to_str().ok()?)? {
        Credentials::Session(token) => Some(token),
        Credentials::Basic { .. } | Credentials::Bearer(_) => None,
    }
}

// === impl Grant ===

impl Grant {
    /// Fails if the login or the right no longer holds.
    pub(super) fn check(&self, caller: &Caller, now_ms: i64) -> Result<(), Rejection> {
        let is_expired = self.login.expires_at_ms.is_some_and(|end| end < now_ms);
        if is_expired || self.admitted.check().is_some() {
            return Err(LoginError::BadCredentials.into());
        }

        if self.access == Access::Publish || self.ends_own_session {
            return Ok(());
        }
        let Some(operation) = self.access.needs() else {
            return Ok(());
        };

        let authorizer = self.security.authorizer();
        let may_scrape = self.access == Access::Scrape
            && authorizer.allows(caller, operation, Resource::Metrics);
        if may_scrape || authorizer.authorize(caller, operation, Resource::Cluster) {
            Ok(())
        } else {
            Err(Rejection::Denied(caller.principal.clone(), operation))
        }
    }
}

// === impl Credentials ===

impl Credentials {
    /// Parses an `Authorization` header (RFC 7617 and RFC 6750).
    fn parse(header: &str) -> Option<Self> {
        let (scheme, value) = header.trim().split_once(' ')?;
        let value = value.trim_start();
        if scheme.eq_ignore_ascii_case("Bearer") {
            return Some(Self::Bearer(value.to_owned()));
        }
        if scheme.eq_ignore_ascii_case("Session") {
            return Some(Self::Session(value.to_owned()));
        }
        if !scheme.eq_ignore_ascii_case("Basic") {
            return None;
        }
        let mut name = STANDARD.decode(value).ok()?;
        let colon = name.iter().position(|byte| *byte == b':')?;
        let password = name.split_off(colon + 1);
        name.pop();
        let name = Some(String::from_utf8(name).ok()?).filter(|name| !name.is_empty());
        Some(Self::Basic { name, password })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn basic(pair: &[u8]) -> Option<(Option<String>, Vec<u8>)> {
        match Credentials::parse(&format!("basic  {}", STANDARD.encode(pair)))? {
            Credentials::Basic { name, password } => Some((name, password)),
            Credentials::Bearer(_) | Credentials::Session(_) => None,
        }
    }

    #[test]
    fn basic_splits_at_the_first_colon() {
        let expected = (Some("zoë".to_owned()), b"a:b".to_vec());
        assert_eq!(basic("zoë:a:b".as_bytes()), Some(expected));
        assert_eq!(basic(b":token"), Some((None, b"token".to_vec())));
    }

    #[test]
    fn malformed_headers_are_no_credentials() {
        assert_eq!(basic(b"no colon"), None);
        assert_eq!(basic(b"\xff:password"), None);
        for header in ["", "Basic", "Bearer ", "Basic !", "Digest YTpi"] {
            assert!(Credentials::parse(header).is_none(), "{header}");
        }
    }
}
