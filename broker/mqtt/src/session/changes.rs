//! The latest changes of a session's subscriptions. Pure.
//!
//! A session that is behind matches the log against a trie of its own. With these it updates that
//! trie, where a client that subscribes filter by filter would have it rebuilt each time.

use std::{collections::VecDeque, sync::Arc};

use super::{State, Subscription};

/// With fewer subscriptions a rebuild is cheap, and no change is kept.
pub(super) const SUBSCRIPTIONS_MIN: usize = 64;
/// Changes are kept for one in so many subscriptions, which bounds the rebuilding for each change.
const SUBSCRIPTIONS_PER_CHANGE: usize = 4;

/// One subscription was added, replaced or removed.
pub(crate) struct Change {
    /// The version of the subscriptions that it has led to.
    version: u64,
    pub(crate) removed: Option<Arc<Subscription>>,
    pub(crate) added: Option<Arc<Subscription>>,
}

/// The oldest first.
pub(super) type Changes = VecDeque<Change>;

impl State {
    /// Adds or replaces the subscription to `full`, or removes it; returns the former one.
    pub(super) fn set_subscription(
        &mut self,
        full: &str,
        added: Option<Arc<Subscription>>,
    ) -> Option<Arc<Subscription>> {
        let removed = match &added {
            Some(added) => self.subscriptions.insert(added.full.clone(), added.clone()),
            None => Some(self.subscriptions.remove(full)?),
        };
        self.subscriptions_version += 1;
        let count = self.subscriptions.len();
        if count < SUBSCRIPTIONS_MIN {
            self.changes = Changes::new();
            return removed;
        }
        while self.changes.len() >= count / SUBSCRIPTIONS_PER_CHANGE {
            self.changes.pop_front();
        }
        self.changes.push_back(Change {
            version: self.subscriptions_version,
            removed: removed.clone(),
            added,
        });
        removed
    }

    /// What has changed since the subscriptions had `version`, if all of it is known.
    pub(crate) fn changes_since(&self, version: u64) -> Option<impl Iterator<Item = &Change>> {
        let first = self.changes.partition_point(|it| it.version <= version);
        let changes = self.changes.range(first..);
        (version + changes.len() as u64 == self.subscriptions_version).then_some(changes)
    }
}
