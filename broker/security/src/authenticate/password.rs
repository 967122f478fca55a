//! Checks passwords: by one HMAC where that is possible, and otherwise in the hashing queue.
//!
//! Every wrong password goes through the queue, even for an unknown user, so that neither the
//! timing nor a full queue reveals which users exist.
//!
//! The hashing thread itself remembers a right password, as a keyed tag that is bound to the user's
//! present record. So a hash that finishes after its client has left still serves the next attempt.
//!
//! The key of those tags exists only in the process. A login with a remembered password replaces an
//! imported hash in the background.

use std::{net::IpAddr, sync::Arc, time::Duration};

use mainstem_broker_core::{Caller, Core, Principal, Protocol};
use mainstem_broker_mapping::UserId;
use mainstem_config::PASSWORD_BYTES_MAX;
use mainstem_env::AdmissionClass;
use ring::hmac;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zeroize::Zeroizing;

use super::{Authenticator, Failure, Login, service::Attempt};
use crate::{
    PasswordId, ScramMechanism,
    users::{
        credential::{Credentials, ScramCredential, Tag, are_equal, stable_salt, tag},
        record::Record,
        table::Stored,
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

/// A password that waits for its slow check.
#[derive(Clone, Copy)]
struct Check<'a> {
    class: AdmissionClass,
    address: IpAddr,
    name: &'a str,
    password: &'a [u8],
    tag: Tag,
}

/// The result of a slow check.
enum Hashed {
    Wrong,
    Right(PasswordId),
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

    /// Returns the permit to replace `credentials`, if they are an imported hash and a permit is free.
    fn upgrade_permit(&self, credentials: &Credentials) -> Option<OwnedSemaphorePermit> {
        credentials.imported.as_ref()?;
        self.upgrades.clone().try_acquire_owned().ok()
    }
}

/// The credentials in the user's present record that the password with this tag has matched.
fn remembered<'a>(user: &'a Stored, tag: &Tag) -> Option<&'a Credentials> {
    user.record
        .passwords()
        .zip([user.remembered, user.remembered_kept])
        .find(|(_, known)| known.is_some_and(|known| are_equal(&known, tag)))
        .map(|(credentials, _)| credentials)
}

/// The credentials that a password is known to match without a slow hash.
fn matching_fast<'a>(user: &'a Stored, check: Check<'_>) -> Option<&'a Credentials> {
    remembered(user, &check.tag).or_else(|| {
        user.record
            .passwords()
            .find(|credentials| credentials.matches_fast(check.password))
    })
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
        password_id: None,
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
            None => self.verify(claimed, name, password).await,
        };
        std::mem::forget(abandoned);
        login
    }

    async fn verify(&self, caller: &Caller, name: &str, password: &[u8]) -> Result<Login, Failure> {
        if password.is_empty() || password.len() > PASSWORD_BYTES_MAX {
            return Err(Failure::BadPassword);
        }

        let users = &self.0.users;
        let passwords = &self.0.passwords;
        let mut check = Check {
            class: match caller.protocol {
                Protocol::Admin => AdmissionClass::Admin,
                Protocol::Kafka | Protocol::Mqtt => AdmissionClass::Client,
            },
            address: caller.address.ip(),
            name,
            password,
            tag: tag_of(&passwords.key, name, password),
        };

        if self.is_bootstrap(name) {
            if are_equal(&check.tag, &passwords.bootstrap_tag) {
                return Ok(login_of(name, None));
            }
            self.hash(check, None).await?;
            return Err(Failure::BadPassword);
        }

        self.check_loaded()?;
        for _ in 0..CHECKS_MAX {
            let Some(user) = users.for_login(name) else {
                self.hash(check, None).await?;
                return Err(Failure::UnknownUser);
            };

            let user_id = user.record.id;
            let login_with = |password_id| Login {
                password_id: Some(password_id),
                ..login_of(name, user_id)
            };
            if let Some(known) = matching_fast(&user, check) {
                self.upgrade_remembered(check, &user, known).await;
                return Ok(login_with(known.id));
            }

            let hashed = self.hash(check, Some(&user)).await?;
            if users
                .stored(name)
                .is_none_or(|present| present.offset != user.offset)
            {
                check.class = AdmissionClass::Begun;
                continue;
            }

            return match hashed {
                Hashed::Wrong => Err(Failure::BadPassword),
                Hashed::Right(password_id) => Ok(login_with(password_id)),
                Hashed::Upgrade(new, permit) => {
                    let login = login_with(new.id);
                    let new = std::future::ready(Some(new));
                    self.upgrade(name, user.record, new, permit).await;
                    Ok(login)
                }
            };
        }

        Err(Failure::CredentialChanged)
    }

    /// Checks a password in the queue. Without a `user`, the check takes its usual time and fails.
    async fn hash(&self, check: Check<'_>, user: Option<&Stored>) -> Result<Hashed, Failure> {
        let Check { address, tag, .. } = check;
        let name = check.name.to_owned();
        let password = Zeroizing::new(check.password.to_vec());
        let offset = user.map(|user| user.offset);

        let logins = self.0.clone();
        let work = move || {
            let present = offset.and_then(|_| logins.users.for_login(&name));
            if present.as_ref().map(|user| user.offset) != offset {
                // The user has changed, so the caller checks the password again.
                return Hashed::Wrong;
            }
            let Some(user) = present else {
                std::hint::black_box(Credentials::default().matches(&password));
                logins.queue.note_failure(address);
                return Hashed::Wrong;
            };

            // An earlier attempt may have been hashed while this one waited.
            let matched = remembered(&user, &tag).or_else(|| user.record.matching(&password));
            let Some(known) = matched else {
                logins.queue.note_failure(address);
                return Hashed::Wrong;
            };

            logins.users.remember(&name, user.offset, known.id, tag);
            match logins.passwords.upgrade_permit(known) {
                Some(permit) => {
                    let random = &*logins.core.env.random;
                    Hashed::Upgrade(user.record.rehash(known, &password, random), permit)
                }
                None => Hashed::Right(known.id),
            }
        };

        let bytes = check.password.len() + check.name.len();
        let hashed = self.0.queue.run(check.class, address, bytes, work).await;
        hashed.ok_or(Failure::QueueFull)
    }

    /// Replaces the credentials of a remembered password, if they are an imported hash. The login
    /// that was hashed has then left early, or its replacement has failed.
    async fn upgrade_remembered(&self, check: Check<'_>, user: &Stored, known: &Credentials) {
        let Some(permit) = self.0.passwords.upgrade_permit(known) else {
            return;
        };
        let (address, bytes) = (check.address, check.password.len());
        let name = check.name.to_owned();
        let password = Zeroizing::new(check.password.to_vec());
        let offset = user.offset;
        let known = known.clone();
        let logins = self.0.clone();
        let derive = move || {
            // Many devices may share the user, and only one of them needs to replace its hash.
            let present = logins.users.stored(&name)?;
            let random = &*logins.core.env.random;
            (present.offset == offset).then(|| present.record.rehash(&known, &password, random))
        };
        let queue = self.0.queue.clone();
        let new = async move {
            queue
                .run(AdmissionClass::Begun, address, bytes, derive)
                .await?
        };
        self.upgrade(check.name, user.record.clone(), new, permit)
            .await;
    }

    /// Replaces an imported hash with `credentials`. The work continues in the background if the
    /// queue or the users topic is slow.
    async fn upgrade(
        &self,
        name: &str,
        verified: Record,
        credentials: impl Future<Output = Option<Credentials>> + Send + 'static,
        permit: OwnedSemaphorePermit,
    ) {
        let core = &self.0.core;
        let users = self.0.users.clone();
        let name = name.to_owned();
        let upgrading = core.tasks.track_future(async move {
            if let Some(credentials) = credentials.await
                && let Err(error) = users.upgrade(&name, &verified, &credentials).await
            {
                tracing::debug!(user = %name, %error, "did not replace the imported hash");
            }
            drop(permit);
        });
        let upgraded = core.env.start("upgrade user", upgrading);
        let _ = core.env.timeout(UPGRADE_WAIT, upgraded).await;
    }
}
