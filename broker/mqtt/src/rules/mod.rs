//! The ACLs, applied to MQTT. Without security there are no [`Rules`], and nothing here runs.
//!
//! The [`Authorizer`](mainstem_broker_security::Authorizer) decides, and this module says when the
//! authorizer is asked:
//!
//! - [`user`]: the user of a session, and who may connect to the session.
//! - [`read`]: the check of every delivery; [`author`]: the check of a retained message's
//!   publisher.
//!
//! When rules change, sessions grant their subscriptions again, and the sessions and wills of removed and banned
//! users end (`session/keeper/rule_changes.rs`). Delivery waits for that in [`Rules::until_granted`].
//!
//! I-MQTT-6: a message leaves for a client only if the rules allow it at that moment. The trie and
//! the followers apply the rules a little later, but only decide what is offered to that check.

mod author;
mod read;
mod trace;
mod user;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use mainstem_broker_core::{Caller, Core, Principal, Protocol};
use mainstem_broker_mapping::User;
use mainstem_broker_security::{MqttRights, PublishKind, Security, Subject};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::author::AuthorRights;
pub(crate) use self::{
    read::{Offer, SessionRights, withhold_retained},
    user::Standing,
};
use crate::{
    Tracer,
    limits::{APPLY_WAIT, GRANT_WAIT},
};

/// Enforces the ACLs, user removals and bans on this node's MQTT sessions, publishes and
/// deliveries. Exists only with security.
pub(crate) struct Rules {
    core: Arc<Core>,
    pub(crate) security: Security,
    pub(crate) tracer: Arc<Tracer>,
    /// True if a session passes to whichever user connects with the session's client id.
    allows_user_change: bool,
    /// The anonymous user, which is stored as the publisher of the retained messages of clients
    /// that have not logged in.
    anonymous: Arc<User>,
    authors: Mutex<AuthorRights>,
    /// The version of the ACLs that the subscriptions of all online sessions have been checked
    /// against.
    granted: watch::Sender<u64>,
    /// True if a wait for subscriptions to be checked against changed ACLs has timed out. Delivery
    /// does not wait again until that check has finished.
    is_late: AtomicBool,
}

// === impl Rules ===

impl Rules {
    pub(crate) fn new(core: &Arc<Core>, security: Security, tracer: Arc<Tracer>) -> Self {
        Self {
            core: core.clone(),
            allows_user_change: core.config.security.mqtt_allow_user_change,
            anonymous: Arc::new(User {
                principal: Principal::anonymous(),
                id: None,
            }),
            authors: Mutex::default(),
            granted: watch::channel(security.authorizer().version()).0,
            is_late: AtomicBool::new(false),
            security,
            tracer,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.security.authorizer().version()
    }

    /// Whether no rule has changed since `rights` were compiled.
    pub(crate) fn is_current(&self, rights: &MqttRights) -> bool {
        rights.version() == self.version()
    }

    /// Waits until this node has the ACLs and roles that any node has. Returns `false` if that is
    /// not confirmed in time.
    pub(crate) async fn catch_up(&self) -> bool {
        let core = &self.core;
        let current = async {
            self.security.users().catch_up().await;
            core.cluster_admin.newest_image().await.is_ok()
        };
        let is_current = core.env.timeout(APPLY_WAIT, Box::pin(current)).await;
        self.security.authorizer().refresh();
        is_current.unwrap_or(false)
    }

    /// Records that the subscriptions of all online sessions have been checked against this
    /// `version` of the ACLs.
    pub(crate) fn set_granted(&self, version: u64) {
        self.granted.send_replace(version);
        if version == self.version() {
            self.is_late.store(false, Ordering::Relaxed);
        }
    }

    /// Waits until subscriptions follow the present rules, so that a message that is published after a grant is
    /// matched by that grant. After a wait of [`GRANT_WAIT`], no caller waits until the subscriptions have caught up.
    pub(crate) async fn until_granted(&self) {
        let version = self.version();
        if *self.granted.borrow() >= version || self.is_late.load(Ordering::Relaxed) {
            return;
        }
        let mut granted = self.granted.subscribe();
        let waiting = async { granted.wait_for(|at| *at >= version).await.is_ok() };
        let waited = Box::pin(self.core.env.timeout(GRANT_WAIT, waiting)).await;
        if waited.is_err() {
            self.is_late.store(true, Ordering::Relaxed);
        }
    }

    /// Compiles the current ACLs into the MQTT rights of a caller.
    pub(crate) fn compile(&self, caller: &Caller) -> MqttRights {
        let mut subject = Subject::of(caller);
        // The address of an anonymous session is not stored.
        subject.host.take_if(|host| host.is_unspecified());
        let rights = self.security.authorizer().mqtt_rights(&subject);
        match caller.protocol {
            Protocol::Mqtt => rights,
            Protocol::Kafka | Protocol::Admin => rights.by_acls_alone(),
        }
    }

    /// Compiles a caller's MQTT rights for publishes of one `kind`, that is one QoS and RETAIN
    /// flag.
    pub(crate) fn compile_for(&self, caller: &Caller, kind: PublishKind) -> MqttRights {
        self.compile(caller).of_publishes(kind)
    }

    /// Audits that an operation on an MQTT topic or filter was denied.
    pub(crate) fn audit_denial(&self, caller: &Caller, operation: &'static str, topic: &str) {
        let audit = self.security.audit();
        audit.denied(caller, operation, &format_args!("mqtt:{topic}"));
    }

    /// Adds `count` messages that the ACLs have withheld from MQTT subscribers to the audit's count
    /// of skipped deliveries.
    pub(crate) fn count_skipped(&self, count: usize) {
        if count > 0 {
            self.security.audit().skipped_deliveries(count as u64);
        }
    }
}
