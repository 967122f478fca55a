//! The partitions that this node hosts: for each its log, and the machine that decides what this
//! node does in the open segment.
//!
//! ```text
//!  metadata image ──> reconcile ──> Hosted { log, machine } <── streams: follow, ack, append, told
//!                                        │                  <── controller: fence
//!             effects: high watermark,   │                  <── repair: copied tails, copies
//!             AlterIsr, SealAndOpen  <───┘
//! ```
//!
//! # How the other parts use it
//! - **Streams, follower side**: [`Host::watch`] tells which partitions have changed;
//!   [`Host::following`] says whom to follow in a partition, from where on. [`Host::append`] takes
//!   what the leader sends; once its ticket is through, [`Host::written`] says what may be
//!   acknowledged (R9, R10, R11, R22). [`Host::told`] takes the leader's high watermark.
//! - **Streams, leader side**: [`Host::follow`] admits a follower to a segment and gives the log to
//!   read from ([`mainstem_log::Partition::read_tail`], woken by
//!   [`mainstem_log::Partition::subscribe_moved`]); [`Host::acked`] counts what it holds.
//! - **Controller**: [`LocalParty`] fences segments of this node and answers for them (R22), also
//!   for the controller of this node.
//! - **Repair**: [`Host::hosted`] gives the log; [`Host::copied`] takes a copied tail (R24);
//!   [`Host::proposals`] batches AddComplete, MarkDurable and RemoveComplete. What this node should
//!   hold and does not is read from the image ([`Host::image`], [`Host::watch`]).
//!
//! # Order
//! One change of a chain or a role at a time per partition. Machines are fed under one short lock per
//! partition, and what they return is carried out outside of it; nothing waits under that lock.

mod chain;
mod disk;
mod drain;
mod fence;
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
mod roll;
mod set_aside;
mod spec;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicU64},
    time::Duration,
};

use dashmap::DashMap;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_log::{Log, Moved};
use mainstem_metadata::{Image, IncarnationFile, Metadata};
use mainstem_record::{Member, PartitionId, PartitionName, SegmentId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::reconcile::Work;
pub(crate) use self::{
    disk::Disk,
    follow::{Following, NotAppended},
    hosted::Hosted,
    party::LocalParty,
    proposals::Proposals,
    register::Registration,
};
pub use self::{lag::Lag, roll::RollError};
use crate::{
    Policies,
    controller::Placer,
    machine::{Balancing, Timers},
};

/// Into how many sets partitions fall of which one at a time is opened or removed.
const DOORS: usize = 256;

/// The partitions hosted by one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Host {
    inner: Arc<Inner>,
}

/// What a host stands on.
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

struct Inner {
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
    /// Held while a partition is rolled because its log asks for it.
    rolling: tokio::sync::Mutex<()>,
    /// How long no planned seal follows one that a slow replica has caused.
    seal_backoff: Duration,
    hosted: DashMap<PartitionId, Arc<Hosted>>,
    /// Partitions that do not work, with the reason.
    failed: DashMap<PartitionId, String>,
    /// How often a partition could not be opened or go on to its next segment for lack of space.
    space_errors: AtomicU64,
    /// How often a partition could not be opened or rolled for another fault of the disk or the process.
    file_errors: AtomicU64,
    /// Held while a partition of the set is opened or removed.
    doors: [tokio::sync::Mutex<()>; DOORS],
    /// Segments that this node helps to seal without being a replica (R23).
    recruited: Mutex<BTreeMap<PartitionId, SegmentId>>,
    /// Open segments that an earlier incarnation may have written, until their log is open (R49).
    inherited: Mutex<BTreeSet<SegmentId>>,
    /// What controllers have asked and is being worked on.
    asked: Mutex<BTreeSet<(&'static str, SegmentId)>>,
    watchers: Mutex<Vec<Arc<Moved>>>,
    changes: watch::Sender<u64>,
    /// All that was to be opened at the start is.
    is_open: AtomicBool,
    proposals: Proposals,
    work: Mutex<Work>,
    /// Partitions whose log has moved, of those that are led with others.
    moved: Arc<Moved>,
    /// Partitions whose machines have deadlines.
    ticking: Mutex<BTreeSet<PartitionId>>,
    ticks: Notify,
    tasks: TaskTracker,
    stop: CancellationToken,
}

// === impl Host ===

impl Host {
    /// A host without partitions; [`Host::run`] opens them.
    pub(crate) fn new(parts: HostParts, config: &Config) -> Self {
        let inherited = loss::inherited(&parts.metadata.image(), parts.me);
        let inner = Inner {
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
            seal_backoff: Duration::from_millis(config.cluster.segment_seal_backoff_ms),
            hosted: DashMap::default(),
            failed: DashMap::default(),
            space_errors: AtomicU64::new(0),
            file_errors: AtomicU64::new(0),
            doors: std::array::from_fn(|_| tokio::sync::Mutex::new(())),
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
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// This broker, in this life.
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

    /// What this data directory says of this life.
    pub(crate) fn incarnation_file(&self) -> &IncarnationFile {
        &self.inner.incarnation_file
    }

    /// What the log has to know of topics.
    pub(crate) fn policies(&self) -> &dyn Policies {
        &*self.inner.policies
    }

    /// When machines act.
    pub(crate) fn timers(&self) -> Timers {
        self.inner.timers
    }

    /// The newest image.
    pub(crate) fn image(&self) -> Arc<Image> {
        self.inner.metadata.image()
    }

    /// A partition's name for messages. It allocates.
    pub(crate) fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.image().partition_name(id)
    }

    /// A partition that is open here.
    pub(crate) fn hosted(&self, id: PartitionId) -> Option<Arc<Hosted>> {
        self.inner.hosted.get(&id).map(|it| it.value().clone())
    }

    /// All partitions that are open here, by id.
    pub(crate) fn all(&self) -> Vec<Arc<Hosted>> {
        let mut all: Vec<_> = self
            .inner
            .hosted
            .iter()
            .map(|it| it.value().clone())
            .collect();
        all.sort_unstable_by_key(|hosted| hosted.id());
        all
    }

    /// Tells from now on which partitions have changed: opened, closed, another segment, role or
    /// leader. All that are open now are told at once.
    pub(crate) fn watch(&self) -> Arc<Moved> {
        let moved = Arc::new(Moved::default());
        self.inner.watchers.lock().push(moved.clone());
        moved.add_all(self.all().iter().map(|hosted| hosted.id()));
        moved
    }

    /// What is proposed to metadata, over all partitions at once.
    pub(crate) fn proposals(&self) -> &Proposals {
        &self.inner.proposals
    }

    /// Moves after each change of what is led or held here.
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
