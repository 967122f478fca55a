//! The login of an MQTT client with security on: checks the credentials, overrides and checks the
//! client id, and then checks the bans and the revoked certificates.
//!
//! | The client has | The principal is |
//! |---|---|
//! | an authentication method | the user of the SCRAM exchange, which a certificate must name too |
//! | else a certificate or a pre-shared key | its subject or identity; user name and password are ignored |
//! | else a user name or a password | the user of that password or token, and never anonymous |
//! | nothing | anonymous, if the listener allows it, or the login service with `mainstem.auth.http.nameless` |

use std::{sync::Arc, time::Duration};

use mainstem_broker::{
    Caller,
    security::{CertificateNames, Login, LoginError, SaslStep, Security, UserId},
};
use mainstem_config::SaslMechanism;
use mainstem_net::{CertificateSubject, CertifiedName};

use super::{handshake::Handshake, rejection::Rejected};
use crate::{
    codec::{Auth, Connect, DecodeError, PropertyId, ReasonCode, Utf8Str},
    machine::AuthFlow,
    shell::{
        Context, ListenerRules, client_id::ClientIdOverride, end::protocol_label, guard::Guard,
    },
};

/// The answer to an authentication method that is not offered.
pub(super) const BAD_METHOD: DecodeError = DecodeError::new(
    ReasonCode::BAD_AUTHENTICATION_METHOD,
    "unsupported authentication method",
);
const NO_CREDENTIALS: DecodeError =
    DecodeError::new(ReasonCode::NOT_AUTHORIZED, "authentication is required");
const NO_USER: DecodeError = DecodeError::new(
    ReasonCode::NOT_AUTHORIZED,
    "mqtt.client.id.override needs a user name",
);
const AMBIGUOUS_NAME: DecodeError = DecodeError::new(
    ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
    "the user name contains the separator of mqtt.client.id.override",
);
const NOT_THE_SUBJECT: DecodeError = DecodeError::new(
    ReasonCode::NOT_AUTHORIZED,
    "the client certificate names another user",
);
const AGAINST_PATTERN: DecodeError = DecodeError::new(
    ReasonCode::CLIENT_IDENTIFIER_NOT_VALID,
    "client identifier does not match mqtt.client.id.pattern",
);

/// The result of a login, with which the session is opened.
pub(super) struct Identity {
    /// The client id is empty if the broker must assign one.
    pub(super) caller: Caller,
    /// Whether the client sent no id, and gets another one at each connection.
    pub(super) has_random_id: bool,
    /// The value that was chosen for the `%c` of an override, if the client had no id.
    pub(super) assigned_part: Option<String>,
    pub(super) user_id: Option<UserId>,
    /// `None` without security.
    pub(super) guard: Option<Box<Guard>>,
    /// The final step of an enhanced authentication, whose method and data go into CONNACK.
    pub(super) auth_success: Option<Auth>,
}

/// One attempt to log in.
pub(super) struct Attempt<'a> {
    pub(super) security: &'a Security,
    pub(super) connect: &'a Connect,
    pub(super) certificate_user: Option<&'a str>,
    /// The certificate's subject, which is passed to the login service if the certificate does not
    /// decide the user.
    pub(super) certificate: Option<&'a CertificateSubject>,
    pub(super) certificate_names: &'a [CertifiedName],
    pub(super) rules: &'a ListenerRules,
    /// Anonymous until the credentials are verified.
    pub(super) caller: Caller,
    pub(super) began: Duration,
}

/// An enhanced authentication that has succeeded.
struct Enhanced {
    mechanism: SaslMechanism,
    flow: AuthFlow,
    success: Auth,
}

// === impl Attempt ===

impl Attempt<'_> {
    /// Runs the login. A failure has already been audited and delayed when this function returns.
    pub(super) async fn run(mut self, handshake: &mut Handshake<'_>) -> Result<Identity, Rejected> {
        let context = handshake.context;
        let (login, enhanced) = match self.connect.authentication_method() {
            Some(method) => {
                let (login, enhanced) = self.exchange(handshake, &method).await?;
                (login, Some(enhanced))
            }
            None => tokio::select! {
                biased;
                login = self.verify(context) => (login?, None),
                rejected = handshake.abandoned() => return Err(rejected),
            },
        };

        login.apply(&mut self.caller);
        if let Some(client_id) = &login.client_id {
            self.caller.client_id = client_id.clone();
        }
        let is_subject = |name: &str| name == login.principal.name();
        if enhanced.is_some() && !self.certificate_user.is_none_or(is_subject) {
            return Err(self.reject("certificate_mismatch", NOT_THE_SUBJECT).await);
        }

        let mut has_random_id = self.connect.client_id.is_empty();
        let mut assigned_part = None;
        if let Some(id_override) = &self.rules.client_id_override {
            assigned_part = self.override_client_id(context, id_override).await?;
            has_random_id = assigned_part.is_some();
            handshake.client_id = self.caller.client_id.to_string();
        }
        match self.client_id(context) {
            Some(client_id) => self.caller.client_id = client_id,
            None => return Err(self.reject("client_id", AGAINST_PATTERN).await),
        }

        let admission = self.security.admission();
        let admitted = match admission.admit_with(&self.caller, &login, self.certificate_names) {
            Ok(admitted) => admitted,
            Err(error) => {
                let authenticator = self.security.authenticator();
                authenticator.delay_failure(self.began).await;
                return Err(self.failed(error));
            }
        };

        let mut guard = Box::new(Guard::new(admitted, login.expires_at_ms));
        let auth_success = enhanced.map(|enhanced| {
            let Enhanced {
                mechanism, flow, ..
            } = enhanced;
            guard.allow_reauthentication(self.security, &self.caller, mechanism, flow);
            enhanced.success
        });

        Ok(Identity {
            caller: self.caller,
            has_random_id,
            assigned_part,
            user_id: login.user_id,
            guard: Some(guard),
            auth_success,
        })
    }

    /// Verifies credentials that need no further packet: a certificate, a password or a token.
    async fn verify(&self, context: &Context) -> Result<Login, Rejected> {
        let authenticator = self.security.authenticator();
        // MQTT 3 allows no password without a user name, so a token comes with an empty one.
        let name = self
            .connect
            .username
            .as_ref()
            .map(Utf8Str::as_str)
            .filter(|name| !name.is_empty());
        let password = self.connect.password.as_deref().unwrap_or_default();
        let security = &context.config.security;
        let asks_service = security.http_nameless && security.http_url.is_some();
        let is_checked = name.is_some() || !password.is_empty() || asks_service;

        let login = if let Some(subject) = self.certificate_user {
            authenticator.certificate(&self.caller, subject).await
        } else if is_checked && !self.is_ignored(context, name) {
            let certificate = self.certificate.map(|certificate| CertificateNames {
                subject: &certificate.name,
                common_name: certificate.common_name.as_deref(),
            });
            authenticator
                .password_with(&self.caller, name, password, certificate)
                .await
        } else if self.rules.allow_anonymous {
            Ok(Login::anonymous())
        } else {
            return Err(self.reject("no_credentials", NO_CREDENTIALS).await);
        };
        login.map_err(|error| self.failed(error))
    }

    /// Whether `mqtt.allow.unknown.user` applies, so that the credentials of `name` are ignored.
    ///
    /// The setting never applies with tokens or a login service, whose users need not be stored.
    /// Nor does it apply until the users are loaded, because any name might exist, or to a banned
    /// name, whose device would come back as an anonymous client.
    fn is_ignored(&self, context: &Context, name: Option<&str>) -> bool {
        let config = &context.config.security;
        let users = self.security.users();
        config.mqtt_allow_unknown_user
            && !config.has_tokens()
            && config.http_url.is_none()
            && users.is_loaded()
            && name.is_none_or(|name| name != config.bootstrap_user && users.id_of(name).is_none())
            && !name.is_some_and(|name| self.security.bans().is_user_banned(name))
    }

    /// Runs a SCRAM exchange, whose first message is in CONNECT.
    async fn exchange(
        &self,
        handshake: &mut Handshake<'_>,
        method: &Utf8Str,
    ) -> Result<(Login, Enhanced), Rejected> {
        let Some(mechanism @ (SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512)) =
            SaslMechanism::from_name(method.as_str())
        else {
            return Err(self.reject("unsupported_mechanism", BAD_METHOD).await);
        };
        match self.converse(handshake, method, mechanism).await {
            // The authenticator audits its own failures, but does not see protocol violations.
            Err(Rejected::With { error, .. }) if is_violation(error) => {
                Err(self.reject(protocol_label(error.reason), error).await)
            }
            result => result,
        }
    }

    async fn converse(
        &self,
        handshake: &mut Handshake<'_>,
        method: &Utf8Str,
        mechanism: SaslMechanism,
    ) -> Result<(Login, Enhanced), Rejected> {
        let violation = |error| Rejected::of_client(self.connect, error);
        let mut exchange = self.security.authenticator().sasl(&self.caller, mechanism);
        let mut flow = AuthFlow::new(method);
        let mut data = self
            .connect
            .properties
            .binary(PropertyId::AuthenticationData);
        loop {
            let step = exchange.step(data.as_deref().unwrap_or_default()).await;
            match step.map_err(|error| self.failed(error))? {
                SaslStep::Challenge(challenge) => {
                    let challenge = flow.challenge(&challenge).map_err(violation)?;
                    let answer = handshake.ask(self.connect, &challenge).await?;
                    flow.packet(&answer).map_err(violation)?;
                    data = answer.data();
                }
                SaslStep::Done { login, response } => {
                    let success = flow.succeed(&response).map_err(violation)?;
                    let enhanced = Enhanced {
                        mechanism,
                        flow,
                        success,
                    };
                    return Ok((login, enhanced));
                }
            }
        }
    }

    /// Replaces the caller's client id. Returns the value that was chosen for `%c`, if the template
    /// needs one and the client has no id.
    async fn override_client_id(
        &mut self,
        context: &Context,
        id_override: &ClientIdOverride,
    ) -> Result<Option<String>, Rejected> {
        if self.caller.principal.is_anonymous() {
            return Err(self.reject("no_credentials", NO_USER).await);
        }
        let needs_part = id_override.keeps_own_id() && self.caller.client_id.is_empty();
        let assigned_part = needs_part.then(|| random_id(context));
        let own_id = assigned_part.as_deref().unwrap_or(&self.caller.client_id);
        let Some(client_id) = id_override.apply(&self.caller.principal, own_id) else {
            return Err(self.reject("client_id_override", AMBIGUOUS_NAME).await);
        };
        self.caller.client_id = client_id.into();
        Ok(assigned_part)
    }

    /// Returns the client's id, or assigns one, under `mqtt.client.id.pattern`. Returns `None` if
    /// the pattern forbids the id.
    fn client_id(&self, context: &Context) -> Option<Arc<str>> {
        let pattern = &context.client_id_pattern;
        let chosen = &self.caller.client_id;
        if pattern.allows_all() {
            return Some(chosen.clone());
        }
        let user = &self.caller.principal;
        if chosen.is_empty() {
            return pattern.assign(user, &random_id(context)).map(Arc::from);
        }
        pattern.allows(user, chosen).then(|| chosen.clone())
    }

    /// Audits and delays a failure that the authenticator has not seen.
    async fn reject(&self, reason: &'static str, error: DecodeError) -> Rejected {
        let authenticator = self.security.authenticator();
        authenticator.reject(&self.caller, reason, self.began).await;
        Rejected::of_client(self.connect, error)
    }

    fn failed(&self, error: LoginError) -> Rejected {
        Rejected::of_client(self.connect, login_error(error))
    }
}

/// Maps a failed login to the error for CONNACK.
pub(super) fn login_error(error: LoginError) -> DecodeError {
    let (reason, what) = match error {
        LoginError::BadCredentials => (
            ReasonCode::BAD_USER_NAME_OR_PASSWORD,
            "invalid user name or password",
        ),
        LoginError::Banned => (ReasonCode::BANNED, "banned"),
        LoginError::Revoked => (
            ReasonCode::NOT_AUTHORIZED,
            "the client certificate is revoked",
        ),
        LoginError::Busy => (ReasonCode::SERVER_BUSY, "too many logins are waiting"),
        LoginError::Unavailable => (
            ReasonCode::SERVER_UNAVAILABLE,
            "the login cannot be checked now",
        ),
    };
    DecodeError::new(reason, what)
}

/// Returns the part of an assigned client id that makes the id unique.
fn random_id(context: &Context) -> String {
    let unique = u128::from_be_bytes(context.env.random_uuid());
    format!("auto{unique:032x}")
}

/// Whether `error` is a protocol violation, rather than a login failure from [`Attempt::failed`].
fn is_violation(error: DecodeError) -> bool {
    !matches!(
        error.reason,
        ReasonCode::BAD_USER_NAME_OR_PASSWORD | ReasonCode::BANNED | ReasonCode::SERVER_BUSY
    )
}
