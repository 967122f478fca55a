//! The partitions that this node hosts. Each has a log, and a state machine that decides this
//! node's actions in the open segment.
//!
//! ```text
//!  metadata image ──> reconcile ──> Hosted { log, machine } <── streams: follow, ack, append, learn_hw
//!                                        │                  <── controller: fence
//!             effects: high watermark,   │                  <── repair: copied tails, copies
//!             AlterIsr, SealAndOpen  <───┘
//! ```
//!
//! # Use by the other modules
//! - **Streams, follower side**: [`Host::watch`] reports the partitions that have changed, and
//!   [`Host::following`] returns the leader and the position to follow. [`Host::append`] takes the
//!   leader's batches. Once the ticket completes, [`Host::written`] returns the offset that may be
//!   acknowledged (R9, R10, R11, R22). [`Host::learn_hw`] takes the leader's high watermark.
//! - **Streams, leader side**: [`Host::follow`] admits a follower to a segment and returns the log
//!   to read from ([`mainstem_log::Partition::read_tail`], woken by
//!   [`mainstem_log::Partition::subscribe_moved`]). [`Host::acked`] counts the follower's
//!   acknowledgements.
//! - **Controller**: [`LocalParty`] fences this node's segments and answers the controller (R22),
//!   including this node's own controller.
//! - **Repair**: [`Host::hosted`] returns the log, and [`Host::copied`] takes a copied tail (R24).
//!   [`Host::proposals`] batches AddComplete, MarkDurable and RemoveComplete. The segments that are
//!   missing locally are found from the image ([`Host::image`], [`Host::watch`]).
//!
//! # Ordering
//! Each partition has at most one change of its chain or role in flight. A state machine is fed
//! under one short lock per partition, and the effects are performed outside that lock. No code
//! waits while holding the lock.

mod chain;
mod disk;
mod drain;
mod failed;
mod fence;
mod flush;
mod follow;
mod hosted;
mod lag;
mod lead;
mod loss;
mod open;
mod party;
mod proposals;
mod queue;
mod reconcile;
mod register;
mod replaced;
mod reserve;
mod roll;
mod set_aside;
mod spec;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, AtomicU64},
    sync::{Arc, OnceLock},
    time::Duration,
};

use dashmap::DashMap;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_log::{Log, Moved};
use mainstem_metadata::{Image, IncarnationFile, Metadata};
use mainstem_record::{Member, PartitionId, PartitionName, SegmentId};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::{
    disk::Disk,
    follow::{Following, NotAppended},
    hosted::Hosted,
    party::LocalParty,
    proposals::Proposals,
    register::Registration,
};
use self::{failed::Backoff, lag::LedSegments, reconcile::ReconcileQueue, roll::HandOverHook};
pub use self::{lag::Lag, roll::RollError};
use crate::{
    Policies,
    controller::Placer,
    machine::{Balancing, Timers},
};

/// The number of lock stripes that serialise the opening and removal of partitions.
const OPEN_LOCKS: usize = 256;

/// The partitions hosted by one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Host {
    inner: Arc<HostInner>,
}

/// The dependencies of a [`Host`].
pub(crate) struct HostParts {
    pub(crate) env: Env,
    pub(crate) metadata: Metadata,
    pub(crate) log: Log,
    pub(crate) policies: Arc<dyn Policies>,
    pub(crate) me: Member,
    pub(crate) incarnation_file: IncarnationFile,
    pub(crate) is_intact: bool,
    pub(crate) placer: Placer,
}

struct HostInner {
    env: Env,
    metadata: Metadata,
    log: Log,
    policies: Arc<dyn Policies>,
    me: Member,
    incarnation_file: IncarnationFile,
    /// Whether the page cache has survived the restart (R2).
    is_intact: bool,
    placer: Placer,
    timers: Timers,
    /// A lock that is held while a partition is rolled at the log's request.
    rolling: tokio::sync::Mutex<()>,
    /// The places for the rolls that the controller has ordered.
    ordered_rolls: Semaphore,
    /// The led partitions that wait for a roll to their topic's flush policy.
    stale_flush: Moved,
    /// The hook that runs before a roll moves a leadership to another broker.
    before_hand_over: OnceLock<HandOverHook>,
    /// The delay before a roll replaces a stalled follower.
    seal_backoff: Duration,
    hosted: DashMap<PartitionId, Arc<Hosted>, FxBuildHasher>,
    /// The failed partitions, each with the reason.
    failed: DashMap<PartitionId, String, FxBuildHasher>,
    /// The pauses between the repairs of partitions whose logs have failed (R50).
    backoffs: Mutex<BTreeMap<PartitionId, Backoff>>,
    /// The number of times that a partition could not be opened or rolled for lack of space.
    space_errors: AtomicU64,
    /// The number of times that a partition could not be opened or rolled for another fault of the
    /// disk or the process.
    file_errors: AtomicU64,
    /// Striped locks, one of which is held while a partition is opened or removed.
    open_locks: [tokio::sync::Mutex<()>; OPEN_LOCKS],
    /// Segments that this node helps to seal without being a replica (R23).
    recruited: Mutex<BTreeMap<PartitionId, SegmentId>>,
    /// The open segments that an earlier incarnation (R49) or a failed log (R50) may have written,
    /// and whose log is not open yet.
    inherited: Mutex<BTreeSet<SegmentId>>,
    /// The controller requests that are being processed, by kind and segment.
    asked: Mutex<BTreeSet<(&'static str, SegmentId)>>,
    watchers: Mutex<Vec<Arc<Moved>>>,
    changes: watch::Sender<u64>,
    /// True once the start has opened all partitions.
    is_open: AtomicBool,
    proposals: Proposals,
    work: Mutex<ReconcileQueue>,
    /// The partitions whose log has moved, among the partitions that this node leads with
    /// followers.
    moved: Arc<Moved>,
    /// The partitions whose state machines have deadlines.
    ticking: Mutex<BTreeSet<PartitionId>>,
    ticks: Notify,
    led_segments: Mutex<LedSegments>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

// === impl Host ===

impl Host {
    /// Creates a host without partitions. [`Host::run`] opens the partitions.
    pub(crate) fn new(parts: HostParts, config: &Config) -> Self {
        let inherited = loss::inherited(&parts.metadata.image(), parts.me);
        let inner = HostInner {
            env: parts.env,
            metadata: parts.metadata,
            log: parts.log,
            policies: parts.policies,
            me: parts.me,
            incarnation_file: parts.incarnation_file,
            is_intact: parts.is_intact,
            placer: parts.placer,
            timers: timers(config),
            rolling: tokio::sync::Mutex::default(),
            ordered_rolls: Semaphore::new(roll::ORDERED_ROLLS_MAX),
            stale_flush: Moved::default(),
            before_hand_over: OnceLock::new(),
            seal_backoff: Duration::from_millis(config.cluster.segment_seal_backoff_ms),
            hosted: DashMap::default(),
            failed: DashMap::default(),
            backoffs: Mutex::default(),
            space_errors: AtomicU64::new(0),
            file_errors: AtomicU64::new(0),
            open_locks: std::array::from_fn(|_| tokio::sync::Mutex::new(())),
            recruited: Mutex::default(),
            inherited: Mutex::new(inherited),
            asked: Mutex::default(),
            watchers: Mutex::default(),
            changes: watch::Sender::new(0),
            is_open: AtomicBool::new(false),
            proposals: Proposals::default(),
            work: Mutex::default(),
            moved: Arc::default(),
            ticking: Mutex::default(),
            ticks: Notify::new(),
            led_segments: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns this broker's id and incarnation.
    pub(crate) fn me(&self) -> Member {
        self.inner.me
    }

    /// The metadata service.
    pub(crate) fn metadata(&self) -> &Metadata {
        &self.inner.metadata
    }

    /// The segment log.
    pub(crate) fn log(&self) -> &Log {
        &self.inner.log
    }

    /// Returns the data directory's incarnation file.
    pub(crate) fn incarnation_file(&self) -> &IncarnationFile {
        &self.inner.incarnation_file
    }

    /// Returns the source of the topics' log settings.
    pub(crate) fn policies(&self) -> &dyn Policies {
        &*self.inner.policies
    }

    /// Returns the protocol's timers.
    pub(crate) fn timers(&self) -> Timers {
        self.inner.timers
    }

    /// The newest image.
    pub(crate) fn image(&self) -> Arc<Image> {
        self.inner.metadata.image()
    }

    /// Returns a partition's name for messages. Allocates.
    pub(crate) fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.image().partition_name(id)
    }

    /// A partition that is open here.
    pub(crate) fn hosted(&self, id: PartitionId) -> Option<Arc<Hosted>> {
        self.inner
            .hosted
            .get(&id)
            .map(|entry| entry.value().clone())
    }

    /// All partitions that are open here, by id.
    pub(crate) fn all(&self) -> Vec<Arc<Hosted>> {
        let mut all: Vec<_> = self
            .inner
            .hosted
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()))
            .collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all.into_iter().map(|(_, hosted)| hosted).collect()
    }

    /// Subscribes to the partitions that are opened or closed, or change their segment, role or
    /// leader. All currently open partitions are reported at once.
    pub(crate) fn watch(&self) -> Arc<Moved> {
        let moved = Arc::new(Moved::default());
        self.inner.watchers.lock().push(moved.clone());
        moved.add_all(self.all().iter().map(|hosted| hosted.id()));
        moved
    }

    /// Returns the queues that batch metadata proposals over all partitions.
    pub(crate) fn proposals(&self) -> &Proposals {
        &self.inner.proposals
    }

    /// Returns a watch that changes whenever the partitions that this node leads or holds change.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    fn notify_watchers(&self, id: PartitionId) {
        for watcher in self.inner.watchers.lock().iter() {
            watcher.add(id);
        }
        self.inner.changes.send_modify(|count| *count += 1);
    }

    /// Whether the host is about to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.inner.stop.is_cancelled()
    }

    /// Starts a task that ends with the host.
    pub(crate) fn spawn(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let until_stop = crate::task::until_stop(self.inner.stop.clone(), Box::pin(future));
        self.inner
            .env
            .spawn(name, self.inner.tasks.track_future(until_stop));
    }
}

/// The configured timers.
fn timers(config: &Config) -> Timers {
    let cluster = &config.cluster;
    Timers {
        session_timeout: Duration::from_millis(cluster.session_timeout_ms),
        lag_max: Duration::from_millis(cluster.replica_lag_ms_max),
        stall_max: Duration::from_millis(cluster.replica_stall_ms_max),
        answer_wait: Duration::from_millis(cluster.seal_answer_wait_ms),
        copy_wait: Duration::from_millis(cluster.seal_copy_wait_ms),
        freeze_max: Duration::from_millis(cluster.seal_freeze_ms_max),
        away_max: Duration::from_millis(cluster.replica_away_ms_max),
        balancing: Balancing {
            interval: Duration::from_secs(cluster.leader_imbalance_s_max),
            leaders: cluster.rebalances_leaders,
            replicas: cluster.rebalances_replicas,
        },
        unclean_timeout: Duration::from_millis(cluster.unclean_recovery_timeout_ms),
        ..Timers::default()
    }
}
