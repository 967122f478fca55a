//! Who owns which session.
//!
//! Every session has one owner: the node that its client is connected to, or was last. An owner
//! keeps the [`super::SessionEntry`], runs its timers and is the only one to write its records. It
//! becomes the owner by a *claim*, a record with a term that is higher than any before; the leader
//! of the session's partition in `__mqtt_sessions` admits records by the present claim only
//! (`admission.rs`), in the order of its log, so that a former owner writes nothing behind the claim
//! of its successor, and what the log says last of a key is what the owner said last.
//!
//! A session without a claim belongs to that leader. While the leader is the partition's only replica,
//! no other node can admit a claim, so it writes its own only when another node asks for the session.
//! That is why a clean session of a single node costs no record. In a cluster, one without a will costs
//! its claim and that claim's tombstone.
//!
//! With security a claim also names the session's user, and the leader admits no claim of another node
//! for another user. So of two users that race for a client id at two nodes, one gets it, and keeps it.
//!
//! Every node applies the committed records of all partitions as they come ([`Owners`]), so that a
//! claim is followed by a look at the state that it found.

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
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::DropGuard;

use super::{
    admission::Admitted,
    restore::ReplayedSession,
    table::{Stored, Table},
};
use crate::{
    limits::{APPLY_WAIT, RELEASES_AT_ONCE},
    session::records::{Key, claim_of, packed::Packer},
};

/// Locks over which clients are spread while they are acquired.
const ACQUIRING_STRIPES: usize = 1024;
/// Applied records of a partition that stay in the tail cache, for other nodes that read them.
const CACHED_RECORDS: i64 = 1024;

/// What the log says of all sessions.
pub(crate) struct Owners {
    store: InternalTopic,
    parts: Vec<SessionsPartition>,
    acquiring: Vec<tokio::sync::Mutex<()>>,
    /// Turns to ask another node for a session.
    pub(crate) releases: tokio::sync::Semaphore,
    /// Sessions of this node without a claim that other nodes have asked for.
    contested: Mutex<BTreeSet<Arc<str>>>,
    contest: Notify,
}

/// One partition of `__mqtt_sessions`.
pub(crate) struct SessionsPartition {
    pub(crate) index: PartitionIndex,
    /// Taken before the table of entries and the `state` of a session.
    pub(crate) known: Mutex<SessionIndex>,
    /// All committed records below it are applied.
    reached: watch::Sender<Offset>,
    /// The turn to admit records, and the leader epoch of which everything before is applied.
    pub(crate) admitting: tokio::sync::Mutex<Option<LeaderEpoch>>,
    packer: Mutex<Packer>,
    /// This node has been its only replica since it started.
    is_private: AtomicBool,
}

/// What is known of the sessions of one partition.
#[derive(Default)]
pub(crate) struct SessionIndex {
    pub(crate) table: Table,
    /// What this node has admitted as the leader, which may not be applied yet.
    pub(crate) admitted: Admitted,
    /// Sessions without a claim whose tombstones are not applied yet, with their entry's number.
    pub(crate) ended: HashMap<Arc<str>, u64>,
}

// === impl Owners ===

impl Owners {
    pub(crate) fn new(store: InternalTopic) -> Self {
        let part = |index| SessionsPartition {
            index: PartitionIndex(index),
            known: Mutex::default(),
            reached: watch::channel(Offset::ZERO).0,
            admitting: tokio::sync::Mutex::default(),
            packer: Mutex::default(),
            is_private: AtomicBool::new(false),
        };
        let stripes = std::iter::repeat_with(tokio::sync::Mutex::default);
        Self {
            parts: (0..store.partition_count()).map(part).collect(),
            store,
            acquiring: stripes.take(ACQUIRING_STRIPES).collect(),
            releases: tokio::sync::Semaphore::new(RELEASES_AT_ONCE),
            contested: Mutex::default(),
            contest: Notify::new(),
        }
    }

    /// Held while a client's session is acquired.
    pub(crate) fn acquiring(&self, client: &str) -> &tokio::sync::Mutex<()> {
        let hash = mainstem_record::murmur2(client.as_bytes()).unsigned_abs() as usize;
        &self.acquiring[hash % ACQUIRING_STRIPES]
    }

    pub(crate) fn parts(&self) -> &[SessionsPartition] {
        &self.parts
    }

    pub(crate) fn part(&self, index: PartitionIndex) -> Option<&SessionsPartition> {
        self.parts.get(usize::try_from(index.0).ok()?)
    }

    /// The partition of a client id.
    pub(crate) fn part_of(&self, name: &str) -> &SessionsPartition {
        let index = self.store.partition_of(name.as_bytes());
        &self.parts[index.0.unsigned_abs() as usize]
    }

    /// Whether no other node can admit a claim to a partition, nor could since this one started.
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

    /// Whether any record of a session is applied.
    pub(crate) fn has(&self, client: &str) -> bool {
        self.part_of(client).known.lock().session(client).is_some()
    }

    /// Whether a session is stored as one without a connection, as far as that is applied.
    pub(crate) fn is_offline(&self, client: &str) -> bool {
        let known = self.part_of(client).known.lock();
        known.session(client).is_some_and(Stored::is_offline)
    }

    /// Whether a claim is the only applied record of a session.
    pub(crate) fn has_only_claim(&self, client: &str) -> bool {
        let known = self.part_of(client).known.lock();
        known.session(client).is_some_and(Stored::is_only_claim)
    }

    /// The present claim on a session, as far as it is applied.
    pub(crate) fn claim(&self, client: &str) -> Option<Claim> {
        self.part_of(client).known.lock().claim(client)
    }

    /// Whose a session is, as far as that is applied.
    pub(crate) fn user(&self, client: &str) -> Option<Arc<User>> {
        let known = self.part_of(client).known.lock();
        known.session(client)?.user().map(Arc::new)
    }

    /// What is applied of a session.
    pub(crate) fn session(&self, client: &str) -> Option<ReplayedSession> {
        let known = self.part_of(client).known.lock();
        known.session(client)?;
        let mut session = ReplayedSession::default();
        let apply = |key: &[u8], value: &[u8]| session.apply(key, value).is_some();
        let records = known.table.read(client, apply);
        if records > 0 {
            tracing::error!(client_id = %client, records, "failed to decode session records");
        }
        session.advance(|generation| known.table.progress(generation));
        Some(session)
    }

    /// The keys of an ended session's subscriptions and intents whose tombstones are not applied.
    pub(crate) fn undeleted(&self, client: &str) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let known = self.part_of(client).known.lock();
        known.table.read(client, |key, _| {
            if let Some(Key::Subscription { .. } | Key::Intent { .. }) = Key::decode(key) {
                keys.push(Bytes::copy_from_slice(key));
            }
            true
        });
        keys
    }

    /// Makes the positions in a batch of a session refer to shared offset vectors.
    pub(crate) fn pack(&self, client: &str, batch: &mut Vec<KeyValue>, is_online: bool) {
        let part = self.part_of(client);
        let is_in_use = |id| part.known.lock().table.is_in_use(id);
        part.packer.lock().pack(batch, is_online, is_in_use);
    }

    pub(crate) fn vector_count(&self) -> usize {
        let count = |part: &SessionsPartition| part.known.lock().table.vector_count();
        self.parts.iter().map(count).sum()
    }

    /// Another node wants a session that this one owns without a claim.
    pub(crate) fn contest(&self, client: Arc<str>) {
        self.contested.lock().insert(client);
        self.contest.notify_one();
    }

    /// Waits for sessions that other nodes want.
    pub(crate) async fn contested(&self) -> BTreeSet<Arc<str>> {
        self.contest.notified().await;
        std::mem::take(&mut *self.contested.lock())
    }

    /// Applies one partition until the node ends, and tells `learned` of each claim and `others` of each
    /// record. `loading` is dropped when it is read to its end, or at once if that depends on other nodes.
    pub(crate) async fn apply(
        &self,
        part: &SessionsPartition,
        loading: DropGuard,
        learned: impl Fn(&str, Claim) + Sync,
        others: impl Fn(&ReplayRecord<'_>) + Sync,
    ) {
        let mut each = |record: ReplayRecord<'_>| {
            let applied = part.known.lock().table.apply(record.key, record.value);
            if applied.is_none() {
                tracing::error!(offset = %record.offset, "skipped session record with a corrupt key");
            }
            others(&record);
            if let Some(Key::Claim { client }) = Key::decode(record.key)
                && let Some(claim) = record.value.and_then(claim_of)
            {
                learned(client, claim);
            }
        };
        let id = self.store.partition_id(part.index);
        let reached = |at: Offset| {
            part.reached.send_replace(at);
            // The table has them: in the tail cache they would double what a session costs.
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

    /// Waits until everything below `end` is applied; not for ever.
    pub(crate) async fn applied_to(
        &self,
        part: &SessionsPartition,
        end: Offset,
    ) -> Result<(), ErrorCode> {
        let waiting = self.store.core.env.timeout(APPLY_WAIT, part.applied(end));
        let waited = waiting.await;
        waited.map_err(|_| ErrorCode::CoordinatorLoadInProgress)
    }

    /// As [`Owners::applied_to`], for the partition with this index.
    pub(crate) async fn wait_applied(
        &self,
        index: PartitionIndex,
        end: Offset,
    ) -> Result<(), ErrorCode> {
        let part = self.part(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        self.applied_to(part, end).await
    }

    /// [`Owners::apply_committed`] for every partition, also after one has failed.
    pub(crate) async fn apply_all_committed(&self) -> Result<(), ErrorCode> {
        let mut result = Ok(());
        for part in &self.parts {
            result = result.and(self.apply_committed(part).await);
        }
        result
    }

    /// Waits until all is applied that the leader of a partition has committed; not for ever.
    pub(crate) async fn apply_committed(&self, part: &SessionsPartition) -> Result<(), ErrorCode> {
        let id = self.store.partition_id(part.index);
        let end = self.store.core.leader_end(id).await?;
        self.applied_to(part, end).await
    }
}

// === impl SessionsPartition ===

impl SessionsPartition {
    /// Completes when everything below `end` is applied.
    pub(crate) async fn applied(&self, end: Offset) {
        // The sender is in `self`, so the channel stays open.
        let _ = self.reached.subscribe().wait_for(|at| *at >= end).await;
    }
}

// === impl SessionIndex ===

impl SessionIndex {
    /// The records of a session, unless it has ended here.
    pub(crate) fn session(&self, client: &str) -> Option<&Stored> {
        let stored = self.table.get(client);
        stored.filter(|stored| !self.ended.contains_key(client) || stored.claim().is_some())
    }

    pub(crate) fn claim(&self, client: &str) -> Option<Claim> {
        self.table.get(client)?.claim()
    }
}
