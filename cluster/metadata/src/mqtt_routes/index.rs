//! The filters of the routes as a trie of levels.

use std::{collections::BTreeMap, sync::Arc};

/// A node of the trie. The root node stands for the whole trie. Each list holds positions in the
/// route table, in ascending order. A clone shares the children.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FilterTrie {
    /// The routes whose filter ends here.
    exact: Vec<usize>,
    /// The routes whose filter continues with `#`.
    below: Vec<usize>,
    named: BTreeMap<Arc<str>, Arc<Self>>,
    /// The child for `+`.
    any: Option<Arc<Self>>,
}

impl FilterTrie {
    pub(super) fn insert(&mut self, filter: &str, position: usize) {
        let mut node = self;
        for level in filter.split('/') {
            node = match level {
                "#" => return node.below.push(position),
                "+" => Arc::make_mut(node.any.get_or_insert_default()),
                _ => Arc::make_mut(node.named.entry(Arc::from(level)).or_default()),
            };
        }
        node.exact.push(position);
    }

    /// Returns the lowest position that `accept` accepts, among the filters that match `topic`.
    pub(super) fn first(&self, topic: &str, accept: &impl Fn(usize) -> bool) -> Option<usize> {
        if !topic.starts_with('$') {
            return self.search(Some(topic), accept);
        }
        // A leading wildcard does not match a topic that begins with `$`.
        let (level, rest) = split(topic);
        self.named.get(level)?.search(rest, accept)
    }

    fn search(&self, topic: Option<&str>, accept: &impl Fn(usize) -> bool) -> Option<usize> {
        let first_of = |positions: &[usize]| positions.iter().copied().find(|at| accept(*at));
        let deeper = match topic.map(split) {
            None => first_of(&self.exact),
            Some((level, rest)) => {
                let children = self.named.get(level).into_iter().chain(&self.any);
                children
                    .filter_map(|child| child.search(rest, accept))
                    .min()
            }
        };
        deeper.into_iter().chain(first_of(&self.below)).min()
    }
}

fn split(topic: &str) -> (&str, Option<&str>) {
    match topic.split_once('/') {
        Some((level, rest)) => (level, Some(rest)),
        None => (topic, None),
    }
}
