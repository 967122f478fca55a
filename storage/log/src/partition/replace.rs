//! Putting compacted segments in the place of those that they were made from: by who wrote them, and by
//! replicas that have copied them, before metadata named them or not yet.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_record::{RepackOptions, SegmentId};

use super::{
    Inner, Partition,
    chain::{blocking, delete_files, deletion},
    copies,
    copy::SegmentCopy,
    to_its_end,
};
use crate::{
    compaction::{CompactError, Replacement, repack},
    directory::space::INTERNAL_PART,
    error::PartitionError,
    partition::{
        shared::{Shared, Status},
        spec::SegmentSpec,
    },
    segment::Segment,
};

impl Partition {
    /// Writes sealed segment `old` anew as `new`, with its small MQTT batches merged and compressed, and
    /// at most `io_bytes_per_second` read and written. `None` if it is not held here, its index file
    /// is unusable, or that saves too little. Not beside a compaction.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn repack(
        &self,
        (old, new): (SegmentId, SegmentId),
        options: RepackOptions,
        io_bytes_per_second: Option<u64>,
    ) -> BoxFuture<'_, Result<Option<Replacement>, CompactError>> {
        let (shared, tools) = (&self.inner.shared, &self.inner.tools);
        Box::pin(repack(
            shared,
            tools,
            (old, new),
            options,
            io_bytes_per_second,
        ))
    }

    /// Puts a compacted segment in the place of the neighbours that it was made from, and removes
    /// their files after the delay of [`Partition::delete_files_after`]. If it is in its place
    /// already, nothing happens. Returns whether it is to be had here: whether this node has written
    /// it ([`Partition::compact`]) or copied it ([`Partition::add_replacement`]). If not, readers get
    /// [`crate::ReadError::NotHeld`], and [`Partition::begin_copy`] begins a copy.
    ///
    /// # Errors
    /// [`PartitionError::CannotReplace`] if `old` is no run of the chain that it covers, or it is said
    /// to be `held` and is not to be had here; the chain is as before.
    pub async fn replace_segments(
        &self,
        old: &[SegmentId],
        new: SegmentSpec,
    ) -> Result<bool, PartitionError> {
        let (inner, old) = (self.inner.clone(), old.to_vec());
        let work = async move { replace_segments(&inner, &old, new).await };
        to_its_end(&self.inner.tools.env, "log-replace", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }

    /// Removes the files of a compacted segment that was not committed, or what has been copied of it.
    /// One that is in the chain stays. What cannot be removed goes when the partition is opened.
    pub async fn discard_replacement(&self, new: SegmentSpec) {
        discard(&self.inner, new).await;
    }

    /// Begins a copy of a compacted segment that metadata does not know, or goes on with one. `facts`
    /// are what [`Partition::copy_facts`] of who has written it has given.
    ///
    /// # Errors
    /// As [`Partition::begin_copy`]; [`PartitionError::CannotCopy`] if it is in the chain.
    pub async fn begin_replacement(
        &self,
        new: SegmentSpec,
        digest: u128,
        facts: Bytes,
    ) -> Result<SegmentCopy, PartitionError> {
        let unknown = |shared: &Shared| {
            may_wait(shared, new.id)?;
            Ok(Arc::new(Segment::not_held(&shared.name, &shared.dir, &new)))
        };
        // It frees space, which a full disk needs most.
        let reserve_bytes = self.inner.tools.options.low_space_bytes / INTERNAL_PART;
        copies::begin(&self.inner, unknown, (Some(digest), facts), reserve_bytes).await
    }

    /// Takes a whole copy of a compacted segment that metadata does not know: its batches are checked,
    /// it is durable under its name when this returns, and waits for [`Partition::replace_segments`].
    ///
    /// # Errors
    /// As [`Partition::add_copy`]; [`PartitionError::CannotCopy`] if it has come into the chain
    /// meanwhile: what was copied stays for [`Partition::begin_copy`].
    pub async fn add_replacement(&self, copy: SegmentCopy) -> Result<(), PartitionError> {
        let inner = self.inner.clone();
        let work = async move {
            let id = copy.id();
            let place = |shared: &Shared, segment| shared.replacements.lock().push(segment);
            copies::add(&inner, copy, |shared| may_wait(shared, id), place).await
        };
        to_its_end(&self.inner.tools.env, "log-copy", work)
            .await
            .unwrap_or(Err(PartitionError::Closed))
    }
}

/// Whether a segment may be here without being in the chain.
fn may_wait(shared: &Shared, id: SegmentId) -> Result<(), PartitionError> {
    if shared.status() == Status::Removed {
        return Err(PartitionError::Removed);
    }
    let is_placed = shared.has_segment(id) || shared.replacement(id).is_some();
    (!is_placed)
        .then_some(())
        .ok_or(PartitionError::CannotCopy(id))
}

async fn replace_segments(
    inner: &Inner,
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
        // The old ones are all that there is.
        None if new.held => return Err(PartitionError::CannotReplace(new.id)),
        None => Arc::new(Segment::not_held(&shared.name, &shared.dir, &new)),
    };
    let held = segment.held;
    let gone = splice(inner, old, segment)?;
    shared.take_replacement(new.id);
    delete_files(inner, gone).await?;
    Ok(held)
}

/// Changes the chain; returns what was replaced. Readers see all of the old segments or the new one.
fn splice(
    inner: &Inner,
    old: &[SegmentId],
    new: Arc<Segment>,
) -> Result<Vec<Arc<Segment>>, PartitionError> {
    let rejected = PartitionError::CannotReplace(new.id);
    let mut chain = inner.shared.chain.write();
    let begins = chain
        .iter()
        .position(|segment| Some(&segment.id) == old.first())
        .ok_or(rejected)?;
    let range = begins..begins + old.len();
    let run = chain.get(range.clone()).ok_or(rejected)?;
    let same = run.iter().map(|segment| &segment.id).eq(old);
    let covers = run.first().is_some_and(|first| first.base == new.base)
        && run.last().is_some_and(|last| last.end() == new.end());
    let end = new.end().filter(|_| same && covers).ok_or(rejected)?;
    // The cache has the batches as they were appended, with what compaction has removed.
    inner.shared.cache.lock().pop(end);
    inner.shared.replaced.fetch_add(1, Ordering::AcqRel);
    Ok(chain.splice(range, [new]).collect())
}

async fn discard(inner: &Inner, new: SegmentSpec) {
    // Under the lock: it must not be what is being put in its place.
    let _admin = inner.admin.lock().await;
    if inner.shared.has_segment(new.id) {
        return;
    }
    let segment = inner.shared.take_replacement(new.id);
    let segment = segment.unwrap_or_else(|| {
        Arc::new(Segment::not_held(
            &inner.shared.name,
            &inner.shared.dir,
            &new,
        ))
    });
    let delete = deletion(inner, vec![segment]);
    // Logged; the log is closing if it does not run.
    let _ = blocking(inner, delete).await;
}
