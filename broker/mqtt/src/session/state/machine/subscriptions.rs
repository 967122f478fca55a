//! The inputs that change a session's subscriptions, and the topics that it follows for them.
//!
//! A session that is behind matches records against a private trie. A log of changes lets the
//! session update that trie. Without the log, a client that subscribes filter by filter would
//! cause a rebuild each time.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashSet},
    ops::Range,
    sync::Arc,
};

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_broker_follower::{Begin, SharedTails, StartAt, TopicTails};
use mainstem_broker_mapping::{QoS, topic};
use mainstem_broker_security::MqttRights;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, TopicId};

use super::{SessionState, SubscriptionMap};
use crate::{
    delivery::ReadFilters,
    limits::{FILTER_LEVEL_BYTES, SUBSCRIPTION_BATCH_BYTES},
    rules::Rules,
    session::{
        inbox::{
            ReplaySlot, Returned, StreamId,
            matcher::{Matcher, SUBSCRIPTIONS_MIN},
            unread::Unread,
        },
        retained::stored::has_unsent_retained,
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

/// The number of per-partition start offsets beyond which a subscription frees them as soon as the
/// session has read past them.
const STARTS_KEPT: usize = 4;

/// The addition, replacement or removal of one subscription.
#[derive(Debug)]
pub(crate) struct SubscriptionChange {
    /// The version number that the session's set of subscriptions has after this addition,
    /// replacement or removal.
    version: u64,
    pub(crate) removed: Option<Arc<Subscription>>,
    pub(crate) added: Option<Arc<Subscription>>,
}

impl Subscription {
    /// Whether this replacement of `former` has the same record, and needs no other stored state.
    fn repeats(&self, former: &Self) -> bool {
        self.is_plain()
            && former.is_plain()
            && !former.has_stale_record
            && self.options == former.options
            && self.starts == former.starts
            && self.in_progress == former.in_progress
    }

    /// Returns the estimated bytes that the subscription takes, in memory and in its records.
    pub(crate) fn cost(&self, client_id: &str) -> usize {
        let of_filter =
            |filter: &str| 3 * filter.len() + topic::level_count(filter) * FILTER_LEVEL_BYTES;
        let narrowed = self.narrowed.iter().flat_map(|_| self.filters());
        client_id.len()
            + of_filter(&self.full)
            + narrowed.map(|filter| of_filter(filter)).sum::<usize>()
            + size_of_val(&*self.starts)
            + self.in_progress.size_bytes()
    }
}

impl SessionState {
    pub(crate) fn subscriptions(&self) -> &SubscriptionMap {
        &self.subscriptions
    }

    pub(crate) fn subscriptions_version(&self) -> u64 {
        self.subscriptions_version
    }

    /// Whether every subscription is known to be durable as it is. That is never known under a
    /// claim, because the records then come from a log that another node may have led.
    pub(crate) fn are_subscriptions_stored(&self) -> bool {
        self.has_restored_subscriptions && self.is_persistent() && self.claim().is_none()
    }

    /// Notes that an UNSUBSCRIBE may delete records of subscriptions that the session still has.
    pub(crate) fn begin_unsubscribe(&mut self) {
        self.has_restored_subscriptions = false;
    }

    /// Returns the estimated bytes of all subscriptions of a session, which are cached until the
    /// subscriptions change.
    pub(crate) fn total_cost(&mut self, client_id: &str) -> usize {
        let version = self.subscriptions_version;
        let known = self.inbox.subscription_bytes(version);
        let bytes = known.unwrap_or_else(|| {
            self.subscriptions
                .values()
                .map(|each| each.cost(client_id))
                .sum()
        });
        self.note_subscription_bytes(bytes);
        bytes
    }

    /// Removes a subscription from a session, and subtracts the subscription's estimated bytes from
    /// the session's total.
    pub(crate) fn unsubscribe(
        &mut self,
        client_id: &str,
        filter: &str,
    ) -> Option<Arc<Subscription>> {
        let total = self.total_cost(client_id);
        let removed = self.set_subscription(filter, None)?;
        self.inbox.remove_replay(filter);
        if let Some(pending) = self.inbox.retained_mut() {
            pending.remove(filter);
        }
        let total = total.saturating_sub(removed.cost(client_id));
        self.note_subscription_bytes(total);
        Some(removed)
    }

    fn note_subscription_bytes(&mut self, bytes: usize) {
        self.inbox
            .note_subscription_bytes(bytes, self.subscriptions_version);
    }

    /// Adds a subscription to the session's state, or replaces the one with the same filter.
    /// `bytes` is the new estimated size of all the session's subscriptions, and `slot` is set for
    /// a new `$replay` subscription. Returns the added and the replaced subscription.
    pub(crate) fn subscribe(
        &mut self,
        mut subscription: Subscription,
        bytes: usize,
        slot: Option<ReplaySlot>,
    ) -> (Arc<Subscription>, Option<Arc<Subscription>>) {
        let full = subscription.full.clone();
        if subscription.is_plain() && !self.subscriptions.contains_key(&full) {
            // The follower pauses until it follows the new topics too, so that it passes no change
            // of the routes without those topics (I-MQTT-9).
            self.inbox.follower_mut().fall_behind_everywhere();
            if subscription.options.qos == QoS::ExactlyOnce {
                subscription.exclude_passed(self.inbox.follower());
            }
        }

        let subscription = Arc::new(subscription);
        let replaced = self.set_subscription(&full, Some(subscription.clone()));
        self.has_restored_subscriptions &= replaced
            .as_ref()
            .is_some_and(|former| subscription.repeats(former));
        if slot.is_some()
            && let Some(start) = subscription.replay.clone()
        {
            self.inbox.add_replay(full, start, &[], slot);
        }
        self.note_subscription_bytes(bytes);

        let has_many = subscription.is_plain() && subscription.starts.len() > STARTS_KEPT;
        // The list may still have filters that were unsubscribed, and must not grow because of such
        // filters.
        let has_room = self.inbox.with_starts_count() < self.subscriptions.len();
        if replaced.is_none() && has_many && has_room {
            self.inbox.note_with_starts(subscription.full.clone());
        }

        (subscription, replaced)
    }

    /// Whether new subscriptions hold start offsets that can be freed, because the session has
    /// caught up and has sent all retained messages.
    pub(crate) fn may_drop_starts(&self) -> bool {
        let inbox = self.inbox();
        inbox.with_starts_count() > 0 && inbox.is_caught_up() && !has_unsent_retained(inbox)
    }

    /// Frees the start offsets that delivery has passed, and returns the subscriptions to relist.
    #[must_use]
    pub(crate) fn drop_passed_starts(&mut self, client_id: &str) -> Vec<Arc<Subscription>> {
        // The connection may have ended, or a SUBSCRIBE may have run, since the step that asked for this.
        if !self.is_online() || !self.may_drop_starts() {
            return Vec::new();
        }
        let positions = self.inbox.positions();
        let mut smaller = Vec::new();
        for full in self.inbox.take_with_starts() {
            let former = self.subscriptions.get(&full);
            let Some(new) = former.and_then(|former| former.without_passed_starts(&positions))
            else {
                continue;
            };
            let new = Arc::new(new);
            let mut bytes = self.total_cost(client_id) + new.cost(client_id);
            if let Some(former) = self.set_subscription(&full, Some(new.clone())) {
                bytes -= former.cost(client_id).min(bytes);
            }
            self.note_subscription_bytes(bytes);
            smaller.push(new);
        }
        smaller
    }

    /// Replaces the subscriptions of which the ACLs now allow a different part.
    pub(crate) fn regrant(&mut self, granted: impl IntoIterator<Item = Arc<Subscription>>) {
        let by_filter = granted.into_iter().map(|one| (one.full.clone(), one));
        self.subscriptions.extend(by_filter);
        self.subscriptions_version += 1;
    }

    /// Notes that the subscriptions have been checked against `rights`.
    pub(crate) fn note_granted(&mut self, rules: &Rules, rights: &MqttRights) {
        let present = rules.refresh(&mut self.rights, &self.caller);
        present.set_granted(rights);
    }

    /// Like [`Self::note_granted`], and withdraws the records of the groups that `rights` deny.
    #[must_use]
    pub(crate) fn end_regrant(&mut self, rules: &Rules, rights: &MqttRights) -> Returned {
        let inbox = self.inbox.used();
        let returned = inbox.map(|inbox| inbox.withdraw_shared(|group| !group.admits(rights)));
        self.note_granted(rules, rights);
        returned.unwrap_or_default()
    }

    /// Drops the subscriptions' start offsets that the session's positions have reached, because
    /// nothing below a position is delivered anyway. Returns the records of the subscriptions that
    /// have changed.
    pub(crate) fn retire_starts(&mut self, client: &str) -> Vec<KeyValue> {
        self.inbox.settle_retained();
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

    pub(crate) fn share_starts(
        &mut self,
        starts: Arc<[(PartitionId, Offset)]>,
    ) -> Arc<[(PartitionId, Offset)]> {
        self.inbox.share_starts(starts)
    }

    /// Makes a stream of an online session follow a topic. `begin` chooses the start in each new
    /// partition from the subscriptions and the parked position.
    pub(crate) fn follow<'s>(
        &'s mut self,
        stream: StreamId,
        tails: &Arc<TopicTails>,
        start: StartAt,
        mut begin: impl FnMut(
            &'s SubscriptionMap,
            PartitionId,
            Option<Offset>,
            StartAt,
        ) -> Option<Begin>,
    ) {
        // A change of the topics may get here before the resume does, and must skip the same QoS 0 messages.
        let start = if self.is_resuming() {
            start.max(StartAt::Resumed)
        } else {
            start
        };
        let all = &self.subscriptions;
        if self.is_online()
            && let Some(follower) = self.inbox.follower_of_mut(stream)
        {
            follower.follow(tails, start, |id, parked, at| begin(all, id, parked, at));
        }
    }

    /// Follows `topics` in one pass. Returns false if the session already follows a topic.
    pub(crate) fn follow_all(
        &mut self,
        topics: &Arc<SharedTails>,
        has_none: impl FnMut(usize, Range<Offset>) -> bool,
    ) -> bool {
        self.inbox.follower_mut().resume_all(topics, has_none)
    }

    /// Sets the positions in partitions that the session does not follow.
    pub(crate) fn park_at(&mut self, positions: impl IntoIterator<Item = (PartitionId, Offset)>) {
        for (partition, next) in positions {
            self.inbox.follower_mut().park_at(partition, next);
        }
    }

    /// Sets the session's position in each partition to the lowest start of its subscriptions there.
    pub(crate) fn park_at_starts(&mut self) {
        let mut lowest = BTreeMap::new();
        for subscription in self.subscriptions.values() {
            for &(partition, start) in subscription.starts.iter() {
                let position = lowest.entry(partition).or_insert(start);
                *position = start.min(*position);
            }
        }
        self.park_at(lowest);
    }

    /// Stops following the topics that the ACLs deny, and moves the positions there to `ends`.
    pub(crate) fn skip_topics(&mut self, ids: &HashSet<TopicId>, ends: Vec<(PartitionId, Offset)>) {
        self.inbox.follower_mut().park(|id| !ids.contains(&id));
        self.park_at(ends);
    }

    /// Stops following the sorted topics `unwanted`, and drops the positions there.
    pub(crate) fn forget_topics(&mut self, unwanted: &[TopicId]) {
        let follower = self.inbox.follower_mut();
        follower.forget(|topic| unwanted.binary_search(&topic).is_err());
    }

    pub(crate) fn close_topics(&mut self, image: &Image, is_open: impl Fn(TopicId) -> bool) {
        if let Some(inbox) = self.inbox.used() {
            inbox.close_topics(image, is_open);
        }
    }

    /// Adds, replaces or removes the subscription to `full`, and returns the former subscription.
    fn set_subscription(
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
        self.replay = state
            .inbox
            .replay_filters()
            .filter_map(|filter| state.subscriptions.get(filter))
            .find(is_own)
            .cloned();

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
