//! Stages compacted segments, which are copied to this node before the metadata lists them, so that
//! enough replicas have each segment when it is committed.
//!
//! ```text
//!   asked ──> copying ──> whole ──> named by metadata: the host puts it into the chain
//!                │          └─────> never to be named: its files are removed
//!                └─> failed: its files are removed, and who asked is told
//! ```
//! A segment that was reported as present stays until the metadata can no longer list it. That is
//! the case once one of the replaced segments has left the chain, or the compactor has a new
//! incarnation, because the command names both. The compactor also reports a rejected command, and
//! its next segment supersedes the previous one. Staged segments never expire by time, because a
//! command may be late.

use mainstem_log::SegmentSpec;
use mainstem_metadata::{Image, PartitionRecord, SegmentRecord, SegmentState};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{
    Repair, RepairHost, RepairInner,
    copier::{NotCopied, of_source},
    tail::FetchGuard,
};
use crate::wire::{Asked, Compacted};

/// The maximum number of staged segments. Each other node compacts one partition at a time, and
/// seldom leaves a segment behind.
const STAGED_MAX: usize = 64;
/// The maximum number of staged segments that are copied concurrently.
const COPIES_MAX: usize = 4;

/// A compacted segment that is stored locally or is being copied.
pub(super) struct Staged {
    partition: PartitionId,
    order: Compacted,
    /// The segments that the compacted segment is to replace.
    old: Vec<SegmentId>,
    state: StageState,
    /// True if the compactor has reported that the metadata rejected the segment.
    is_rejected: bool,
}

enum StageState {
    Copying,
    Whole,
    Failed(NotCopied),
}

impl<H: RepairHost> Repair<H> {
    /// Starts or checks the copy of a compacted segment from its compactor. Returns this node's
    /// member once the segment is stored and synced. `None` means that the copy is in flight or
    /// cannot begin yet, and that the compactor should ask again.
    ///
    /// # Errors
    /// Returns the reason why the copy failed. The compactor may ask again.
    pub(super) fn stage(
        &self,
        partition: PartitionId,
        segment: SegmentId,
        order: Compacted,
    ) -> Result<Option<Member>, NotCopied> {
        let image = self.inner.host.image();
        let me = self.inner.host.me();
        let mut staged = self.inner.staged.lock();
        match staged.get(&segment).map(|known| &known.state) {
            Some(StageState::Whole) => return Ok(Some(me)),
            Some(StageState::Copying) => return Ok(None),
            Some(StageState::Failed(_)) | None => {}
        }
        if let Some(StageState::Failed(error)) = staged.remove(&segment).map(|failed| failed.state)
        {
            return Err(error);
        }

        let known = image.partition(partition);
        let old = known.and_then(|record| replaced_by(record, &order));
        // The local image may be behind.
        let Some(old) = old.filter(|old| {
            let is_whole = old
                .iter()
                .all(|sealed| sealed.complete.iter().any(|c| c.member() == me));
            is_whole && image.is_current(order.by) && image.version >= order.image
        }) else {
            return Ok(None);
        };

        let copying = staged.values().filter(|s| s.is_copying()).count();
        if copying >= COPIES_MAX || staged.len() >= STAGED_MAX {
            return Ok(None);
        }
        let new = Staged {
            partition,
            order,
            old: old.iter().map(|sealed| sealed.id).collect(),
            state: StageState::Copying,
            is_rejected: false,
        };
        staged.insert(segment, new);
        drop(staged);

        let inner = self.inner.clone();
        self.spawn("stage segment", async move {
            let place = (partition, segment);
            let state = match inner.copy_compacted(place, &order).await {
                Ok(()) => StageState::Whole,
                Err(error) => {
                    tracing::info!(
                        partition = %inner.host.image().partition_name(partition), %segment, %error,
                        "failed to copy compacted segment"
                    );
                    inner.discard(place, &order).await;
                    StageState::Failed(error)
                }
            };
            if let Some(staged) = inner.staged.lock().get_mut(&segment) {
                staged.state = state;
            }
        });

        Ok(None)
    }
}

impl<H: RepairHost> RepairInner<H> {
    async fn copy_compacted(
        &self,
        place: (PartitionId, SegmentId),
        order: &Compacted,
    ) -> Result<(), NotCopied> {
        let (partition, segment) = place;
        // Once the metadata lists the segment, the worker copies it like any other.
        let _fetch_guard = FetchGuard::take(self, segment).ok_or(NotCopied::InFlight)?;
        let log = self.host.log(partition).ok_or(NotCopied::NotOpen)?;
        let from = order.by.broker;

        let ask_facts = |position| Asked::Facts { position };
        let facts = self
            .asker
            .whole(from, place, ask_facts)
            .await
            .map_err(|error| NotCopied::Ask { from, error })?;

        // The compactor has written this segment, so it is done with its earlier ones. The metadata
        // has rejected each earlier segment that is not listed by this time.
        let image = self.host.image();
        self.drop_staged(|id, staged| {
            let is_before = staged.partition == partition && staged.order.by == order.by;
            let is_named = image
                .partition(partition)
                .is_some_and(|record| has(record, *id));
            is_before && *id != segment && !is_named
        })
        .await;

        let begun = log.begin_replacement(spec(segment, order), order.digest, facts);
        let mut copy = begun.await.map_err(|error| of_source(from, error))?;
        self.take_missing(place, from, &mut copy).await?;
        log.add_replacement(copy).await.map_err(NotCopied::Log)
    }

    /// Discards a compacted segment that the metadata has rejected, according to the compactor. A
    /// segment that is being copied is discarded after the copy.
    pub(super) async fn forget_staged(&self, segment: SegmentId, by: BrokerId) {
        if let Some(staged) = self.staged.lock().get_mut(&segment) {
            staged.is_rejected |= staged.order.by.broker == by;
        }
        self.sweep_staged().await;
    }

    /// Drops the staged segments that the metadata has listed, or can no longer list.
    pub(super) async fn sweep_staged(&self) {
        let image = self.host.image();
        self.drop_staged(|id, staged| {
            staged.is_over(&image, *id) && !self.is_awaited(&image, *id, staged)
        })
        .await;
    }

    /// Returns whether the metadata lists the segment, and the local chain has not installed it
    /// yet.
    fn is_awaited(&self, image: &Image, segment: SegmentId, staged: &Staged) -> bool {
        let named = image.partition(staged.partition);
        let is_named = named.is_some_and(|record| has(record, segment));
        let log = self.host.log(staged.partition);
        is_named && log.is_some_and(|log| log.segments().iter().all(|here| here.id != segment))
    }

    /// Drops the staged segments that `is_over` selects, and deletes their files unless they are in
    /// the chain. A segment that is being copied is left for a later call.
    async fn drop_staged(&self, is_over: impl Fn(&SegmentId, &Staged) -> bool) {
        let gone: Vec<(SegmentId, Staged)> = {
            let mut staged = self.staged.lock();
            let over =
                staged.extract_if(.., |id, staged| !staged.is_copying() && is_over(id, staged));
            over.collect()
        };
        for (segment, staged) in gone {
            self.discard((staged.partition, segment), &staged.order)
                .await;
        }
    }

    async fn discard(&self, (partition, segment): (PartitionId, SegmentId), order: &Compacted) {
        if let Some(log) = self.host.log(partition) {
            log.discard_replacement(spec(segment, order)).await;
        }
    }
}

// === impl Staged ===

impl Staged {
    fn is_copying(&self) -> bool {
        matches!(self.state, StageState::Copying)
    }

    /// Returns whether the metadata has listed the segment, or never will.
    fn is_over(&self, image: &Image, segment: SegmentId) -> bool {
        let Some(record) = image.partition(self.partition) else {
            return true;
        };
        let is_failed = matches!(self.state, StageState::Failed(_));
        is_failed
            || self.is_rejected
            || has(record, segment)
            || !image.is_current(self.order.by)
            || !self.old.iter().all(|old| has(record, *old))
    }
}

fn has(record: &PartitionRecord, segment: SegmentId) -> bool {
    record.segments.iter().any(|known| known.id == segment)
}

fn spec(segment: SegmentId, order: &Compacted) -> SegmentSpec {
    SegmentSpec {
        id: segment,
        base: order.base,
        epoch: order.epoch,
        end: Some(order.end),
        compacted_from: Some(order.first_epoch),
        held: true,
    }
}

/// Returns the sealed segments that a compacted segment is to replace, if it covers exactly these
/// segments.
fn replaced_by<'a>(
    record: &'a PartitionRecord,
    order: &Compacted,
) -> Option<Vec<&'a SegmentRecord>> {
    let within = |sealed: &&SegmentRecord| {
        let is_sealed = sealed.state == SegmentState::Sealed;
        is_sealed && sealed.base >= order.base && sealed.end.is_some_and(|end| end <= order.end)
    };
    let old: Vec<_> = record.segments.iter().filter(within).collect();
    let first = old.first()?;
    let last = old.last()?;
    let begins = (first.base, first.first_epoch()) == (order.base, order.first_epoch);
    let ends = (last.end, last.epoch) == (Some(order.end), order.epoch);
    (begins && ends).then_some(old)
}
