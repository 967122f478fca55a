//! One SASL exchange, of any mechanism.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::UserId;
use mainstem_config::SaslMechanism;
use mainstem_env::BoxFuture;

use super::{
    Authenticator, Failure, Login, LoginError,
    messages::{Bearer, Plain},
    password::login_of,
    scram::{Challenge, ClientFirst},
    service::Attempt,
};
use crate::{
    ScramMechanism,
    users::{credential::ScramCredential, record::Record},
};

/// The number of random bytes in a server's nonce.
const NONCE_BYTES: usize = 24;
/// The error challenge of RFC 7628, section 3.2.2.
const INVALID_TOKEN: &[u8] = br#"{"status":"invalid_token"}"#;

/// The result of one step of a SASL exchange.
pub enum SaslStep {
    /// Send this challenge, and pass the client's next message to [`SaslExchange::step`].
    Challenge(Bytes),
    /// The client has logged in.
    Done {
        login: Login,
        /// The last message to send: SCRAM's server-final, and otherwise empty.
        response: Bytes,
    },
}

/// One SASL exchange.
pub struct SaslExchange {
    authenticator: Authenticator,
    /// The caller, whose principal is the claimed user once the client has named one.
    caller: Caller,
    mechanism: SaslMechanism,
    state: SaslState,
}

enum SaslState {
    New,
    /// SCRAM's server-first is sent.
    Challenged(Box<Scram>),
    /// The error challenge is sent, and the failure audited.
    TokenRejected,
    Ended,
}

struct Scram {
    name: String,
    challenge: Challenge,
    /// The user whose credential the challenge uses. `None` if the challenge is a decoy.
    owner: Option<Owner>,
}

/// A stored user's id, or none for the bootstrap user.
type Owner = Option<UserId>;

// === impl SaslExchange ===

impl SaslExchange {
    pub(super) fn new(
        authenticator: Authenticator,
        caller: Caller,
        mechanism: SaslMechanism,
    ) -> Self {
        Self {
            authenticator,
            caller,
            mechanism,
            state: SaslState::New,
        }
    }

    /// Takes the client's next message. A bad OAUTHBEARER token gives RFC 7628's error challenge,
    /// and the next step fails.
    ///
    /// # Errors
    /// The exchange has failed, and every further step fails too.
    pub fn step<'a>(
        &'a mut self,
        message: &'a [u8],
    ) -> BoxFuture<'a, Result<SaslStep, LoginError>> {
        Box::pin(async move {
            let began = self.authenticator.now();
            let state = std::mem::replace(&mut self.state, SaslState::Ended);
            let step = match (state, self.mechanism) {
                (SaslState::New, SaslMechanism::Plain) => self.plain(message).await,
                (SaslState::New, SaslMechanism::ScramSha256) => {
                    self.challenge(ScramMechanism::Sha256, message)
                }
                (SaslState::New, SaslMechanism::ScramSha512) => {
                    self.challenge(ScramMechanism::Sha512, message)
                }
                (SaslState::New, SaslMechanism::OauthBearer) => self.bearer(message).await,
                (SaslState::Challenged(scram), _) => self.verify(&scram, message),
                (SaslState::TokenRejected, _) => {
                    self.authenticator.delay_failure(began).await;
                    return Err(LoginError::BadCredentials);
                }
                (SaslState::Ended, _) => Err(Failure::Malformed),
            };

            let failure = match step {
                Ok(step) => return Ok(step),
                Err(failure) => failure,
            };

            let method = self.mechanism.name();
            let error = self
                .authenticator
                .fail(&self.caller, method, failure, began)
                .await;
            match self.state {
                SaslState::TokenRejected => {
                    Ok(SaslStep::Challenge(Bytes::from_static(INVALID_TOKEN)))
                }
                _ => Err(error),
            }
        })
    }

    async fn plain(&mut self, message: &[u8]) -> Result<SaslStep, Failure> {
        let plain = Plain::parse(message).ok_or(Failure::Malformed)?;
        self.claim(plain.name, plain.authzid)?;
        let authenticator = &self.authenticator;
        let method = self.mechanism.name();
        let attempt = Attempt {
            caller: &self.caller,
            name: plain.name,
            password: plain.password,
            certificate: None,
        };
        let login = authenticator.check_password(method, attempt);
        Ok(done(login.await?, String::new()))
    }

    async fn bearer(&mut self, message: &[u8]) -> Result<SaslStep, Failure> {
        let Bearer { authzid, token } = Bearer::parse(message).ok_or(Failure::Malformed)?;
        let name = authzid.as_deref();
        let token = token.as_bytes();
        let login = self
            .authenticator
            .check_token(&mut self.caller, name, token)
            .await;
        if matches!(&login, Err(failure) if failure.error() == LoginError::BadCredentials) {
            self.state = SaslState::TokenRejected;
        }
        Ok(done(login?, String::new()))
    }

    fn challenge(
        &mut self,
        mechanism: ScramMechanism,
        message: &[u8],
    ) -> Result<SaslStep, Failure> {
        let first = ClientFirst::parse(message).ok_or(Failure::Malformed)?;
        self.claim(&first.name, first.header.authzid.as_deref())?;
        if first.is_delegation_token {
            return Err(Failure::DelegationToken);
        }

        let shared = &self.authenticator.0;
        // The false salt is derived for every user, so that the timing is the same.
        let false_salt = shared.users.false_salt(mechanism, &first.name);
        let found = self.user(&first.name)?.and_then(|user| {
            let credential = user.passwords().find_map(|one| one.scram(mechanism))?;
            Some((user.id, credential.clone()))
        });
        let (owner, credential) = match found {
            Some((owner, credential)) => (Some(owner), credential),
            None => (None, ScramCredential::decoy(mechanism, false_salt)),
        };

        let mut nonce = [0; NONCE_BYTES];
        shared.core.env.random.fill(&mut nonce);
        let challenge = Challenge::new(&first, credential, &BASE64_URL_SAFE_NO_PAD.encode(nonce));
        let server_first = challenge.server_first.clone().into();

        self.state = SaslState::Challenged(Box::new(Scram {
            name: first.name,
            challenge,
            owner,
        }));
        Ok(SaslStep::Challenge(server_first))
    }

    fn verify(&self, scram: &Scram, message: &[u8]) -> Result<SaslStep, Failure> {
        let verified = scram.challenge.verify(message);
        let Some(owner) = scram.owner else {
            return Err(match self.authenticator.0.users.id_of(&scram.name) {
                Some(_) => Failure::NoScramCredential,
                None => Failure::UnknownUser,
            });
        };

        // The proof may be of the current or the kept password, and both may have changed since the
        // challenge.
        let mechanism = scram.challenge.credential.mechanism;
        let user = self.user(&scram.name)?.filter(|user| user.id == owner);
        for credentials in user.iter().flat_map(Record::passwords) {
            if let Some(credential) = credentials.scram(mechanism)
                && let Ok(server_final) = scram.challenge.verify_with(credential, message)
            {
                let login = Login {
                    password_id: owner.map(|_| credentials.id),
                    ..login_of(&scram.name, owner)
                };
                return Ok(done(login, server_final));
            }
        }

        Err(verified.err().unwrap_or(Failure::CredentialChanged))
    }

    /// The stored user or the bootstrap user, with the credentials that log in at this time.
    fn user(&self, name: &str) -> Result<Option<Record>, Failure> {
        let shared = &self.authenticator.0;
        if self.authenticator.is_bootstrap(name) {
            return Ok(Some(Record {
                credentials: shared.passwords.bootstrap_credentials.clone(),
                ..Record::default()
            }));
        }
        self.authenticator.check_loaded()?;
        Ok(shared.users.for_login(name).map(|stored| stored.record))
    }

    /// Records the claimed name. Rejects an authzid that differs, because no user may act as
    /// another.
    fn claim(&mut self, name: &str, authzid: Option<&str>) -> Result<(), Failure> {
        super::claim(&mut self.caller, name);
        match authzid {
            Some(authzid) if authzid != name => Err(Failure::NameMismatch),
            _ => Ok(()),
        }
    }
}

fn done(login: Login, response: String) -> SaslStep {
    let response = response.into();
    SaslStep::Done { login, response }
}
