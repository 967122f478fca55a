//! Repair, which copies the data that this node should hold and lacks from the brokers that have
//! it.
//!
//! ```text
//!   Sealing: fenced broker that is short ── tail, producer state ──> one that is not       (R24)
//!   sealed:  replica without all of it  ── facts, chunks ──> complete replica           (R33, R34)
//!            └─ every chunk, then every batch checked; fsync; in the chain; AddComplete
//!   corrupt: replica ── sound chunks ──> its own file, other replicas, the store       (R35)
//!   leader:  of a segment before which it has nothing ── producer state ──> a replica, or the store
//!   readers: of a segment that is not held here ── batches, times ──> complete replica
//!   controller: before it releases a copy ── verify ──> the other replicas, or the store    (R44)
//!   compactor: has others copy the new segment ([`spread`]) ── stage ──> replica ([`stage`])
//! ```
//! The segments to copy are derived from the image whenever a partition has changed ([`plan`]). The
//! segments with the fewest complete copies go first, a few at a time, and no faster than
//! [`RepairOptions::copy_rate`]. A failed copy is retried later from another holder. A file that is
//! already complete costs one request.
//!
//! # Invariant
//! I-SEAL-3: a broker is proposed as complete only after its own file was found to match the
//! segment byte for byte, and is synced. A copy that turns out to be corrupt stays listed with a
//! mark, and is read until a sound copy replaces it ([`rebuild`]). Only a copy whose file is gone
//! leaves the list of complete replicas (R35).

mod ask;
mod copier;
mod hosted;
mod import;
mod metrics;
mod plan;
mod producer_state;
mod rebuild;
mod remnant;
mod remote_read;
mod serve;
mod slices;
mod spread;
mod stage;
mod tail;
#[cfg(test)]
mod tests;
mod verify;
mod witness;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::Env;
use mainstem_log::{AppendTicket, Log, Moved, Partition, Remnant};
use mainstem_metadata::{Image, RemoveCopy, SegmentCopy, Topic};
use mainstem_peers::{Peers, Service};
use mainstem_record::{BrokerId, Member, Offset, PartitionId, SegmentId};
use parking_lot::Mutex;
use prometheus::Registry;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{ask::CopyClient, metrics::Metrics, serve::CopyService, stage::Staged, worker::Worker};
pub use self::{
    producer_state::TieredIndexes,
    rebuild::{TieredCopies, TieredCopy},
    spread::TooFewCopies,
};
use crate::{
    delay_limit::SharedDelayLimit, host::NotAppended, machine::FenceAnswer, throttle::Throttle,
};

/// The dynamic broker configs that override [`RepairOptions::copy_rate`] and [`RepairOptions::serve_rate`].
const COPY_RATE_CONFIG: &str = mainstem_config::THROTTLE_KEYS[0];
const SERVE_RATE_CONFIG: &str = mainstem_config::THROTTLE_KEYS[1];

/// The host of this node's partitions, as repair uses it. All methods except `copied` return at
/// once.
pub(crate) trait RepairHost: Clone + Send + Sync + 'static {
    /// Returns this broker's id and incarnation.
    fn me(&self) -> Member;
    /// The newest image.
    fn image(&self) -> Arc<Image>;
    /// Whether a topic is compacted.
    fn is_compacted(&self, topic: &Topic) -> bool;

    /// Subscribes to the partitions that change, in the image or locally.
    fn watch(&self) -> Arc<Moved>;
    /// The log of a partition that is open here.
    fn log(&self, id: PartitionId) -> Option<Partition>;
    /// Returns the current fence answer of a segment, or `None` if the segment is not fenced here.
    fn answer(&self, id: PartitionId, segment: SegmentId) -> Option<FenceAnswer>;
    /// Appends a copied tail to a fenced segment (R24). Waits only for room in the queue.
    fn copied(
        &self,
        id: PartitionId,
        segment: SegmentId,
        at: Offset,
        batches: Bytes,
    ) -> impl Future<Output = Result<AppendTicket, NotAppended>> + Send;
    /// Proposes that a copy is complete (R34).
    fn add_complete(&self, copy: SegmentCopy);
    /// Proposes that a complete copy is synced (R32).
    fn mark_durable(&self, copy: SegmentCopy);
    /// Proposes that a complete copy is corrupt (R35).
    fn mark_corrupt(&self, copy: SegmentCopy);
    /// Proposes that a copy must no longer be read (R35).
    fn remove_complete(&self, copy: RemoveCopy);
}

/// The settings of repair.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RepairOptions {
    /// The total rate at which this node copies sealed segments, in bytes per second.
    pub(crate) copy_rate: u64,
    /// The total rate at which this node reads sealed segments for other brokers' copies, in bytes
    /// per second.
    pub(crate) serve_rate: u64,
    /// The delay before a segment is copied if it has enough copies counting an offline broker.
    /// Most offline brokers return with their copy.
    pub(crate) offline_max: Duration,
}

/// A node's repair service, which both fetches and serves copies. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Repair<H: RepairHost> {
    inner: Arc<RepairInner<H>>,
}

struct RepairInner<H> {
    env: Env,
    host: H,
    log: Log,
    asker: CopyClient,
    metrics: Metrics,
    copying: Throttle,
    /// The limit on the slices in flight from each broker ([`slices`]).
    delay_limits: Mutex<BTreeMap<BrokerId, Arc<SharedDelayLimit>>>,
    offline_max: Duration,
    /// The segments for which a fetch is in flight ([`tail::FetchGuard`]).
    fetching: Mutex<BTreeSet<SegmentId>>,
    /// The compacted segments that were requested before the metadata listed them.
    staged: Mutex<BTreeMap<SegmentId, Staged>>,
    /// The segments passed to [`Repair::request`] since the worker's last check.
    requested: Mutex<BTreeMap<PartitionId, SegmentId>>,
    /// The last source of producer state; unset while tiering is off.
    tiered: OnceLock<Box<dyn TieredIndexes>>,
    /// The last source of rebuilds; unset while tiering is off.
    tiered_copies: OnceLock<Box<dyn TieredCopies>>,
    /// The locally corrupt segments whose rebuild has failed.
    not_rebuilt: Mutex<BTreeSet<SegmentId>>,
    /// The missing segments whose last copy has failed for lack of disk space.
    without_room: Mutex<BTreeSet<SegmentId>>,
    /// The local remnants of segments that have no complete copy anywhere.
    remnants: Mutex<BTreeMap<(PartitionId, SegmentId), Remnant>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

// === impl Repair ===

impl<H: RepairHost> Repair<H> {
    /// Starts to serve copies, and to fetch the copies that this node lacks. Without `peers`, only
    /// local files are verified.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub(crate) fn start(
        env: &Env,
        peers: Option<&Peers>,
        host: &H,
        log: &Log,
        options: RepairOptions,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::register(registry)?;
        let inner = RepairInner {
            env: env.clone(),
            host: host.clone(),
            log: log.clone(),
            asker: CopyClient::new(peers.cloned()),
            metrics,
            copying: throttle(env, host, COPY_RATE_CONFIG, options.copy_rate),
            delay_limits: Mutex::default(),
            offline_max: options.offline_max,
            fetching: Mutex::default(),
            staged: Mutex::default(),
            requested: Mutex::default(),
            tiered: OnceLock::new(),
            tiered_copies: OnceLock::new(),
            not_rebuilt: Mutex::default(),
            without_room: Mutex::default(),
            remnants: Mutex::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let repair = Self {
            inner: Arc::new(inner),
        };

        if let Some(peers) = peers {
            let serving = throttle(env, host, SERVE_RATE_CONFIG, options.serve_rate);
            // The reference is weak, because the peers hold the service and repair holds the peers.
            let copies = Arc::downgrade(&repair.inner);
            let service = CopyService::new(env, host.clone(), serving, copies);
            peers.serve(Service::COPY, Arc::new(service));
        }

        let worker = Worker::new(repair.clone());
        repair.spawn("repair", worker.run());
        Ok(repair)
    }

    /// Requests a local copy of a sealed segment that already has enough copies. The caller repeats
    /// the request until the copy exists.
    pub(crate) fn request(&self, id: PartitionId, segment: SegmentId) {
        self.inner.requested.lock().insert(id, segment);
    }

    pub(crate) fn segments_without_room(&self) -> usize {
        self.inner.without_room.lock().len()
    }

    /// Makes the object store a source of rebuilds. Only the first call counts.
    pub(crate) fn set_tiered_copies(&self, copies: Box<dyn TieredCopies>) {
        let _ = self.inner.tiered_copies.set(copies);
    }

    /// See [`RepairInner::awaits_rebuild`].
    pub(crate) fn awaits_rebuild(&self, id: PartitionId, segment: SegmentId) -> bool {
        self.inner.awaits_rebuild(id, segment)
    }

    /// Stops all copying, and waits for the tasks.
    pub(crate) async fn close(&self) {
        self.inner.stop.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let until_stop = crate::task::until_stop(self.inner.stop.clone(), Box::pin(work));
        let tracked = self.inner.tasks.track_future(until_stop);
        self.inner.env.spawn(name, tracked);
    }
}

impl<H: RepairHost> std::fmt::Debug for Repair<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Repair").finish_non_exhaustive()
    }
}

/// A throttle at the rate of a dynamic broker config, or else at the configured one.
fn throttle(env: &Env, host: &impl RepairHost, name: &'static str, configured: u64) -> Throttle {
    let host = host.clone();
    Throttle::changing(env, move || {
        let image = host.image();
        image
            .dynamic_config(host.me().broker, name)
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or(configured)
    })
}

/// Converts a digest from the metadata's byte form to a number.
fn digest_of(bytes: [u8; 16]) -> u128 {
    u128::from_be_bytes(bytes)
}
