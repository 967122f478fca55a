//! A log of the latest changes to a session's subscriptions.
//!
//! A session that is behind matches records against a private trie. The change log lets the session
//! update that trie. Without the log, a client that subscribes filter by filter would cause a
//! rebuild each time.

use std::{collections::VecDeque, sync::Arc};

use super::{SessionState, subscription::Subscription};
use crate::{
    delivery::ReadFilters,
    session::inbox::{
        StreamId,
        matcher::{Matcher, SUBSCRIPTIONS_MIN},
        unread::Unread,
    },
    trie::Trie,
};

/// A session's log of recent subscription changes holds one change per this many subscriptions,
/// which bounds the amortised cost of rebuilding the session's filter trie.
const SUBSCRIPTIONS_PER_CHANGE: usize = 4;

/// The addition, replacement or removal of one subscription.
#[derive(Debug)]
pub(crate) struct SubscriptionChange {
    /// The version number that the session's set of subscriptions has after this addition,
    /// replacement or removal.
    version: u64,
    pub(crate) removed: Option<Arc<Subscription>>,
    pub(crate) added: Option<Arc<Subscription>>,
}

/// The recent changes of a session's subscriptions, oldest first.
pub(crate) type Changes = VecDeque<SubscriptionChange>;

impl SessionState {
    /// Adds, replaces or removes the subscription to `full`, and returns the former subscription.
    pub(crate) fn set_subscription(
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
            self.inbox.notes.changes = Changes::new();
            return removed;
        }
        while self.inbox.notes.changes.len() >= count / SUBSCRIPTIONS_PER_CHANGE {
            self.inbox.notes.changes.pop_front();
        }
        self.inbox.notes.changes.push_back(SubscriptionChange {
            version: self.subscriptions_version,
            removed: removed.clone(),
            added,
        });
        removed
    }

    /// Returns the changes of this session's subscriptions after `version`, or `None` if the session
    /// no longer keeps all of those changes.
    pub(crate) fn changes_since(
        &self,
        version: u64,
    ) -> Option<impl Iterator<Item = &SubscriptionChange>> {
        let first = self
            .inbox
            .notes
            .changes
            .partition_point(|change| change.version <= version);
        let changes = self.inbox.notes.changes.range(first..);
        (version + changes.len() as u64 == self.subscriptions_version).then_some(changes)
    }
}

impl Matcher {
    /// Whether the matcher has the session's current subscriptions.
    pub(crate) fn is_current(&self, state: &SessionState) -> bool {
        self.version == Some(state.subscriptions_version)
    }

    /// Updates this private filter trie to the session's current plain subscriptions, or to the
    /// `$replay` subscription that `stream` names.
    pub(crate) fn refresh(&mut self, state: &SessionState, stream: StreamId) {
        if self.is_current(state) {
            return;
        }
        let known = self.version.replace(state.subscriptions_version);
        let is_own =
            |one: &&Arc<Subscription>| one.group.is_none() && one.replay_number() == stream;
        let replays = state.inbox.replay_filters();
        let mut replays = replays.filter_map(|filter| state.subscriptions.get(filter));
        self.replay = replays.find(is_own).cloned();
        let plain = stream.is_none().then(|| state.subscriptions.values());
        let own = plain
            .into_iter()
            .flatten()
            .filter(is_own)
            .chain(&self.replay);
        let filters = own.clone().flat_map(|subscription| subscription.filters());
        self.filters = ReadFilters::new(filters.map(|filter| &**filter));
        self.unread = Unread::default();
        // The trie keeps each subscription alive, so the address is a unique id.
        let id = |subscription: &Arc<Subscription>| Arc::as_ptr(subscription).addr() as u64;
        let insert = |trie: &mut Trie<_>, added: &Arc<Subscription>| {
            for filter in added.filters() {
                trie.insert(filter, id(added), added.clone());
            }
        };
        let Some(changes) = known.and_then(|version| state.changes_since(version)) else {
            self.trie = Trie::default();
            return own.for_each(|subscription| insert(&mut self.trie, subscription));
        };
        for change in changes {
            if let Some(removed) = change.removed.as_ref().filter(is_own) {
                for filter in removed.filters() {
                    self.trie.remove(filter, id(removed));
                }
            }
            if let Some(added) = change.added.as_ref().filter(is_own) {
                insert(&mut self.trie, added);
            }
        }
    }
}
