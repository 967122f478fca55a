//! Applies `__mqtt_retained` to the index. A new subscription must see every acknowledged retained
//! message, so this module also has the waits for the index and the metadata to catch up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker_core::coordinator::ReplayRecord;
use mainstem_broker_mapping::{
    topic::{self, ParsedFilter},
    topics_near,
};
use mainstem_broker_mqtt_base::{
    SubscribeFilter,
    limits::{APPLY_WAIT, RETAINED_SCAN_STEP},
    partitions_of,
};
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use tokio::sync::mpsc;

use super::{
    Retained,
    records::{Entry, Key, decode_mark, decode_progress},
    store::wait_while_moving,
};
use crate::limits::RETAINED_WAIT_MAX;

/// The time for which the metadata counts as fresh after a check.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which subscriptions skip the check after a failed one. Without a quorum, every
/// subscription would otherwise wait.
const METADATA_CHECK_BACKOFF: Duration = Duration::from_secs(30);

/// The last check that the metadata is fresh.
#[derive(Default)]
pub(super) struct MetadataCheck {
    began: Duration,
    is_fresh: bool,
    /// The time from which a subscription checks again.
    next: Duration,
}

/// The Kafka topics in the index that are known to be deleted, and not just newer than the image.
#[derive(Default)]
pub(super) struct DeletedTopics {
    ids: BTreeSet<TopicId>,
    /// The versions of the image and of the index's origins for which `ids` is complete. While both stay the
    /// same, a subscription need not visit the Kafka topics of the index.
    as_of: Option<(u64, u64)>,
}

// === impl Retained ===

impl Retained {
    /// Starts applying `__mqtt_retained`, and waits for the partitions that this node leads. A
    /// single node leads all partitions. In a cluster, other leaders may not be up yet.
    pub(super) async fn start_applying(self: &Arc<Self>) {
        let (loading, mut loaded) = mpsc::channel(1);
        for index in self.store.indexes() {
            let following = self.clone().follow(index, loading.clone());
            self.core.spawn("mqtt retained", following);
        }
        drop(loading);
        loaded.recv().await;
        self.store.reach_all(self.store.led()).await;
    }

    /// Applies a partition until the node stops. Drops `loading` when the start need not wait any more.
    async fn follow(self: Arc<Self>, index: PartitionIndex, loading: mpsc::Sender<()>) {
        let topic = &self.store.topic;
        let reached = |end| {
            self.messages.set(self.count() as i64);
            self.store.set_applied(index, end);
        };

        let mut count = 0_usize;
        let mut each = |record: ReplayRecord<'_>| {
            if self.apply(&record).is_none() {
                tracing::error!(
                    partition = %topic.partition_name(index),
                    offset = %record.offset,
                    "skipped a retained message record that failed to decode"
                );
            }
            count += 1;
            // Report progress during a long load, because waiters give up without progress.
            if count.is_multiple_of(RETAINED_SCAN_STEP) {
                reached(record.offset);
            }
        };

        // Corruption that no other node can repair fails only this partition.
        let loaded = if topic.can_load(index) {
            topic.load(index, &mut each).await
        } else {
            Some(Offset::ZERO)
        };
        let Some(from) = loaded else {
            return self.store.mark_failed(index);
        };

        drop(loading);
        topic.follow_from((index, from), &mut each, &reached).await;
    }

    /// Applies one record. Returns `None` if the record is corrupt.
    fn apply(self: &Arc<Self>, record: &ReplayRecord<'_>) -> Option<()> {
        match (Key::decode(record.key)?, record.value) {
            (Key::Topic(topic), Some(value)) => {
                let entry = Entry::decode(value)?;
                let bytes = record.key.len() + value.len();
                let is_new_certificate = entry.place.is_certificate
                    && !entry.is_deletion()
                    && self.index.read().latest(topic) != Some(entry.place);
                if !self
                    .index
                    .write()
                    .apply(topic, &entry, record.offset, bytes)
                {
                    self.sweep.notify_one();
                } else if is_new_certificate {
                    self.new_certificates.add(topic, entry.place);
                }
            }
            (Key::Topic(topic), None) => self.index.write().apply_tombstone(topic, record.offset),
            (Key::Mark(id), Some(value)) => self.source(id).learn_mark(decode_mark(value)?),
            (Key::Progress(id), Some(value)) => {
                self.source(id).learn_progress(decode_progress(value)?);
            }
            (Key::Mark(id) | Key::Progress(id), None) => self.forget_source(id),
        }
        Some(())
    }

    /// Calls [`Retained::catch_up`] for the filters of a SUBSCRIBE that ask for retained messages.
    pub async fn catch_up_for(&self, filters: &[SubscribeFilter]) -> bool {
        let asking = filters.iter().filter(|asked| asked.retain_handling < 2);
        let plain = asking.filter_map(|asked| match topic::parse_filter(&asked.filter)? {
            ParsedFilter::Plain(filter) => Some(filter),
            _ => None,
        });
        self.catch_up(&plain.collect::<Vec<_>>()).await
    }

    /// Waits until this node knows every acknowledged retained message that matches one of
    /// `filters`. Returns `false` if the wait fails or times out.
    pub async fn catch_up(&self, filters: &[&str]) -> bool {
        let indexes = self.indexes_of(filters);
        if indexes.is_empty() {
            return true;
        }
        let is_fresh = self.confirm_metadata(false).await;
        self.store_acknowledged(filters).await;
        let is_reached = self.store.reach_all(indexes).await;
        self.find_deleted_topics().await;
        is_fresh && is_reached
    }

    /// Retries a [`Retained::catch_up`] that has failed.
    pub async fn catch_up_again(&self, filters: &[&str]) -> bool {
        self.store.probe_silent().await;
        self.catch_up(filters).await
    }

    /// The partitions of `__mqtt_retained` that may have entries for `filters`.
    pub(super) fn indexes_of(&self, filters: &[&str]) -> BTreeSet<PartitionIndex> {
        if filters.iter().any(|filter| filter.contains(['+', '#'])) {
            self.store.indexes().collect()
        } else {
            filters
                .iter()
                .map(|filter| self.store.index_of(filter))
                .collect()
        }
    }

    /// Checks that the metadata is fresh, and returns the result. A node that was cut off may still
    /// consider itself a leader or an in-sync replica, and so consider its logs complete.
    ///
    /// One check serves all callers for a while. With `needs_latest`, a successful check counts
    /// only if the check began after this call.
    pub async fn confirm_metadata(&self, needs_latest: bool) -> bool {
        let env = &self.core.env;
        let asked = env.now();
        let mut check = self.metadata_check.lock().await;
        if asked >= check.next || (needs_latest && check.is_fresh && asked >= check.began) {
            let began = env.now();
            let is_fresh = self.has_fresh_metadata().await;
            let pause = if is_fresh {
                METADATA_CHECK_INTERVAL
            } else {
                METADATA_CHECK_BACKOFF
            };
            *check = MetadataCheck {
                began,
                is_fresh,
                next: env.now() + pause,
            };
        }
        check.is_fresh
    }

    /// Updates and returns the deleted Kafka topics that still have entries. An entry may arrive
    /// before the metadata of the entry's topic, so an unknown topic makes this function wait for
    /// the metadata.
    pub(super) async fn find_deleted_topics(&self) -> BTreeSet<TopicId> {
        let (mut unknown, as_of): (BTreeSet<TopicId>, _) = {
            let image = self.core.image();
            let index = self.index.read();
            let as_of = Some((image.version, index.origins_version()));
            let known = self.deleted_topics.lock();
            if known.as_of == as_of {
                return known.ids.clone();
            }
            drop(known);
            let topics = index.kafka_topics();
            let unknown = topics.filter(|id| image.topic_by_id(*id).is_none());
            (unknown.collect(), as_of)
        };

        let is_confirmed = unknown.is_subset(&self.deleted_topics.lock().ids);
        if !is_confirmed {
            if !self.has_fresh_metadata().await {
                return self.deleted_topics.lock().ids.clone();
            }
            let image = self.core.image();
            unknown.retain(|id| image.topic_by_id(*id).is_none());
        }

        let ids = unknown.clone();
        *self.deleted_topics.lock() = DeletedTopics { ids, as_of };
        unknown
    }

    /// Waits until the image has all committed metadata. Returns `false` if the wait fails or times
    /// out.
    pub(super) async fn has_fresh_metadata(&self) -> bool {
        let barrier = Box::pin(self.core.metadata.barrier());
        matches!(self.core.env.timeout(APPLY_WAIT, barrier).await, Ok(Ok(())))
    }

    /// Like [`Retained::join`], for the last values of the topics that pass `is_relevant`. A
    /// producer may write a key to any partition, so all partitions are awaited.
    pub async fn join_last_values(
        self: &Arc<Self>,
        filters: &[&str],
        is_relevant: impl Fn(&Topic) -> bool,
    ) -> bool {
        let mut topics = self.last_value_topics_near(filters);
        topics.retain(|topic| is_relevant(topic));
        if topics.is_empty() {
            return true;
        }

        let derived = async {
            let mut is_complete = true;
            for topic in &topics {
                for id in partitions_of(topic) {
                    is_complete &= self.reach_last_values(topic, id).await;
                }
            }
            is_complete
        };
        let derived = self.core.env.timeout(RETAINED_WAIT_MAX, derived).await;
        let is_derived = matches!(derived, Ok(true));
        if !is_derived {
            tracing::warn!(
                client_id = "",
                reason = "unavailable",
                "failed to wait for retained messages to be stored; a new subscription may get some late"
            );
        }

        self.store.reach_all(self.indexes_of(filters)).await && is_derived
    }

    /// Returns the last-value topics that `filters` may match, ordered by id. Only a wildcard in
    /// the first level visits all topics.
    fn last_value_topics_near(&self, filters: &[&str]) -> Vec<Arc<Topic>> {
        let all = self.last_value_topics();
        if all.is_empty() {
            return Vec::new();
        }
        let levels = filters
            .iter()
            .map(|filter| topic::split_first_level(filter).0);
        let levels: BTreeSet<&str> = levels.collect();
        if levels.contains("+") || levels.contains("#") {
            return all.to_vec();
        }
        let image = self.core.image();
        let near = levels
            .iter()
            .flat_map(|level| topics_near(&image, level, None));
        let found =
            near.filter_map(|near| all.binary_search_by_key(&near.id, |topic| topic.id).ok());
        let found: BTreeSet<usize> = found.collect();
        found.into_iter().map(|index| all[index].clone()).collect()
    }

    async fn reach_last_values(self: &Arc<Self>, topic: &Topic, id: PartitionId) -> bool {
        let progress = self.source(id).progress();
        // An in-sync replica has every acknowledged record, so the leader need not be asked.
        let reader = self
            .core
            .log
            .partition(id)
            .and_then(|_| self.core.routing.reader(id).ok());
        let in_sync = reader.filter(|reader| reader.local().is_some() && !reader.is_catching_up());
        if in_sync.is_some_and(|reader| progress.borrow().stable >= reader.ends().log_end) {
            return true;
        }

        let Ok(ends) = self.core.routing.leader_ends(id).await else {
            return false;
        };
        let seen = if self.reads_uncommitted(topic) {
            ends.committed_end
        } else {
            Offset::ZERO
        };
        wait_while_moving(&self.core, progress, |progress| {
            progress.stable >= ends.stable_end && progress.seen >= seen
        })
        .await
    }
}
