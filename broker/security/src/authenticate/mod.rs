//! Authentication: turns a password, a SASL exchange, a token or a certificate into a [`Login`].
//!
//! The parsers and the cryptography ([`messages`], [`scram`], [`jwt`], [`jwks`], [`signature`]) do
//! no I/O. [`password`] and [`sasl`] look users up, [`queue`] runs the slow hashes, and [`tokens`]
//! reloads the issuer's keys. [`external`] passes the passwords of users that are not stored to the
//! login [`service`]. The service's answer, like a token, may bring [`rights`].

mod external;
mod failure;
mod fingerprints;
#[doc(hidden)]
pub mod fuzz;
mod jwks;
mod jwt;
mod messages;
mod password;
mod queue;
pub(crate) mod rights;
mod sasl;
mod scram;
mod secrets;
mod service;
mod signature;
#[cfg(test)]
mod tests;
mod tokens;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::{
    BrokerError, Caller, Core, LoginRights, Principal, core::SecurityError,
};
use mainstem_broker_mapping::UserId;
use mainstem_config::SaslMechanism;
use mainstem_env::{AdmissionLoad, BoxFuture, metric};

pub use self::{
    external::LoginTest,
    fingerprints::comparison_tag,
    sasl::{SaslExchange, SaslStep},
    secrets::LoginSecrets,
    service::{ANSWER_BYTES_MAX, CertificateNames, HttpsPost},
};
use self::{
    failure::Failure,
    fingerprints::ServiceFiles,
    jwt::{Jwt, looks_like_token},
    password::{Passwords, login_of},
    queue::HashQueue,
    service::{Attempt, Service},
    tokens::Tokens,
};
use crate::{Audit, PasswordId, Users, users::check_name};

/// The maximum length of a claimed name in the audit log.
const CLAIMED_BYTES_MAX: usize = 256;

/// A function that downloads an `https:` URL, or an `http:` URL on loopback, within limits of size
/// and time. The error is a human-readable message.
pub type HttpsGet = Arc<dyn Fn(String) -> BoxFuture<'static, Result<Bytes, String>> + Send + Sync>;

/// The identity that a client has proved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// `User:NAME`.
    pub principal: Principal,
    /// `None` if the user is not stored: bootstrap, anonymous, or a token or certificate without roles.
    pub user_id: Option<UserId>,
    /// The stored user's password that the client has proved. `None` for any other credential.
    pub password_id: Option<PasswordId>,
    /// The wall time at which the login ends, as set by the token or the login service. `None` if
    /// it does not expire.
    pub expires_at_ms: Option<i64>,
    /// The rules and roles that the token or the login service adds to the ACLs.
    pub rights: Option<Arc<LoginRights>>,
    /// Whether the login service checked the credentials.
    pub is_of_service: bool,
    /// The client id that the login service assigns to an MQTT client, replacing the client's own.
    pub client_id: Option<Arc<str>>,
}

/// The reason for a failed login, as far as the client may know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// A bad password, token, certificate name or message, or an unknown user. All get the same
    /// text.
    #[error("invalid user name or password")]
    BadCredentials,
    /// The user, the client id or the address is banned.
    #[error("banned")]
    Banned,
    /// The connection's client certificate is revoked.
    #[error("the client certificate is revoked")]
    Revoked,
    /// The queue for hashing is full, or the users or the issuer's keys are not loaded yet. The
    /// client should try again.
    #[error("too many logins are waiting")]
    Busy,
    /// The login service gave no usable answer. The client should try again.
    #[error("the login cannot be checked now")]
    Unavailable,
}

/// Checks credentials. Cheap to clone.
///
/// The `caller` passed to each method is still anonymous, or the current user at a
/// re-authentication. Every failure is audited here, and is returned no sooner than
/// `connection.failed.authentication.delay.ms` after the call or step began. After a success, call
/// `Admission::admit`. Dropping a future cancels a hash that has not begun.
#[derive(Clone)]
pub struct Authenticator(Arc<AuthenticatorShared>);

struct AuthenticatorShared {
    core: Arc<Core>,
    users: Users,
    audit: Audit,
    passwords: Passwords,
    queue: HashQueue,
    tokens: Option<Tokens>,
    service: Option<Service>,
    service_files: ServiceFiles,
    has_logged_literal_allow: AtomicBool,
}

/// Sets the caller's principal to the claimed name, for the audit log.
fn claim(caller: &mut Caller, name: &str) {
    caller.principal = Principal::user(&name[..name.floor_char_boundary(CLAIMED_BYTES_MAX)]);
}

fn start_queue(core: &Core) -> Result<HashQueue, BrokerError> {
    let length = metric!(core.registry, IntGauge "mainstem_auth_queue",
        "Logins that wait for a thread to hash their password."
    )?;
    let threads = hash_threads(core);
    let queue = HashQueue::start(&core.env, threads, length, &core.stop);
    Ok(queue.map_err(|error| SecurityError::Unusable {
        key: "mainstem.auth.threads",
        location: threads.to_string(),
        reason: error.to_string(),
    })?)
}

/// The effective value of `mainstem.auth.threads`.
pub(crate) fn hash_threads(core: &Core) -> usize {
    match core.config.security.hash_threads {
        0 => (mainstem_env::core_count().get() / 2).max(1),
        threads => threads,
    }
}

// === impl Login ===

impl Login {
    /// The login of a client that has proved nothing.
    pub fn anonymous() -> Self {
        Self {
            principal: Principal::anonymous(),
            user_id: None,
            password_id: None,
            expires_at_ms: None,
            rights: None,
            is_of_service: false,
            client_id: None,
        }
    }

    /// Gives `caller` this login's user and rights, replacing the rights of any earlier login.
    pub fn apply(&self, caller: &mut Caller) {
        caller.principal = self.principal.clone();
        caller.user_id = self.user_id.map(|id| id.0);
        caller.login_rights.clone_from(&self.rights);
    }
}

// === impl Authenticator ===

impl Authenticator {
    pub(crate) fn start(
        core: &Arc<Core>,
        secrets: LoginSecrets,
        users: &Users,
        audit: &Audit,
    ) -> Result<Self, BrokerError> {
        if let Some(tokens) = &secrets.tokens {
            tokens.start_refreshing(core);
        }
        Ok(Self(Arc::new(AuthenticatorShared {
            core: core.clone(),
            users: users.clone(),
            audit: audit.clone(),
            passwords: Passwords::new(core, &secrets.bootstrap_password),
            queue: start_queue(core)?,
            tokens: secrets.tokens,
            service: secrets
                .service
                .map(|post| Service::start(core, post))
                .transpose()?,
            service_files: secrets.service_files,
            has_logged_literal_allow: AtomicBool::new(false),
        })))
    }

    /// Checks the password of an MQTT CONNECT or of HTTP Basic. If tokens are accepted, a password
    /// that looks like a JWT is checked as a token, and `name` must be absent, empty or the token's
    /// user.
    pub fn password<'a>(
        &'a self,
        caller: &'a Caller,
        name: Option<&'a str>,
        password: &'a [u8],
    ) -> BoxFuture<'a, Result<Login, LoginError>> {
        self.password_with(caller, name, password, None)
    }

    /// Like [`Self::password`], and also passes the client's `certificate` to the login service.
    pub fn password_with<'a>(
        &'a self,
        caller: &'a Caller,
        name: Option<&'a str>,
        password: &'a [u8],
        certificate: Option<CertificateNames<'a>>,
    ) -> BoxFuture<'a, Result<Login, LoginError>> {
        Box::pin(async move {
            let began = self.now();
            let mut caller = caller.clone();
            let name = name.filter(|name| !name.is_empty());
            if let Some(name) = name {
                claim(&mut caller, name);
            }

            let is_token = self.is_token(name, password);
            let (method, login) = match name {
                _ if is_token => ("token", self.check_token(&mut caller, name, password).await),
                _ => {
                    let attempt = Attempt {
                        caller: &caller,
                        name: name.unwrap_or_default(),
                        password,
                        certificate,
                    };
                    let login = match name {
                        Some(_) => self.check_password("password", attempt).await,
                        None => self.ask_nameless(attempt).await,
                    };
                    ("password", login)
                }
            };

            self.finish(&caller, method, login, began).await
        })
    }

    /// Checks the token of HTTP Bearer.
    pub fn token<'a>(
        &'a self,
        caller: &'a Caller,
        token: &'a [u8],
    ) -> BoxFuture<'a, Result<Login, LoginError>> {
        Box::pin(async move {
            let began = self.now();
            let mut caller = caller.clone();
            let login = self.check_token(&mut caller, None, token).await;
            self.finish(&caller, "token", login, began).await
        })
    }

    /// Logs in the user of a verified certificate. `name` is the mapped subject, or empty if no
    /// mapping rule matched.
    pub fn certificate<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Login, LoginError>> {
        Box::pin(async move {
            let began = self.now();
            let mut caller = caller.clone();
            if !name.is_empty() {
                claim(&mut caller, name);
            }
            self.finish(&caller, "certificate", self.vouched_for(name), began)
                .await
        })
    }

    /// The failed addresses and the running hashes, for the queue of TLS handshakes.
    pub fn admission_load(&self) -> AdmissionLoad {
        self.0.queue.load().clone()
    }

    /// Begins a SASL exchange. The caller must have checked that the mechanism is offered.
    pub fn sasl(&self, caller: &Caller, mechanism: SaslMechanism) -> SaslExchange {
        SaslExchange::new(self.clone(), caller.clone(), mechanism)
    }

    /// Audits and delays a failure that the protocol found itself (no credentials, unknown mechanism,
    /// another user at re-authentication…). `began` is `Env::now` at the start of the login.
    pub async fn reject(&self, caller: &Caller, reason: &'static str, began: Duration) {
        self.0.audit.login_failed(caller, "connect", reason);
        self.delay_failure(began).await;
    }

    /// Waits for the failure delay without auditing, for use after `Admission::admit` has failed.
    pub async fn delay_failure(&self, began: Duration) {
        let delay = Duration::from_millis(self.0.core.config.security.failed_login_delay_ms);
        let left = (began + delay).saturating_sub(self.now());
        if !left.is_zero() {
            self.0.core.env.sleep(left).await;
        }
    }

    /// Verifies a token, and sets `caller` to the user that the token claims. `name`, if given,
    /// must be that user.
    async fn check_token(
        &self,
        caller: &mut Caller,
        name: Option<&str>,
        token: &[u8],
    ) -> Result<Login, Failure> {
        let tokens = self.0.tokens.as_ref().ok_or(Failure::NoJwks)?;
        let token = Jwt::parse(token).ok_or(Failure::Malformed)?;
        let user = token.user(tokens.expected()).ok_or(Failure::BadName)?;
        claim(caller, user);

        let expires_at_ms = Some(tokens.verify(&token).await?);
        if name.is_some_and(|name| name != user) {
            return Err(Failure::NameMismatch);
        }
        let login = self.vouched_for(user)?;

        let config = &self.0.core.config.security;
        let [acl, roles] = [&config.jwt_acl_claim, &config.jwt_roles_claim];
        let [acl, roles] = [acl, roles].map(|claim| token.claim(claim.as_deref()));
        let parsed =
            rights::parse(acl, roles, token.claim(Some("client_attrs"))).and_then(|rights| {
                rights::check_prefixes(&rights, &self.0.core.config).map(|()| rights)
            });
        let rights = parsed.map_err(|error| {
            let client_id = &*caller.client_id;
            let reason = "token_rights";
            tracing::warn!(client_id, reason, %error, "the rights of a token are not understood");
            Failure::BadRights
        })?;
        self.note_literal_allow(&rights);

        Ok(Login {
            expires_at_ms,
            rights: rights.unless_empty(),
            ..login
        })
    }

    fn is_token(&self, name: Option<&str>, password: &[u8]) -> bool {
        self.0.tokens.is_some()
            && looks_like_token(password)
            && !name.is_some_and(|name| self.is_bootstrap(name))
    }

    /// The login of a user that a token's issuer or a CA has named.
    fn vouched_for(&self, name: &str) -> Result<Login, Failure> {
        if check_name(name).is_err() || self.is_bootstrap(name) {
            return Err(Failure::BadName);
        }
        // The users must be loaded, or the user would escape the Deny rules of its roles.
        self.check_loaded()?;
        Ok(login_of(name, self.0.users.id_of(name)))
    }

    fn check_loaded(&self) -> Result<(), Failure> {
        self.0
            .users
            .is_loaded()
            .then_some(())
            .ok_or(Failure::UsersNotLoaded)
    }

    fn is_bootstrap(&self, name: &str) -> bool {
        name == self.0.core.config.security.bootstrap_user
    }

    fn now(&self) -> Duration {
        self.0.core.env.now()
    }

    async fn finish(
        &self,
        claimed: &Caller,
        method: &'static str,
        login: Result<Login, Failure>,
        began: Duration,
    ) -> Result<Login, LoginError> {
        match login {
            Ok(login) => Ok(login),
            Err(failure) => Err(self.fail(claimed, method, failure, began).await),
        }
    }

    async fn fail(
        &self,
        claimed: &Caller,
        method: &'static str,
        failure: Failure,
        began: Duration,
    ) -> LoginError {
        self.record_failure(claimed, method, failure);
        self.delay_failure(began).await;
        failure.error()
    }

    fn record_failure(&self, claimed: &Caller, method: &'static str, failure: Failure) {
        self.0.audit.login_failed(claimed, method, failure.label());
        // Under overload, clients with the right password give up too. If an abandoned password is
        // hashed and wrong, the hashing thread notes the failure.
        if failure.error() == LoginError::BadCredentials && failure != Failure::Abandoned {
            self.0.queue.note_failure(claimed.address.ip());
        }
    }
}
