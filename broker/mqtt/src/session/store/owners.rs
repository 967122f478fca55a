//! Session ownership, and this node's applied copy of `__mqtt_sessions`.
//!
//! Every session has one owner: the node that the client is or was last connected to. The owner
//! keeps the [`super::SessionEntry`], runs the timers, and is the only writer of the session's
//! records. A node becomes the owner by a *claim*, a record whose term is higher than any before.
//! The leader of the session's partition in `__mqtt_sessions` admits only records under the current
//! claim (`admission.rs`), in log order. So a former owner writes nothing after the successor's
//! claim, and the last record of a key is the owner's last write.
//!
//! A session without a claim belongs to that leader. While the leader is the partition's only
//! replica, no other node can admit a claim, so the leader writes a claim only when another node
//! asks for the session. That is why a clean session on a single node costs no record. In a
//! cluster, a clean session without a will costs a claim and the claim's tombstone.
//!
//! With security, a claim also names the session's user, and the leader admits no claim of another
//! node for another user. So if two users race for a client id at two nodes, one user gets the id
//! and keeps it.
//!
//! Every node continuously applies the committed records of all partitions ([`Owners`]), so that
//! after a claim the new owner can read the state that precedes the claim.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use mainstem_broker_core::{
    ErrorCode,
    coordinator::{InternalTopic, KeyValue, ReplayRecord},
    routing::wire::Claim,
};
use mainstem_broker_mapping::User;
use mainstem_record::{BrokerId, LeaderEpoch, Offset, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::DropGuard;

use super::{
    admission::Admitted,
    restore::ReplayedSession,
    table::{SessionTable, StoredSession},
};
use crate::{
    limits::{APPLY_WAIT, LOAD_RETRY_PAUSE, LOAD_STALL_MAX, RELEASES_AT_ONCE},
    session::records::{Key, claim_of, packed::Packer, vector::VectorId},
};

/// The number of locks, chosen by a hash of the client id, that serialise this node's attempts to
/// become a session's owner. The partitions of `__mqtt_sessions` have equal shares, so that a slow
/// partition holds no lock that the clients of another one need.
const ACQUIRING_STRIPES: usize = 1024;
/// The number of applied records of each partition of `__mqtt_sessions` that stay in the log's tail
/// cache, for other nodes to read.
const CACHED_RECORDS: i64 = 1024;

/// This node's in-memory copy of `__mqtt_sessions`, which has the stored state and the owner of
/// every MQTT session in the cluster.
pub(crate) struct Owners {
    store: InternalTopic,
    parts: Vec<SessionsPartition>,
    /// Limits the concurrent requests by which this node asks each other node to give up a session.
    releases: Mutex<HashMap<BrokerId, Arc<Semaphore>>>,
    /// The client ids of the sessions that this node holds without an ownership claim and that
    /// other nodes have asked for. This node writes claims for them.
    contested: Mutex<BTreeSet<Arc<str>>>,
    contest: Notify,
}

/// This node's in-memory copy of one partition of `__mqtt_sessions`: the stored sessions, the
/// applied offset, and the leader's lock for accepting records.
pub(crate) struct SessionsPartition {
    pub(crate) index: PartitionIndex,
    /// The stored sessions of this partition of `__mqtt_sessions`. This lock is taken before the
    /// table of entries and the `state` of a session.
    pub(crate) known: Mutex<SessionIndex>,
    /// The offset of `__mqtt_sessions` below which this node has applied all committed records.
    reached: watch::Sender<Offset>,
    /// The lock under which the leader accepts records for this partition of `__mqtt_sessions`. The
    /// value is the leader epoch before which everything is applied.
    pub(crate) admitting: tokio::sync::Mutex<Option<LeaderEpoch>>,
    acquiring: Vec<tokio::sync::Mutex<()>>,
    packer: Mutex<Packer>,
    /// True if this node has been the only replica of this partition of `__mqtt_sessions` since the
    /// node started, so that sessions need no ownership claims.
    is_private: AtomicBool,
}

/// The stored MQTT sessions of one partition of `__mqtt_sessions` at this node, with the claims and
/// session ends that are not applied yet.
#[derive(Default)]
pub(crate) struct SessionIndex {
    pub(crate) table: SessionTable,
    /// The session claims and offset vectors that this node has accepted as the leader, which may
    /// not be applied yet.
    pub(crate) admitted: Admitted,
    /// The ended sessions without an ownership claim whose tombstones are not applied yet, by
    /// client id, each with the number of the ended session.
    pub(crate) ended: HashMap<Arc<str>, u64>,
}

// === impl Owners ===

impl Owners {
    pub(crate) fn new(store: InternalTopic) -> Self {
        let stripes = ACQUIRING_STRIPES.div_ceil(store.partition_count().unsigned_abs() as usize);
        let part = |index| SessionsPartition {
            index: PartitionIndex(index),
            known: Mutex::default(),
            reached: watch::channel(Offset::ZERO).0,
            admitting: tokio::sync::Mutex::default(),
            acquiring: (0..stripes).map(|_| Default::default()).collect(),
            packer: Mutex::default(),
            is_private: AtomicBool::new(false),
        };
        Self {
            parts: (0..store.partition_count()).map(part).collect(),
            store,
            releases: Mutex::default(),
            contested: Mutex::default(),
            contest: Notify::new(),
        }
    }

    /// Returns the turns to ask `owner` for a release. Each node has its own, so that a frozen node
    /// delays only the clients that come from it.
    pub(crate) fn release_turns(&self, owner: BrokerId) -> Arc<Semaphore> {
        self.releases
            .lock()
            .entry(owner)
            .or_insert_with(|| Arc::new(Semaphore::new(RELEASES_AT_ONCE)))
            .clone()
    }

    /// Returns the lock that is held while this node becomes the owner of a client's session.
    pub(crate) fn acquiring(&self, client: &str) -> &tokio::sync::Mutex<()> {
        let hash = mainstem_record::murmur2(client.as_bytes()).unsigned_abs() as usize;
        let stripes = &self.part_of(client).acquiring;
        // The remainder of the same hash has chosen the partition.
        &stripes[hash / self.parts.len() % stripes.len()]
    }

    pub(crate) fn parts(&self) -> &[SessionsPartition] {
        &self.parts
    }

    pub(crate) fn part(&self, index: PartitionIndex) -> Option<&SessionsPartition> {
        self.parts.get(usize::try_from(index.0).ok()?)
    }

    /// Returns the partition of `__mqtt_sessions` that stores the session of the client id `name`.
    pub(crate) fn part_of(&self, name: &str) -> &SessionsPartition {
        let index = self.store.partition_of(name.as_bytes());
        &self.parts[index.0.unsigned_abs() as usize]
    }

    /// Whether this node has been the only replica of a partition of `__mqtt_sessions` since it
    /// started, so that no other node can have claimed a session there.
    pub(crate) fn is_private(&self, part: &SessionsPartition) -> bool {
        if part.is_private.load(Ordering::SeqCst) && !self.store.is_only_here(part.index) {
            part.is_private.store(false, Ordering::SeqCst);
        }
        part.is_private.load(Ordering::SeqCst)
    }

    /// Whether this node may own a session without claiming it.
    pub(crate) fn needs_no_claim(&self, client: &str) -> bool {
        let part = self.part_of(client);
        self.is_private(part) && {
            let known = part.known.lock();
            !known.admitted.has_claim(client) && known.claim(client).is_none()
        }
    }

    /// Whether this node has applied any stored record of the client's session.
    pub(crate) fn has(&self, client: &str) -> bool {
        self.part_of(client).known.lock().session(client).is_some()
    }

    /// Whether the applied records say that a session has no connection.
    pub(crate) fn is_offline(&self, client: &str) -> bool {
        let known = self.part_of(client).known.lock();
        known.session(client).is_some_and(StoredSession::is_offline)
    }

    /// Whether the client has a stored session or claim.
    pub(crate) fn has_records(&self, client: &str) -> bool {
        self.part_of(client).known.lock().session(client).is_some()
    }

    /// Whether the client's session has a stored ownership claim and no other record.
    pub(crate) fn has_only_claim(&self, client: &str) -> bool {
        let known = self.part_of(client).known.lock();
        known
            .session(client)
            .is_some_and(StoredSession::is_only_claim)
    }

    /// Returns the latest ownership claim on the client's session that this node has applied.
    pub(crate) fn claim(&self, client: &str) -> Option<Claim> {
        self.part_of(client).known.lock().claim(client)
    }

    /// Returns a session's user according to the applied records.
    pub(crate) fn user(&self, client: &str) -> Option<Arc<User>> {
        let known = self.part_of(client).known.lock();
        known.session(client)?.user().map(Arc::new)
    }

    /// Returns a client's stored session, decoded from this node's copy of `__mqtt_sessions`, or
    /// `None` if there is no such session.
    pub(crate) fn session(&self, client: &str) -> Option<ReplayedSession> {
        let known = self.part_of(client).known.lock();
        let stored = known.session(client)?;
        Some(ReplayedSession::decode(&known.table, client, stored))
    }

    /// Returns the keys of the client's subscriptions, QoS 2 records and report that are left from an
    /// ended session, because the tombstones are not applied.
    pub(crate) fn undeleted(&self, client: &str) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let known = self.part_of(client).known.lock();
        known.table.read(client, |key, _| {
            if let Some(Key::Subscription { .. } | Key::Intent { .. } | Key::SiteReport { .. }) =
                Key::decode(key)
            {
                keys.push(Bytes::copy_from_slice(key));
            }
            true
        });
        keys
    }

    /// Compresses a batch of a session's records, by storing the positions as differences from
    /// shared offset vectors.
    pub(crate) fn pack(&self, client: &str, batch: &mut Vec<KeyValue>, is_online: bool) {
        let part = self.part_of(client);
        let is_in_use = |id| part.known.lock().table.is_in_use(id);
        part.packer.lock().pack(batch, is_online, is_in_use);
    }

    /// Whether a record of `client` may refer to a shared offset vector without including it.
    pub(crate) fn has_vector(&self, client: &str, id: VectorId) -> bool {
        self.part_of(client).known.lock().table.is_in_use(id)
    }

    pub(crate) fn vector_count(&self) -> usize {
        let count = |part: &SessionsPartition| part.known.lock().table.vector_count();
        self.parts.iter().map(count).sum()
    }

    /// Whether this node has applied a site's report of this client.
    pub(crate) fn is_site(&self, client: &str) -> bool {
        let known = self.part_of(client).known.lock();
        known.table.sites().contains(client)
    }

    /// Returns the number of sessions in the cluster that have a site's report.
    pub(crate) fn site_count(&self) -> usize {
        let count = |part: &SessionsPartition| part.known.lock().table.sites().len();
        self.parts.iter().map(count).sum()
    }

    /// Notes that another node wants a session that this node owns without a claim.
    pub(crate) fn contest(&self, client: Arc<str>) {
        self.contested.lock().insert(client);
        self.contest.notify_one();
    }

    /// Waits until other nodes want sessions that this node holds without an ownership claim, and
    /// returns the client ids.
    pub(crate) async fn contested(&self) -> BTreeSet<Arc<str>> {
        self.contest.notified().await;
        std::mem::take(&mut *self.contested.lock())
    }

    /// Applies the records of one partition of `__mqtt_sessions` until the node stops. `learned`
    /// gets each ownership claim, `ended` each claim that a record replaces or deletes, and `others`
    /// each record. `loading` is dropped when the partition is read to the end, or at once if reading
    /// depends on other nodes.
    pub(crate) async fn apply(
        &self,
        part: &SessionsPartition,
        loading: DropGuard,
        learned: impl Fn(&str, Claim) + Sync,
        ended: impl Fn(&str, Claim) + Sync,
        others: impl Fn(&ReplayRecord<'_>) + Sync,
    ) {
        let mut each = |record: ReplayRecord<'_>| {
            let claimed_client = match Key::decode(record.key) {
                Some(Key::Claim { client }) => Some(client),
                _ => None,
            };

            let mut known = part.known.lock();
            let former = claimed_client.and_then(|client| known.claim(client));
            let applied = known.table.apply(record.key, record.value);
            drop(known);
            if applied.is_none() {
                tracing::error!(offset = %record.offset, "skipped session record with a corrupt key");
            }

            others(&record);
            let Some(client) = claimed_client else {
                return;
            };
            let claim = record.value.and_then(claim_of);
            if let Some(former) = former.filter(|former| claim != Some(*former)) {
                ended(client, former);
            }
            if let Some(claim) = claim {
                learned(client, claim);
            }
        };

        let id = self.store.partition_id(part.index);
        let reached = |at: Offset| {
            // A follower reports each end twice, after the read and before the wait.
            if *part.reached.borrow() == at {
                return;
            }
            part.reached.send_replace(at);
            // The table has the applied records, and keeping them in the tail cache too would
            // double a session's memory.
            if let Some(replica) = self.store.core.log.partition(id) {
                replica.uncache(Offset(at.0.saturating_sub(CACHED_RECORDS)));
            }
        };

        let mut from = Offset::ZERO;
        if self.store.can_load(part.index) {
            let Some(end) = self.store.load(part.index, &mut each).await else {
                return;
            };
            from = end;
            reached(end);
            part.is_private.store(true, Ordering::SeqCst);
        }

        drop(loading);
        let store = &self.store;
        store
            .follow_from((part.index, from), &mut each, &reached)
            .await;
    }

    /// Waits until this node has applied a partition of `__mqtt_sessions` up to the offset `end`,
    /// or fails after a timeout.
    pub(crate) async fn applied_to(
        &self,
        part: &SessionsPartition,
        end: Offset,
    ) -> Result<(), ErrorCode> {
        let waiting = self.store.core.env.timeout(APPLY_WAIT, part.applied(end));
        let waited = waiting.await;
        waited.map_err(|_| ErrorCode::CoordinatorLoadInProgress)
    }

    /// Waits until this node has applied the partition `index` of `__mqtt_sessions` up to the
    /// offset `end`, or fails after a timeout.
    pub(crate) async fn wait_applied(
        &self,
        index: PartitionIndex,
        end: Offset,
    ) -> Result<(), ErrorCode> {
        let part = self.part(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        self.applied_to(part, end).await
    }

    /// Waits until this node has applied the committed records of every partition of
    /// `__mqtt_sessions`. All partitions are tried, and the first failure is returned.
    pub(crate) async fn apply_all_committed(&self) -> Result<(), ErrorCode> {
        let mut result = Ok(());
        for part in &self.parts {
            result = result.and(self.apply_committed(part).await);
        }
        result
    }

    /// Waits until every record that the partition's leader has committed is applied, or fails
    /// after a timeout.
    pub(crate) async fn apply_committed(&self, part: &SessionsPartition) -> Result<(), ErrorCode> {
        let id = self.store.partition_id(part.index);
        let end = self.store.core.routing.leader_end(id).await?;
        self.applied_to(part, end).await
    }

    /// Waits until every record that the partition's leader has committed by now is applied, however
    /// long that takes. Returns `false` if the load stalls, as it does without a leader.
    pub(crate) async fn wait_loaded(&self, part: &SessionsPartition) -> bool {
        let core = &self.store.core;
        let id = self.store.partition_id(part.index);
        let mut loading = Box::pin(async move {
            let end = loop {
                if let Ok(end) = core.routing.leader_end(id).await {
                    break end;
                }
                core.env.sleep(LOAD_RETRY_PAUSE).await;
            };
            part.applied(end).await;
        });
        loop {
            let before = *part.reached.borrow();
            if core.env.timeout(LOAD_STALL_MAX, &mut loading).await.is_ok() {
                return true;
            }
            if *part.reached.borrow() == before {
                return false;
            }
        }
    }
}

// === impl SessionsPartition ===

impl SessionsPartition {
    pub(crate) fn applied_end(&self) -> Offset {
        *self.reached.borrow()
    }

    /// Completes when this node has applied the partition of `__mqtt_sessions` up to the offset
    /// `end`.
    pub(crate) async fn applied(&self, end: Offset) {
        // The sender is in `self`, so the channel stays open.
        let _ = self.reached.subscribe().wait_for(|at| *at >= end).await;
    }
}

// === impl SessionIndex ===

impl SessionIndex {
    /// Returns the records of a session, unless the session has ended at this node.
    pub(crate) fn session(&self, client: &str) -> Option<&StoredSession> {
        let stored = self.table.get(client);
        stored.filter(|stored| !self.has_ended(client, stored))
    }

    /// Whether a client's `stored` records belong to a session that has ended at this node.
    pub(crate) fn has_ended(&self, client: &str, stored: &StoredSession) -> bool {
        self.ended.contains_key(client) && stored.claim().is_none()
    }

    pub(crate) fn claim(&self, client: &str) -> Option<Claim> {
        self.table.get(client)?.claim()
    }
}
