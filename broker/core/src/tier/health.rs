//! Checks whether the store may be used: the store must answer, and `store.json` must name this
//! cluster.
//!
//! The controller writes the marker `store.json` into an empty store, and then records that in the
//! metadata. After that, only a restore writes the marker, so an emptied or mistyped store counts
//! as down and is not silently treated as new. A node whose `file://` directory differs from the
//! controller's never finds the marker.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_metadata::{Command, Metadata, ProposeError};
use mainstem_tier::{Key, Marker, MarkerError, StoreError};
use tokio::sync::watch;

use super::{Tier, Tiering};

/// The timeout of a health check.
const CHECK_LIMIT: Duration = Duration::from_secs(5);

/// The timeout of a health check while packs are uploaded. Uploads may saturate a slow link, and a
/// failed check discards the uploads.
const BUSY_CHECK_LIMIT: Duration = Duration::from_secs(15);

/// The first pause between checks while the store is down, and the minimum pause after a failed
/// request.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The reason why the store may not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TierDown {
    /// The node has just started.
    #[error("the store has not been checked yet")]
    NotChecked,
    /// The marker cannot be read.
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// The store is new.
    #[error(
        "the store is not claimed yet: the controller writes store.json once it has tiered \
         storage enabled"
    )]
    Unclaimed,
    /// The store has no marker, and is not new.
    #[error(
        "store.json is missing, but the store has topics of another cluster: change \
         mainstem.tier.url or, if that cluster is gone for good, take the store over with \
         `mainstem tier restore`"
    )]
    Occupied,
    /// The controller cannot write the marker.
    #[error("failed to write store.json: {0}")]
    Claim(StoreError),
    /// The marker was written earlier, and is missing now.
    #[error("store.json is missing: the store was emptied, or mainstem.tier.url names another one")]
    Missing,
    /// The marker names this other cluster.
    #[error(
        "store.json names another cluster ({0}): change mainstem.tier.url or, if that cluster is \
         gone for good, take the store over with `mainstem tier restore`"
    )]
    Foreign(String),
}

/// The result of the most recently started check that has completed.
pub(super) struct Health {
    checks: AtomicU64,
    last: watch::Sender<(u64, Result<(), TierDown>)>,
}

/// The parts of the metadata that change when the store is claimed, or is taken over by a restore.
/// While the store is down, such a change ends the node's backoff early.
#[derive(PartialEq, Eq)]
struct ClaimSigns {
    is_marked: bool,
    topics: usize,
}

/// Checks the store once a round, and sooner after a failed request or while the store is down.
pub(super) async fn watch(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let node = &tiering.node;
    let round = Duration::from_millis(node.config.tier.task_interval_ms);
    let backoff_max = round.min(Duration::from_millis(node.config.tier.retry_backoff_ms_max));
    let backoff_min = BACKOFF_MIN.min(backoff_max);

    let rounds = async {
        let mut backoff = backoff_min;
        loop {
            tier.forget_deleted(&node.image());
            let before = ClaimSigns::of(&node.metadata);
            if tier.check_and_claim().await.is_err() {
                node.env.sleep(backoff_min).await;
                let changed = before.changed(&node.metadata);
                let _ = node.env.timeout(backoff - backoff_min, changed).await;
                backoff = backoff.saturating_mul(2).min(backoff_max);
                continue;
            }

            backoff = backoff_min;
            if node.env.timeout(round, tier.timed.failed()).await.is_ok() {
                node.env.sleep(backoff_min).await;
            }
        }
    };
    node.stop.run_until_cancelled(rounds).await;
}

// === impl ClaimSigns ===

impl ClaimSigns {
    fn of(metadata: &Metadata) -> Self {
        let image = metadata.image();
        Self {
            is_marked: image.tier.store_marked,
            topics: image.topics.len(),
        }
    }

    async fn changed(self, metadata: &Metadata) {
        let mut changes = metadata.changes();
        while Self::of(metadata) == self && changes.changed().await.is_ok() {}
    }
}

// === impl Health ===

impl Default for Health {
    fn default() -> Self {
        Self {
            checks: AtomicU64::new(1),
            last: watch::Sender::new((0, Err(TierDown::NotChecked))),
        }
    }
}

impl Health {
    pub(super) fn get(&self) -> Result<(), TierDown> {
        self.last.borrow().1.clone()
    }
}

// === impl Tier ===

impl Tier {
    /// Reads `store.json` again, and updates the health that [`Self::store`] reports.
    pub(crate) async fn check(&self) -> Result<(), TierDown> {
        let number = self.health.checks.fetch_add(1, Ordering::Relaxed);
        self.publish(number, self.probe().await)
    }

    /// Waits until the store may be used.
    pub(crate) async fn wait_up(&self) {
        let mut last = self.health.last.subscribe();
        // The sender lives as long as `self`.
        let _ = last.wait_for(|(_, result)| result.is_ok()).await;
    }

    async fn check_and_claim(&self) -> Result<(), TierDown> {
        let number = self.health.checks.fetch_add(1, Ordering::Relaxed);
        let mut result = self.probe().await;
        if result == Err(TierDown::Unclaimed) && self.metadata.leadership().borrow().leads {
            result = self.claim().await;
        }
        self.publish(number, result)
    }

    async fn probe(&self) -> Result<(), TierDown> {
        // The image is loaded first. The metadata's note follows the marker, so a marker counts as
        // missing only if the note is older than the read.
        let image = self.metadata.image();
        match self.read_marker().await? {
            Some(marker) if marker.cluster_id != image.cluster_id => {
                Err(TierDown::Foreign(marker.cluster_id))
            }
            _ if !image.tier.store_marked => Err(TierDown::Unclaimed),
            Some(_) => Ok(()),
            None => Err(TierDown::Missing),
        }
    }

    async fn read_marker(&self) -> Result<Option<Marker>, MarkerError> {
        let limit = if self.uploads.is_busy() {
            BUSY_CHECK_LIMIT
        } else {
            CHECK_LIMIT
        };
        let read = self.env.timeout(limit, Marker::read(&*self.store));
        read.await.unwrap_or_else(|_| {
            let why = format!("timed out after {} s", limit.as_secs());
            Err(MarkerError::Store(StoreError::Unavailable(why)))
        })
    }

    async fn claim(&self) -> Result<(), TierDown> {
        let unclaimed = |_: ProposeError| TierDown::Unclaimed;
        // A deposed controller must not treat a store as new that the next controller has claimed.
        self.metadata.barrier().await.map_err(unclaimed)?;
        let image = self.metadata.image();
        if image.tier.store_marked {
            return self.probe().await;
        }

        if self.read_marker().await?.is_none() {
            if self.has_topics().await.map_err(TierDown::Claim)? {
                return Err(TierDown::Occupied);
            }
            let marker = Marker::new(&image.cluster_id);
            marker.claim(&*self.store).await.map_err(TierDown::Claim)?;
        }

        // Another cluster may have written a marker at the same time.
        match self.read_marker().await? {
            Some(marker) if marker.cluster_id == image.cluster_id => {
                let note = Command::MarkTierStore;
                self.metadata.propose(note).await.map_err(unclaimed)?;
                Ok(())
            }
            Some(marker) => Err(TierDown::Foreign(marker.cluster_id)),
            None => Err(TierDown::Unclaimed),
        }
    }

    /// Whether the store holds an object of any topic. A page may be empty although more follow, as
    /// behind many delete markers.
    async fn has_topics(&self) -> Result<bool, StoreError> {
        let mut token = None;
        loop {
            let page = self.store.list(Key::TOPICS_PREFIX, token).await?;
            let mut objects = page.objects.iter();
            if objects.any(|object| Key::parse(&object.key).is_some()) {
                return Ok(true);
            }

            token = page.next;
            if token.is_none() {
                return Ok(false);
            }
        }
    }

    fn publish(&self, number: u64, result: Result<(), TierDown>) -> Result<(), TierDown> {
        self.health.last.send_if_modified(|last| {
            if number < last.0 {
                return false;
            }
            let is_changed = last.1 != result;
            *last = (number, result.clone());
            self.metrics.up.set(i64::from(result.is_ok()));
            let store = self.location.as_str();
            match &result {
                _ if !is_changed || self.timed.is_closed() => {}
                Ok(()) => tracing::info!(store, "the store of tiered storage is up"),
                Err(TierDown::Unclaimed) => {
                    tracing::info!(
                        store,
                        "waiting for the controller to claim the store of tiered storage"
                    );
                }
                Err(error) => tracing::warn!(store, %error, "the store of tiered storage is down"),
            }
            is_changed
        });
        result
    }
}
