//! Logins of users that the cluster does not store. An external HTTP service decides each such
//! login, and may restrict the client's rights. This module also lets an operator test a login.

use std::sync::{Arc, atomic::Ordering};

use mainstem_broker_core::{Caller, LoginRights, Protocol};
use mainstem_env::BoxFuture;

use super::{
    Authenticator, Failure, Login, LoginError,
    password::login_of,
    service::{Answer, Attempt, Service},
};
use crate::{super_users::is_super_user, users::check_name};

/// The reason for which a login with an unused `clientid_override` fails.
const OVERRIDE_IS_OFF: &str = "the login service returned a clientid_override, which needs \
                               mainstem.auth.http.nameless=true";

/// The result of an operator's test of a login.
#[derive(Debug)]
pub struct LoginTest {
    /// Whether the login service was asked.
    pub is_of_service: bool,
    /// The successful login, or else the error that a client would get and the reason for the
    /// operator.
    pub outcome: Result<Login, (LoginError, String)>,
}

// === impl Authenticator ===

impl Authenticator {
    /// Checks a password as [`Self::password`] does, but bypasses the login service's cached
    /// answers and reports why the service rejected the login. For a password that the service does
    /// not check, the result reveals no more than a client learns.
    pub fn test<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        password: &'a [u8],
    ) -> BoxFuture<'a, LoginTest> {
        Box::pin(async move {
            let is_token = caller.protocol == Protocol::Mqtt && self.is_token(Some(name), password);
            let service = match self.service_of(caller, name) {
                Some(service) if !is_token => service,
                _ => return self.test_locally(caller, name, password).await,
            };

            let attempt = Attempt {
                caller,
                name,
                password,
                certificate: None,
            };
            let failed = |failure: Failure| (failure.error(), failure.label().to_owned());
            let outcome = async {
                let request = attempt.request().map_err(failed)?;
                let answer = service
                    .ask_anew(request)
                    .await
                    .map_err(|why| (LoginError::Unavailable, why.to_string()))?;
                if self.has_unusable_override(caller, &answer) {
                    return Err((LoginError::Unavailable, OVERRIDE_IS_OFF.to_owned()));
                }
                self.login_by(name, answer).map_err(failed)
            };

            LoginTest {
                is_of_service: true,
                outcome: outcome.await,
            }
        })
    }

    /// Tests a password or token that the login service does not check.
    async fn test_locally(&self, caller: &Caller, name: &str, password: &[u8]) -> LoginTest {
        let login = match caller.protocol {
            Protocol::Kafka => self.plain(caller, name, password).await,
            _ => self.password(caller, Some(name), password).await,
        };
        LoginTest {
            is_of_service: false,
            outcome: login.map_err(|error| (error, error.to_string())),
        }
    }

    /// Checks a password as SASL PLAIN does, which never treats a password as a token.
    async fn plain(
        &self,
        caller: &Caller,
        name: &str,
        password: &[u8],
    ) -> Result<Login, LoginError> {
        let began = self.now();
        let mut caller = caller.clone();
        super::claim(&mut caller, name);
        let attempt = Attempt {
            caller: &caller,
            name,
            password,
            certificate: None,
        };
        let login = self.check_password("PLAIN", attempt).await;
        self.finish(&caller, "PLAIN", login, began).await
    }

    /// Returns the login service if the service decides logins of this name. The service cannot
    /// impersonate a user that the cluster knows.
    pub(super) fn service_of(&self, caller: &Caller, name: &str) -> Option<&Service> {
        let is_asked = |_: &&Service| caller.protocol != Protocol::Admin && self.is_free(name);
        self.0.service.as_ref().filter(is_asked)
    }

    /// Whether a name is legal and is known to belong to neither a stored user nor a super user.
    fn is_free(&self, name: &str) -> bool {
        let users = &self.0.users;
        check_name(name).is_ok()
            && !is_super_user(&self.0.core.config.security, name)
            && users.is_loaded()
            && users.id_of(name).is_none()
    }

    /// Asks the login service about an MQTT client without a user name, if
    /// `mainstem.auth.http.nameless` is set.
    pub(super) async fn ask_nameless(&self, attempt: Attempt<'_>) -> Result<Login, Failure> {
        let is_asked =
            self.0.core.config.security.http_nameless && attempt.caller.protocol == Protocol::Mqtt;
        if !is_asked {
            return Err(Failure::BadName);
        }

        let service = self.0.service.as_ref().ok_or(Failure::BadName)?;
        Box::pin(self.ask(service, attempt)).await
    }

    pub(super) async fn ask(
        &self,
        service: &Service,
        attempt: Attempt<'_>,
    ) -> Result<Login, Failure> {
        let request = attempt.request()?;
        let answer = service.ask(request, attempt.caller.protocol).await?;
        if self.has_unusable_override(attempt.caller, &answer) {
            let client_id = &*attempt.caller.client_id;
            let reason = "clientid_override";
            tracing::warn!(client_id, reason, "login rejected: {OVERRIDE_IS_OFF}");
            return Err(Failure::ServiceFailed);
        }

        self.login_by(attempt.name, answer)
    }

    /// Whether the service assigns an MQTT client another client id although this node does not
    /// replace client ids. The client would keep its self-chosen id, and so gain that id's session
    /// and rights under `${clientid}`.
    fn has_unusable_override(&self, caller: &Caller, answer: &Answer) -> bool {
        !self.0.core.config.security.http_nameless
            && caller.protocol == Protocol::Mqtt
            && matches!(answer, Answer::Allow { client_id: Some(id), .. } if **id != *caller.client_id)
    }

    /// Converts the service's answer into a login. An empty `name` means the anonymous user, with
    /// the rights of the answer.
    fn login_by(&self, name: &str, answer: Answer) -> Result<Login, Failure> {
        let Answer::Allow {
            rights,
            expires_at_ms,
            client_id,
        } = answer
        else {
            return Err(Failure::DeniedByService);
        };
        if expires_at_ms.is_some_and(|end| end <= self.0.core.env.host_wall_ms()) {
            return Err(Failure::Expired);
        }

        // A user of this name may have been stored during the call to the service.
        if !name.is_empty() && !self.is_free(name) {
            return Err(Failure::CredentialChanged);
        }

        let client_id = if self.0.core.config.security.http_nameless {
            client_id
        } else {
            None
        };
        if client_id
            .as_deref()
            .is_some_and(|id| id.contains(char::is_control))
        {
            return Err(Failure::Malformed);
        }

        let user = match name {
            "" => Login::anonymous(),
            name => login_of(name, None),
        };
        let rights = LoginRights {
            is_of_service: true,
            ..rights.map(Arc::unwrap_or_clone).unwrap_or_default()
        };
        self.note_literal_allow(&rights);

        Ok(Login {
            expires_at_ms,
            rights: Some(Arc::new(rights)),
            is_of_service: true,
            client_id,
            ..user
        })
    }

    /// Logs the first allow with `eq` and a placeholder that this node sees. Such a rule matches
    /// only its literal topic, which its author has probably not meant.
    pub(super) fn note_literal_allow(&self, rights: &LoginRights) {
        let mut rules = rights.rules.iter();
        let literal =
            rules.find(|rule| rule.is_allow && rule.is_exact && rule.topic.contains("${"));
        if let Some(rule) = literal
            && !self
                .0
                .has_logged_literal_allow
                .swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                topic = ?rule.topic,
                "an allow with eq fills no placeholder; remove eq from the login's rule to fill it"
            );
        }
    }
}
