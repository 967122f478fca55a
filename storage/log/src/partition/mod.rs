//! The handle of a partition.

pub(crate) mod append;
pub(crate) mod append_chain;
mod chain;
mod copies;
mod copy;
mod cut;
mod digest_at;
mod estimate;
mod export;
mod import;
mod matching;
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
mod tiered;
mod time;
pub(crate) mod transactions;

use std::{sync::Arc, time::Duration};

use mainstem_env::{BoxFuture, Env};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, ProducerId, SegmentId, TimestampMs};
use tokio::sync::{Notify, Semaphore, oneshot};

use crate::{
    compaction::{CompactError, CompactOptions, Compaction},
    directory::space::SpaceAlarm,
    error::{AppendError, PartitionError, ReadError},
    integrity::damage::Damages,
    metrics::Metrics,
    options::LogOptions,
    partition::{
        append::{Append, AppendTicket},
        append_chain::AppendChain,
        read::{Chunk, Read},
        shared::Shared,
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
pub use matching::{Hits, Lookup};
pub use remnant::Remnant;
pub use time::{Highest, Sought, TimeFound, find_in_batch};

/// A partition of the log. Cheap to clone.
#[derive(Clone)]
pub struct Partition {
    inner: Arc<Inner>,
}

/// What all partitions of a log use.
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
    /// Bounds the threads that read files: syncs need some of the same pool.
    pub(crate) readers: Arc<Semaphore>,
    pub(crate) producer_expiry: ProducerExpiry,
}

struct Inner {
    shared: Arc<Shared>,
    inbox: Inbox,
    tools: Tools,
    /// One administrative call at a time; holds the segment that is being sealed.
    admin: tokio::sync::Mutex<Option<Frozen>>,
}

/// Runs `work` even if the caller stops waiting for it; `None` only if the runtime dropped it.
pub(crate) async fn to_its_end<T: Send + 'static>(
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
    pub(crate) fn new(shared: Arc<Shared>, inbox: Inbox, tools: Tools) -> Self {
        Self {
            inner: Arc::new(Inner {
                shared,
                inbox,
                tools,
                admin: tokio::sync::Mutex::new(None),
            }),
        }
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    pub(crate) fn tools(&self) -> &Tools {
        &self.inner.tools
    }

    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inner.inbox
    }

    /// Held during an administrative call.
    pub(crate) fn admin(&self) -> &tokio::sync::Mutex<Option<Frozen>> {
        &self.inner.admin
    }

    /// Which partition this is.
    pub fn id(&self) -> PartitionId {
        self.inner.shared.id
    }

    /// The number of the I/O shard that writes it, from 0 on.
    pub fn shard(&self) -> usize {
        self.inner.inbox.health().shard
    }

    /// The leader epoch of the newest segment, which is the active one if there is one;
    /// [`LeaderEpoch::NONE`] without segments.
    pub fn epoch(&self) -> LeaderEpoch {
        let chain = self.inner.shared.chain.read();
        chain.last().map_or(LeaderEpoch::NONE, |last| last.epoch)
    }

    /// Whether it can only be read any more: it is damaged, or its file cannot be cut back.
    pub fn has_failed(&self) -> bool {
        self.inner.shared.status() == crate::partition::shared::Status::Failed
    }

    /// Its offsets, all of the same moment.
    pub fn ends(&self) -> Ends {
        self.inner.shared.ends()
    }

    /// Brings the ends into the processor's cache. A look at them takes a lock, so a loop over many partitions
    /// waits for one cache miss after the other. In a loop of these calls, the misses overlap.
    #[inline]
    pub fn prefetch_ends(&self) {
        std::hint::black_box(self.inner.shared.state.is_locked());
    }

    /// [`Partition::ends`], if it is open and `from` is in its local range.
    pub fn ends_if_readable(&self, from: Offset) -> Option<Ends> {
        let state = *self.inner.shared.state.read();
        let is_readable = state.status == shared::Status::Open
            && reader::check_range(&state, from).is_ok()
            && reader::check_local(&state, from).is_ok();
        is_readable.then_some(state.ends)
    }

    /// Appends. Waits for room, which a rolling partition has only so much of; when it returns, the
    /// append has its place in the order, and the ticket tells what becomes of it.
    ///
    /// # Errors
    /// What can be told at once; nothing was appended then.
    pub async fn append(&self, append: Append) -> Result<AppendTicket, AppendError> {
        let Inner { inbox, shared, .. } = &*self.inner;
        inbox.append(shared, append, None).await
    }

    /// As [`Partition::append`], but its ticket fails if an earlier ticket of `chain` has.
    ///
    /// # Errors
    /// As [`Partition::append`]. They do not break the chain: the caller sees them before its next append.
    pub async fn append_in(
        &self,
        chain: Option<&AppendChain>,
        append: Append,
    ) -> Result<AppendTicket, AppendError> {
        let Inner { inbox, shared, .. } = &*self.inner;
        inbox.append(shared, append, chain).await
    }

    /// Reads whole batches of one segment, from memory without leaving the task if they are there,
    /// else from the file. Nothing at or above the committed end is returned; at that end the
    /// chunk is empty.
    ///
    /// # Errors
    /// [`ReadError`]; a range that is damaged does not keep others from being read.
    pub async fn read(&self, read: Read) -> Result<Chunk, ReadError> {
        reader::read(&self.inner.shared, &self.inner.tools, read).await
    }

    /// The batches of the sealed segment that holds `from` whose records may have a label that
    /// `matches` (see [`crate::Log::set_labels`]), if they are few. It uses only dictionaries of the
    /// first format; the [`crate::Selector`] serves every segment.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`], [`ReadError::Removed`].
    pub async fn matching(
        &self,
        from: Offset,
        matches: impl FnMut(&[u8]) -> bool + Send + 'static,
    ) -> Result<Lookup, ReadError> {
        matching::matching(&self.inner.shared, &self.inner.tools, from, matches).await
    }

    /// As [`Partition::read`], but only those of `hits` that have records from `from` on: at least
    /// one, and up to `bytes_max` bytes. Each batch is a run of its own. What lies between them,
    /// and up to [`Chunk::next`], has no record with a label that was looked for.
    ///
    /// # Errors
    /// As [`Partition::read`]; [`ReadError::NotHeld`] if their segment has been compacted since.
    pub fn read_hits<'a>(
        &'a self,
        hits: &'a Hits,
        from: Offset,
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(async move {
            let (shared, tools) = (&self.inner.shared, &self.inner.tools);
            matching::read_hits(shared, tools, (hits, from), bytes_max).await
        })
    }

    /// Wakes `notify` (`notify_one`) whenever the committed end, the stable end or the log start has
    /// moved, or the partition fails or is removed. To miss nothing, subscribe first and then look at
    /// [`Partition::ends`].
    pub fn subscribe(&self, notify: &Arc<Notify>) -> Subscription {
        self.inner
            .shared
            .subscribe(Wake::One(notify.clone()), false)
    }

    /// Offset and timestamp of the first readable record from `from` on with a timestamp of at least
    /// `at_least`, exact inside compressed batches.
    ///
    /// # Errors
    /// [`ReadError::NotHeld`] if it may be in a segment that is not here, and not before it;
    /// [`ReadError::Damaged`] if it cannot be told because of damage; [`ReadError`].
    pub fn find_timestamp(
        &self,
        at_least: TimestampMs,
        from: Offset,
    ) -> BoxFuture<'_, Result<TimeFound, ReadError>> {
        Box::pin(async move {
            time::find(&self.inner.shared, &self.inner.tools, (at_least, from)).await
        })
    }

    /// The readable record with the highest timestamp, the first of several.
    ///
    /// # Errors
    /// [`ReadError::Damaged`] if it cannot be told because of damage; [`ReadError`].
    pub fn max_timestamp(&self) -> BoxFuture<'_, Result<Highest, ReadError>> {
        Box::pin(async move { time::max(&self.inner.shared, &self.inner.tools).await })
    }

    /// The same of the records from `from` on of one sealed segment, wherever the log begins: for
    /// others, who do not hold it.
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
            time::find_in_sealed(&self.inner.tools, (segment, from), sought).await
        })
    }

    /// Its segments, oldest first. Empty sealed ones are not among them.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let chain = self.inner.shared.chain.read();
        chain.iter().map(|segment| segment.info()).collect()
    }

    /// Bytes of all segments.
    pub fn size_bytes(&self) -> u64 {
        let chain = self.inner.shared.chain.read();
        chain.iter().map(|segment| segment.state.read().bytes).sum()
    }

    /// Begins to seal the active segment: appends wait from here on, what came before is written
    /// and synced. May be called again; ends with [`Partition::seal_commit`] or
    /// [`Partition::seal_abort`], also if this call was dropped before it returned.
    ///
    /// # Errors
    /// [`PartitionError`]; after an I/O error the partition stays frozen.
    pub async fn seal_begin(&self) -> Result<SealInfo, PartitionError> {
        chain::seal_begin(&self.inner).await
    }

    /// Seals the frozen segment, or removes it if it is empty, opens the next one and lets the
    /// appends go on in it. Opens the first segment of a partition without an active one, too.
    ///
    /// # Errors
    /// [`PartitionError::NotFrozen`], [`PartitionError::NotNext`]; after an I/O error the
    /// partition stays frozen, and the call may be repeated.
    pub async fn seal_commit(&self, next: SegmentSpec) -> Result<(), PartitionError> {
        let step = chain::Step { sealed: None, next };
        self.step(step).await
    }

    async fn step(&self, step: chain::Step) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move { chain::seal_commit(&inner, step).await };
        to_its_end(&self.inner.tools.env, "log-seal", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Gives the seal up; appends go on in the same segment.
    pub async fn seal_abort(&self) {
        let mut frozen = self.inner.admin.lock().await;
        *frozen = None;
        // A partition that is gone or closed has nothing to thaw.
        let _ = self.ask(Control::Thaw).await;
    }

    /// Forgets sealed segments that end at or below the new log start, and removes their files.
    /// Those that are not known (any more) count as dropped.
    ///
    /// # Errors
    /// [`PartitionError::CannotDrop`], [`PartitionError::AboveCommitted`]: nothing was dropped.
    /// After an I/O error the segments are gone, and files that stayed are removed at the next
    /// start.
    pub async fn drop_segments(
        &self,
        segments: &[SegmentId],
        log_start: Offset,
    ) -> Result<(), PartitionError> {
        let (inner, segments) = (self.inner.clone(), segments.to_vec());
        let work = async move { chain::drop_segments(&inner, &segments, log_start).await };
        to_its_end(&self.inner.tools.env, "log-drop", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Begins a compaction of the sealed segments: reads what is not compacted yet and remembers the
    /// newest offset of each key, up to the last stable offset. One at a time.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn compact(
        &self,
        options: CompactOptions,
    ) -> BoxFuture<'_, Result<Compaction, CompactError>> {
        Box::pin(async move {
            let (shared, tools) = (self.inner.shared.clone(), self.inner.tools.clone());
            let ends = shared.ends();
            // A marker in the active segment must not be lost after it has decided what is removed.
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

    /// Writes the oldest segment `old` anew as `new`, without as many of its first batches as fit in
    /// `bytes_max`. Returns the offset after those, which must become the log start before the
    /// replacement is committed. `None` if it is not sealed and held here, or if none or all of its
    /// batches fit. Not beside a compaction.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn trim(
        &self,
        (old, new): (SegmentId, SegmentId),
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<(Offset, crate::Replacement)>, CompactError>> {
        let (shared, tools) = (&self.inner.shared, &self.inner.tools);
        Box::pin(crate::compaction::trim(
            shared,
            tools,
            (old, new),
            bytes_max,
        ))
    }

    /// How long the files of segments that are dropped or replaced stay, so that whoever reads them
    /// can go on; at first not at all. Files that are left at a stop go when the partition is opened.
    pub fn delete_files_after(&self, delay: Duration) {
        self.inner.shared.set_delete_delay(delay);
    }

    /// Whether sealed segments are given parity, a block of 64 KiB in their index files, with which one
    /// damaged block of each is mended when it is met; at first not.
    pub fn keep_parity(&self, keep: bool) {
        self.inner.shared.set_keeps_parity(keep);
    }

    /// Moves the log start up; a lower one than now changes nothing.
    ///
    /// # Errors
    /// [`PartitionError::AboveCommitted`].
    pub async fn set_log_start(&self, log_start: Offset) -> Result<(), PartitionError> {
        let _admin = self.inner.admin.lock().await;
        chain::raise_log_start(&self.inner.shared, log_start)
    }

    /// Takes over settings, in order with appends. A new flush policy does not take back what was
    /// acknowledged under the old one.
    pub async fn update_settings(&self, settings: PartitionSettings) {
        // A partition that is gone or closed needs none.
        let _ = self.ask(|reply| Control::Settings(settings, reply)).await;
    }

    /// Waits until everything appended before is on stable storage, and returns the synced end.
    ///
    /// # Errors
    /// [`PartitionError`].
    pub async fn flush(&self) -> Result<Offset, PartitionError> {
        self.ask(Control::Flush).await?
    }

    /// Waits until everything that is written is on stable storage. What waits for the next segment does not
    /// count.
    ///
    /// # Errors
    /// [`PartitionError`].
    pub async fn sync(&self) -> Result<(), PartitionError> {
        self.ask(Control::Sync).await?.map(drop)
    }

    /// Whether it remembers the sequences of an idempotent producer.
    pub fn knows_producer(&self, id: ProducerId) -> bool {
        let now_ms = self.inner.tools.env.wall_ms();
        let expiry = &self.inner.tools.producer_expiry;
        let state = expiry.lock(&self.inner.shared.dedupe);
        state.producers.knows(id, now_ms)
    }

    /// Whether it may have evicted the state of an MQTT session, and so may not recognise a repeat of QoS 2.
    pub fn may_have_evicted_qos2(&self) -> bool {
        self.inner.shared.dedupe.lock().qos2.may_have_evicted()
    }

    /// What it remembers of idempotent producers, by producer id.
    pub fn producers(&self) -> Vec<ProducerSnapshot> {
        let dedupe = self.inner.shared.dedupe.lock();
        let ids = dedupe.producers.iter().map(|(id, _)| *id);
        let mut all: Vec<_> = ids.filter_map(|id| dedupe.snapshot(id)).collect();
        all.sort_unstable_by_key(|producer| producer.id);
        all
    }

    /// One of [`Partition::producers`].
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
