//! What the administrators add and remove, and how a node shows whether it has it.

use std::{net::SocketAddr, time::Duration};

use mainstem_broker::{
    Broker, Caller, ErrorCode, Principal, Protocol,
    security::{
        Acl, AclFilter, AdminError, BanTarget, CheckTarget, EntityName, NewPassword, Operation,
        PatternType, Permission, QuotaChange, QuotaEntity, QuotaKey, Rate, Resource, ResourceType,
        Security, Subject,
    },
};

use crate::node::Node;

/// The role that may read the topic of the same name.
pub(super) const ROLE: &str = "readers";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    User,
    /// A user's role; the user stays.
    Role,
    TopicRule,
    FilterRule,
    Ban,
    Quota,
}

/// It concerns a user of its own, and is added once and removed once.
#[derive(Debug, Clone)]
pub(super) struct Item {
    pub(super) kind: Kind,
    pub(super) user: String,
    /// Generated when a user is added.
    pub(super) password: Option<String>,
}

pub(in crate::cluster) fn caller(user: &str) -> Caller {
    Caller {
        principal: Principal::user(user),
        ..Caller::anonymous(Protocol::Admin, SocketAddr::from(([10, 9, 0, 1], 1)), "c")
    }
}

pub(super) fn security(broker: &Broker) -> &Security {
    broker.security().expect("security is on")
}

pub(super) fn allow_read(principal: String, name: &str) -> Acl {
    Acl {
        principal,
        resource: ResourceType::Topic,
        name: name.to_owned(),
        pattern: PatternType::Literal,
        host: "*".to_owned(),
        operation: Operation::Read,
        permission: Permission::Allow,
    }
}

/// Runs `work` in the node's process, so that it stops and dies with it. `None`: no answer in time.
pub(in crate::cluster) async fn ask<T, F>(
    node: &Node,
    limit: Duration,
    work: impl FnOnce(Broker) -> F,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let work = work(node.broker.clone());
    node.env.spawn("request", async move {
        let _ = sender.send(work.await);
    });
    node.clients.timeout(limit, receiver).await.ok()?.ok()
}

/// Whether the password is accepted.
pub(super) async fn logs_in(broker: Broker, user: String, password: String) -> bool {
    let (security, anonymous) = (security(&broker), caller("ANONYMOUS"));
    let authenticator = security.authenticator();
    let login = authenticator.password(&anonymous, Some(&user), password.as_bytes());
    let login = login.await;
    login.is_ok_and(|login| security.admission().admit(&caller(&user), &login).is_ok())
}

// === impl Kind ===

impl Kind {
    pub(super) const ALL: [Self; 6] = [
        Self::User,
        Self::Role,
        Self::TopicRule,
        Self::FilterRule,
        Self::Ban,
        Self::Quota,
    ];
}

// === impl Item ===

impl Item {
    pub(super) fn new(kind: Kind, user: String) -> Self {
        let password = None;
        Self {
            kind,
            user,
            password,
        }
    }

    /// Whether the node decides by it.
    pub(super) fn is_in_force(&self, broker: &Broker) -> bool {
        let (security, caller) = (security(broker), caller(&self.user));
        let authorizer = security.authorizer();
        match self.kind {
            Kind::User => security.users().id_of(&self.user).is_some(),
            Kind::Role | Kind::TopicRule => {
                authorizer.allows(&caller, Operation::Read, Resource::Topic(ROLE))
            }
            Kind::FilterRule => {
                let topic = format!("devices/{}/state", self.user);
                let target = CheckTarget::Mqtt(&topic);
                let decision = authorizer.check(&Subject::of(&caller), Operation::Read, target);
                decision.is_allowed
            }
            Kind::Ban => security.bans().is_banned(&caller),
            Kind::Quota => {
                let meter = broker.quotas().connect(&caller).expect("no limit");
                meter.limit(Rate::ProducedBytes).is_some()
            }
        }
    }

    /// Adds or removes it, and checks that an acknowledged change holds at once.
    pub(super) async fn change(mut self, broker: Broker, adds: bool) -> Result<Self, AdminError> {
        let authorizer = security(&broker).authorizer();
        let version = authorizer.version();
        let was_in_force = self.is_in_force(&broker);
        match self.request(&broker, adds).await {
            // An attempt without an answer has removed it.
            Err(error) if !adds && error.code == ErrorCode::ResourceNotFound => {}
            result => result?,
        }
        assert_eq!(self.is_in_force(&broker), adds, "at once: {self:?}");
        if matches!(self.kind, Kind::Role | Kind::TopicRule | Kind::FilterRule) {
            assert!(
                was_in_force == adds || authorizer.version() > version,
                "{self:?}"
            );
        }
        if let Some(password) = self.password.clone() {
            let logs_in = logs_in(broker, self.user.clone(), password).await;
            assert_eq!(logs_in, adds, "login at once: {self:?}");
        }
        Ok(self)
    }

    async fn request(&mut self, broker: &Broker, adds: bool) -> Result<(), AdminError> {
        let (security, admin) = (security(broker), &caller("admin"));
        let (users, authorizer, user) = (security.users(), security.authorizer(), &self.user);
        let principal = format!("User:{user}");
        match (self.kind, adds) {
            (Kind::User, true) => {
                self.password = users
                    .add(admin, user, NewPassword::Generate, vec![])
                    .await?;
            }
            (Kind::User, false) => users.remove(admin, user).await?,
            (Kind::Role, true) => {
                let roles = vec![ROLE.to_owned()];
                users.add(admin, user, NewPassword::Generate, roles).await?;
            }
            (Kind::Role, false) => {
                let roles = Some(vec![]);
                users
                    .set_password(admin, user, NewPassword::Generate, roles)
                    .await?;
            }
            (Kind::TopicRule | Kind::FilterRule, true) => {
                let is_filter = self.kind == Kind::FilterRule;
                let name = if is_filter { "mqtt:devices/%u/#" } else { ROLE };
                authorizer
                    .create_acls(admin, vec![allow_read(principal, name)])
                    .await?;
            }
            (Kind::TopicRule | Kind::FilterRule, false) => {
                let filter = AclFilter {
                    principal: Some(principal),
                    ..AclFilter::default()
                };
                authorizer.delete_acls(admin, &[filter]).await?;
            }
            (Kind::Ban, true) => {
                security
                    .bans()
                    .add(admin, BanTarget::User(user.clone()), None)
                    .await?;
            }
            (Kind::Ban, false) => {
                security
                    .bans()
                    .remove(admin, BanTarget::User(user.clone()))
                    .await?
            }
            (Kind::Quota, _) => {
                let change = QuotaChange {
                    entity: QuotaEntity {
                        user: Some(EntityName::Named(user.clone())),
                        ..QuotaEntity::default()
                    },
                    key: QuotaKey::ProducerByteRate,
                    value: adds.then_some(1000.0),
                };
                broker.quotas().alter(admin, vec![change]).await?;
            }
        }
        Ok(())
    }
}
