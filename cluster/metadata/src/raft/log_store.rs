//! openraft's log storage over our store.

use std::{
    fmt::Debug,
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::Env;
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    Entry, LogId, NodeId, StorageResult, StoreOperation, Types, Vote, from_bytes,
    log_sizes::LogSizes, to_bytes,
};
use crate::{
    error::StoreError,
    store::{Durability, Key, Store, on_store},
};

/// The number of bytes of entries after which one read for replication ends. An append that is not
/// answered in time is resent unchanged, and a new leader begins in the middle of its log.
/// With large appends, a busy node or a slow link would therefore make every leader resign before
/// its first commit.
const READ_BYTES_MAX: usize = 64 * 1024;

/// openraft's log storage; clones share the store and serve as its readers.
#[derive(Clone)]
pub(crate) struct LogStore {
    env: Env,
    store: Arc<dyn Store>,
    /// Index of the last entry known to be committed, for health.
    committed: Arc<AtomicU64>,
    writes: Arc<WriteCounts>,
    activity: Arc<Mutex<WriteActivity>>,
    /// The last vote whose write has begun. Raft's metrics show a vote only several writes later.
    vote: watch::Sender<Option<Vote>>,
    sizes: Arc<Mutex<LogSizes>>,
    /// The last entry of the stored snapshot.
    snapshot_covers: watch::Receiver<Option<LogId>>,
}

/// The numbers of log and vote writes that have begun and that have returned.
#[derive(Default)]
struct WriteCounts {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// The state of Raft's writes. Raft's loop makes one at a time, and does nothing else meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteActivity {
    pub(super) is_writing: bool,
    /// The time at which the last write returned.
    pub(super) ended_at: Duration,
}

// === impl LogStore ===

impl LogStore {
    pub(crate) fn new(
        env: Env,
        store: Arc<dyn Store>,
        committed: Arc<AtomicU64>,
        snapshot_covers: watch::Receiver<Option<LogId>>,
    ) -> Self {
        Self {
            env,
            store,
            committed,
            writes: Arc::default(),
            activity: Arc::default(),
            vote: watch::Sender::new(None),
            sizes: Arc::default(),
            snapshot_covers,
        }
    }

    /// Returns the sizes of the stored entries. A node sets them when it starts on a used store.
    pub(super) fn sizes(&self) -> MutexGuard<'_, LogSizes> {
        self.sizes.lock()
    }

    /// Each failed reopening counts as a write that has begun and ended. A store that waits for
    /// descriptors thus shows progress, and its disk does not count as stalled.
    pub(super) fn writes_begun(&self) -> u64 {
        self.writes.begun.load(Ordering::Relaxed) + self.store.failed_reopenings()
    }

    pub(super) fn writes_ended(&self) -> u64 {
        self.writes.ended.load(Ordering::Relaxed) + self.store.failed_reopenings()
    }

    pub(super) fn activity(&self) -> WriteActivity {
        *self.activity.lock()
    }

    /// Returns a watch on the last vote whose write has begun since the start.
    pub(super) fn votes(&self) -> watch::Receiver<Option<Vote>> {
        self.vote.subscribe()
    }

    /// Keeps openraft from resuming a term that `node` has led, and returns whether the node has
    /// run before. The log may come from a volume snapshot, and a leader that writes an index of
    /// its term twice would split the metadata unnoticed.
    pub(super) async fn resign(&mut self, node: NodeId) -> StorageResult<bool> {
        let Some(vote) = self.read_vote().await? else {
            return Ok(false);
        };
        if vote.committed && vote.leader_id.node_id == node {
            self.save_vote(&Vote::new(vote.leader_id.term, node))
                .await?;
        }
        Ok(true)
    }

    /// Returns whether an entry other than `id` is stored at the index of `id`.
    pub(super) async fn has_other(&self, id: LogId) -> StorageResult<bool> {
        let stored = self.read(id.index, id.index + 1, usize::MAX).await?;
        Ok(stored.first().is_some_and(|entry| entry.log_id != id))
    }

    async fn on_store<T: Send + 'static>(
        &self,
        doing: StoreOperation,
        work: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> StorageResult<T> {
        // Reads are served from memory while the disk is stalled, so they do not count.
        let is_write = matches!(doing, StoreOperation::WriteLog | StoreOperation::WriteVote);
        if is_write {
            self.activity.lock().is_writing = true;
        }

        let count = u64::from(is_write);
        let writes = Arc::clone(&self.writes);
        let done = on_store(&self.env, &self.store, move |store| {
            writes.begun.fetch_add(count, Ordering::Relaxed);
            let result = work(store);
            writes.ended.fetch_add(count, Ordering::Relaxed);
            result
        });
        let done = done.await;

        if is_write {
            *self.activity.lock() = WriteActivity {
                is_writing: false,
                ended_at: self.env.now(),
            };
        }
        done.map_err(|error| doing.failed(error))
    }

    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> StorageResult<Vec<Entry>> {
        self.on_store(StoreOperation::ReadLog, move |store| {
            let entries = store.read(start, end, bytes_max)?;
            entries
                .iter()
                .map(|(_, bytes)| from_bytes("log entry", bytes))
                .collect()
        })
        .await
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> StorageResult<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> StorageResult<Vec<Entry>> {
        self.read(start, end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<LogState<Types>> {
        self.on_store(StoreOperation::ReadLog, |store| {
            let last_purged_log_id: Option<LogId> = get(store, Key::Purged, "purged log id")?;
            let last = store
                .last()?
                .map(|bytes| from_bytes::<Entry>("log entry", &bytes))
                .transpose()?;
            let last_log_id = last.map(|entry| entry.log_id).or(last_purged_log_id);
            Ok(LogState {
                last_purged_log_id,
                last_log_id,
            })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> StorageResult<()> {
        self.vote.send_replace(Some(*vote));
        let vote =
            to_bytes("vote", vote).map_err(|error| StoreOperation::WriteVote.failed(error))?;
        self.on_store(StoreOperation::WriteVote, move |store| {
            store.put(Key::Vote, &vote, Durability::Synced)
        })
        .await
    }

    async fn read_vote(&mut self) -> StorageResult<Option<Vote>> {
        self.on_store(StoreOperation::ReadVote, |store| {
            get(store, Key::Vote, "vote")
        })
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> StorageResult<()> {
        let Some(committed) = committed else {
            return Ok(());
        };
        self.committed.fetch_max(committed.index, Ordering::Relaxed);
        let bytes = to_bytes("committed log id", &committed)
            .map_err(|error| StoreOperation::WriteLog.failed(error))?;
        // A lazy write suffices: the value only saves a restart the wait for the first commit, and
        // the quorum's logs are authoritative.
        self.on_store(StoreOperation::WriteLog, move |store| {
            store.put(Key::Committed, &bytes, Durability::Lazy)
        })
        .await
    }

    async fn read_committed(&mut self) -> StorageResult<Option<LogId>> {
        self.on_store(StoreOperation::ReadLog, |store| {
            get(store, Key::Committed, "committed log id")
        })
        .await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> StorageResult<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let has_voter_change = entries.iter().any(changes_voters);

        let encoded: Result<Vec<(u64, Vec<u8>)>, StoreError> = entries
            .into_iter()
            .map(|entry| Ok((entry.log_id.index, to_bytes("log entry", &entry)?)))
            .collect();
        let encoded = encoded.map_err(|error| StoreOperation::WriteLog.failed(error))?;
        for (index, bytes) in &encoded {
            self.sizes().append(*index, bytes.len());
        }

        // openraft waits for the callback before it continues, so no other work could overlap with
        // the write.
        self.on_store(StoreOperation::WriteLog, move |store| {
            store.append(&encoded)?;
            // A sole voter starts even if its write-ahead log may be truncated. So no truncation
            // may make a node forget that it has got other voters.
            if has_voter_change {
                store.flush()?;
            }
            Ok(())
        })
        .await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> StorageResult<()> {
        self.sizes().truncate(log_id.index);
        self.on_store(StoreOperation::WriteLog, move |store| {
            store.truncate(log_id.index)
        })
        .await
    }

    async fn purge(&mut self, log_id: LogId) -> StorageResult<()> {
        // openraft requests the purge while a leader's snapshot is still being stored. A node that
        // died in between would have neither the log nor the snapshot.
        let covered = self.snapshot_covers.wait_for(|last| *last >= Some(log_id));
        if covered.await.is_err() {
            return Err(StoreOperation::WriteLog.failed(StoreError::Missing { what: "snapshot" }));
        }

        self.sizes().purge(log_id.index);
        let purged = to_bytes("purged log id", &log_id)
            .map_err(|error| StoreOperation::WriteLog.failed(error))?;
        self.on_store(StoreOperation::WriteLog, move |store| {
            store.purge(log_id.index, &purged)
        })
        .await
    }
}

/// Returns true if `entry` begins a change of the voters, during which there are two sets of them.
fn changes_voters(entry: &Entry) -> bool {
    let EntryPayload::Membership(membership) = &entry.payload else {
        return false;
    };
    membership.get_joint_config().len() > 1
}

/// Reads and decodes a stored value.
pub(super) fn get<T: serde::de::DeserializeOwned>(
    store: &dyn Store,
    key: Key,
    what: &'static str,
) -> Result<Option<T>, StoreError> {
    store
        .get(key)?
        .map(|bytes| from_bytes(what, &bytes))
        .transpose()
}
