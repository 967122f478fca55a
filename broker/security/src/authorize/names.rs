//! The rules of one principal on one type of resource, indexed by name as Kafka matches names.

use std::collections::BTreeMap;

use super::{
    acl::WILDCARD,
    map::{Container, Map},
    rule::{Change, Request, Rule, Rules},
};
use crate::{PatternType, Permission};

/// An index of rules by resource name. A lookup costs one probe for the name, and one for each
/// distinct prefix length.
#[derive(Debug, Clone, Default)]
pub(super) struct NameIndex {
    /// The rules on `*`.
    wildcard: Rules,
    literal: Map<Rules>,
    prefixed: Map<Rules>,
    /// The number of prefixed rules for each prefix length.
    prefix_lengths: BTreeMap<usize, u32>,
    /// The number of Denies. Most principals have none, and skip the lookup of a Deny.
    denies: u32,
}

impl NameIndex {
    pub(super) fn change(&mut self, change: Change, rule: &Rule) {
        let name = rule.acl.name.as_str();
        let edit = |rules: &mut Rules| rules.change(change, rule);
        match rule.acl.pattern {
            PatternType::Literal if name == WILDCARD => edit(&mut self.wildcard),
            PatternType::Literal => self.literal.edit(name, edit),
            PatternType::Prefixed => {
                self.prefixed.edit(name, edit);
                let count = self.prefix_lengths.entry(name.len()).or_default();
                change.count(count);
                if *count == 0 {
                    self.prefix_lengths.remove(&name.len());
                }
            }
        }
        if !rule.is_allow() {
            change.count(&mut self.denies);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.wildcard.is_empty() && !self.has_names()
    }

    /// Whether the index has rules other than the rules on `*`.
    pub(super) fn has_names(&self) -> bool {
        !self.literal.is_empty() || !self.prefixed.is_empty()
    }

    /// A rule that matches `name`.
    pub(super) fn on(&self, name: &str, permission: Permission, request: Request) -> Option<&Rule> {
        if permission == Permission::Deny && self.denies == 0 {
            return None;
        }
        let literal = self.on_literal(name, permission, request);
        literal.or_else(|| self.on_prefix(name, permission, request))
    }

    /// A rule that has exactly the name `name`.
    pub(super) fn on_literal(
        &self,
        name: &str,
        permission: Permission,
        request: Request,
    ) -> Option<&Rule> {
        self.literal.get(name)?.find(permission, request)
    }

    /// A rule that matches every name that begins with `prefix`.
    pub(super) fn on_prefix(
        &self,
        prefix: &str,
        permission: Permission,
        request: Request,
    ) -> Option<&Rule> {
        let prefixed = self
            .prefix_lengths
            .keys()
            .take_while(|length| **length <= prefix.len())
            .find_map(|length| {
                let rules = self.prefixed.get(prefix.get(..*length)?)?;
                rules.find(permission, request)
            });
        prefixed.or_else(|| self.wildcard.find(permission, request))
    }

    /// Finds a rule on any name that `accept` takes. `accept` is offered one rule for each pattern.
    pub(super) fn find(
        &self,
        permission: Permission,
        request: Request,
        accept: &mut impl FnMut(&Rule) -> bool,
    ) -> Option<&Rule> {
        if permission == Permission::Deny && self.denies == 0 {
            return None;
        }
        let wildcard = self.wildcard.find(permission, request);
        wildcard.filter(|rule| accept(rule)).or_else(|| {
            [&self.prefixed, &self.literal].into_iter().find_map(|map| {
                map.find_map(&mut |_, rules| {
                    rules.find(permission, request).filter(|rule| accept(rule))
                })
            })
        })
    }
}
