//! Swaps rewritten segments into the chain in place of the originals. This happens on the node that
//! wrote the new segment, and on replicas that copy the segment before or after the metadata names
//! the segment.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_record::{RepackOptions, SegmentId};

use super::{
    Partition, PartitionInner,
    chain::{blocking, delete_files, deletion},
    copies,
    copy::SegmentCopy,
    run_to_completion,
};
use crate::{
    compaction::{CompactError, Replacement, repack},
    directory::space::CopyReserve,
    error::PartitionError,
    partition::{
        shared::{SharedPartition, Status},
        spec::SegmentSpec,
    },
    segment::Segment,
};

impl Partition {
    /// Rewrites sealed segment `old` as `new`, with the small MQTT batches merged and compressed.
    /// Reads plus writes are limited to `io_bytes_per_second`. Returns `None` if `old` is not held
    /// here, the index file is unusable, or the repack saves too little. Must not run during a
    /// compaction.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn repack(
        &self,
        (old, new): (SegmentId, SegmentId),
        options: RepackOptions,
        io_bytes_per_second: Option<u64>,
    ) -> BoxFuture<'_, Result<Option<Replacement>, CompactError>> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        Box::pin(repack(
            shared,
            tools,
            old,
            new,
            options,
            io_bytes_per_second,
        ))
    }

    /// Replaces the adjacent segments `old` with the compacted segment `new`, and deletes the old
    /// files after the delay of [`Partition::delete_files_after`]. Does nothing if `new` is already
    /// in the chain.
    ///
    /// Returns true if `new` is stored here, because this node wrote ([`Partition::compact`]) or
    /// copied ([`Partition::add_replacement`]) the segment. Otherwise readers get
    /// [`crate::ReadError::NotHeld`] until a copy is made with [`Partition::begin_copy`].
    ///
    /// # Errors
    /// [`PartitionError::CannotReplace`], with the chain unchanged, if `old` is not a run of the
    /// chain that `new` covers, or if `new` is marked `held` but is not stored here.
    pub async fn replace_segments(
        &self,
        old: &[SegmentId],
        new: SegmentSpec,
    ) -> Result<bool, PartitionError> {
        let inner = self.inner.clone();
        let old = old.to_vec();
        let work = async move { replace_segments(&inner, &old, new).await };
        run_to_completion(&self.inner.tools.env, "log-replace", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Deletes the files of an uncommitted compacted segment, or a partial copy of one. A segment
    /// that is in the chain is kept. Files that cannot be deleted are removed when the partition is
    /// opened.
    pub async fn discard_replacement(&self, new: SegmentSpec) {
        discard(&self.inner, new).await;
    }

    /// Begins or resumes a copy of a compacted segment that the metadata does not know. `facts`
    /// come from [`Partition::copy_facts`] on the node that wrote the segment.
    ///
    /// # Errors
    /// As [`Partition::begin_copy`]; [`PartitionError::CannotCopy`] if the segment is in the chain.
    pub async fn begin_replacement(
        &self,
        new: SegmentSpec,
        digest: u128,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let unknown = |shared: &SharedPartition| {
            may_wait(shared, new.id)?;
            Ok(Arc::new(Segment::not_held(&shared.name, &shared.dir, &new)))
        };
        // A replacement frees space, which a full disk needs most, so the reserve is smaller.
        let reserve = CopyReserve::Internal;
        copies::begin(&self.inner, unknown, Some(digest), facts, reserve).await
    }

    /// Verifies a complete copy of a compacted segment that the metadata does not know, and makes
    /// the copy durable under the segment's name. The segment then waits for
    /// [`Partition::replace_segments`].
    ///
    /// # Errors
    /// As [`Partition::add_copy`]; [`PartitionError::CannotCopy`] if the segment has entered the
    /// chain meanwhile. The copied file is then kept for [`Partition::begin_copy`].
    pub async fn add_replacement(&self, copy: SegmentCopy) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move {
            let id = copy.id();
            let place =
                |shared: &SharedPartition, segment| shared.replacements.lock().push(segment);
            copies::add(&inner, copy, |shared| may_wait(shared, id), place).await
        };
        run_to_completion(&self.inner.tools.env, "log-copy", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }
}

/// Fails unless segment `id` may be added as a pending replacement.
fn may_wait(shared: &SharedPartition, id: SegmentId) -> Result<(), PartitionError> {
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }
    let is_placed = shared.has_segment(id) || shared.replacement(id).is_some();
    (!is_placed)
        .then_some(())
        .ok_or(PartitionError::CannotCopy(id))
}

async fn replace_segments(
    inner: &PartitionInner,
    old: &[SegmentId],
    new: SegmentSpec,
) -> Result<bool, PartitionError> {
    let _admin = inner.admin.lock().await;
    let shared = &inner.shared;
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }
    let known = shared.chain.read().iter().find(|s| s.id == new.id).cloned();
    if let Some(known) = known {
        return Ok(known.held);
    }
    let segment = match shared.replacement(new.id) {
        Some(here) => here,
        // The old segments are the only local data, and must not be deleted.
        None if new.held => return Err(PartitionError::CannotReplace(new.id)),
        None => Arc::new(Segment::not_held(&shared.name, &shared.dir, &new)),
    };
    let held = segment.held;
    let gone = splice(inner, old, segment)?;
    inner.tools.newly_sealed.notify_one();
    shared.take_replacement(new.id);
    delete_files(inner, gone).await?;
    Ok(held)
}

/// Replaces `old` with `new` in the chain, and returns the replaced segments. Readers see either
/// all old segments or the new segment.
fn splice(
    inner: &PartitionInner,
    old: &[SegmentId],
    new: Arc<Segment>,
) -> Result<Vec<Arc<Segment>>, PartitionError> {
    let rejected = PartitionError::CannotReplace(new.id);
    let mut chain = inner.shared.chain_mut();
    let begins = chain
        .iter()
        .position(|segment| Some(&segment.id) == old.first())
        .ok_or(rejected)?;
    let range = begins..begins + old.len();
    let run = chain.get(range.clone()).ok_or(rejected)?;

    let same = run.iter().map(|segment| &segment.id).eq(old);
    let covers = run.first().is_some_and(|first| first.base == new.base)
        && run.last().is_some_and(|last| last.end() == new.end());
    if !same || !covers {
        return Err(rejected);
    }
    let end = new.end().ok_or(rejected)?;

    // The cache holds the original batches, including records that compaction has removed.
    inner.shared.cache.lock().pop(end);
    inner.shared.replaced.fetch_add(1, Ordering::AcqRel);
    Ok(chain.splice(range, [new]).collect())
}

async fn discard(inner: &PartitionInner, new: SegmentSpec) {
    // The lock ensures that the segment is not being put into the chain concurrently.
    let _admin = inner.admin.lock().await;
    if inner.shared.has_segment(new.id) {
        return;
    }

    let segment = inner.shared.take_replacement(new.id).unwrap_or_else(|| {
        Arc::new(Segment::not_held(
            &inner.shared.name,
            &inner.shared.dir,
            &new,
        ))
    });
    let delete = deletion(inner, vec![segment]);
    // A failure is logged. The job fails to run only if the log is closing.
    let _ = blocking(inner, delete).await;
}
