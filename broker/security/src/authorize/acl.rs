//! Validates ACLs as clients state them, and selects ACLs by a filter.

use std::{net::IpAddr, sync::Arc};

pub use mainstem_broker_core::rights::{CLUSTER_NAME, METRICS_NAME};
use mainstem_broker_core::{ErrorCode, core::is_legal_topic_name};
use mainstem_broker_mapping::{filter, topic};
use mainstem_metadata::security::SecurityState;

use crate::{Acl, AdminError, Operation, PatternType, Permission, ResourceType};

/// The prefix of a filter rule's name.
pub const FILTER_PREFIX: &str = "mqtt:";
/// The maximum length of the user or role name in an ACL.
pub const ACL_PRINCIPAL_BYTES_MAX: usize = 1024;
/// The maximum length of an ACL's resource name, including the `mqtt:` of a filter rule.
pub const ACL_NAME_BYTES_MAX: usize = 4096;
/// The maximum number of levels in a filter rule, which is as many as Mosquitto accepts in a topic.
pub const FILTER_LEVELS_MAX: usize = 201;

/// The wildcard for every name, host or user.
pub(super) const WILDCARD: &str = "*";
pub(super) const USER_PREFIX: &str = "User:";
pub(super) const ROLE_PREFIX: &str = "Role:";

/// The filter of DescribeAcls and DeleteAcls. A field that is `None` matches any value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AclFilter {
    /// The principal exactly as written in the ACL: `User:*` selects only the ACLs of `User:*`.
    pub principal: Option<String>,
    pub resource: Option<ResourceType>,
    /// The resource's name, compared as `pattern` says.
    pub name: Option<String>,
    /// The comparison for `name`, which also selects the pattern types.
    pub pattern: PatternFilter,
    /// `*`, or an address in any spelling.
    pub host: Option<String>,
    /// The operation exactly as written in the ACL: All selects only ACLs with All.
    pub operation: Option<Operation>,
    pub permission: Option<Permission>,
}

/// Kafka's pattern type filter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PatternFilter {
    /// ACLs with exactly this name, literal or prefixed.
    #[default]
    Any,
    /// ACLs that apply to a resource of this name: literal, `*` and prefixed ones.
    Match,
    /// ACLs with exactly this name and this pattern type.
    Exactly(PatternType),
}

impl AclFilter {
    /// Whether the filter selects `acl`.
    pub fn matches(&self, acl: &Acl) -> bool {
        let is_name = |name: &str| match (self.pattern, acl.pattern) {
            (PatternFilter::Match, PatternType::Prefixed) => name.starts_with(&acl.name),
            (PatternFilter::Match, PatternType::Literal) => name == acl.name || is_on_all(acl),
            _ => name == acl.name,
        };
        let is_host = |host: &str| {
            host == acl.host || address(host).is_some_and(|ip| Some(ip) == address(&acl.host))
        };

        self.principal
            .as_ref()
            .is_none_or(|principal| *principal == acl.principal)
            && self.resource.is_none_or(|kind| kind == acl.resource)
            && self.operation.is_none_or(|one| one == acl.operation)
            && self.permission.is_none_or(|one| one == acl.permission)
            && !matches!(self.pattern, PatternFilter::Exactly(one) if one != acl.pattern)
            && self.name.as_deref().is_none_or(is_name)
            && self.host.as_deref().is_none_or(is_host)
    }

    /// The ACLs that the filter may select, in order. ACLs are sorted by principal, type and name,
    /// so a filter that sets these fields examines few.
    pub(crate) fn candidates<'a>(
        &self,
        state: &'a SecurityState,
    ) -> impl Iterator<Item = &'a Arc<Acl>> {
        let principal = self.principal.as_ref();
        let resource = principal.and(self.resource);
        let name = match resource {
            Some(_) if self.pattern != PatternFilter::Match => self.name.as_ref(),
            _ => None,
        };

        // The remaining fields are set to the lowest values.
        let first = Arc::new(Acl {
            principal: principal.cloned().unwrap_or_default(),
            resource: resource.unwrap_or(ResourceType::Topic),
            name: name.cloned().unwrap_or_default(),
            pattern: PatternType::Literal,
            host: String::new(),
            operation: Operation::All,
            permission: Permission::Deny,
        });

        state
            .acls
            .range::<_, Arc<Acl>>(first..)
            .take_while(move |acl| {
                principal.is_none_or(|principal| *principal == acl.principal)
                    && resource.is_none_or(|kind| kind == acl.resource)
                    && name.is_none_or(|name| *name == acl.name)
            })
    }
}

/// The MQTT filter of `acl`, if the ACL is a filter rule.
pub(super) fn filter_of(acl: &Acl) -> Option<&str> {
    let filter = acl.name.strip_prefix(FILTER_PREFIX)?;
    (acl.resource == ResourceType::Topic).then_some(filter)
}

/// Whether `acl` applies to every resource of its type.
pub(super) fn is_on_all(acl: &Acl) -> bool {
    acl.pattern == PatternType::Literal && acl.name == WILDCARD
}

/// Parses a host. An IPv4 address that is mapped into IPv6 counts as the IPv4 address.
pub(super) fn address(host: &str) -> Option<IpAddr> {
    Some(host.parse::<IpAddr>().ok()?.to_canonical())
}

pub(super) fn invalid(message: impl Into<String>) -> AdminError {
    AdminError::new(ErrorCode::InvalidRequest, message)
}

/// Applies Kafka's checks, and also rejects ACLs that could never match, because such a Deny would
/// protect nothing.
pub(super) fn validate(acl: &Acl) -> Result<(), AdminError> {
    if acl.resource == ResourceType::Cluster && acl.name == METRICS_NAME {
        // A Deny would not hold against Describe on the cluster.
        let is_describe =
            acl.permission == Permission::Allow && acl.operation == Operation::Describe;
        if !is_describe || acl.pattern != PatternType::Literal {
            return Err(invalid(
                "a rule on the metrics is literal, and allows describe",
            ));
        }
    } else if acl.resource == ResourceType::Cluster && acl.name != CLUSTER_NAME {
        return Err(invalid(format!(
            "The only valid name for the CLUSTER resource is {CLUSTER_NAME}"
        )));
    }

    if acl.name.is_empty() {
        return Err(invalid("Invalid empty resource name"));
    }
    if acl.name.len() > ACL_NAME_BYTES_MAX {
        return Err(invalid(format!(
            "the resource name has {} bytes; the limit is {ACL_NAME_BYTES_MAX}",
            acl.name.len()
        )));
    }

    validate_principal(&acl.principal)?;
    if acl.host != WILDCARD && address(&acl.host).is_none() {
        return Err(invalid("the host must be one IP address, or *"));
    }
    filter_of(acl).map_or(Ok(()), |filter| validate_filter_rule(acl, filter))
}

/// Rejects a topic rule that no topic can match.
pub(super) fn validate_topic_name(acl: &Acl) -> Result<(), AdminError> {
    let name = acl.name.as_str();
    let is_topic_rule = acl.resource == ResourceType::Topic && filter_of(acl).is_none();
    let is_dot_prefix = acl.pattern == PatternType::Prefixed && matches!(name, "." | "..");
    if !is_topic_rule || is_on_all(acl) || is_dot_prefix || is_legal_topic_name(name) {
        return Ok(());
    }
    let hint = if name.contains(['/', '+', '#']) {
        "for an MQTT topic or filter use --mqtt FILTER (the name mqtt:FILTER)"
    } else {
        "for all topics with a prefix use --prefixed, without *"
    };
    Err(invalid(format!(
        "no Kafka topic can match {name:?}: a name has 1 to 249 of the characters \
         a-z A-Z 0-9 . _ -; {hint}"
    )))
}

fn validate_principal(principal: &str) -> Result<(), AdminError> {
    let role = principal
        .strip_prefix(ROLE_PREFIX)
        .filter(|name| *name != WILDCARD);
    match principal.strip_prefix(USER_PREFIX).or(role) {
        None | Some("") => Err(invalid(
            "the principal must be User:NAME, User:* or Role:NAME",
        )),
        Some(name) if name.len() > ACL_PRINCIPAL_BYTES_MAX => Err(invalid(format!(
            "the principal's name has {} bytes; the limit is {ACL_PRINCIPAL_BYTES_MAX}",
            name.len()
        ))),
        Some(_) => Ok(()),
    }
}

fn validate_filter_rule(acl: &Acl, text: &str) -> Result<(), AdminError> {
    // The first level must be plain where it is used for a lookup: of the Kafka topics that a Deny
    // closes, and of `$` topics.
    let (first, _) = topic::split_first_level(text);
    let needs_plain_level = acl.permission == Permission::Deny || first.starts_with('$');
    let problem = if acl.pattern != PatternType::Literal {
        "a filter rule must be literal, not prefixed; end the filter with /# instead".to_owned()
    } else if ![Operation::Read, Operation::Write, Operation::All].contains(&acl.operation) {
        let operation = acl.operation.name();
        format!("the operation of a filter rule must be read, write or all, not {operation}")
    } else if !topic::is_legal_filter(text) {
        "a filter is not empty, has no NUL, + fills a level, and # fills the last level".to_owned()
    } else if needs_plain_level && filter::is_mixed(first) {
        "%u and %c cannot be a part of the first level in a deny, or if that level begins with $"
            .to_owned()
    } else if topic::level_count(text) > FILTER_LEVELS_MAX {
        format!("a filter has at most {FILTER_LEVELS_MAX} levels")
    } else {
        return Ok(());
    };
    Err(invalid(format!("invalid rule {:?}: {problem}", acl.name)))
}
