//! The operations that replication needs: setting the role, appending a leader's batches, setting
//! the high watermark, reading the tail above the high watermark, and transferring the producer
//! state.

use std::sync::{Arc, atomic::Ordering};

use mainstem_env::FilePosition;
use mainstem_record::{Offset, SegmentId};

use super::{Partition, chain, reader};
use crate::{
    error::{AppendError, PartitionError, ReadError},
    partition::{
        append::{AppendTicket, ReplicaAppend},
        moved::Moved,
        read::Chunk,
        spec::{Ends, Role, SegmentSpec},
        subscribers::{Subscription, Wake},
    },
    shard::inbox::Control,
};

impl Partition {
    /// Changes the role, in order with appends: earlier appends are written, and the new role
    /// accepts or rejects later ones. Appends of the old role that still wait fail with
    /// [`AppendError::NotLeader`] or [`AppendError::NotFollower`], which leaves the outcome open.
    /// A leader's appends that wait for the next segment fail with
    /// [`AppendError::NotLeaderUnwritten`] instead.
    ///
    /// Returns the ends at the moment of the change. Under [`Role::Fenced`] the committed end does
    /// not move, and the log end moves only with [`Partition::append_copied`] (R22, R24). Under
    /// [`crate::Flush::Always`] the latest writes are not synced yet; see [`Partition::flush`].
    ///
    /// # Errors
    /// [`PartitionError::NoProducerState`] for a leader that must call
    /// [`Partition::install_producer_state`] first, or any other [`PartitionError`]. The role is
    /// then unchanged.
    pub async fn set_role(&self, role: Role) -> Result<Ends, PartitionError> {
        self.ask(|reply| Control::Role(role, reply)).await?
    }

    /// Appends the leader's batches on a follower. Waits only for room in the queue.
    ///
    /// Every batch is checked as in recovery, and must continue at this log's end, in the active
    /// segment, with that segment's epoch (R9). The index, the cache and the producer and QoS 2
    /// state become the same as the leader's.
    ///
    /// # Errors
    /// [`AppendError::InvalidBatch`] is returned at once. The ticket reports
    /// [`AppendError::NotFollower`], [`AppendError::NotAtEnd`], [`AppendError::WrongSegment`] and
    /// [`AppendError::NoProducerState`]. In all these cases nothing was appended.
    pub async fn append_replica(&self, append: ReplicaAppend) -> Result<AppendTicket, AppendError> {
        let inbox = &self.inner.inbox;
        let shared = &self.inner.shared;
        inbox.append_replica(shared, append, false).await
    }

    /// Like [`Partition::append_replica`], for a fenced replica that copies the tail of a segment
    /// being sealed from another replica (R24). The fenced role accepts only these appends, and no
    /// other role accepts them.
    ///
    /// # Errors
    /// As [`Partition::append_replica`].
    pub async fn append_copied(&self, append: ReplicaAppend) -> Result<AppendTicket, AppendError> {
        let inbox = &self.inner.inbox;
        let shared = &self.inner.shared;
        inbox.append_replica(shared, append, true).await
    }

    /// Declares everything below `high_watermark` committed (R12). The committed end follows as far
    /// as this log is written and, under [`crate::Flush::Always`], synced. Durable appends then
    /// complete, and readers are woken. A lower value than before changes nothing, and neither does
    /// any value under [`crate::Commit::Own`]. Never waits.
    pub fn set_high_watermark(&self, high_watermark: Offset) {
        let shared = &self.inner.shared;
        if shared.raise_high_watermark(high_watermark) {
            self.inner.inbox.hw_updates().push(shared);
        }
    }

    /// Returns true if a subscriber waits for committed records of this replica.
    pub fn has_readers(&self) -> bool {
        self.inner.shared.has_readers()
    }

    /// Like [`Partition::read`], but up to the log end. The result may still be truncated, so only
    /// followers may use this. Returns at least one batch if `from` is below the log end, and no
    /// more than about `bytes_max` bytes. Offsets below the log start are readable too, while still
    /// stored.
    ///
    /// # Errors
    /// As [`Partition::read`].
    pub async fn read_tail(&self, from: Offset, bytes_max: usize) -> Result<Chunk, ReadError> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        reader::read_tail(shared, tools, from, bytes_max).await
    }

    /// Like [`Partition::read_tail`], but only from memory and without waiting. Returns `None` if
    /// the file must be read. The chunk is empty if the first batch is larger than `bytes_max`,
    /// unless `at_least_one_batch`.
    pub fn cached_tail(
        &self,
        from: Offset,
        bytes_max: usize,
        at_least_one_batch: bool,
    ) -> Option<Chunk> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        reader::cached_tail(shared, tools, from, bytes_max, at_least_one_batch)
    }

    /// Drops the batches that begin below `end` from the tail cache. The shard's limit still counts
    /// the batches until their normal eviction time.
    pub fn uncache(&self, end: Offset) {
        self.inner.shared.cache.lock().pop(end);
    }

    /// Returns the position in the active segment's file of the batch with base offset `base`. The
    /// position must be known without reading, and the batch must be neither committed nor synced,
    /// so that the batch is fresh and in the page cache. A truncation may remove the batch from the
    /// file at any time.
    pub fn fresh_at(&self, base: Offset) -> Option<FilePosition> {
        let shared = &self.inner.shared;
        let ends = shared.ends();
        if base < ends.committed_end.max(ends.synced_end) {
            return None;
        }
        let segment = shared.segment_at(base)?;
        let state = segment.state.read();
        let (file, index) = state.open.as_ref()?;
        let (offset, indexed) = index.by_offset(base);
        (indexed == base).then(|| FilePosition {
            file: Arc::downgrade(file),
            offset,
        })
    }

    /// Like [`Partition::subscribe`], but also wakes when the log end or the synced end moves. One
    /// task can watch many partitions, because `moved` collects the partitions that have changed.
    pub fn subscribe_moved(&self, moved: &Arc<Moved>) -> Subscription {
        self.inner.shared.subscribe(Wake::Many(moved.clone()), true)
    }

    /// Continues with `next` once the metadata has sealed the active segment as `sealed`. Appends
    /// have been waiting since [`Partition::seal_begin`], unless no segment is being written.
    ///
    /// With `sealed.held`, this log must end exactly at the segment's end (see [`Partition::cut`]).
    /// Otherwise the segment is incomplete here: reads then fail with [`ReadError::NotHeld`], and
    /// the file is kept for a later copy to complete. `next` need not be held, and may begin above
    /// the sealed end, since an unclean recovery leaves a hole (R37). Everything below `next`
    /// counts as committed.
    ///
    /// # Errors
    /// As [`Partition::seal_commit`].
    pub async fn advance(
        &self,
        sealed: SegmentSpec,
        next: SegmentSpec,
    ) -> Result<(), PartitionError> {
        let sealed = Some(sealed);
        self.step(chain::RollStep { sealed, next }).await
    }

    /// Starts to store the active segment `id` on this node, from the base on, so that this node
    /// can help to seal the segment (R23). Does nothing if the segment is already held.
    ///
    /// # Errors
    /// [`PartitionError::NotNext`] if `id` is not the active segment; otherwise as
    /// [`Partition::seal_commit`].
    pub async fn hold(&self, id: SegmentId) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move { chain::hold(&inner, id).await };
        super::run_to_completion(&self.inner.tools.env, "log-seal", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Truncates the active segment to `end` (R33), as a follower or a fenced replica. The records
    /// above `end` are removed, also from the producer and QoS 2 state, and stay removed after a
    /// crash. Cancels an earlier [`Partition::seal_begin`].
    ///
    /// # Errors
    /// [`PartitionError::CannotCut`] if no batch ends at `end`, or `end` is above the log end or
    /// below the local committed end. Such a replica must be dropped. [`PartitionError::Leading`];
    /// [`PartitionError::Failed`] if the file could not be truncated. After any other error nothing
    /// was changed.
    pub async fn cut(&self, end: Offset) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move { super::cut::cut(&inner, end).await };
        super::run_to_completion(&self.inner.tools.env, "log-cut", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Returns true if this node lacks the state from before the active segment, so that
    /// [`Partition::install_producer_state`] must be called before any append.
    pub fn needs_producer_state(&self) -> bool {
        self.inner
            .shared
            .needs_producer_state
            .load(Ordering::Acquire)
    }

    /// Returns the producer and QoS 2 state at the base of segment `id`, for another replica's
    /// [`Partition::install_producer_state`]. The state is available if this node leads the
    /// segment, the segment is still empty, the state was installed since the start, or the
    /// previous segment is held.
    ///
    /// # Errors
    /// [`PartitionError::NoProducerState`]; [`PartitionError`].
    pub async fn producer_state(&self, id: SegmentId) -> Result<bytes::Bytes, PartitionError> {
        super::producer_snapshot::producer_state(&self.inner, id).await
    }

    /// Installs the producer state at the base of the active segment, as returned by another
    /// replica's [`Partition::producer_state`]. The segment must still be empty. The state is
    /// durable on return.
    ///
    /// # Errors
    /// [`PartitionError::BadProducerState`] if the state is corrupt, too long or for another
    /// segment; [`PartitionError::NoActiveSegment`] if the log does not end at the base of an
    /// active segment.
    pub async fn install_producer_state(&self, memory: bytes::Bytes) -> Result<(), PartitionError> {
        super::producer_snapshot::install(&self.inner, memory).await
    }
}
