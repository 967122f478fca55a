//! The partitions that a connection keeps looked up and subscribed from one Fetch to the next.
//!
//! A consumer that waits asks for the same partitions twice a second, with or without a fetch session.
//! What a look-up has found holds until the metadata or this node's leadership changes. Rights and offsets
//! are not kept: every Fetch checks them anew.

use std::{collections::VecDeque, convert::Infallible, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use mainstem_broker_kafka::{FetchPartition, FetchSubscription, Isolation, KafkaBroker};
use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::session::Wanted;

/// Fewer partitions are cheap to look up. More would be too much memory outside the budget of requests.
const PARTITIONS: std::ops::RangeInclusive<usize> = 4..=10_000;
/// How long they are kept for a connection that sends nothing.
const KEPT_FOR: Duration = Duration::from_secs(1);
/// A Fetch searches this many times through what was kept. Clients only rotate their lists.
const SEARCHES_MAX: usize = 4;

/// What the last Fetch of a connection has left.
#[derive(Default)]
pub(crate) struct Kept(Mutex<Option<Sources>>);

/// The partitions of one Fetch.
pub(crate) struct Sources {
    stamp: Stamp,
    /// What their subscriptions wake.
    notify: Arc<Notify>,
    sources: VecDeque<Source>,
    steps_left: usize,
}

/// One partition, as it was found.
pub(crate) struct Source {
    pub(crate) wanted: Wanted,
    pub(crate) partition: FetchPartition,
    /// It has no threshold.
    pub(crate) subscription: Option<FetchSubscription>,
}

/// All that a look-up depends on beside the request's entry.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    image_version: u64,
    opened: u64,
    isolation: Isolation,
}

// === impl Kept ===

impl Kept {
    /// What still holds for a Fetch of so many partitions, which has not looked up or read any yet. `None`
    /// if nothing of that Fetch is to be kept.
    pub(crate) fn take(
        &self,
        broker: &KafkaBroker,
        isolation: Isolation,
        partitions: usize,
    ) -> Option<Sources> {
        let kept = self.0.lock().take();
        // A gateway's partitions are tails, which cost their leaders something.
        if !PARTITIONS.contains(&partitions) || broker.is_gateway() {
            return None;
        }
        let stamp = Stamp {
            image_version: broker.image().version,
            opened: *broker.core().opened_partitions().borrow(),
            isolation,
        };
        let kept = kept.filter(|kept| kept.stamp == stamp);
        let mut kept = kept.unwrap_or_else(|| Sources {
            stamp,
            notify: Arc::default(),
            sources: VecDeque::new(),
            steps_left: 0,
        });
        kept.steps_left = kept.sources.len() * SEARCHES_MAX;
        // The first read sees all that has happened so far.
        let _ = kept.notify.notified().now_or_never();
        Some(kept)
    }

    /// Keeps `sources` in the place of those that were `taken`.
    pub(crate) fn put(&self, mut taken: Sources, sources: impl Iterator<Item = Source>) {
        taken.sources.clear();
        taken.sources.extend(sources);
        taken.sources.shrink_to(2 * taken.sources.len());
        self.put_back(taken);
    }

    /// Keeps what was `taken` as it is.
    pub(crate) fn put_back(&self, taken: Sources) {
        *self.0.lock() = Some(taken);
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Runs while the connection waits for a request. A deleted partition must not stay in memory for that long.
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
    /// Whether it was found for the same name and leader epoch.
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

    /// All partitions in the order in which they were kept, beginning with the one for `first`.
    pub(crate) fn rotated_to(
        &self,
        first: &Wanted,
    ) -> Option<impl Iterator<Item = &Source> + Clone + use<'_>> {
        let at = self.sources.iter().position(|it| it.is_for(first))?;
        Some(self.sources.range(at..).chain(self.sources.range(..at)))
    }

    pub(crate) fn count(&self) -> usize {
        self.sources.len()
    }

    /// Takes out the partition that was found for the same name and leader epoch.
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
