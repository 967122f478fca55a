//! The partitions that a connection keeps looked up and subscribed from one Fetch to the next.
//!
//! A waiting consumer asks for the same partitions twice a second, with or without a fetch session.
//! The result of a lookup stays valid until the metadata or this node's leadership changes. Rights
//! and offsets are not kept, and every Fetch checks them again.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use mainstem_broker_kafka::{FetchPartition, FetchSubscription, Isolation, KafkaBroker};
use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::session::Wanted;

/// The partition counts of a Fetch whose lookups are kept. Fewer partitions are cheap to look up,
/// and more would take too much memory outside the request budget.
const PARTITIONS: std::ops::RangeInclusive<usize> = 4..=10_000;
/// The time for which the lookups of an idle connection are kept.
const KEPT_FOR: Duration = Duration::from_secs(1);
/// The most passes that a Fetch makes over the kept partitions. Clients only rotate their lists.
const SEARCHES_MAX: usize = 4;

/// The partition lookups that a connection's last Fetch has left.
#[derive(Default)]
pub(crate) struct KeptLookups(Mutex<Option<Sources>>);

/// The partitions of one Fetch.
pub(crate) struct Sources {
    stamp: Stamp,
    /// Notified by the partitions' subscriptions.
    notify: Arc<Notify>,
    sources: VecDeque<Source>,
    steps_left: usize,
}

/// The result of looking up one partition.
pub(crate) struct Source {
    pub(crate) wanted: Wanted,
    pub(crate) partition: FetchPartition,
    /// A subscription without a byte threshold.
    pub(crate) subscription: Option<FetchSubscription>,
}

/// Everything that a lookup depends on, apart from the request's entry.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    image_version: u64,
    opened: u64,
    isolation: Isolation,
}

// === impl KeptLookups ===

impl KeptLookups {
    /// Takes the lookups that are still valid for a Fetch of `partitions` partitions. Must be
    /// called before the Fetch looks up or reads any partition. Returns `None` if the lookups of
    /// this Fetch are not to be kept.
    pub(crate) fn take(
        &self,
        broker: &KafkaBroker,
        isolation: Isolation,
        partitions: usize,
    ) -> Option<Sources> {
        let kept = self.0.lock().take();
        // A gateway's partitions are tails, and keeping a tail puts load on the leader.
        if !PARTITIONS.contains(&partitions) || broker.is_gateway() {
            return None;
        }

        let stamp = Stamp {
            image_version: broker.image().version,
            opened: broker.opened_partitions_count(),
            isolation,
        };
        let mut kept = kept
            .filter(|kept| kept.stamp == stamp)
            .unwrap_or_else(|| Sources {
                stamp,
                notify: Arc::default(),
                sources: VecDeque::new(),
                steps_left: 0,
            });
        kept.steps_left = kept.sources.len() * SEARCHES_MAX;

        // An earlier wake-up is discarded, because the first read sees all changes so far.
        let _ = kept.notify.notified().now_or_never();
        Some(kept)
    }

    /// Keeps `sources` in place of the `taken` ones.
    pub(crate) fn put(&self, mut taken: Sources, sources: impl Iterator<Item = Source>) {
        taken.sources.clear();
        taken.sources.extend(sources);
        taken.sources.shrink_to(2 * taken.sources.len());
        self.put_back(taken);
    }

    /// Keeps the `taken` sources unchanged.
    pub(crate) fn put_back(&self, taken: Sources) {
        *self.0.lock() = Some(taken);
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Drops the kept lookups after [`KEPT_FOR`], and never returns. Runs while the connection
    /// waits for a request, so that a deleted partition does not stay in memory for that whole
    /// wait.
    pub(crate) async fn expire(&self, env: &Env) -> Infallible {
        if self.0.lock().is_some() {
            env.sleep(KEPT_FOR).await;
            self.clear();
        }
        std::future::pending().await
    }
}

// === impl Source ===

impl Source {
    /// Whether this lookup was made for the same partition and leader epoch as `wanted`.
    pub(crate) fn is_for(&self, wanted: &Wanted) -> bool {
        let known = &self.wanted;
        known.index == wanted.index
            && known.topic == wanted.topic
            && known.current_epoch == wanted.current_epoch
    }
}

// === impl Sources ===

impl Sources {
    pub(crate) fn notify(&self) -> Arc<Notify> {
        self.notify.clone()
    }

    /// Iterates over all partitions in the kept order, beginning with `first`. `None` if `first` is
    /// not kept.
    pub(crate) fn rotated_to(
        &self,
        first: &Wanted,
    ) -> Option<impl Iterator<Item = &Source> + Clone + use<'_>> {
        let at = self
            .sources
            .iter()
            .position(|source| source.is_for(first))?;
        Some(self.sources.range(at..).chain(self.sources.range(..at)))
    }

    pub(crate) fn count(&self) -> usize {
        self.sources.len()
    }

    /// Removes and returns the lookup that was made for the same partition and leader epoch as
    /// `wanted`.
    pub(crate) fn find(&mut self, wanted: &Wanted) -> Option<Source> {
        let found = self
            .sources
            .iter()
            .take(self.steps_left + 1)
            .position(|source| source.is_for(wanted));
        let steps = found.unwrap_or(self.sources.len());
        self.steps_left = self.steps_left.saturating_sub(steps);
        self.sources.rotate_left(found?);
        self.sources.pop_front()
    }
}
