//! The inputs that change a session's subscriptions, and a log of the latest changes.
//!
//! A session that is behind matches records against a private trie. The change log lets the session
//! update that trie. Without the log, a client that subscribes filter by filter would cause a
//! rebuild each time.

use std::{cell::LazyCell, sync::Arc};

use mainstem_broker_core::coordinator::KeyValue;

use super::{SessionState, SubscriptionMap};
use crate::{
    delivery::ReadFilters,
    limits::SUBSCRIPTION_BATCH_BYTES,
    session::{
        inbox::{
            StreamId,
            matcher::{Matcher, SUBSCRIPTIONS_MIN},
            unread::Unread,
        },
        retained::stored::settle_retained,
        state::{encode, subscription::Subscription},
    },
    trie::Trie,
};

/// The maximum number of subscriptions that are rewritten without their passed start offsets when a
/// connection ends.
const RETIRED_AT_ONCE: usize = 1024;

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

impl SessionState {
    pub(crate) fn subscriptions(&self) -> &SubscriptionMap {
        &self.subscriptions
    }

    pub(crate) fn subscriptions_version(&self) -> u64 {
        self.subscriptions_version
    }

    /// Replaces the subscriptions of which the ACLs now allow a different part.
    pub(crate) fn regrant(&mut self, granted: impl IntoIterator<Item = Arc<Subscription>>) {
        let by_filter = granted.into_iter().map(|one| (one.full.clone(), one));
        self.subscriptions.extend(by_filter);
        self.subscriptions_version += 1;
    }

    /// Drops the subscriptions' start offsets that the session's positions have reached, because
    /// nothing below a position is delivered anyway. Returns the records of the subscriptions that
    /// have changed.
    pub(crate) fn retire_starts(&mut self, client: &str) -> Vec<KeyValue> {
        settle_retained(&mut self.inbox);
        let inbox = &self.inbox;
        let positions = LazyCell::new(|| inbox.positions());
        let mut records = Vec::new();
        let mut bytes = 0;
        let plain = self.subscriptions.values_mut().filter(|one| {
            let has_starts = !one.starts.is_empty() || one.in_progress.size_bytes() > 0;
            let has_walk = inbox.retained().is_some_and(|all| all.has_walk(&one.full));
            one.is_plain() && !has_walk && (has_starts || one.has_stale_record)
        });
        for subscription in plain.take(RETIRED_AT_ONCE) {
            let stale = || {
                subscription
                    .has_stale_record
                    .then(|| Subscription::clone(subscription))
            };
            let Some(retired) = subscription
                .without_passed_starts(&positions)
                .or_else(stale)
            else {
                continue;
            };
            *subscription = Arc::new(Subscription {
                has_stale_record: false,
                ..retired
            });
            let record = encode::subscription(client, subscription);
            bytes += record.key.len() + record.value.as_ref().map_or(0, bytes::Bytes::len);
            records.push(record);
            if bytes >= SUBSCRIPTION_BATCH_BYTES {
                break;
            }
        }
        self.subscriptions_version += 1;
        records
    }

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
            self.inbox.forget_changes();
            return removed;
        }
        let change = SubscriptionChange {
            version: self.subscriptions_version,
            removed: removed.clone(),
            added,
        };
        let limit = count / SUBSCRIPTIONS_PER_CHANGE;
        self.inbox.note_change(change, limit);
        removed
    }

    /// Returns the changes of this session's subscriptions after `version`, or `None` if the session
    /// no longer keeps all of those changes.
    pub(crate) fn changes_since(
        &self,
        version: u64,
    ) -> Option<impl Iterator<Item = &SubscriptionChange>> {
        let all = self.inbox.changes();
        let first = all.partition_point(|change| change.version <= version);
        let changes = all.range(first..);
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
