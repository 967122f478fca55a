//! Keeps this node's copy of the users up to date, wherever the partition is led and held.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use mainstem_broker_core::{
    Core,
    coordinator::{InternalTopic, ReplayRecord},
};
use mainstem_broker_mapping::UserId;
use mainstem_record::{Offset, PartitionId, PartitionIndex};
use tokio::sync::watch;

use super::{record::Key, table::Table};

/// The only partition.
pub(super) const PARTITION: PartitionIndex = PartitionIndex(0);
/// The time that startup waits for a load that makes no progress. This is longer than a failover
/// takes.
const LOAD_STALL_MAX: Duration = Duration::from_secs(15);
/// The pause before the leader is asked again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// This node's copy of the users, built from the committed records applied so far.
pub(super) struct LocalCopy {
    pub(super) table: Table,
    /// Whether every new user counts as a change of rights. With a login service, a new user ends
    /// the service's logins of that name.
    announces_additions: bool,
    /// The key for false salts, which is written with the first user.
    pub(super) secret: OnceLock<Vec<u8>>,
    /// The offset below which every record is applied.
    reached: watch::Sender<Offset>,
    /// The id below which a user that is missing from the table counts as removed. This follows
    /// `reached`, except within sealed segments, where compaction may have left only a later record
    /// of the user.
    complete: AtomicI64,
    /// Whether rights have changed since `version` last grew.
    has_changed: AtomicBool,
    version: AtomicU64,
    pub(super) changes: watch::Sender<u64>,
}

// === impl LocalCopy ===

impl LocalCopy {
    pub(super) fn new(announces_additions: bool) -> Self {
        Self {
            table: Table::new(),
            announces_additions,
            secret: OnceLock::new(),
            reached: watch::Sender::new(Offset::ZERO),
            complete: AtomicI64::new(0),
            has_changed: AtomicBool::new(false),
            version: AtomicU64::new(0),
            changes: watch::Sender::new(0),
        }
    }

    pub(super) fn reached(&self) -> Offset {
        *self.reached.borrow()
    }

    /// Waits, without a limit, until every record below `end` is applied.
    pub(super) async fn reach(&self, end: Offset) {
        // The sender lives as long as `self`.
        let _ = self.reached.subscribe().wait_for(|at| *at >= end).await;
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    pub(super) fn is_removed(&self, name: &str, id: UserId) -> bool {
        // `complete` is read first, because the user may be applied between the two reads.
        let is_known = id.0 < self.complete.load(SeqCst);
        match self.table.id_of(name) {
            Some(present) => present.0 > id.0 || (present != id && is_known),
            None => is_known,
        }
    }

    /// Starts to follow the topic, and returns when all earlier committed records are applied.
    ///
    /// If the load stalls, this returns early, so that the bootstrap user can log in. The node is
    /// then not ready until the load has finished. A copy that no leader has confirmed is never
    /// used, because it could hold users that were removed long ago.
    pub(super) async fn load(self: &Arc<Self>, core: &Arc<Core>, topic: &InternalTopic) {
        core.set_loading_users(true);
        let id = topic.partition_id(PARTITION);
        self.start_following(core, topic);
        let local = self.clone();
        let node = core.clone();
        let loading = core.tasks.track_future(async move {
            let caught_up = node.stop.run_until_cancelled(local.catch_up(&node, id));
            node.set_loading_users(caught_up.await.is_none());
        });
        let mut loaded = core.env.start("load users", loading);
        let mut before = self.reached();
        while core.env.timeout(LOAD_STALL_MAX, &mut loaded).await.is_err() {
            if std::mem::replace(&mut before, self.reached()) == self.reached() {
                tracing::warn!(
                    partition = %topic.partition_name(PARTITION),
                    "failed to load users; until they are loaded, only the bootstrap user logs in"
                );
                return;
            }
        }
    }

    /// Waits, without a limit, until every change that has been acknowledged by now is applied.
    pub(super) async fn catch_up(&self, core: &Core, id: PartitionId) {
        loop {
            match core.routing.leader_end(id).await {
                Ok(end) => return self.reach(end.max(sealed_end(core, id))).await,
                Err(_) => core.env.sleep(RETRY_PAUSE).await,
            }
        }
    }

    pub(super) fn start_following(self: &Arc<Self>, core: &Arc<Core>, topic: &InternalTopic) {
        core.spawn(
            "follow users",
            self.clone().follow(core.clone(), topic.clone()),
        );
    }

    async fn follow(self: Arc<Self>, core: Arc<Core>, topic: InternalTopic) {
        let id = topic.partition_id(PARTITION);
        let mut each = |record: ReplayRecord<'_>| self.apply(&record);
        let reached = |at| self.advance(at, sealed_end(&core, id));
        topic.follow(PARTITION, &mut each, &reached).await;
    }

    pub(super) fn apply(&self, record: &ReplayRecord<'_>) {
        match (Key::decode(record.key), record.value) {
            (Some(Key::User(name)), value) => {
                let is_announced = self.announces_additions && self.table.id_of(name).is_none();
                let has_changed = self.table.apply(name, record.offset, value) || is_announced;
                self.has_changed.fetch_or(has_changed, SeqCst);
            }
            (Some(Key::Secret), Some(secret)) => {
                self.secret.get_or_init(|| secret.to_vec());
            }
            _ => tracing::error!(
                offset = record.offset.0,
                "skipped unknown record among the users"
            ),
        }
    }

    /// Records that every record below `at` is applied. The version grows before any waiter is
    /// woken.
    pub(super) fn advance(&self, at: Offset, sealed_end: Offset) {
        // Another replica may know less than the one that was read before.
        let at = at.max(self.reached());
        let is_complete = at >= sealed_end;
        if is_complete {
            self.complete.store(at.0, SeqCst);
        }
        // A removal may show only once the copy is complete, so the change is announced again then.
        if self.has_changed.fetch_and(!is_complete, SeqCst) {
            let version = self.version.fetch_add(1, SeqCst) + 1;
            self.changes.send_replace(version);
        }
        self.reached.send_replace(at);
    }
}

/// The base of the last segment. All earlier records are committed, and only earlier records are
/// ever compacted.
fn sealed_end(core: &Core, id: PartitionId) -> Offset {
    let image = core.image();
    let last = image
        .partition(id)
        .and_then(|record| record.segments.last());
    last.map_or(Offset::ZERO, |segment| segment.base)
}
