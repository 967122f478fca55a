//! One compiled ACL, and the list of the ACLs that share a resource.

use std::{net::IpAddr, sync::Arc};

use super::{acl, map::Container};
use crate::{Acl, Operation, Permission};

/// Whether an ACL enters or leaves an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
}

impl Change {
    /// Applies the change to a count of rules.
    pub(super) fn count(self, count: &mut u32) {
        match self {
            Self::Add => *count += 1,
            Self::Remove => *count -= 1,
        }
    }
}

/// An ACL, with inline copies of the fields that every check reads.
#[derive(Debug, Clone)]
pub(super) struct Rule {
    pub(super) acl: Arc<Acl>,
    operation: Operation,
    permission: Permission,
    /// `None` matches every host.
    host: Option<IpAddr>,
}

/// The operation and host to check against a rule.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) operation: Operation,
    /// The client's address. With `None`, an Allow for any host counts, and a Deny only if it is
    /// for all hosts.
    pub(super) host: Option<IpAddr>,
}

/// The rules of one principal on one resource pattern. They are sorted by ACL, so that every node
/// names the same deciding rule.
#[derive(Debug, Clone, Default)]
pub(super) struct Rules(Vec<Rule>);

// === impl Rule ===

impl Rule {
    /// Compiles an ACL. Returns `None` for a host that no client can have.
    pub(super) fn new(acl: &Arc<Acl>) -> Option<Self> {
        let host = match acl.host.as_str() {
            acl::WILDCARD => None,
            host => Some(acl::address(host)?),
        };
        Some(Self {
            acl: acl.clone(),
            operation: acl.operation,
            permission: acl.permission,
            host,
        })
    }

    pub(super) fn is_allow(&self) -> bool {
        self.permission == Permission::Allow
    }

    /// Whether the rule's principal is `User:*`.
    pub(super) fn is_for_everyone(&self) -> bool {
        self.acl.principal.strip_prefix(acl::USER_PREFIX) == Some(acl::WILDCARD)
    }

    /// The filter of a filter rule, with its placeholders.
    pub(super) fn filter(&self) -> &str {
        acl::filter_of(&self.acl).unwrap_or_default()
    }

    /// Whether the rule concerns `operation`. As in Kafka, an Allow also implies Describe or
    /// DescribeConfigs, and a Deny implies nothing.
    pub(super) fn is_about(&self, operation: Operation) -> bool {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        match (self.operation, operation) {
            (All, _) => true,
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs) => {
                self.is_allow()
            }
            (own, asked) => own == asked,
        }
    }

    fn applies_to(&self, request: Request) -> bool {
        let is_for_host = match (self.host, request.host) {
            (None, _) => true,
            (Some(_), None) => self.is_allow(),
            (Some(own), Some(asked)) => own == asked,
        };
        is_for_host && self.is_about(request.operation)
    }
}

// === impl Rules ===

impl Rules {
    pub(super) fn change(&mut self, change: Change, rule: &Rule) {
        let place = self.0.binary_search_by(|held| held.acl.cmp(&rule.acl));
        match (change, place) {
            (Change::Add, Err(index)) => {
                self.0.reserve_exact(1);
                self.0.insert(index, rule.clone());
            }
            (Change::Remove, Ok(index)) => drop(self.0.remove(index)),
            _ => {}
        }
    }

    /// The first rule with this permission that applies to the request.
    pub(super) fn find(&self, permission: Permission, request: Request) -> Option<&Rule> {
        self.0
            .iter()
            .find(|rule| rule.permission == permission && rule.applies_to(request))
    }
}

impl Container for Rules {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
