//! The filter rules of one principal with one permission, as a persistent trie of levels.
//!
//! Placeholders stay in the trie and are resolved during the search, so all users share the rules of
//! `User:*` and of a role. A search visits a node at most once and does not allocate.

use std::sync::Arc;

use mainstem_broker_mapping::{
    filter::{self, Value, Values},
    topic::split_first_level,
};

use super::{
    map::{Container, Map},
    rule::{Change, Request, Rule, Rules},
};
use crate::{Operation, Permission};

/// A node of the trie, or the whole trie at the root. The depth is at most `FILTER_LEVELS_MAX`.
#[derive(Debug, Clone, Default)]
pub(super) struct FilterTrie {
    /// The number of rules about Read here and below.
    reads: u32,
    /// The number of rules about Write here and below.
    writes: u32,
    /// The rules whose filter ends here.
    exact: Rules,
    /// The rules whose filter continues with `#`.
    below: Rules,
    named: Map<Self>,
    /// The child for `+`.
    any: Option<Arc<Self>>,
    user: Option<Arc<Self>>,
    client: Option<Arc<Self>>,
    /// The children for levels such as `dev-%u`. A search tries every such child.
    mixed: Map<Self>,
}

/// A search for a rule that overlaps a filter. A topic is a filter without wildcards.
pub(super) struct Search<'v, F> {
    pub(super) permission: Permission,
    /// The request, whose operation is Read or Write.
    pub(super) request: Request,
    pub(super) values: Values<'v>,
    /// The predicate that is offered one rule for each filter, until it accepts one.
    pub(super) accept: F,
}

// === impl FilterTrie ===

impl FilterTrie {
    pub(super) fn change(&mut self, change: Change, rule: &Rule) {
        self.change_at(Some(rule.filter()), change, rule);
    }

    fn change_at(&mut self, rest: Option<&str>, change: Change, rule: &Rule) {
        if rule.is_about(Operation::Read) {
            change.count(&mut self.reads);
        }
        if rule.is_about(Operation::Write) {
            change.count(&mut self.writes);
        }
        let Some((level, rest)) = rest.map(split_first_level) else {
            return self.exact.change(change, rule);
        };
        let edit = |child: &mut Self| child.change_at(rest, change, rule);
        let child = match level {
            "#" => return self.below.change(change, rule),
            "+" => &mut self.any,
            filter::USER => &mut self.user,
            filter::CLIENT => &mut self.client,
            _ if filter::is_mixed(level) => return self.mixed.edit(level, edit),
            _ => return self.named.edit(level, edit),
        };
        edit(Arc::make_mut(child.get_or_insert_default()));
        child.take_if(|child| child.is_empty());
    }

    /// Whether the trie has a rule about `operation`.
    pub(super) fn has(&self, operation: Operation) -> bool {
        match operation {
            Operation::Read => self.reads > 0,
            Operation::Write => self.writes > 0,
            _ => false,
        }
    }

    /// The first result that `visit` gives for a first level that some filter spells out.
    pub(super) fn find_first_level<R>(
        &self,
        mut visit: impl FnMut(&str) -> Option<R>,
    ) -> Option<R> {
        self.named.find_map(&mut |level, _| visit(level))
    }
}

impl Container for FilterTrie {
    fn is_empty(&self) -> bool {
        self.reads == 0 && self.writes == 0
    }
}

// === impl Search ===

impl<F: FnMut(&Rule) -> bool> Search<'_, F> {
    /// Searches for the filter with this first level and this rest.
    pub(super) fn run<'t>(
        &mut self,
        root: &'t FilterTrie,
        level: &str,
        rest: Option<&str>,
    ) -> Option<&'t Rule> {
        if !root.has(self.request.operation) {
            None
        } else if level.starts_with('$') {
            // No wildcard and no placeholder matches a first level that begins with `$`.
            self.enter(root.named.get(level)?, rest)
        } else {
            self.step(root, level, rest, true)
        }
    }

    fn enter<'t>(&mut self, node: &'t FilterTrie, rest: Option<&str>) -> Option<&'t Rule> {
        if !node.has(self.request.operation) {
            return None;
        }
        match rest.map(split_first_level) {
            Some((level, rest)) => self.step(node, level, rest, false),
            None => self.offer(&node.exact).or_else(|| self.offer(&node.below)),
        }
    }

    fn step<'t>(
        &mut self,
        node: &'t FilterTrie,
        level: &str,
        mut rest: Option<&str>,
        is_root: bool,
    ) -> Option<&'t Rule> {
        if let Some(rule) = self.offer(&node.below) {
            return Some(rule);
        }
        if level == "#" {
            if let Some(rule) = self.offer(&node.exact) {
                return Some(rule);
            }
            rest = Some("#");
        }

        let is_wildcard = filter::is_wildcard(level);
        let variable = [
            (&node.user, self.values.user),
            (&node.client, self.values.client),
            (&node.any, Value::Any),
        ];
        for (child, value) in variable {
            let Some(child) = child else { continue };
            let matches = match value {
                Value::Level(own) => is_wildcard || own == level,
                Value::Any => true,
                Value::Nothing => false,
            };
            if matches && let Some(rule) = self.enter(child, rest) {
                return Some(rule);
            }
        }

        let mixed = node.mixed.find_map(&mut |own, child| {
            if !self.values.overlaps_level(own, level) {
                return None;
            }
            self.enter(child, rest)
        });
        if mixed.is_some() {
            return mixed;
        }

        if !is_wildcard {
            return self.enter(node.named.get(level)?, rest);
        }
        node.named.find_map(&mut |name, child| {
            if is_root && name.starts_with('$') {
                return None;
            }
            self.enter(child, rest)
        })
    }

    fn offer<'t>(&mut self, rules: &'t Rules) -> Option<&'t Rule> {
        let rule = rules.find(self.permission, self.request)?;
        (self.accept)(rule).then_some(rule)
    }
}
