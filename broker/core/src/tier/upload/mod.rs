//! The uploader, with which the leader of a tiered partition writes objects to the store and
//! deletes objects.
//!
//! [`scheduler`] runs one [`worker`] for each tiered partition that this node leads. The worker is
//! the only part of the node that commits the partition's manifests, and commits one at a time. The
//! worker also carries out local retention ([`super::retention`]) and the sweep ([`super::sweep`]).
//!
//! ```text
//! put pack ─> read it back ─> put and read back the manifest ─> CommitTier ─> verify ─> DropLocal
//! ```
//!
//! Safety rests on the metadata alone: a commit needs the next `seq`, and every key carries the
//! `seq` that the object was written for. So an object that the manifest of that `seq` or of a
//! later one does not name is never named again. Any node may delete such an object at any time,
//! even a node that has lost the leadership. Metadata that went back in time breaks this argument,
//! so a leader first makes sure that the store is not ahead.

mod catalog;
mod commit;
mod notices;
mod pack;
mod plan;
mod repair;
mod scheduler;
#[cfg(test)]
mod tests;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_metadata::Metadata;
use mainstem_record::{BrokerId, Offset, PartitionId};
use mainstem_replication::Throttle;
use mainstem_tier::Key;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

pub(super) use self::{
    catalog::Catalog,
    plan::SEGMENTS_MAX,
    repair::is_on_a_broker,
    worker::{DutyError, NextRun, PartitionView, UploadWorker},
};
use self::{commit::CommitMetrics, notices::Outbox};
use super::{Tiering, retention, scrub, sweep};
use crate::partition::{
    hold::ReaderHold,
    maintenance::{repack::Repacks, spans::Span},
};

/// The maximum number of packs that a node uploads concurrently. Each upload holds one part of a
/// multipart upload in memory.
const PACKS_IN_FLIGHT_MAX: usize = 6;
/// The maximum number of packs that a node verifies concurrently before dropping segments. Each
/// verification holds one response in memory.
const VERIFIES_IN_FLIGHT_MAX: usize = 4;
/// A node uploads one pack at a time, and verifies one, for each part of its memory budget of this
/// size, and for the remainder.
const BUDGET_BYTES_PER_PACK: usize = 192 << 20;
/// The maximum number of a node's partitions that do any other work in the store concurrently.
const OTHERS_IN_FLIGHT_MAX: usize = 32;
/// The maximum number of a partition's objects that are reported as corrupt and not yet handled. A
/// reader reports further objects again later.
const SUSPECTS_MAX: usize = 64;
/// The first pause after a failure, and while a worker polls for a condition that sends no wake-up.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// The state that the upload workers of a node share.
pub struct Uploads {
    /// The permits for pack uploads. The semaphore is fair and is acquired again for each commit,
    /// so one partition's backlog starves no other partition.
    packs: Semaphore,
    /// The number of permits of `packs`.
    packs_max: usize,
    verifies: Semaphore,
    others: Semaphore,
    throttle: Throttle,
    workers: Mutex<BTreeMap<PartitionId, Arc<UploadHandle>>>,
    outbox: Outbox,
    pub(crate) repacks: Arc<Repacks>,
    /// Keeps the segments on disk that the retained messages are derived from.
    pub(super) local_hold: ReaderHold,
}

/// A part of the broker that should never have to wait for the store, namely the retained messages.
pub trait LocalReader: Send + Sync {
    /// Returns the offset from which the reader may still read a partition, if any. The reader also
    /// tries to advance to `wanted`.
    fn needs_from(&self, id: PartitionId, wanted: Offset) -> Option<Offset>;
}

/// The state that a worker shares with the rest of the node.
pub(super) struct UploadHandle {
    wake: Notify,
    stop: CancellationToken,
    pub(super) state: Mutex<UploadHandleState>,
}

#[derive(Default)]
pub(super) struct UploadHandleState {
    /// Objects that were found corrupt or missing.
    pub(super) suspects: BTreeSet<Key>,
    /// A disk needs the space of the segments that begin at or below this offset.
    pub(super) released: Option<Offset>,
    /// True if the last listing has shown that the store is ahead of the metadata.
    pub(super) is_ahead: bool,
    /// True once a listing has shown that the store is not ahead.
    pub(super) is_checked: bool,
    /// The tiered segments for total retention, as of the last manifest that was loaded.
    history: Arc<[Span]>,
}

/// An exponential backoff.
#[derive(Default)]
pub(super) struct Backoff(Duration);

/// Starts the uploader, if tiering is on. The broker's [`LocalReader`] must already be set.
pub(crate) fn start(tiering: &Arc<Tiering>) -> Result<(), prometheus::Error> {
    let Some(tier) = tiering.tier() else {
        return Ok(());
    };

    let metrics = CommitMetrics::register(&tiering.node.registry)?;
    notices::serve(tiering);

    let tiering = || tiering.clone();
    let tier = || tier.clone();
    spawn(
        &tiering(),
        "tier uploads",
        scheduler::run(tiering(), tier(), metrics),
    );
    spawn(
        &tiering(),
        "tier notices",
        notices::forward(tiering(), tier()),
    );
    spawn(&tiering(), "tier scrub", scrub::run(tiering(), tier()));
    spawn(
        &tiering(),
        "tier low space",
        retention::watch_space(tiering()),
    );
    spawn(
        &tiering(),
        "tier deleted topics",
        sweep::empty_deleted_topics(tiering(), tier()),
    );

    Ok(())
}

fn spawn(tiering: &Tiering, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    let task = tiering
        .node
        .stop
        .clone()
        .run_until_cancelled_owned(Box::pin(task));
    tiering.node.spawn(name, async {
        task.await;
    });
}

/// The time between rounds.
pub(super) fn round(config: &Config) -> Duration {
    Duration::from_millis(config.tier.task_interval_ms)
}

// === impl Uploads ===

impl Uploads {
    /// Whether a pack is being uploaded, read back or committed.
    pub(super) fn is_busy(&self) -> bool {
        self.packs.available_permits() < self.packs_max
    }

    pub(super) fn new(env: &Env, config: &Config, metadata: Metadata) -> Self {
        let node = BrokerId(config.node_id);
        let configured = config.tier.copy_bytes_per_second;
        let rate = move || {
            let name = "remote.log.manager.copy.max.bytes.per.second";
            crate::node::in_force(&metadata.image(), node, name, configured)
        };
        let packs_max = env
            .memory()
            .bytes_max()
            .div_ceil(BUDGET_BYTES_PER_PACK)
            .clamp(1, PACKS_IN_FLIGHT_MAX);
        Self {
            packs: Semaphore::new(packs_max),
            packs_max,
            verifies: Semaphore::new(packs_max.min(VERIFIES_IN_FLIGHT_MAX)),
            others: Semaphore::new(OTHERS_IN_FLIGHT_MAX),
            throttle: Throttle::changing(env, rate),
            workers: Mutex::default(),
            outbox: Outbox::default(),
            repacks: Arc::default(),
            local_hold: ReaderHold::new(env),
        }
    }

    /// Installs the local reader. Only the first call has an effect.
    pub fn set_local_reader(&self, reader: Weak<dyn LocalReader>) {
        self.local_hold.serve(reader);
    }

    /// Returns the spans of a partition's manifest. The result is empty unless this node leads the
    /// partition and has loaded a manifest.
    pub(super) fn history(&self, id: PartitionId) -> Arc<[Span]> {
        let handle = self.handle(id);
        handle.map_or_else(Arc::default, |handle| handle.state.lock().history.clone())
    }

    /// Returns the partitions that this node leads, in order, except those for which the store is
    /// ahead.
    pub(super) fn led(&self) -> Vec<PartitionId> {
        let workers = self.workers.lock();
        let led = workers
            .iter()
            .filter(|worker| !worker.1.state.lock().is_ahead);
        led.map(|(id, _)| *id).collect()
    }

    /// Whether this node leads the partition, and has found the store ahead of the metadata.
    pub(super) fn is_ahead(&self, id: PartitionId) -> bool {
        self.handle(id)
            .is_some_and(|handle| handle.state.lock().is_ahead)
    }

    /// Whether this node leads the partition, and has found the store not ahead of the metadata.
    pub(super) fn is_checked(&self, id: PartitionId) -> bool {
        self.handle(id)
            .is_some_and(|handle| handle.state.lock().is_checked)
    }

    /// Returns the number of led partitions for which the store is ahead of the metadata.
    pub(super) fn count_ahead(&self) -> u64 {
        let workers = self.workers.lock();
        let ahead = workers
            .values()
            .filter(|handle| handle.state.lock().is_ahead);
        ahead.count() as u64
    }

    fn handle(&self, id: PartitionId) -> Option<Arc<UploadHandle>> {
        self.workers.lock().get(&id).cloned()
    }
}

// === impl UploadHandle ===

impl UploadHandle {
    /// Reports a corrupt or missing object to the worker.
    pub(super) fn suspect(&self, key: Key) {
        let suspects = &mut self.state.lock().suspects;
        if suspects.len() < SUSPECTS_MAX && suspects.insert(key) {
            self.wake.notify_one();
        }
    }

    fn release(&self, through: Offset) {
        let released = &mut self.state.lock().released;
        if *released < Some(through) {
            *released = Some(through);
            self.wake.notify_one();
        }
    }
}

// === impl Backoff ===

impl Backoff {
    /// Returns the next pause, which doubles up to `max`.
    pub(super) fn next(&mut self, max: Duration) -> Duration {
        self.0 = self.0.saturating_mul(2).max(PAUSE_MIN).min(max);
        self.0
    }
}
