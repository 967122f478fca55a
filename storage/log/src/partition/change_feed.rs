//! Tells periodic work which partitions have changed, so that idle partitions cost that work nothing.
//!
//! Appends must not pay for this with a lock that all partitions share. Time is therefore divided
//! into **rounds**, and each read of any feed begins a new round. Only a partition's first change in
//! a round takes the lock.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use mainstem_record::PartitionId;
use parking_lot::Mutex;

type ChangedIds = Mutex<BTreeSet<PartitionId>>;

/// Collects the partitions that are opened or closed, or whose offsets or segments change. Unlike a
/// [`Subscription`](crate::Subscription), a feed wakes nobody. Its owner must read it regularly,
/// because it also keeps the ids of deleted partitions until then.
#[derive(Debug)]
pub struct ChangeFeed {
    feeds: Arc<ChangeFeeds>,
    changed: Arc<ChangedIds>,
}

/// All feeds of one log.
#[derive(Debug, Default)]
pub(crate) struct ChangeFeeds {
    /// The number of the current round, which changes only while `all` is locked.
    round: AtomicU64,
    all: Mutex<Vec<Weak<ChangedIds>>>,
}

/// Reports the changes of one partition to the feeds.
pub(crate) struct ChangeReporter {
    id: PartitionId,
    feeds: Arc<ChangeFeeds>,
    /// The last round in which the partition was added to the feeds.
    reported_in: AtomicU64,
}

// === impl ChangeFeed ===

impl ChangeFeed {
    /// Returns the partitions that have changed since the last call. The caller must read their
    /// state afterwards.
    pub fn take(&self) -> BTreeSet<PartitionId> {
        let _all = self.feeds.all.lock();
        self.feeds.round.fetch_add(1, Ordering::AcqRel);
        std::mem::take(&mut *self.changed.lock())
    }

    pub(crate) fn add_all(&self, ids: impl IntoIterator<Item = PartitionId>) {
        self.changed.lock().extend(ids);
    }
}

// === impl ChangeFeeds ===

impl ChangeFeeds {
    /// Creates an empty feed.
    pub(crate) fn subscribe(self: &Arc<Self>) -> ChangeFeed {
        let changed = Arc::default();

        let mut all = self.all.lock();
        all.retain(|feed| feed.strong_count() > 0);
        all.push(Arc::downgrade(&changed));
        self.round.fetch_add(1, Ordering::AcqRel);

        ChangeFeed {
            feeds: self.clone(),
            changed,
        }
    }

    /// Adds a partition to every feed, and returns the round in which that has happened.
    pub(crate) fn add(&self, id: PartitionId) -> u64 {
        let all = self.all.lock();
        for changed in all.iter().filter_map(Weak::upgrade) {
            changed.lock().insert(id);
        }
        self.round.load(Ordering::Acquire)
    }
}

// === impl ChangeReporter ===

impl ChangeReporter {
    pub(crate) fn new(id: PartitionId, feeds: Arc<ChangeFeeds>) -> Self {
        Self {
            id,
            feeds,
            reported_in: AtomicU64::new(0),
        }
    }

    /// Reports a change. The caller must hold the lock of the changed state, or have held it. A
    /// reader that took that lock earlier has then visibly begun a new round, and a reader that
    /// takes it later sees the change.
    pub(crate) fn report(&self) {
        let round = self.feeds.round.load(Ordering::Acquire);
        if self.reported_in.load(Ordering::Acquire) == round {
            return;
        }

        let round = self.feeds.add(self.id);
        self.reported_in.store(round, Ordering::Release);
    }
}
