//! Records the order of a request's items, so that a merged response lists the items in that order,
//! as a broker's response does.

use std::collections::BTreeMap;

use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

/// The identifier of a topic or a coordinator key in a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Text(StrBytes),
    Id(Uuid),
}

/// The first position of each name, and of each of its partitions.
#[derive(Default)]
pub(crate) struct Ranks(BTreeMap<(Name, Option<i32>), usize>);

impl From<&StrBytes> for Name {
    fn from(text: &StrBytes) -> Self {
        Self::Text(text.clone())
    }
}

// === impl Ranks ===

impl Ranks {
    /// Ranks names that have no partitions.
    pub(super) fn of<'a>(names: impl Iterator<Item = &'a StrBytes>) -> Self {
        let mut ranks = Self::default();
        names.for_each(|name| ranks.add(&name.into(), []));
        ranks
    }

    pub(super) fn add(&mut self, name: &Name, partitions: impl IntoIterator<Item = i32>) {
        for partition in std::iter::once(None).chain(partitions.into_iter().map(Some)) {
            let next = self.0.len();
            self.0.entry((name.clone(), partition)).or_insert(next);
        }
    }

    pub(super) fn sort<T>(&self, items: &mut [T], name: impl Fn(&T) -> Name) {
        items.sort_by_cached_key(|item| self.0.get(&(name(item), None)));
    }

    pub(super) fn sort_partitions<T>(&self, topic: &Name, items: &mut [T], index: fn(&T) -> i32) {
        items.sort_by_cached_key(|item| self.0.get(&(topic.clone(), Some(index(item)))));
    }
}
