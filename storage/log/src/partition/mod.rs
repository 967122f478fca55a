//! The handle of a partition.

pub(crate) mod append;
pub(crate) mod append_chain;
mod chain;
pub(crate) mod change_feed;
mod copies;
mod copy;
mod cut;
mod deferred_sync;
mod digest_at;
mod estimate;
mod export;
mod import;
pub(crate) mod key_watch;
pub(crate) mod moved;
mod page_cache;
mod producer_snapshot;
pub(crate) mod read;
pub(crate) mod reader;
mod rebuild_index;
mod remnant;
mod replace;
mod replica;
mod set_aside;
pub(crate) mod shared;
pub(crate) mod spec;
pub(crate) mod subscribers;
mod thin;
mod tiered;
mod time;
pub(crate) mod transactions;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_env::{BoxFuture, Env};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, ProducerId, SegmentId, TimestampMs};
use tokio::sync::{Notify, Semaphore, oneshot};

use crate::{
    compaction::{CompactError, CompactOptions, Compaction},
    directory::space::SpaceAlarm,
    error::{AppendError, PartitionError, ReadError},
    integrity::damage::Damages,
    journal::Overlap,
    metrics::Metrics,
    options::LogOptions,
    partition::{
        append::{Append, AppendTicket},
        append_chain::AppendChain,
        change_feed::ChangeFeeds,
        read::{Chunk, Read},
        shared::SharedPartition,
        spec::{Ends, PartitionSettings, ProducerSnapshot, SealInfo, SegmentInfo, SegmentSpec},
        subscribers::{Subscription, Wake},
    },
    producer_state::ProducerExpiry,
    recovery::checkpoint::Checkpoint,
    segment::{active::Frozen, file_pool::Pool, open_files::Files},
    shard::inbox::{Control, Inbox},
};
pub use copy::SegmentCopy;
pub use export::Export;
pub use remnant::Remnant;
pub use time::{Highest, Sought, TimeFound, find_in_batch};

/// A partition of the log. Cheap to clone.
#[derive(Clone)]
pub struct Partition {
    inner: Arc<PartitionInner>,
}

/// The resources that all partitions of a log share.
#[derive(Clone)]
pub(crate) struct Tools {
    pub(crate) env: Env,
    pub(crate) options: Arc<LogOptions>,
    pub(crate) files: Arc<Files>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) metrics: Metrics,
    pub(crate) alarm: Arc<SpaceAlarm>,
    pub(crate) damages: Arc<Damages>,
    pub(crate) checkpoint: Arc<Checkpoint>,
    /// Wakes the background work when a chain has gained a sealed segment.
    pub(crate) newly_sealed: Arc<Notify>,
    pub(crate) change_feeds: Arc<ChangeFeeds>,
    /// Limits the threads that read files, since syncs need threads from the same pool.
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) producer_expiry: ProducerExpiry,
    pub(crate) overlap: Arc<Overlap>,
}

struct PartitionInner {
    shared: Arc<SharedPartition>,
    inbox: Inbox,
    tools: Tools,
    /// Serialises administrative calls, and holds the segment that is being sealed.
    admin: tokio::sync::Mutex<Option<Frozen>>,
}

/// Runs `work` to completion even if the caller stops waiting. Returns `None` only if the runtime
/// dropped the task.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    env: &Env,
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    env.spawn(name, async move {
        // The caller may be gone.
        let _ = sender.send(work.await);
    });
    receiver.await.ok()
}

// === impl Partition ===

impl Partition {
    pub(crate) fn new(shared: Arc<SharedPartition>, inbox: Inbox, tools: Tools) -> Self {
        Self {
            inner: Arc::new(PartitionInner {
                shared,
                inbox,
                tools,
                admin: tokio::sync::Mutex::new(None),
            }),
        }
    }

    pub(crate) fn shared(&self) -> &Arc<SharedPartition> {
        &self.inner.shared
    }

    pub(crate) fn tools(&self) -> &Tools {
        &self.inner.tools
    }

    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inner.inbox
    }

    /// Returns the lock that is held during an administrative call.
    pub(crate) fn admin(&self) -> &tokio::sync::Mutex<Option<Frozen>> {
        &self.inner.admin
    }

    /// Returns the partition's id.
    pub fn id(&self) -> PartitionId {
        self.inner.shared.id
    }

    /// Returns the number of the I/O shard that writes the partition, counted from 0.
    pub fn shard(&self) -> usize {
        self.inner.inbox.health().shard
    }

    /// Returns the leader epoch of the newest segment, or [`LeaderEpoch::NONE`] without segments.
    pub fn epoch(&self) -> LeaderEpoch {
        let chain = self.inner.shared.chain.read();
        chain.last().map_or(LeaderEpoch::NONE, |last| last.epoch)
    }

    /// Returns true if the partition is read-only, because of corruption or a failed truncation.
    pub fn has_failed(&self) -> bool {
        self.inner.shared.status() == crate::partition::shared::Status::Failed
    }

    /// Tries again to remove a failed write from the active segment, if the partition has failed for
    /// that reason. Returns true if this call has ended the failure.
    pub async fn retry_truncation(&self) -> bool {
        self.ask(Control::RetryTruncation).await.unwrap_or(false)
    }

    /// Returns a consistent snapshot of the partition's offsets.
    pub fn ends(&self) -> Ends {
        self.inner.shared.ends()
    }

    /// Brings the ends into the CPU cache. Reading the ends takes a lock, so a loop over many
    /// partitions waits for one cache miss after another. In a loop of prefetches, the misses
    /// overlap.
    #[inline]
    pub fn prefetch_ends(&self) {
        std::hint::black_box(self.inner.shared.state.is_locked());
    }

    /// Returns [`Partition::ends`] if the partition is open and `from` is in the local range.
    pub fn ends_if_readable(&self, from: Offset) -> Option<Ends> {
        let state = *self.inner.shared.state.read();
        let is_readable = state.status == shared::Status::Open
            && reader::check_range(&state, from).is_ok()
            && reader::check_local(&state, from).is_ok();
        is_readable.then_some(state.ends)
    }

    /// Enqueues an append, waiting for room in the queue, which is limited during a roll. On return
    /// the append's order is fixed, and the ticket reports the result.
    ///
    /// # Errors
    /// The errors that can be detected at once. Nothing was appended in that case.
    pub async fn append(&self, append: Append) -> Result<AppendTicket, AppendError> {
        let PartitionInner { inbox, shared, .. } = &*self.inner;
        inbox.append(shared, append, None).await
    }

    /// Like [`Partition::append`], but the ticket fails if an earlier ticket of `chain` has failed.
    ///
    /// # Errors
    /// As [`Partition::append`]. These errors do not break the chain, since the caller sees the
    /// error before the next append.
    pub async fn append_in(
        &self,
        chain: Option<&AppendChain>,
        append: Append,
    ) -> Result<AppendTicket, AppendError> {
        let PartitionInner { inbox, shared, .. } = &*self.inner;
        inbox.append(shared, append, chain).await
    }

    /// Rejects the appends of clients with [`AppendError::NoSpace`] unless more than `bytes` are
    /// free, or `quiet_bytes` for an append with [`crate::QUIET_BIT`]. 0 ends the restriction, and
    /// `u64::MAX` rejects them all. A leader's batches and the broker's own records, such as
    /// transaction markers, are not affected.
    pub fn require_free_bytes(&self, bytes: u64, quiet_bytes: u64) {
        let shared = &self.inner.shared;
        shared.required_free_bytes.store(bytes, Ordering::Relaxed);
        shared
            .quiet_free_bytes
            .store(quiet_bytes, Ordering::Relaxed);
    }

    /// Reads whole batches of one segment: from memory on the calling task if possible, otherwise
    /// from the file. Nothing at or above the committed end is returned. At that end the chunk is
    /// empty.
    ///
    /// # Errors
    /// [`ReadError`]. A corrupt range does not prevent reads of other ranges.
    pub async fn read(&self, read: Read) -> Result<Chunk, ReadError> {
        reader::read(&self.inner.shared, &self.inner.tools, read).await
    }

    /// Wakes `notify` (`notify_one`) whenever the committed end, the stable end or the log start
    /// moves, or the partition fails or is removed. To miss nothing, subscribe first and then read
    /// [`Partition::ends`].
    pub fn subscribe(&self, notify: &Arc<Notify>) -> Subscription {
        self.inner
            .shared
            .subscribe(Wake::One(notify.clone()), false)
    }

    /// Finds the offset and timestamp of the first readable record at or above `from` with a
    /// timestamp of at least `at_least`. The result is exact even inside compressed batches.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if the search reaches a segment that is not stored here and may hold
    /// the record; [`ReadError::Damaged`] if corruption hides the answer; any other [`ReadError`].
    pub fn find_timestamp(
        &self,
        at_least: TimestampMs,
        from: Offset,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        self.find_first(Sought::AtLeast(at_least), from)
    }

    /// As [`Partition::find_timestamp`], for [`Sought::AtLeast`] or [`Sought::ArrivedSince`].
    ///
    /// # Errors
    /// The same as for [`Partition::find_timestamp`].
    pub fn find_first(
        &self,
        sought: Sought,
        from: Offset,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        Box::pin(time::find(
            &self.inner.shared,
            &self.inner.tools,
            sought,
            from,
        ))
    }

    /// Finds the readable record with the highest timestamp. Among equal timestamps, the first
    /// record wins.
    ///
    /// # Errors
    /// [`ReadError::Damaged`] if corruption hides the answer; any other [`ReadError`].
    pub fn max_timestamp(&self) -> BoxFuture<'_, Result<Highest, ReadError>> {
        Box::pin(async move { time::max(&self.inner.shared, &self.inner.tools).await })
    }

    /// Searches by timestamp in one sealed segment, from `from` on, regardless of the log start.
    /// Serves nodes that do not hold the segment.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`], [`ReadError::Damaged`], [`ReadError::Io`].
    pub fn find_in_segment(
        &self,
        id: SegmentId,
        from: Offset,
        sought: Sought,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        Box::pin(async move {
            let segment = copies::held(&self.inner.shared, id)?;
            time::find_in_sealed(&self.inner.tools, segment, from, sought).await
        })
    }

    /// Returns the partition's segments, oldest first, except for empty sealed segments.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let chain = self.inner.shared.chain.read();
        chain.iter().map(|segment| segment.info()).collect()
    }

    /// Returns the wall time of the last write to the active segment, or of that segment's creation
    /// if it is empty. After a crash, this may be the time of the recovery.
    pub fn last_write_ms(&self) -> Option<i64> {
        let chain = self.inner.shared.chain.read();
        chain.last().map(|segment| segment.written_wall_ms())
    }

    /// Returns the last of [`Partition::segments`], without visiting the others.
    pub fn last_segment(&self) -> Option<SegmentInfo> {
        let chain = self.inner.shared.chain.read();
        chain.last().map(|segment| segment.info())
    }

    /// Returns the total size of all segments.
    pub fn size_bytes(&self) -> u64 {
        let chain = self.inner.shared.chain.read();
        chain.iter().map(|segment| segment.state.read().bytes).sum()
    }

    /// Begins to seal the active segment: earlier appends are written and synced, and later appends
    /// wait. May be called repeatedly. Must be followed by [`Partition::seal_commit`] or
    /// [`Partition::seal_abort`], even if this call was dropped before returning.
    ///
    /// # Errors
    /// [`PartitionError`]; after an I/O error the partition stays frozen.
    pub async fn seal_begin(&self) -> Result<SealInfo, PartitionError> {
        chain::seal_begin(&self.inner).await
    }

    /// Seals the frozen segment, or removes the segment if empty. Then opens the next segment, in
    /// which the appends resume. Also opens the first segment of a partition that has no active
    /// segment.
    ///
    /// # Errors
    /// [`PartitionError::NotFrozen`], [`PartitionError::NotNext`]; after an I/O error the
    /// partition stays frozen, and the call may be repeated.
    pub async fn seal_commit(&self, next: SegmentSpec) -> Result<(), PartitionError> {
        let step = chain::RollStep { sealed: None, next };
        self.step(step).await
    }

    async fn step(&self, step: chain::RollStep) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move { chain::seal_commit(&inner, step).await };
        run_to_completion(&self.inner.tools.env, "log-seal", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Aborts the seal. Appends resume in the same segment.
    pub async fn seal_abort(&self) {
        let mut frozen = self.inner.admin.lock().await;
        *frozen = None;
        // A partition that is gone or closed has nothing to thaw.
        let _ = self.ask(Control::Thaw).await;
    }

    /// Drops sealed segments that end at or below the new log start, and deletes their files.
    /// Unknown ids count as already dropped.
    ///
    /// # Errors
    /// After [`PartitionError::CannotDrop`] or [`PartitionError::AboveCommitted`], nothing was
    /// dropped. After an I/O error the segments are dropped, and the remaining files are removed at
    /// the next start.
    pub async fn drop_segments(
        &self,
        segments: &[SegmentId],
        log_start: Offset,
    ) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let segments = segments.to_vec();
        let work = async move { chain::drop_segments(&inner, &segments, log_start).await };
        run_to_completion(&self.inner.tools.env, "log-drop", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Begins a compaction of the sealed segments, by reading the dirty records up to the last
    /// stable offset to find each key's newest offset. Only one compaction may run at a time.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn compact(
        &self,
        options: CompactOptions,
    ) -> BoxFuture<'_, Result<Compaction, CompactError>> {
        Box::pin(async move {
            let shared = self.inner.shared.clone();
            let tools = self.inner.tools.clone();
            let ends = shared.ends();
            // A marker in the active segment decides what is removed, so the marker must be durable
            // first.
            if ends.synced_end < ends.committed_end && shared.dedupe.lock().has_transactions() {
                self.sync().await.map_err(|error| match error {
                    PartitionError::Removed => CompactError::Removed,
                    PartitionError::Closed => CompactError::Closed,
                    _ => CompactError::Io(std::io::ErrorKind::Other),
                })?;
            }
            Compaction::begin(shared, tools, options, ends.stable_end).await
        })
    }

    /// Rewrites the oldest segment `old` as `new`, without as many leading batches as fit in
    /// `bytes_max`. Returns the offset after the removed batches, which must become the log start
    /// before the replacement is committed. Returns `None` if `old` is not sealed and held here, or
    /// if no batch or every batch fits. Must not run during a compaction.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn trim(
        &self,
        (old, new): (SegmentId, SegmentId),
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<(Offset, crate::Replacement)>, CompactError>> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        Box::pin(crate::compaction::trim(shared, tools, old, new, bytes_max))
    }

    /// Sets the time for which the files of dropped or replaced segments are kept, so that readers
    /// can finish. The default is zero, and scarce disk space ends the delay. Files that remain at a
    /// stop are removed when the partition is opened.
    pub fn delete_files_after(&self, delay: Duration) {
        self.inner.shared.set_delete_delay(delay);
    }

    /// Sets whether sealed segments get parity: a 64 KiB block in the index file, which can repair
    /// one corrupt block of the segment on detection. Off by default.
    pub fn keep_parity(&self, keep: bool) {
        self.inner.shared.set_keeps_parity(keep);
    }

    /// Raises the log start. A value below the current log start changes nothing.
    ///
    /// # Errors
    /// [`PartitionError::AboveCommitted`].
    pub async fn set_log_start(&self, log_start: Offset) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        chain::raise_log_start(&self.inner.shared, log_start)
    }

    /// Applies new settings, in order with appends. A new flush policy does not revoke
    /// acknowledgements given under the old policy.
    pub async fn update_settings(&self, settings: PartitionSettings) {
        // A removed or closed partition needs no settings.
        let _ = self.ask(|reply| Control::Settings(settings, reply)).await;
    }

    /// Waits until everything appended before is on stable storage, and returns the synced end.
    ///
    /// # Errors
    /// [`PartitionError`].
    pub async fn flush(&self) -> Result<Offset, PartitionError> {
        self.ask(Control::Flush).await?
    }

    /// Waits until everything already written is on stable storage. Appends that wait for the next
    /// segment are not included.
    ///
    /// # Errors
    /// [`PartitionError`].
    pub async fn sync(&self) -> Result<(), PartitionError> {
        self.ask(Control::Sync).await?.map(drop)
    }

    /// Returns true if the partition has the producer state of idempotent producer `id`.
    pub fn knows_producer(&self, id: ProducerId) -> bool {
        let now_ms = self.inner.tools.env.wall_ms();
        let expiry = &self.inner.tools.producer_expiry;
        let state = expiry.lock(&self.inner.shared.dedupe);
        state.producers.knows(id, now_ms)
    }

    /// Returns true if the partition may have evicted an MQTT session's state, and so may not
    /// recognise a repeated QoS 2 publish.
    pub fn may_have_evicted_qos2(&self) -> bool {
        self.inner.shared.dedupe.lock().qos2.may_have_evicted()
    }

    /// Returns the state of each idempotent producer, ordered by producer id.
    pub fn producers(&self) -> Vec<ProducerSnapshot> {
        let dedupe = self.inner.shared.dedupe.lock();
        let ids = dedupe.producers.iter().map(|(id, _)| *id);
        let mut all: Vec<_> = ids.filter_map(|id| dedupe.snapshot(id)).collect();
        all.sort_unstable_by_key(|producer| producer.id);
        all
    }

    /// Returns the entry of [`Partition::producers`] for producer `id`.
    pub fn producer(&self, id: ProducerId) -> Option<ProducerSnapshot> {
        self.inner.shared.dedupe.lock().snapshot(id)
    }

    async fn ask<T>(
        &self,
        control: impl FnOnce(oneshot::Sender<T>) -> Control,
    ) -> Result<T, PartitionError> {
        self.inner.inbox.ask(&self.inner.shared, control).await
    }
}

impl std::fmt::Debug for Partition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Partition")
            .field("id", &self.id())
            .field("ends", &self.ends())
            .finish_non_exhaustive()
    }
}
