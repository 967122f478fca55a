//! Admits logins, and revokes live connections after a ban, the removal of a user, the change of a
//! password or the revocation of a certificate.
//!
//! Credentials are checked only at the login, but a connection can last for months. So every
//! admitted connection is registered here, and a task checks all of them again whenever the users,
//! the bans or the revoked certificates change, and when the time of a kept password ends.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use mainstem_broker_core::{Caller, Core};
use mainstem_broker_mapping::UserId;
use mainstem_metadata::security::SecurityState;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    Audit, BanTarget, Bans, CertifiedName, Login, LoginError, PasswordId, Users,
    is_certificate_revoked,
};

/// The ratio of the pause after a pass over all connections to the pass itself. This keeps a stream
/// of changes to a bounded share of one core.
const REST_FACTOR: u32 = 3;

/// The interval at which the end of a kept password is compared with the uptime, because a sleep does
/// not count a suspend of the machine.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The reason that a live connection must close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revocation {
    /// The user was removed. Or the login service admitted the user, and a stored user has since
    /// taken the name.
    Removed,
    /// The user, client id or address was banned.
    Banned,
    /// The connection's client certificate was revoked.
    Certificate,
    /// The password of the login was replaced, and is not kept any longer.
    PasswordChanged,
}

/// The connections that are logged in at this node. Cheap to clone.
#[derive(Clone)]
pub struct Admission(Arc<AdmissionShared>);

/// A guard that keeps a logged-in connection registered until dropped.
pub struct Admitted {
    shared: Arc<AdmissionShared>,
    number: u64,
    live: Arc<LiveLogin>,
}

/// Tells a listing whether a connection's password has been replaced, and is kept for a while.
#[derive(Clone)]
pub struct PasswordAge(Arc<LiveLogin>);

struct AdmissionShared {
    core: Arc<Core>,
    users: Users,
    bans: Bans,
    audit: Audit,
    numbers: AtomicU64,
    connections: Mutex<BTreeMap<u64, Arc<LiveLogin>>>,
    /// The earliest uptime at which a connection's kept password ends. `None` if no connection
    /// uses a kept password.
    next_expiry: watch::Sender<Option<Duration>>,
}

struct LiveLogin {
    caller: Mutex<Caller>,
    /// The stored user's id. Set later if a token or certificate user becomes stored while
    /// connected.
    user_id: OnceLock<UserId>,
    /// The password of the latest login or re-authentication, if that is a stored user's.
    password_id: Mutex<Option<PasswordId>>,
    /// Whether that password was the kept one at the last check.
    is_password_old: AtomicBool,
    /// Whether the login service admitted the user. Such a login holds only while no stored user
    /// has the name.
    is_of_service: bool,
    certificate_names: Box<[CertifiedName]>,
    revocation: OnceLock<Revocation>,
    waker: Mutex<Option<Waker>>,
}

/// Whether `state` is known to bar no connection that `before` has not barred.
fn bars_no_more(before: &SecurityState, state: &SecurityState) -> bool {
    let has_same_revocations = state.revoked_names.ptr_eq(&before.revoked_names)
        && state.reissued.ptr_eq(&before.reissued);
    (state.bans.is_empty() || state.bans.ptr_eq(&before.bans))
        && (state.revoked_names.is_empty() || has_same_revocations)
}

// === impl Admission ===

impl Admission {
    pub(crate) fn start(core: &Arc<Core>, users: &Users, bans: &Bans, audit: &Audit) -> Self {
        let shared = Arc::new(AdmissionShared {
            core: core.clone(),
            users: users.clone(),
            bans: bans.clone(),
            audit: audit.clone(),
            numbers: AtomicU64::new(0),
            connections: Mutex::default(),
            next_expiry: watch::Sender::new(None),
        });
        let revoking = shared.clone().revoke_on_changes();
        let revoking = core.stop.clone().run_until_cancelled_owned(revoking);
        core.spawn("revocations", async {
            revoking.await;
        });
        Self(shared)
    }

    /// Whether a connection at this node has the user, client id or address of `target`.
    pub fn has_connection(&self, target: &BanTarget) -> bool {
        let all: Vec<_> = self.0.connections.lock().values().cloned().collect();
        all.iter().any(|live| {
            let caller = live.caller.lock();
            match target {
                BanTarget::User(name) => caller.principal.name() == name,
                BanTarget::Client(id) => *caller.client_id == **id,
                BanTarget::Ip(address) => caller.address.ip().to_canonical() == *address,
            }
        })
    }

    /// Registers a connection, as the last step of every login and re-authentication.
    /// `caller.principal` must be the login's principal. The result is counted or audited, but a
    /// failure is not delayed.
    ///
    /// # Errors
    /// The caller is banned, or the user or the password is gone since the credentials were checked.
    pub fn admit(&self, caller: &Caller, login: &Login) -> Result<Admitted, LoginError> {
        self.admit_with(caller, login, &[])
    }

    /// Like [`Self::admit`], for a connection whose client certificate has `certificate_names`,
    /// whether or not the certificate has decided the user.
    ///
    /// # Errors
    /// As [`Self::admit`], or the certificate is revoked.
    pub fn admit_with(
        &self,
        caller: &Caller,
        login: &Login,
        certificate_names: &[CertifiedName],
    ) -> Result<Admitted, LoginError> {
        let admitted = Admitted {
            shared: self.0.clone(),
            number: self.0.numbers.fetch_add(1, Ordering::Relaxed),
            live: Arc::new(LiveLogin {
                caller: Mutex::new(caller.clone()),
                user_id: login.user_id.map(OnceLock::from).unwrap_or_default(),
                password_id: Mutex::new(login.password_id),
                is_password_old: AtomicBool::new(false),
                is_of_service: login.is_of_service,
                certificate_names: certificate_names.into(),
                revocation: OnceLock::new(),
                waker: Mutex::default(),
            }),
        };

        // The connection is registered before the check, so that the next pass sees any change that
        // the check misses.
        let live = admitted.live.clone();
        self.0.connections.lock().insert(admitted.number, live);

        let (reason, error) = match self.0.check(&admitted.live) {
            None => {
                self.0.audit.logged_in(caller);
                return Ok(admitted);
            }
            Some(Revocation::Banned) => ("banned", LoginError::Banned),
            Some(Revocation::Certificate) => ("certificate_revoked", LoginError::Revoked),
            Some(Revocation::Removed) => ("user_removed", LoginError::BadCredentials),
            Some(Revocation::PasswordChanged) => ("credential_changed", LoginError::BadCredentials),
        };

        self.0.audit.login_failed(caller, "connect", reason);
        Err(error)
    }
}

// === impl AdmissionShared ===

impl AdmissionShared {
    async fn revoke_on_changes(self: Arc<Self>) {
        let core = &self.core;
        let mut users = self.users.changes();
        let mut metadata = core.metadata.changes();
        let mut expiries = self.next_expiry.subscribe();
        let mut seen = None;
        loop {
            let state = core.image().security.clone();
            let version = *users.borrow_and_update();
            let before = seen.replace((version, state.clone()));
            let is_seen = before.is_some_and(|(seen_version, seen_state)| {
                seen_version == version && bars_no_more(&seen_state, &state)
            });
            let expiry = *expiries.borrow();
            let has_expired = expiry.is_some_and(|at| at <= core.env.uptime());

            if !is_seen || has_expired {
                // The pass finds the next expiry.
                self.next_expiry.send_replace(None);
                let began = core.env.now();
                let all: Vec<_> = self.connections.lock().values().cloned().collect();
                for live in all {
                    self.check(&live);
                }
                core.env.sleep((core.env.now() - began) * REST_FACTOR).await;
            }

            let expiry = *expiries.borrow_and_update();
            let changed = tokio::select! {
                biased;
                changed = users.changed() => changed,
                changed = metadata.changed() => changed,
                changed = expiries.changed() => changed,
                () = self.sleep_towards(expiry) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Sleeps until the uptime `at`, or until the uptime should be read again. Without a time, sleeps
    /// for ever.
    async fn sleep_towards(&self, at: Option<Duration>) {
        let Some(at) = at else {
            return std::future::pending().await;
        };
        let env = &self.core.env;
        let left = at.saturating_sub(env.uptime());
        env.sleep(left.min(EXPIRY_CHECK_INTERVAL)).await;
    }

    /// Whether the user `name` no longer has the connection's password. For a kept password, this
    /// also schedules a pass for its end.
    fn has_lost_password(&self, live: &LiveLogin, name: &str) -> bool {
        let Some(used) = *live.password_id.lock() else {
            return false;
        };
        // A user that is gone is revoked as removed.
        let Some(ids) = self.users.password_ids(name) else {
            return false;
        };

        let kept = ids.kept.filter(|(kept, _)| *kept == used);
        live.is_password_old
            .store(kept.is_some(), Ordering::Relaxed);
        let Some((_, period)) = kept else {
            return ids.current != used;
        };
        let env = &self.core.env;
        let Some(left) = period.left(&env.timeline()) else {
            return true;
        };

        let expiry = env.uptime().saturating_add(left);
        self.next_expiry.send_if_modified(|next| {
            let is_earlier = next.is_none_or(|next| expiry < next);
            if is_earlier {
                *next = Some(expiry);
            }
            is_earlier
        });
        false
    }

    /// Revokes the connection if the user is removed, a ban applies, the certificate is revoked or
    /// the password has changed, and returns the reason.
    fn check(&self, live: &LiveLogin) -> Option<Revocation> {
        let revocation = {
            let caller = live.caller.lock();
            let name = caller.principal.name();
            let id = live
                .user_id
                .get()
                .copied()
                .or_else(|| self.users.id_of(name));
            if id.is_some_and(|id| {
                live.is_of_service
                    || self
                        .users
                        .is_removed(name, *live.user_id.get_or_init(|| id))
            }) {
                Revocation::Removed
            } else if self.bans.is_banned(&caller) {
                Revocation::Banned
            } else if is_certificate_revoked(&self.core.image().security, &live.certificate_names) {
                Revocation::Certificate
            } else if self.has_lost_password(live, name) {
                Revocation::PasswordChanged
            } else {
                return None;
            }
        };

        live.revocation.get_or_init(|| revocation);
        if let Some(waker) = live.waker.lock().take() {
            waker.wake();
        }
        Some(revocation)
    }
}

// === impl Admitted ===

impl Admitted {
    /// Returns `Ready` once the connection is revoked. Only one task may wait.
    pub fn poll_revoked(&self, context: &mut Context<'_>) -> Poll<Revocation> {
        let mut waker = self.live.waker.lock();
        if let Some(revocation) = self.revocation() {
            return Poll::Ready(revocation);
        }
        match &mut *waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => *waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// As [`Self::poll_revoked`]; cancel safe.
    pub fn revoked(&self) -> impl Future<Output = Revocation> + Send + '_ {
        std::future::poll_fn(|context| self.poll_revoked(context))
    }

    /// The reason for the revocation, if the connection is revoked.
    pub fn revocation(&self) -> Option<Revocation> {
        self.live.revocation.get().copied()
    }

    /// Like [`Self::revocation`], but checks the users and bans directly instead of waiting for the
    /// next pass.
    pub fn check(&self) -> Option<Revocation> {
        self.revocation().or_else(|| self.shared.check(&self.live))
    }

    pub fn password_age(&self) -> PasswordAge {
        PasswordAge(self.live.clone())
    }

    /// Binds the connection to the password of a re-authentication, so that it outlasts the password
    /// of its first login.
    pub fn set_password_id(&self, password_id: Option<PasswordId>) {
        *self.live.password_id.lock() = password_id;
        self.shared.check(&self.live);
    }

    /// Sets the connection's client id, which a Kafka client may change. A banned id revokes the
    /// connection at once.
    pub fn set_client_id(&self, client_id: &Arc<str>) {
        self.live.caller.lock().client_id = client_id.clone();
        self.shared.check(&self.live);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.shared.connections.lock().remove(&self.number);
    }
}

// === impl PasswordAge ===

impl PasswordAge {
    pub fn is_old(&self) -> bool {
        self.0.is_password_old.load(Ordering::Relaxed)
    }
}
