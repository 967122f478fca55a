//! Checks passwords: by one HMAC where that is possible, and otherwise in the hashing queue.
//!
//! Every wrong password goes through the queue, even for an unknown user, so that neither the
//! timing nor a full queue reveals which users exist.

use std::{net::IpAddr, sync::Arc, time::Duration};

use mainstem_broker_core::{Caller, Core, Principal};
use mainstem_broker_mapping::UserId;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zeroize::Zeroizing;

use super::{Authenticator, Failure, Login, service::Attempt};
use crate::{
    PASSWORD_BYTES_MAX, ScramMechanism,
    users::{
        credential::{Credentials, ScramCredential, Tag, are_equal, stable_salt, tag},
        record::Record,
    },
};

/// The maximum number of checks of a password whose user keeps changing during the hash.
const CHECKS_MAX: usize = 3;
/// The maximum number of imported hashes that are being replaced at a time. Other hashes are
/// replaced at a later login.
const UPGRADES_MAX: usize = 1024;
/// The time that a login waits for the replacement of its hash, so that SCRAM usually works as soon
/// as the login returns.
const UPGRADE_WAIT: Duration = Duration::from_millis(250);

/// The process's state for checking passwords.
pub(super) struct Passwords {
    /// A random key that is never stored.
    key: hmac::Key,
    bootstrap_tag: Tag,
    pub(super) bootstrap_credentials: Credentials,
    upgrades: Arc<Semaphore>,
}

/// The result of a slow check.
enum Hashed {
    Wrong,
    Right,
    /// The password matches an imported hash, which these credentials must replace.
    Upgrade(Credentials, OwnedSemaphorePermit),
}

// === impl Passwords ===

impl Passwords {
    pub(super) fn new(core: &Core, bootstrap_password: &[u8]) -> Self {
        let mut key = Zeroizing::new([0; 32]);
        core.env.random.fill(&mut *key);
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_slice());
        let image = core.image();
        let name = &core.config.security.bootstrap_user;
        let derive = |mechanism| {
            let salt = stable_salt(image.cluster_id.as_bytes(), mechanism, name);
            ScramCredential::derive(mechanism, bootstrap_password, salt)
        };
        Self {
            bootstrap_tag: tag_of(&key, name, bootstrap_password),
            bootstrap_credentials: Credentials {
                scram: ScramMechanism::VALUES.map(derive).into(),
                ..Credentials::default()
            },
            key,
            upgrades: Arc::new(Semaphore::new(UPGRADES_MAX)),
        }
    }
}

/// Computes a password's tag. The name is included, so that two users with the same password have
/// different tags.
fn tag_of(key: &hmac::Key, name: &str, password: &[u8]) -> Tag {
    tag(key, &[&name.len().to_be_bytes(), name.as_bytes(), password])
}

pub(super) fn login_of(name: &str, user_id: Option<UserId>) -> Login {
    Login {
        principal: Principal::user(name),
        user_id,
        expires_at_ms: None,
        rights: None,
        is_of_service: false,
        client_id: None,
    }
}

/// A guard that audits a check which the client did not wait for. A right password is usually
/// confirmed at once, so a client could otherwise guess without a trace by leaving early.
struct Abandoned<'a> {
    authenticator: &'a Authenticator,
    claimed: &'a Caller,
    method: &'static str,
}

impl Drop for Abandoned<'_> {
    fn drop(&mut self) {
        self.authenticator
            .record_failure(self.claimed, self.method, Failure::Abandoned);
    }
}

// === impl Authenticator ===

impl Authenticator {
    /// Checks a password against the stored user or the login service. `method` is for the audit
    /// log, and the attempt's caller has the claimed principal.
    pub(super) async fn check_password(
        &self,
        method: &'static str,
        attempt: Attempt<'_>,
    ) -> Result<Login, Failure> {
        let claimed = attempt.caller;
        let name = attempt.name;
        let password = attempt.password;
        let abandoned = Abandoned {
            authenticator: self,
            claimed,
            method,
        };
        let login = match self.service_of(claimed, name) {
            Some(service) => Box::pin(self.ask(service, attempt)).await,
            None => self.verify(claimed.address.ip(), name, password).await,
        };
        std::mem::forget(abandoned);
        login
    }

    async fn verify(&self, address: IpAddr, name: &str, password: &[u8]) -> Result<Login, Failure> {
        if password.is_empty() || password.len() > PASSWORD_BYTES_MAX {
            return Err(Failure::BadPassword);
        }
        let users = &self.0.users;
        let passwords = &self.0.passwords;
        let tag = tag_of(&passwords.key, name, password);
        if self.is_bootstrap(name) {
            if are_equal(&tag, &passwords.bootstrap_tag) {
                return Ok(login_of(name, None));
            }
            self.hash(address, Credentials::default(), password).await?;
            return Err(Failure::BadPassword);
        }
        self.check_loaded()?;
        for _ in 0..CHECKS_MAX {
            let Some(user) = users.stored(name) else {
                self.hash(address, Credentials::default(), password).await?;
                return Err(Failure::UnknownUser);
            };
            let credentials = &user.record.credentials;
            let login = login_of(name, user.record.id);
            let is_remembered = user.remembered.is_some_and(|known| are_equal(&known, &tag));
            if is_remembered || credentials.matches_fast(password) {
                return Ok(login);
            }
            let hashed = self.hash(address, credentials.clone(), password).await?;
            if users
                .stored(name)
                .is_none_or(|present| present.offset != user.offset)
            {
                continue;
            }
            match hashed {
                Hashed::Wrong => return Err(Failure::BadPassword),
                // The password is not remembered, so that the next login tries the upgrade.
                Hashed::Right if credentials.imported.is_some() => {}
                Hashed::Right => users.remember(name, user.offset, tag),
                Hashed::Upgrade(new, permit) => self.upgrade(name, user.record, new, permit).await,
            }
            return Ok(login);
        }
        Err(Failure::CredentialChanged)
    }

    async fn hash(
        &self,
        address: IpAddr,
        credentials: Credentials,
        password: &[u8],
    ) -> Result<Hashed, Failure> {
        let bytes = password.len();
        let password = Zeroizing::new(password.to_vec());
        let random = self.0.core.env.random.clone();
        let upgrades = self.0.passwords.upgrades.clone();
        let work = move || {
            if !credentials.matches(&password) {
                return Hashed::Wrong;
            }
            match credentials
                .imported
                .and_then(|_| upgrades.try_acquire_owned().ok())
            {
                Some(permit) => Hashed::Upgrade(Credentials::derive(&password, &*random), permit),
                None => Hashed::Right,
            }
        };
        let hashed = self.0.queue.run(address, bytes, work).await;
        hashed.ok_or(Failure::QueueFull)
    }

    /// Replaces an imported hash with `credentials`. The write continues in the background if the
    /// users topic is slow or unavailable.
    async fn upgrade(
        &self,
        name: &str,
        verified: Record,
        credentials: Credentials,
        permit: OwnedSemaphorePermit,
    ) {
        let core = &self.0.core;
        let users = self.0.users.clone();
        let name = name.to_owned();
        let upgrading = core.tasks.track_future(async move {
            if let Err(error) = users.upgrade(&name, &verified, &credentials).await {
                tracing::debug!(user = %name, %error, "did not replace the imported hash");
            }
            drop(permit);
        });
        let upgraded = core.env.start("upgrade user", upgrading);
        let _ = core.env.timeout(UPGRADE_WAIT, upgraded).await;
    }
}
