//! Defers the entry of a QoS 0 message that replaces a retained message, so that a topic which
//! changes often is not written twice each time.
//!
//! A deferred entry stays in the memory of the partition's leader, where the topic's next message
//! replaces it. The leader stores all such entries when a reader may need one of them, and before
//! the mark moves. So after a crash, the scan from the mark finds their records, which nothing
//! deletes until the mark has passed them.
//!
//! Retention, compaction, `DeleteRecords` and the disk share therefore first have the mark moved
//! past what they delete, unless a disk is full. A backup can do without these entries if they
//! cannot be stored.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_broker_core::tier::upload::LocalReader;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{
    Retained,
    derive::{Derived, Latest},
    store::bytes_of,
};
use crate::limits::RETAINED_DEFERRED_BYTES_MAX;

/// The memory that a deferred entry takes besides its topic and records.
const OVERHEAD_BYTES: usize = 256;

/// The deferred entries of one source.
pub(super) struct DeferredEntries<'a> {
    latest: Latest,
    /// The memory of the entries of all sources.
    node_bytes: &'a AtomicUsize,
    node_bytes_max: usize,
}

/// The topics of a source's deferred entries, each with the offset of its record.
#[derive(Default)]
pub(super) struct DeferredTopics(Mutex<BTreeMap<String, Offset>>);

/// Keeps deletion away from the records from a source's mark on.
pub(super) struct UnmarkedRecords(pub(super) Weak<Retained>);

fn memory_of(topic: &str, derived: &Derived) -> usize {
    2 * topic.len() + bytes_of(&derived.records) + OVERHEAD_BYTES
}

/// Returns the text with which every topic begins that `filter` matches, or `None` if the filter
/// has no wildcard.
pub(super) fn prefix_of(filter: &str) -> Option<&str> {
    let (prefix, _) = filter.split_once(['+', '#'])?;
    // `a/#` also matches `a`.
    Some(prefix.strip_suffix('/').unwrap_or(prefix))
}

// === impl DeferredTopics ===

impl DeferredTopics {
    pub(super) fn offset_of(&self, topic: &str) -> Option<Offset> {
        self.0.lock().get(topic).copied()
    }

    /// Whether a topic begins with the part of a filter that precedes its wildcards.
    pub(super) fn may_match(&self, filters: &[&str]) -> bool {
        let topics = self.0.lock();
        filters.iter().any(|filter| {
            let Some(prefix) = prefix_of(filter) else {
                return topics.contains_key(*filter);
            };
            let mut later = topics.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            later
                .next()
                .is_some_and(|(topic, _)| topic.starts_with(prefix))
        })
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

// === impl DeferredEntries ===

impl<'a> DeferredEntries<'a> {
    pub(super) fn new(retained: &'a Retained) -> Self {
        Self {
            latest: Latest::new(),
            node_bytes: &retained.deferred_bytes,
            node_bytes_max: RETAINED_DEFERRED_BYTES_MAX
                .min(retained.core.env.memory().bytes_max() / 16),
        }
    }

    pub(super) fn latest(&self) -> &Latest {
        &self.latest
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.node_bytes.load(Ordering::Relaxed) > self.node_bytes_max
    }

    /// Forgets the entries that `newer` replaces, and takes those of `newer` that may wait. A new
    /// topic and a deletion do not wait, so the count of retained messages and its limit stay exact.
    pub(super) fn take_from(
        &mut self,
        newer: &mut Latest,
        retained: &Retained,
        topics: &DeferredTopics,
    ) {
        for topic in newer.keys() {
            if let Some(replaced) = self.latest.remove(topic) {
                self.release(topic, &replaced);
            }
        }

        let index = retained.index.read();
        let may_wait = |topic: &String, derived: &mut Derived| {
            let known = || index.get(topic).map(|slot| slot.place.partition);
            derived.is_deferrable && known() == Some(derived.place.partition)
        };
        for (topic, derived) in newer.extract_if(.., may_wait) {
            let bytes = memory_of(&topic, &derived);
            self.node_bytes.fetch_add(bytes, Ordering::Relaxed);
            topics.0.lock().insert(topic.clone(), derived.place.offset);
            self.latest.insert(topic, derived);
        }
    }

    pub(super) fn clear(&mut self) {
        for (topic, derived) in std::mem::take(&mut self.latest) {
            self.release(&topic, &derived);
        }
    }

    fn release(&self, topic: &str, derived: &Derived) {
        let bytes = memory_of(topic, derived);
        self.node_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for DeferredEntries<'_> {
    fn drop(&mut self) {
        self.clear();
    }
}

impl LocalReader for UnmarkedRecords {
    fn needs_from(&self, id: PartitionId, wanted: Offset) -> Option<Offset> {
        let retained = self.0.upgrade()?;
        let source = retained.known_source(id)?;
        // A partition that has failed to load takes no mark, and must not stop retention for good.
        retained.store.check(source.store_index).ok()?;
        source.request_mark_at(wanted)
    }
}

// === impl Retained ===

impl Retained {
    /// Has the leaders of all partitions store their deferred entries. Returns `false` if the wait
    /// fails or times out.
    pub async fn store_deferred(self: &Arc<Self>) -> bool {
        let marked = self
            .all_sources()
            .into_iter()
            .filter(|source| source.has_mark());
        self.join_with(&[], &["#"], marked.map(|source| source.id).collect())
            .await
    }
}
