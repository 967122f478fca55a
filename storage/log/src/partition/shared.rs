//! The state that the shard, the readers and the handles of one partition share.

use std::{
    path::PathBuf,
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_record::{Offset, PartitionId, PartitionName, SegmentId};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};

use crate::{
    partition::{
        change_feed::{ChangeFeeds, ChangeReporter},
        spec::Ends,
        subscribers::Subscribers,
    },
    producer_state::ProducerState,
    segment::{
        Segment,
        open_files::{Files, OpenSegment},
        tail_cache::TailCache,
    },
    shard::inbox::Pause,
};

/// The shared state of a partition. Only the shard advances the ends, and only administrative calls
/// move the log start.
pub(crate) struct SharedPartition {
    pub(crate) id: PartitionId,
    /// The partition's name in log messages.
    pub(crate) name: PartitionName,
    pub(crate) dir: PathBuf,
    /// The index of the partition's writer in the shard. Set before the first handle is given out.
    pub(crate) slot: AtomicUsize,
    pub(crate) state: RwLock<PartitionState>,
    /// The segments, oldest first. Changed only through [`Self::chain_mut`].
    pub(crate) chain: RwLock<Vec<Arc<Segment>>>,
    /// Compacted segments that are complete on disk but not in the chain, because the metadata has
    /// not named the segments.
    pub(crate) replacements: Mutex<Vec<Arc<Segment>>>,
    pub(crate) cache: Mutex<TailCache>,
    /// May be locked while `state` is, never the other way round.
    pub(crate) dedupe: Mutex<ProducerState>,
    /// The time for which the files of removed segments are kept.
    delete_delay_ms: AtomicU64,
    /// Held while segment files or the directory are deleted. So a deletion that found the
    /// partition open ends before a later opening can create files with the same names.
    pub(crate) deleting: Mutex<()>,
    keeps_parity: AtomicBool,
    /// Held while a sealed segment is repaired. Repairs run one at a time, and other readers of the
    /// corrupt data wait.
    pub(crate) repair_lock: tokio::sync::Mutex<()>,
    repairs: AtomicU32,
    pub(super) subscribers: Subscribers,
    pub(crate) changes: ChangeReporter,
    /// The highest high watermark that the log was given. Everything below is committed in the
    /// partition, whether or not already stored here.
    high_watermark: AtomicI64,
    /// True while a high watermark update is queued for the shard.
    pub(crate) hw_update_queued: AtomicBool,
    /// True if the producer state at the base of the active segment must be installed before any
    /// append.
    pub(crate) needs_producer_state: AtomicBool,
    /// See [`crate::Partition::set_tiered`].
    pub(crate) is_tiered: AtomicBool,
    /// See [`crate::Partition::require_free_bytes`].
    pub(crate) required_free_bytes: AtomicU64,
    pub(crate) quiet_free_bytes: AtomicU64,
    pub(crate) pause: Pause,
    /// The number of truncations so far.
    pub(crate) cuts: AtomicU64,
    /// The number of segment replacements so far.
    pub(crate) replaced: AtomicU64,
    /// No segment of the chain has an aborted record below this offset.
    pub(crate) clean_end: AtomicI64,
}

/// The part of a partition's state that changes with each append.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartitionState {
    pub(crate) ends: Ends,
    pub(crate) status: Status,
    /// The records from the log start up to this offset are only in the object store.
    pub(crate) dropped_end: Offset,
}

/// The availability of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Open,
    /// The partition is read-only.
    Failed,
    Removed,
}

// === impl SharedPartition ===

impl SharedPartition {
    pub(crate) fn new(
        id: PartitionId,
        name: PartitionName,
        dir: PathBuf,
        state: PartitionState,
        chain: Vec<Arc<Segment>>,
        dedupe: ProducerState,
        feeds: Arc<ChangeFeeds>,
    ) -> Self {
        Self {
            id,
            name,
            dir,
            slot: AtomicUsize::new(usize::MAX),
            state: RwLock::new(state),
            chain: RwLock::new(chain),
            replacements: Mutex::default(),
            cache: Mutex::default(),
            dedupe: Mutex::new(dedupe),
            delete_delay_ms: AtomicU64::new(0),
            deleting: Mutex::default(),
            keeps_parity: AtomicBool::new(false),
            repair_lock: tokio::sync::Mutex::new(()),
            repairs: AtomicU32::new(0),
            subscribers: Subscribers::default(),
            changes: ChangeReporter::new(id, feeds),
            high_watermark: AtomicI64::new(0),
            hw_update_queued: AtomicBool::new(false),
            needs_producer_state: AtomicBool::new(false),
            is_tiered: AtomicBool::new(false),
            required_free_bytes: AtomicU64::new(0),
            quiet_free_bytes: AtomicU64::new(0),
            pause: Pause::default(),
            cuts: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
            clean_end: AtomicI64::new(0),
        }
    }

    pub(crate) fn ends(&self) -> Ends {
        self.state.read().ends
    }

    pub(crate) fn status(&self) -> Status {
        self.state.read().status
    }

    /// Sets the status and wakes all subscribers. A removed partition stays removed.
    pub(crate) fn set_status(&self, status: Status) {
        {
            let mut state = self.state.write();
            if state.status != Status::Removed {
                state.status = status;
            }
        }
        self.wake();
    }

    /// Locks the chain for a change, which the change feeds report.
    pub(crate) fn chain_mut(&self) -> RwLockWriteGuard<'_, Vec<Arc<Segment>>> {
        let chain = self.chain.write();
        self.changes.report();
        chain
    }

    /// Returns the segment that holds `offset`, or else the first segment after `offset`.
    pub(crate) fn segment_at(&self, offset: Offset) -> Option<Arc<Segment>> {
        let chain = self.chain.read();
        let after = chain.partition_point(|segment| segment.base <= offset);
        let holds = after
            .checked_sub(1)
            .and_then(|at| chain.get(at))
            .filter(|segment| segment.end().is_none_or(|end| offset < end));
        holds.or_else(|| chain.get(after)).cloned()
    }

    /// Returns true if no sealed segment has records, locally or in the object store.
    pub(crate) fn has_dropped_all_sealed(&self) -> bool {
        let state = *self.state.read();
        if state.ends.log_start < state.dropped_end {
            return false;
        }
        let chain = self.chain.read();
        let mut ends = chain.iter().map(|segment| (segment.base, segment.end()));
        ends.all(|(base, end)| end.is_none_or(|end| end <= base))
    }

    /// Returns true if segment `id` is in the chain.
    pub(crate) fn has_segment(&self, id: SegmentId) -> bool {
        self.segment(id).is_some()
    }

    /// Returns segment `id` if in the chain.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<Arc<Segment>> {
        let chain = self.chain.read();
        chain.iter().find(|segment| segment.id == id).cloned()
    }

    /// Returns the pending replacement `id`, which is not in the chain.
    pub(crate) fn replacement(&self, id: SegmentId) -> Option<Arc<Segment>> {
        let replacements = self.replacements.lock();
        let found = replacements.iter().find(|segment| segment.id == id);
        found.cloned()
    }

    /// Removes and returns the pending replacement `id`.
    pub(crate) fn take_replacement(&self, id: SegmentId) -> Option<Arc<Segment>> {
        let mut replacements = self.replacements.lock();
        let at = replacements.iter().position(|segment| segment.id == id)?;
        Some(replacements.swap_remove(at))
    }

    pub(crate) fn set_delete_delay(&self, delay: Duration) {
        let millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.delete_delay_ms.store(millis, Ordering::Release);
    }

    pub(crate) fn set_keeps_parity(&self, keeps: bool) {
        if self.keeps_parity.swap(keeps, Ordering::AcqRel) != keeps {
            self.changes.report();
        }
    }

    /// Returns true if the partition's sealed segments get parity.
    pub(crate) fn keeps_parity(&self) -> bool {
        self.keeps_parity.load(Ordering::Acquire)
    }

    /// Returns the number of block repairs in this incarnation.
    pub(crate) fn repairs(&self) -> u32 {
        self.repairs.load(Ordering::Acquire)
    }

    pub(crate) fn note_repair(&self) {
        self.repairs.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn delete_delay(&self) -> Duration {
        Duration::from_millis(self.delete_delay_ms.load(Ordering::Acquire))
    }

    /// Raises the high watermark. Returns true if the value rose and the caller must notify the
    /// shard.
    pub(crate) fn raise_high_watermark(&self, high_watermark: Offset) -> bool {
        let before = self
            .high_watermark
            .fetch_max(high_watermark.0, Ordering::AcqRel);
        before < high_watermark.0 && !self.hw_update_queued.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn high_watermark(&self) -> Offset {
        Offset(self.high_watermark.load(Ordering::Acquire))
    }

    /// Seals the last segment at `end` if still active, and appends `next` to the chain. An empty
    /// segment is removed instead. Unless `held`, the sealed segment is marked as not stored here.
    pub(crate) fn replace_last(&self, files: &Files, end: Offset, held: bool, next: Arc<Segment>) {
        let mut chain = self.chain_mut();
        if let Some(last) = chain.last().cloned().filter(|last| last.end().is_none()) {
            if end == last.base {
                chain.pop();
            } else if held {
                let mut state = last.state.write();
                state.end = Some(end);
                if let Some((file, index)) = state.open.take() {
                    let index = Arc::new(index);
                    files.put(last.id, Arc::new(OpenSegment::new(file, index)));
                }
            } else {
                chain.pop();
                let mut spec = last.spec();
                (spec.end, spec.held) = (Some(end), false);
                chain.push(Arc::new(Segment::not_held(&self.name, &self.dir, &spec)));
            }
        }
        chain.push(next);
    }

    pub(crate) fn slot(&self) -> usize {
        self.slot.load(Ordering::Acquire)
    }
}
