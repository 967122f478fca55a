//! Authorization of Kafka and admin requests, and its proof.
//!
//! Only [`Rights`] creates a [`Permit`]. A method that takes one reads its resource from the
//! permit, so it cannot be called without the check, or with the check of something else.

use std::{
    fmt,
    marker::PhantomData,
    sync::{Arc, OnceLock, Weak},
};

use mainstem_admin_types::topic_text::{HIDDEN, TopicText, redact};
use mainstem_metadata::security::{Operation, ResourceType};

use crate::{
    Caller, ConfigResource, ErrorCode, TopicRef,
    core::Core,
    internal_topics::{self, Access},
    node::LocalNode,
};

/// The name of the one Cluster resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The name of the Cluster resource that stands for `/metrics` alone. Kafka has none.
pub const METRICS_NAME: &str = "metrics";
/// The internal topic of users.
pub const USERS_TOPIC: &str = internal_topics::USERS;

/// The subject of a Kafka or admin request. `Display` is for the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    /// The Kafka topic of this name, whether or not it exists.
    Topic(&'a str),
    /// A consumer group.
    Group(&'a str),
    /// A transactional id.
    TransactionalId(&'a str),
    /// The cluster.
    Cluster,
    /// The metrics of every node.
    Metrics,
}

/// Decides by the ACLs while security is on.
pub trait Authorize: Send + Sync {
    /// The decision, without audit.
    fn allows(
        self: Arc<Self>,
        caller: &Caller,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool;
    /// Whether the caller may describe a topic of any name, also one that does not exist.
    fn describes_every_topic(self: Arc<Self>, caller: &Caller) -> bool;
    /// Audits and counts a denial.
    fn denied(&self, caller: &Caller, operation: Operation, resource: Resource<'_>);
}

/// An operation as a type: see [`op`].
pub trait Op {
    /// The right to the resource.
    const NEEDS: Operation;
    /// A right to the cluster that also suffices.
    const OR_ON_CLUSTER: Option<Operation>;
}

/// The operations that a [`Permit`] can name.
pub mod op {
    use super::{Op, Operation};

    macro_rules! operations {
        ($($name:ident: $needs:ident, $on_cluster:expr;)*) => {$(
            #[doc = concat!("Needs the right to ", stringify!($needs), ", or [`Op::OR_ON_CLUSTER`].")]
            #[derive(Debug, Clone, Copy)]
            pub struct $name;

            impl Op for $name {
                const NEEDS: Operation = Operation::$needs;
                const OR_ON_CLUSTER: Option<Operation> = $on_cluster;
            }
        )*};
    }

    operations! {
        Read: Read, None;
        Write: Write, None;
        Describe: Describe, None;
        Alter: Alter, None;
        Delete: Delete, None;
        DescribeConfigs: DescribeConfigs, None;
        AlterConfigs: AlterConfigs, None;
        CreateTopic: Create, Some(Operation::Create);
        DeleteTopic: Delete, Some(Operation::Delete);
        DescribeEpochs: Describe, Some(Operation::ClusterAction);
        AlterQuotas: AlterConfigs, Some(Operation::Alter);
        WriteMarkers: Alter, Some(Operation::ClusterAction);
    }
}

/// The proof that a caller may do `O` to the resource that `R` names.
#[derive(Debug, Clone, Copy)]
pub struct Permit<O, R>(R, PhantomData<O>);

/// A permit, or Kafka's code for the denial.
pub type Checked<O, R> = Result<Permit<O, R>, ErrorCode>;

/// The cluster, in a permit.
#[derive(Debug, Clone, Copy)]
pub struct Cluster;

/// The proof that a caller may change users, ACLs and bans.
pub type MayAlterCluster = Permit<op::Alter, Cluster>;

/// A consumer group, in a permit.
#[derive(Debug, Clone, Copy)]
pub struct GroupId<'a>(pub &'a str);

/// A name, id or request that is about one topic.
pub trait NamesTopic {
    /// Returns the topic. Each call must return the same topic.
    fn topic_ref(&self) -> TopicRef<'_>;
}

/// Decides whether a caller has a right: by the ACLs with security, and by a fixed rule without.
pub struct Authorization {
    node: Arc<LocalNode>,
    /// The ACLs, which the security crate installs after the start. Empty without security. The
    /// reference is weak because the authorizer holds the core.
    authorizer: OnceLock<Weak<dyn Authorize>>,
}

/// The rights of one caller. Every method but [`Rights::allows`] audits a denial.
#[derive(Clone, Copy)]
pub struct Rights<'a>(Option<(&'a Authorization, &'a Caller)>);

/// Allows everything: for a request that another node has authorized. The facade must not export it.
pub const UNCHECKED: Rights<'static> = Rights(None);

/// Turns security on. Once `authorizer` is dropped, everything is denied.
pub fn set_authorizer(core: &Core, authorizer: Weak<dyn Authorize>) {
    core.authorization.authorizer.get_or_init(|| authorizer);
}

/// Whether no ACL lets a client create, read, write, alter or delete a topic of this name.
#[inline]
pub fn is_protected_topic(name: &str) -> bool {
    internal_topics::access(name) != Access::ByAcls
}

// === impl Authorization ===

impl Authorization {
    pub(crate) fn new(node: Arc<LocalNode>) -> Self {
        Self {
            node,
            authorizer: OnceLock::new(),
        }
    }

    /// Returns the rights of `caller`.
    #[inline]
    pub(crate) fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        Rights(Some((self, caller)))
    }

    /// Whether an operation is allowed without security. Everything is allowed except reading or
    /// changing a secret topic. Such a topic outlives security, and other nodes of the cluster may
    /// have security enabled.
    pub fn allows_unsecured(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let Resource::Topic(name) = resource else {
            return true;
        };
        internal_topics::access(name) != Access::Secret
            || self
                .node
                .image()
                .topic(name)
                .is_none_or(|topic| !topic.internal)
            || matches!(operation, Operation::Describe | Operation::DescribeConfigs)
    }
}

// === impl Rights ===

impl Rights<'_> {
    /// A permit for a topic. With security, an unknown id is UNKNOWN_TOPIC_ID: ACLs need a name.
    pub fn topic<O: Op, T: NamesTopic>(self, _: O, topic: T) -> Checked<O, T> {
        self.check_topic(O::NEEDS, O::OR_ON_CLUSTER, topic.topic_ref())?;
        Ok(Permit(topic, PhantomData))
    }

    /// A permit for a group.
    pub fn group<O: Op>(self, _: O, id: &str) -> Checked<O, GroupId<'_>> {
        self.permit(Resource::Group(id), GroupId(id))
    }

    /// A permit for the cluster.
    pub fn cluster<O: Op>(self, _: O) -> Checked<O, Cluster> {
        self.permit(Resource::Cluster, Cluster)
    }

    /// A permit for the configs of a resource.
    pub fn configs<O: Op>(self, _: O, of: &ConfigResource) -> Checked<O, &ConfigResource> {
        self.permit(of.governing(), of)
    }

    /// Whether an operation is allowed: to filter a list, or for a first try.
    pub fn allows(self, operation: Operation, resource: Resource<'_>) -> bool {
        let Some((authorization, caller)) = self.0 else {
            return true;
        };
        match authorization.authorizer.get().map(Weak::upgrade) {
            Some(acls) => acls.is_some_and(|acls| acls.allows(caller, operation, resource)),
            None => authorization.allows_unsecured(operation, resource),
        }
    }

    /// Whether a listing may name the topic `name` to the caller.
    pub fn may_describe_topic(self, name: &str) -> bool {
        self.allows(Operation::Describe, Resource::Topic(name))
    }

    /// Replaces a topic's name with `(hidden)`, unless the caller may describe the topic.
    pub fn redact_name(self, name: &mut String) {
        if !self.may_describe_topic(name) {
            HIDDEN.clone_into(name);
        }
    }

    /// Hides the topics that the caller may not describe in the text of a fault or a job.
    ///
    /// A text that is not among `marked` may name any topic. Unless the caller may describe every
    /// topic, such a text becomes `KIND (details hidden)`, where `kind` says what has failed.
    pub fn redact_text(self, text: &mut String, marked: &[TopicText], kind: &str) {
        if !self.may_describe_every_topic() {
            *text = redact(text, marked, kind, |name| self.may_describe_topic(name));
        }
    }

    fn may_describe_every_topic(self) -> bool {
        let Some((authorization, caller)) = self.0 else {
            return true;
        };
        match authorization.authorizer.get().map(Weak::upgrade) {
            Some(acls) => acls.is_some_and(|acls| acls.describes_every_topic(caller)),
            None => true,
        }
    }

    /// A check that yields no permit.
    pub fn check(self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        if self.allows(operation, resource) {
            return Ok(());
        }
        if let Some((authorization, caller)) = self.0
            && let Some(acls) = authorization.authorizer.get().and_then(Weak::upgrade)
        {
            acls.denied(caller, operation, resource);
        }
        Err(match resource {
            Resource::Topic(_) => ErrorCode::TopicAuthorizationFailed,
            Resource::Group(_) => ErrorCode::GroupAuthorizationFailed,
            Resource::Cluster | Resource::Metrics => ErrorCode::ClusterAuthorizationFailed,
            Resource::TransactionalId(_) => ErrorCode::TransactionalIdAuthorizationFailed,
        })
    }

    fn permit<O: Op, R>(self, resource: Resource<'_>, named: R) -> Checked<O, R> {
        self.check_either(O::NEEDS, O::OR_ON_CLUSTER, resource)?;
        Ok(Permit(named, PhantomData))
    }

    fn check_topic(
        self,
        needs: Operation,
        on_cluster: Option<Operation>,
        topic: TopicRef<'_>,
    ) -> Result<(), ErrorCode> {
        let check = |name: &str| self.check_either(needs, on_cluster, Resource::Topic(name));
        match (topic, self.0) {
            (_, None) => Ok(()),
            (TopicRef::Name(name), _) => check(name),
            (TopicRef::Id(id), Some((authorization, _))) => {
                match authorization.node.image().topic_by_id(id) {
                    Some(topic) => check(&topic.name),
                    None if authorization.authorizer.get().is_some() => {
                        Err(ErrorCode::UnknownTopicId)
                    }
                    None => Ok(()),
                }
            }
        }
    }

    fn check_either(
        self,
        needs: Operation,
        on_cluster: Option<Operation>,
        resource: Resource<'_>,
    ) -> Result<(), ErrorCode> {
        // No right to the cluster changes a protected topic.
        let reaches = || match resource {
            Resource::Topic(name) => needs == Operation::Describe || !is_protected_topic(name),
            _ => true,
        };
        match on_cluster {
            Some(operation) if reaches() && self.allows(operation, Resource::Cluster) => Ok(()),
            _ => self.check(needs, resource),
        }
    }
}

// === impl Permit ===

impl<O, R> Permit<O, R> {
    /// Returns the authorized resource.
    pub fn get(&self) -> &R {
        &self.0
    }

    pub(crate) fn into_inner(self) -> R {
        self.0
    }
}

impl<O, T: NamesTopic> Permit<O, T> {
    /// The same permit, borrowed.
    pub fn by_ref(&self) -> Permit<O, TopicRef<'_>> {
        Permit(self.0.topic_ref(), PhantomData)
    }
}

impl NamesTopic for TopicRef<'_> {
    #[inline]
    fn topic_ref(&self) -> TopicRef<'_> {
        *self
    }
}

impl NamesTopic for &str {
    fn topic_ref(&self) -> TopicRef<'_> {
        TopicRef::Name(self)
    }
}

// === impl Resource ===

impl<'a> Resource<'a> {
    /// Returns the resource's type and name, as in an ACL.
    #[inline]
    pub fn parts(self) -> (ResourceType, &'a str) {
        match self {
            Self::Topic(name) => (ResourceType::Topic, name),
            Self::Group(name) => (ResourceType::Group, name),
            Self::TransactionalId(name) => (ResourceType::TransactionalId, name),
            Self::Cluster => (ResourceType::Cluster, CLUSTER_NAME),
            Self::Metrics => (ResourceType::Cluster, METRICS_NAME),
        }
    }
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.parts();
        write!(f, "{} {name}", kind.name())
    }
}
