//! Admits logins, and revokes live connections whose user is removed or that are banned.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
};

use mainstem_broker_core::{Caller, Core};
use mainstem_broker_mapping::UserId;
use parking_lot::Mutex;

use crate::{Audit, Bans, Login, LoginError, Users};

/// After a pass over all connections the task rests this many times as long, so that a stream of
/// changes takes a bounded share of one core.
const REST_FACTOR: u32 = 3;

/// Why a live connection must close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revocation {
    /// Its user was removed; or the login service has admitted it, and its name is now a stored user's.
    Removed,
    /// Its user, client id or address was banned.
    Banned,
}

/// The connections that are logged in at this node. Cheap to clone.
#[derive(Clone)]
pub struct Admission(Arc<Shared>);

/// A connection that is logged in, until this is dropped.
pub struct Admitted {
    shared: Arc<Shared>,
    number: u64,
    live: Arc<Live>,
}

struct Shared {
    users: Users,
    bans: Bans,
    audit: Audit,
    numbers: AtomicU64,
    connections: Mutex<BTreeMap<u64, Arc<Live>>>,
}

struct Live {
    caller: Mutex<Caller>,
    /// Set later for a token or certificate user that is stored while it is connected.
    user_id: OnceLock<UserId>,
    /// Whether the login service has admitted it, which holds only while the name is no stored user's.
    is_of_service: bool,
    revocation: OnceLock<Revocation>,
    waker: Mutex<Option<Waker>>,
}

// === impl Admission ===

impl Admission {
    pub(crate) fn start(core: &Arc<Core>, users: &Users, bans: &Bans, audit: &Audit) -> Self {
        let shared = Arc::new(Shared {
            users: users.clone(),
            bans: bans.clone(),
            audit: audit.clone(),
            numbers: AtomicU64::new(0),
            connections: Mutex::default(),
        });
        let revoking = shared.clone().revoke_on_changes(core.clone());
        let revoking = core.stop.clone().run_until_cancelled_owned(revoking);
        core.spawn("revocations", async {
            revoking.await;
        });
        Self(shared)
    }

    /// The last step of every login and re-authentication, with `caller.principal` set to the login's.
    /// It counts or audits the result, and does not delay a failure.
    ///
    /// # Errors
    /// The caller is banned, or its user was removed since its credentials were checked.
    pub fn admit(&self, caller: &Caller, login: &Login) -> Result<Admitted, LoginError> {
        let admitted = Admitted {
            shared: self.0.clone(),
            number: self.0.numbers.fetch_add(1, Ordering::Relaxed),
            live: Arc::new(Live {
                caller: Mutex::new(caller.clone()),
                user_id: login.user_id.map(OnceLock::from).unwrap_or_default(),
                is_of_service: login.is_of_service,
                revocation: OnceLock::new(),
                waker: Mutex::default(),
            }),
        };
        // Registered first: a change that the check misses is then seen by the next pass.
        let live = admitted.live.clone();
        self.0.connections.lock().insert(admitted.number, live);
        let (reason, error) = match self.0.check(&admitted.live) {
            None => {
                self.0.audit.logged_in(caller);
                return Ok(admitted);
            }
            Some(Revocation::Banned) => ("banned", LoginError::Banned),
            Some(Revocation::Removed) => ("user_removed", LoginError::BadCredentials),
        };
        self.0.audit.login_failed(caller, "connect", reason);
        Err(error)
    }
}

// === impl Shared ===

impl Shared {
    async fn revoke_on_changes(self: Arc<Self>, core: Arc<Core>) {
        let (mut users, mut metadata) = (self.users.changes(), core.metadata.changes());
        let mut seen = None;
        loop {
            let bans = core.image().security.bans.clone();
            let present = (*users.borrow_and_update(), bans);
            let is_seen = seen.replace(present.clone()).is_some_and(|(users, bans)| {
                users == present.0 && (bans.ptr_eq(&present.1) || present.1.is_empty())
            });
            if !is_seen {
                let began = core.env.now();
                let all: Vec<_> = self.connections.lock().values().cloned().collect();
                for live in all {
                    self.check(&live);
                }
                core.env.sleep((core.env.now() - began) * REST_FACTOR).await;
            }
            let changed = tokio::select! {
                biased;
                changed = users.changed() => changed,
                changed = metadata.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Revokes the connection if it must be.
    fn check(&self, live: &Live) -> Option<Revocation> {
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
    /// Ready once the user is removed or the connection is banned. One task may wait.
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

    /// Why it is revoked, if it is.
    pub fn revocation(&self) -> Option<Revocation> {
        self.live.revocation.get().copied()
    }

    /// As [`Self::revocation`], but it looks at the users and bans itself instead of waiting to be told.
    pub fn check(&self) -> Option<Revocation> {
        self.revocation().or_else(|| self.shared.check(&self.live))
    }

    /// A Kafka client has changed its client id. If that one is banned, it is revoked at once.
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
