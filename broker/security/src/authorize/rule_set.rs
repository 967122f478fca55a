//! All ACLs, compiled and indexed by principal and then by resource.
//!
//! The set is a persistent data structure: a clone is cheap, a change copies one path, and the
//! rules of other principals stay at the same address.

use std::sync::Arc;

use super::{
    acl::{self, ROLE_PREFIX, USER_PREFIX, WILDCARD},
    map::{Container, Map},
    names::NameIndex,
    rule::{Change, Rule},
    trie::FilterTrie,
};
use crate::{Acl, Operation, Permission, ResourceType, users::Roles};

#[derive(Debug, Clone, Default)]
pub(super) struct RuleSet {
    /// The rules by user name. `*` means every user.
    users: Map<PrincipalRules>,
    roles: Map<PrincipalRules>,
    /// The Denies among `roles`, which are all that binds the name of a removed user.
    role_denies: Map<PrincipalRules>,
    /// The number of topic rules about Read or Write that are not on `*`.
    named_topic_rules: u32,
}

/// The rules that name one principal.
#[derive(Debug, Clone, Default)]
pub(super) struct PrincipalRules {
    /// The rules by resource type. Filter rules are kept apart, so they never count as rules on a
    /// Kafka topic.
    names: Vec<(ResourceType, NameIndex)>,
    allowed_filters: FilterTrie,
    denied_filters: FilterTrie,
}

// === impl RuleSet ===

impl RuleSet {
    /// Adds an ACL that the set lacks, or removes one that the set has. An invalid ACL, which no
    /// API stores, has no effect.
    pub(super) fn change(&mut self, change: Change, acl: &Arc<Acl>) {
        let Some(rule) = Rule::new(acl) else {
            return;
        };
        if acl::validate(acl).is_err() {
            return;
        }

        let edit = |rules: &mut PrincipalRules| rules.change(change, &rule);
        if let Some(name) = acl.principal.strip_prefix(USER_PREFIX) {
            self.users.edit(name, edit);
        } else if let Some(name) = acl.principal.strip_prefix(ROLE_PREFIX) {
            self.roles.edit(name, edit);
            if !rule.is_allow() {
                self.role_denies.edit(name, edit);
            }
        }

        let is_topic_rule = acl.resource == ResourceType::Topic && acl::filter_of(acl).is_none();
        let is_on_records = rule.is_about(Operation::Read) || rule.is_about(Operation::Write);
        if is_topic_rule && !acl::is_on_all(acl) && is_on_records {
            change.count(&mut self.named_topic_rules);
        }
    }

    /// Whether the route of a first level can decide some subscription, or a publish to the topic of a
    /// Sparkplug certificate.
    pub(super) fn depends_on_routes(&self) -> bool {
        self.named_topic_rules > 0
    }

    /// The rules that apply to a user. `roles` is called only if some rule names a role.
    pub(super) fn of(
        &self,
        user: &str,
        roles: impl FnOnce() -> Roles,
    ) -> Box<[Arc<PrincipalRules>]> {
        let roles = if self.roles.is_empty() {
            Roles::default()
        } else {
            roles()
        };
        let of_roles = roles.held.iter().filter_map(|role| self.roles.get(role));
        let of_former_roles = roles
            .former
            .iter()
            .filter_map(|role| self.role_denies.get(role));
        let own = self.users.get(user).into_iter();
        own.chain(of_roles)
            .chain(of_former_roles)
            .chain(self.users.get(WILDCARD))
            .cloned()
            .collect()
    }
}

// === impl PrincipalRules ===

impl PrincipalRules {
    fn change(&mut self, change: Change, rule: &Rule) {
        if acl::filter_of(&rule.acl).is_some() {
            return match rule.acl.permission {
                Permission::Allow => self.allowed_filters.change(change, rule),
                Permission::Deny => self.denied_filters.change(change, rule),
            };
        }
        let kind = rule.acl.resource;
        let found = self.names.iter().position(|(held, _)| *held == kind);
        let index = found.unwrap_or_else(|| {
            self.names.reserve_exact(1);
            self.names.push((kind, NameIndex::default()));
            self.names.len() - 1
        });
        self.names[index].1.change(change, rule);
        self.names.retain(|(_, names)| !names.is_empty());
    }

    pub(super) fn names(&self, kind: ResourceType) -> Option<&NameIndex> {
        let found = self.names.iter().find(|(held, _)| *held == kind);
        found.map(|(_, names)| names)
    }

    pub(super) fn filters(&self, permission: Permission) -> &FilterTrie {
        match permission {
            Permission::Allow => &self.allowed_filters,
            Permission::Deny => &self.denied_filters,
        }
    }
}

impl Container for PrincipalRules {
    fn is_empty(&self) -> bool {
        self.names.is_empty() && self.allowed_filters.is_empty() && self.denied_filters.is_empty()
    }
}
