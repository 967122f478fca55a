//! The rules that apply to one subject, and the lookups from which the decisions of both protocols
//! are built.

use std::sync::Arc;

use mainstem_broker_core::LoginRights;
use mainstem_broker_mapping::filter::{self, Value, Values};

use super::{
    Subject,
    names::NameIndex,
    routing::has_own_topic_name,
    rule::{Request, Rule},
    rule_set::{PrincipalRules, RuleSet},
    trie::{FilterTrie, Search},
};
use crate::{Operation, Permission, ResourceType, users::Roles};

/// A decision with its cause.
#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict<'a> {
    SuperUser,
    /// This Allow or Deny decides.
    Rule(&'a Rule),
    /// This Deny covers some of the topic's records, and so closes the topic over Kafka.
    Closed(&'a Rule),
    /// The rules of the login decide. True means allowed.
    Login(bool),
    /// No ACL opens this internal topic.
    Protected,
    /// No rule denies the operation, and `mqtt.allow.without.acl` is set.
    Open,
    NoRule,
}

/// The rules that apply to one subject. The rules are shared with the rule set, and are not copied.
#[derive(Debug, Clone)]
pub(super) struct Rights {
    subject: Subject,
    pub(super) is_super_user: bool,
    pub(super) is_removed: bool,
    is_user_safe: bool,
    is_client_safe: bool,
    /// The rules of the user, of the user's roles and of `User:*`. Empty for a super user.
    parts: Box<[Arc<PrincipalRules>]>,
}

// === impl Verdict ===

impl<'a> Verdict<'a> {
    pub(super) fn of(rule: Option<&'a Rule>) -> Self {
        rule.map_or(Self::NoRule, Self::Rule)
    }

    pub(super) fn is_allowed(self) -> bool {
        match self {
            Self::SuperUser | Self::Open => true,
            Self::Rule(rule) => rule.is_allow(),
            Self::Login(is_allowed) => is_allowed,
            Self::Closed(_) | Self::Protected | Self::NoRule => false,
        }
    }
}

// === impl Rights ===

impl Rights {
    pub(super) fn new(
        rules: &RuleSet,
        mut subject: Subject,
        is_super_user: bool,
        roles: impl FnOnce() -> Roles,
    ) -> Self {
        subject.host = subject.host.map(|host| host.to_canonical());
        let name = subject.principal.name();
        let roles = || {
            let mut roles = roles();
            if let Some(login) = subject.login_rights.as_deref() {
                // A stored user that has since taken the name is a different user, whose roles do
                // not apply.
                if login.is_of_service {
                    roles.held.clear();
                }
                roles.held.extend_from_slice(&login.roles);
            }
            roles
        };

        Self {
            is_super_user,
            is_removed: false,
            is_user_safe: !subject.principal.is_anonymous() && filter::is_safe_value(name),
            is_client_safe: subject
                .client_id
                .as_deref()
                .is_some_and(filter::is_safe_value),
            parts: if is_super_user {
                Box::default()
            } else {
                rules.of(name, roles)
            },
            subject,
        }
    }

    /// Removes all rights, for a connection whose user is removed and that has yet to close.
    pub(super) fn of_removed_user(mut self) -> Self {
        self.subject.login_rights = None;
        self.parts = Box::default();
        (self.is_removed, self.is_super_user) = (true, false);
        self
    }

    pub(super) fn subject(&self) -> &Subject {
        &self.subject
    }

    pub(super) fn login(&self) -> Option<&LoginRights> {
        self.subject.login_rights.as_deref()
    }

    /// Whether both values have the same subject and the same rules. This compares pointers, not
    /// the rules' contents.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let mut pairs = self.parts.iter().zip(&other.parts);
        self.subject == other.subject
            && self.is_removed == other.is_removed
            && self.parts.len() == other.parts.len()
            && pairs.all(|(one, other)| Arc::ptr_eq(one, other))
    }

    pub(super) fn request(&self, operation: Operation) -> Request {
        let host = self.subject.host;
        Request { operation, host }
    }

    pub(super) fn names(&self, kind: ResourceType) -> impl Iterator<Item = &NameIndex> {
        self.parts.iter().filter_map(move |part| part.names(kind))
    }

    pub(super) fn filters(&self, permission: Permission) -> impl Iterator<Item = &FilterTrie> {
        self.parts.iter().map(move |part| part.filters(permission))
    }

    /// A rule, other than a filter rule, on the resource.
    pub(super) fn on(
        &self,
        permission: Permission,
        operation: Operation,
        kind: ResourceType,
        name: &str,
    ) -> Option<&Rule> {
        let request = self.request(operation);
        self.names(kind)
            .find_map(|names| names.on(name, permission, request))
    }

    /// A rule on the Kafka topic that has the name of the first level `level`.
    pub(super) fn on_level(
        &self,
        permission: Permission,
        operation: Operation,
        level: &str,
    ) -> Option<&Rule> {
        let rule = self.on(permission, operation, ResourceType::Topic, level)?;
        has_own_topic_name(level).then_some(rule)
    }

    /// A rule on every resource whose name begins with `prefix`.
    pub(super) fn on_prefix(
        &self,
        permission: Permission,
        operation: Operation,
        kind: ResourceType,
        prefix: &str,
    ) -> Option<&Rule> {
        let request = self.request(operation);
        self.names(kind)
            .find_map(|names| names.on_prefix(prefix, permission, request))
    }

    /// A rule on any resource of this type that `accept` takes.
    pub(super) fn on_any(
        &self,
        permission: Permission,
        operation: Operation,
        kind: ResourceType,
        mut accept: impl FnMut(&Rule) -> bool,
    ) -> Option<&Rule> {
        let request = self.request(operation);
        self.names(kind)
            .find_map(|names| names.find(permission, request, &mut accept))
    }

    /// Finds a filter rule that overlaps the filter made of `level` and `rest`, and that `accept`
    /// takes.
    pub(super) fn on_filter(
        &self,
        permission: Permission,
        operation: Operation,
        (level, rest): (&str, Option<&str>),
        accept: impl FnMut(&Rule) -> bool,
    ) -> Option<&Rule> {
        let mut tries = self
            .filters(permission)
            .filter(|trie| trie.has(operation))
            .peekable();
        tries.peek()?;

        let mut search = Search {
            permission,
            request: self.request(operation),
            values: self.values(permission),
            accept,
        };
        tries.find_map(|trie| search.run(trie, level, rest))
    }

    /// The values of the placeholders. An unsafe value never grants more: an Allow matches nothing,
    /// and a Deny reads it as `+`.
    pub(super) fn values(&self, permission: Permission) -> Values<'_> {
        let (if_unsafe, if_unknown) = match permission {
            Permission::Allow => (Value::Nothing, Value::Any),
            Permission::Deny => (Value::Any, Value::Nothing),
        };
        Values {
            user: if self.is_user_safe {
                Value::Level(self.subject.principal.name())
            } else {
                if_unsafe
            },
            client: match &self.subject.client_id {
                Some(id) if self.is_client_safe => Value::Level(id),
                Some(_) => if_unsafe,
                None => if_unknown,
            },
        }
    }
}
