//! Authorization: one list of ACLs decides for Kafka, MQTT and admin HTTP.
//!
//! A *filter rule* is a literal Topic ACL named `mqtt:FILTER`; other Topic ACLs are *topic rules*. A
//! record has an MQTT topic T and is stored in a Kafka topic K. To read or write it:
//!
//! | over | denied by | else allowed by |
//! |---|---|---|
//! | MQTT | a topic Deny on K, or a filter Deny matching T | a topic Allow on K, or a filter Allow matching T |
//! | Kafka | a topic Deny on K, or a filter Deny that any T in K could match | a topic Allow on K |
//!
//! For a record in the overflow topic, a topic Deny on the first level of T counts as a filter Deny
//! on that whole level.
//!
//! The rules that come with a login ([`list`], [`login`]) stand between these two columns. The
//! rules on Sparkplug messages also reach decoded metrics and certificates ([`sparkplug`]). Stored
//! messages need one more right ([`history`]).
//!
//! No ACL applies to a super user, so a user who may change ACLs cannot lock a super user out.
//!
//! ```text
//!    Image
//!      ▼
//! CompiledAcls ─┬─ RuleSet ─► PrincipalRules (NameIndex, FilterTrie) ─► Rights ─┬─► kafka
//!               └─ Routing ─────────────────────────────────────────────────────┴─► MqttRights
//! ```
//!
//! Everything but [`Authorizer`] is pure and immutable. The authorizer swaps the `CompiledAcls`
//! when the metadata changes, at a cost that depends on the change and not on the number of ACLs.

mod acl;
mod alter;
mod check;
mod history;
mod kafka;
mod list;
mod login;
mod map;
mod mqtt;
mod names;
mod narrowing;
mod rights;
mod routing;
mod rule;
mod rule_set;
mod sparkplug;
mod state;
#[cfg(test)]
mod tests;
mod trie;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
pub use mainstem_broker_core::rights::{Resource, is_protected_topic};
use mainstem_broker_core::{
    Caller, Core, LoginRights, Principal,
    rights::{Authorize, set_authorizer},
};
use mainstem_broker_mapping as mapping;
use mainstem_config::OVERFLOW_TOPIC;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::list::{ANY_QOS, ATTRIBUTE, CLIENT_ID, USER_NAME, check_compiled};
pub use self::{
    acl::{
        ACL_NAME_BYTES_MAX, ACL_PRINCIPAL_BYTES_MAX, AclFilter, CLUSTER_NAME, FILTER_LEVELS_MAX,
        FILTER_PREFIX, METRICS_NAME, PatternFilter,
    },
    check::{CheckTarget, Decision},
    list::PublishKind,
    mqtt::MqttRights,
};
use self::{rights::Rights, state::CompiledAcls};
use crate::{Acl, Audit, Operation, ResourceType, UserId, Users, super_users::is_super_user};

/// The client whose rights are checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub principal: Principal,
    /// The client's address. With `None`, hosts are ignored: an Allow for any host counts, and a
    /// Deny only with `*`.
    pub host: Option<IpAddr>,
    /// The value of `%c`. With `None`, an Allow reads `%c` as `+`, and a Deny with `%c` matches
    /// nothing.
    pub client_id: Option<Arc<str>>,
    /// The rules and roles that came with the login.
    pub login_rights: Option<Arc<LoginRights>>,
    /// The stored user that has logged in. `None` means the user that currently has the name.
    pub user_id: Option<UserId>,
}

/// Makes decisions by the ACLs, and changes the ACLs. Cheap to clone.
#[derive(Clone)]
pub struct Authorizer(Arc<AuthorizerShared>);

struct AuthorizerShared {
    core: Arc<Core>,
    users: Users,
    audit: Audit,
    state: ArcSwap<CompiledAcls>,
    /// The version of `state`, which is stored after `state`.
    state_version: AtomicU64,
    /// Held while the next state is compiled.
    refreshing: Mutex<()>,
    changes: watch::Sender<u64>,
}

// === impl Subject ===

impl Subject {
    /// The subject for `caller`, including the address and client id.
    pub fn of(caller: &Caller) -> Self {
        Self {
            principal: caller.principal.clone(),
            host: Some(caller.address.ip().to_canonical()),
            client_id: Some(caller.client_id.clone()),
            login_rights: caller.login_rights.clone(),
            user_id: caller.user_id.map(UserId),
        }
    }
}

// === impl AuthorizerShared ===

impl Authorize for AuthorizerShared {
    fn allows(
        self: Arc<Self>,
        caller: &Caller,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        Authorizer(self).allows(caller, operation, resource)
    }

    fn describes_every_topic(self: Arc<Self>, caller: &Caller) -> bool {
        let state = self.state.load_full();
        let rights = Authorizer(self).rights(&state, Subject::of(caller));
        rights.describes_every_topic()
    }

    fn denied(&self, caller: &Caller, operation: Operation, resource: Resource<'_>) {
        self.audit.denied(caller, operation.name(), &resource);
    }
}

// === impl Authorizer ===

impl Authorizer {
    /// Compiles the present ACLs, and follows the metadata until the node stops.
    pub(crate) fn start(core: &Arc<Core>, users: &Users, audit: &Audit) -> Self {
        let metrics_topic = core.config.mqtt.sparkplug_metrics_topic.clone();
        let this = Self(Arc::new(AuthorizerShared {
            core: core.clone(),
            users: users.clone(),
            audit: audit.clone(),
            state: ArcSwap::from_pointee(CompiledAcls::new(metrics_topic)),
            state_version: AtomicU64::new(0),
            refreshing: Mutex::new(()),
            changes: watch::channel(0).0,
        }));
        this.refresh();
        set_authorizer(core, Arc::<AuthorizerShared>::downgrade(&this.0));
        core.spawn("authorizer", this.clone().follow());
        this
    }

    /// Whether an operation over Kafka or admin HTTP is allowed. A denial is audited and counted.
    ///
    /// The check includes Kafka's implied operations, Denies that close a whole topic, and the
    /// protection of `__mqtt_*` and `__mainstem_users`.
    pub fn authorize(&self, caller: &Caller, operation: Operation, resource: Resource<'_>) -> bool {
        let rights = self.0.core.rights(caller);
        rights.check(operation, resource).is_ok()
    }

    /// Like [`Self::authorize`] without an audit, for filtering lists and for a first attempt.
    pub fn allows(&self, caller: &Caller, operation: Operation, resource: Resource<'_>) -> bool {
        if let Resource::Topic(name) = resource
            && (name == OVERFLOW_TOPIC
                || !self.0.core.image().mqtt_routes.to_topic(name).is_empty())
        {
            // The first record of a level or a route can reach this topic before the background
            // task has seen the metadata change.
            self.refresh();
        }
        let state = self.0.state.load();
        let rights = self.rights(&state, Subject::of(caller));
        let verdict = rights.over_kafka(&state.routing, operation, resource);
        verdict.is_allowed()
    }

    /// Kafka's `authorizeByResourceType`, without audit. Filter rules do not count.
    pub fn allows_some(&self, caller: &Caller, operation: Operation, kind: ResourceType) -> bool {
        let rights = self.rights(&self.0.state.load(), Subject::of(caller));
        rights.allows_some(operation, kind)
    }

    /// Kafka's `authorized_operations` bit field.
    pub fn authorized_operations(&self, caller: &Caller, resource: Resource<'_>) -> i32 {
        let state = self.0.state.load();
        let rights = self.rights(&state, Subject::of(caller));
        let allowed = kafka::operations_of(resource).iter().filter(|operation| {
            let verdict = rights.over_kafka(&state.routing, **operation, resource);
            verdict.is_allowed()
        });
        allowed.fold(0, |bits, operation| bits | (1 << operation.code()))
    }

    /// Whether `principal` is the bootstrap user or one of `super.users`.
    pub fn is_super_user(&self, principal: &Principal) -> bool {
        is_super_user(&self.0.core.config.security, principal.name())
    }

    /// A number that grows when ACLs or roles change, and with routes that can change a decision
    /// over MQTT. Reading it costs two atomic loads.
    ///
    /// The number has already grown when `create_acls`, `delete_acls` or a change of roles returns
    /// on this node.
    pub fn version(&self) -> u64 {
        self.0.state_version.load(Ordering::Acquire) + self.0.users.version()
    }

    /// Returns a receiver that wakes after [`Self::version`] has changed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns the subject's current rules. This costs a lookup for the user and for each role, and
    /// copies no rule.
    pub fn mqtt_rights(&self, subject: &Subject) -> MqttRights {
        // The version is read first. Rules that are newer than the version are only compiled once
        // more.
        let version = self.version();
        let state = self.0.state.load();
        let rights = self.rights(&state, subject.clone());
        let rights = MqttRights::new(version, rights, state.subscription_routing.clone());
        rights.widened_by(&self.0.core.config.security)
    }

    /// The Kafka topics (existing or not yet) that a Deny closes over Kafka without naming them; `*`
    /// for all, and `%u` for the one with each user's name. Empty for other ACLs.
    pub fn topics_closed_by(&self, acl: &Acl) -> Vec<String> {
        self.refresh();
        kafka::topics_closed_by(&self.0.state.load().routing, acl)
    }

    /// The topics of decoded Sparkplug metrics in which a Deny withholds metrics from its principal.
    /// Empty for other ACLs.
    pub fn metrics_withheld_by(&self, acl: &Acl) -> Vec<String> {
        self.refresh();
        sparkplug::metrics_withheld_by(&self.0.state.load(), acl)
    }

    fn rights(&self, state: &CompiledAcls, subject: Subject) -> Rights {
        let principal = subject.principal.clone();
        let id = subject.user_id;
        let users = &self.0.users;
        let name = principal.name();
        let roles = || users.roles_of(name, id);
        let rights = Rights::new(&state.rules, subject, self.is_super_user(&principal), roles);
        // The removal is checked after the roles are read, because a removed user's roles no longer
        // apply in full.
        if id.is_some_and(|id| users.is_removed(name, id)) {
            rights.of_removed_user()
        } else {
            rights
        }
    }

    /// Updates the compiled state to the current image.
    pub fn refresh(&self) {
        let AuthorizerShared { core, state, .. } = &*self.0;
        let is_current = || {
            // The version is stored last, so a refresh is complete only when the version matches.
            let held = state.load();
            Arc::ptr_eq(&held.image, &core.image())
                && held.version == self.0.state_version.load(Ordering::Acquire)
        };
        if is_current() {
            return;
        }
        let _turn = self.0.refreshing.lock();
        let next = state.load().advance(core.image(), |topic| {
            mapping::access(topic, &core.partitions.topic_config(topic))
        });
        let version = next.version;
        state.store(Arc::new(next));
        self.0.state_version.store(version, Ordering::Release);
    }

    async fn follow(self) {
        let mut images = self.0.core.metadata.changes();
        let mut users = self.0.users.changes();
        loop {
            self.refresh();
            let version = self.version();
            let announce = |announced: &mut u64| std::mem::replace(announced, version) != version;
            self.0.changes.send_if_modified(announce);
            tokio::select! {
                biased;
                () = self.0.core.stop.cancelled() => return,
                changed = images.changed() => if changed.is_err() { return },
                changed = users.changed() => if changed.is_err() { return },
            }
        }
    }
}
