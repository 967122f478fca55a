//! The stored state of shared subscriptions, from the committed records of `__mqtt_sessions`: the
//! checkpoints, and the persistent sessions that subscribe. Every node keeps the registry, so any
//! node can take a group over. A session without a connection is a member for exactly as long as
//! its subscription is stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use mainstem_broker_core::{
    ErrorCode,
    coordinator::{InternalTopic, ReplayRecord},
    share::Progress,
};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{
    records::{Checkpoint, GroupRecordKind},
    takes,
};
use crate::session::{
    records::{Key, SubscriptionRecord},
    store::owners::Owners,
};

/// This node's copy of the stored state of all shared subscriptions: the checkpoints and the
/// persistent subscribers.
pub(super) struct GroupRegistry {
    pub(super) store: InternalTopic,
    groups: Mutex<BTreeMap<Arc<str>, StoredGroup>>,
    /// The number of times that the shared subscription registry has begun to catch up with
    /// `__mqtt_sessions`.
    rounds: AtomicU64,
    /// The number and the result of the shared subscription registry's last finished catch-up with
    /// `__mqtt_sessions`, which concurrent callers share.
    last_round: tokio::sync::Mutex<(u64, Result<(), ErrorCode>)>,
    has_caught_up: AtomicBool,
}

#[derive(Default)]
struct StoredGroup {
    /// The shared subscription's stored checkpoints, each with its offset in `__mqtt_sessions`, by
    /// kind.
    records: BTreeMap<GroupRecordKind, (Offset, Bytes)>,
    /// The shared subscription's undecoded record of each client's last successful request for
    /// QoS 2 messages.
    takes: Option<Bytes>,
    /// The client ids of the persistent sessions that subscribe to the shared subscription.
    subscribers: BTreeSet<String>,
    /// The start offsets of the shared subscription's oldest subscriber. Kept only while the group
    /// has no checkpoint.
    starts: Option<BTreeMap<PartitionId, Offset>>,
}

/// A decoded checkpoint of a shared subscription, with its kind and its offset in
/// `__mqtt_sessions`.
pub(super) struct GroupRecord {
    pub(super) kind: GroupRecordKind,
    pub(super) offset: Offset,
    pub(super) value: Checkpoint,
}

// === impl GroupRegistry ===

impl GroupRegistry {
    pub(super) fn new(store: InternalTopic) -> Self {
        Self {
            store,
            groups: Mutex::default(),
            rounds: AtomicU64::new(0),
            last_round: tokio::sync::Mutex::new((0, Ok(()))),
            has_caught_up: AtomicBool::new(false),
        }
    }

    /// Applies a committed record of `__mqtt_sessions` to the stored state of shared subscriptions.
    /// Returns the group's name if the coordinator has to act on the record.
    pub(super) fn apply<'a>(&self, record: &ReplayRecord<'a>) -> Option<&'a str> {
        if let Some((kind, name)) = GroupRecordKind::of(record.key) {
            self.update(name, |stored| stored.set_record(kind, record));
            return (kind != GroupRecordKind::Checkpoint).then_some(name);
        }
        if let Some(name) = takes::name_of(record.key) {
            let value = record.value.map(Bytes::copy_from_slice);
            self.update(name, |stored| stored.takes = value);
            return None;
        }
        let Key::Subscription { client, filter } = Key::decode(record.key)? else {
            return None;
        };
        let name = filter.strip_prefix("$share/")?;
        self.update(name, |stored| stored.set_subscriber(client, record.value));
        Some(name)
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut StoredGroup)) {
        let mut groups = self.groups.lock();
        let stored = groups.entry(Arc::from(name)).or_default();
        change(stored);
        if stored.records.is_empty() && stored.takes.is_none() && stored.subscribers.is_empty() {
            groups.remove(name);
        }
    }

    /// Waits until this node has applied every record of `__mqtt_sessions` that was committed
    /// before the call. Concurrent callers share the requests to the leaders.
    pub(super) async fn catch_up(&self, owners: &Owners) -> Result<(), ErrorCode> {
        let begun = self.rounds.load(Ordering::SeqCst);
        let mut last = self.last_round.lock().await;
        if last.0 > begun {
            return last.1;
        }
        let round = self.rounds.fetch_add(1, Ordering::SeqCst) + 1;
        let result = owners.apply_all_committed().await;
        self.has_caught_up
            .fetch_or(result.is_ok(), Ordering::SeqCst);
        *last = (round, result);
        result
    }

    /// Whether this node is known to have applied every shared subscription record that was stored
    /// before the node started.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::SeqCst)
    }

    pub(super) fn len(&self) -> usize {
        self.groups.lock().len()
    }

    pub(super) fn names(&self, limit: usize) -> Vec<Arc<str>> {
        self.groups.lock().keys().take(limit).cloned().collect()
    }

    /// Counts a group's persistent subscribers that are not among the client ids `present`.
    pub(super) fn count_subscribers_beyond(&self, name: &str, present: &[Arc<str>]) -> usize {
        self.groups.lock().get(name).map_or(0, |group| {
            let stored = present
                .iter()
                .filter(|client| group.subscribers.contains(&***client));
            group.subscribers.len().saturating_sub(stored.count())
        })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.groups.lock().contains_key(name)
    }

    /// Whether any persistent session, online or offline, is a stored subscriber of the shared
    /// subscription `name`.
    pub(super) fn has_subscribers(&self, name: &str) -> bool {
        let groups = self.groups.lock();
        groups
            .get(name)
            .is_some_and(|group| !group.subscribers.is_empty())
    }

    /// Whether the persistent session of `client` is a stored subscriber of the shared subscription
    /// `name`.
    pub(super) fn has_subscriber(&self, name: &str, client: &str) -> bool {
        let groups = self.groups.lock();
        groups
            .get(name)
            .is_some_and(|group| group.subscribers.contains(client))
    }

    /// Whether a group has a persistent subscriber that is not among the client ids `present`.
    pub(super) fn has_subscriber_beyond(&self, name: &str, present: &BTreeSet<Arc<str>>) -> bool {
        let groups = self.groups.lock();
        let mut all = groups
            .get(name)
            .into_iter()
            .flat_map(|group| &group.subscribers);
        all.any(|client| !present.contains(client.as_str()))
    }

    /// Returns the names of the shared subscriptions that have stored records but no persistent
    /// subscriber, and so may be due for removal.
    pub(super) fn without_subscribers(&self) -> Vec<Arc<str>> {
        let groups = self.groups.lock();
        let found = groups
            .iter()
            .filter(|(_, group)| group.subscribers.is_empty());
        found.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the stored checkpoints of the shared subscription `name` that `is_wanted` selects,
    /// the coordinator's checkpoint first.
    pub(super) fn records(
        &self,
        name: &str,
        is_wanted: impl Fn(GroupRecordKind, Offset) -> bool,
    ) -> Vec<GroupRecord> {
        let groups = self.groups.lock();
        let all = groups
            .get(name)
            .into_iter()
            .flat_map(|group| &group.records);
        let wanted = all.filter(|(kind, (offset, _))| is_wanted(**kind, *offset));
        let decoded = wanted.map(|(kind, (offset, bytes))| GroupRecord {
            kind: *kind,
            offset: *offset,
            value: Checkpoint::decode(*kind, bytes).unwrap_or_else(|| {
                tracing::error!(
                    group = %name,
                    "failed to decode shared subscription record; delivering from the start of the log"
                );
                Checkpoint::default()
            }),
        });
        decoded.collect()
    }

    /// Returns the shared subscription's undecoded record of each client's last successful request
    /// for QoS 2 messages.
    pub(super) fn takes(&self, name: &str) -> Option<Bytes> {
        self.groups.lock().get(name)?.takes.clone()
    }

    /// Returns the start offsets of a shared subscription that has subscribers and no checkpoint.
    /// A cluster of feature level 1 stored a subscription before its group.
    pub(super) fn starts(&self, name: &str) -> Option<Vec<Progress>> {
        let groups = self.groups.lock();
        let starts = groups
            .get(name)?
            .starts
            .as_ref()?
            .iter()
            .map(|(id, at)| Progress::at(*id, *at))
            .collect();
        Some(starts)
    }
}

// === impl StoredGroup ===

impl StoredGroup {
    fn set_record(&mut self, kind: GroupRecordKind, record: &ReplayRecord<'_>) {
        let Some(value) = record.value else {
            self.records.remove(&kind);
            return;
        };

        let value = (record.offset, Bytes::copy_from_slice(value));
        self.records.insert(kind, value);
        if kind == GroupRecordKind::Checkpoint {
            self.starts = None;
        }
    }

    fn set_subscriber(&mut self, client: &str, value: Option<&[u8]>) {
        let Some(value) = value else {
            self.subscribers.remove(client);
            if self.subscribers.is_empty() {
                self.starts = None;
            }
            return;
        };

        self.subscribers.insert(client.to_owned());
        if !self.records.contains_key(&GroupRecordKind::Checkpoint)
            && let Some(record) = SubscriptionRecord::decode(value)
        {
            let mut starts: BTreeMap<_, _> = record.starts.into_iter().collect();
            if let Some(known) = &self.starts {
                // A partition that one subscription lacks was created later, and belongs to that
                // subscription from the beginning.
                starts.retain(|id, at| known.get(id).map(|old| *at = (*at).min(*old)).is_some());
            }
            self.starts = Some(starts);
        }
    }
}
