//! What the shard, readers and handles of one partition share.

use std::{
    path::PathBuf,
    sync::Arc,
    sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use mainstem_record::{Offset, PartitionId, PartitionName, SegmentId};
use parking_lot::{Mutex, RwLock};

use crate::{
    partition::{spec::Ends, subscribers::Subscribers},
    producer_state::ProducerState,
    segment::{
        Segment,
        open_files::{Files, OpenSegment},
        tail_cache::TailCache,
    },
    shard::inbox::Pause,
};

/// A partition. Only its shard moves the ends up; only administrative calls move the log start.
pub(crate) struct Shared {
    pub(crate) id: PartitionId,
    /// What messages call it.
    pub(crate) name: PartitionName,
    pub(crate) dir: PathBuf,
    /// Where the shard keeps its writer; set before the first handle is given out.
    pub(crate) slot: AtomicUsize,
    pub(crate) state: RwLock<State>,
    /// Oldest first.
    pub(crate) chain: RwLock<Vec<Arc<Segment>>>,
    /// Compacted segments that are whole on the disk and in no chain: metadata has not named them, or
    /// not yet.
    pub(crate) replacements: Mutex<Vec<Arc<Segment>>>,
    pub(crate) cache: Mutex<TailCache>,
    /// May be locked while `state` is, never the other way round.
    pub(crate) dedupe: Mutex<ProducerState>,
    /// How long files of segments that are gone stay, in milliseconds.
    delete_delay_ms: AtomicU64,
    /// Held while files of segments are deleted, and while the directory is: so a deletion that has found
    /// the partition open ends before a later opening can have files of the same names.
    pub(crate) deleting: Mutex<()>,
    keeps_parity: AtomicBool,
    /// Held while a sealed segment is repaired: one at a time, and all who need it wait for it.
    pub(crate) repair_lock: tokio::sync::Mutex<()>,
    repairs: AtomicU32,
    pub(super) subscribers: Subscribers,
    /// The highest high watermark that the log was told: all below it is committed in the partition,
    /// whether it is here yet or not.
    high_watermark: AtomicI64,
    /// The shard will look at it.
    pub(crate) hw_update_queued: AtomicBool,
    /// The producer state at the base of the active segment must be installed before anything is
    /// appended to it.
    pub(crate) needs_producer_state: AtomicBool,
    /// See [`crate::Partition::set_tiered`].
    pub(crate) is_tiered: AtomicBool,
    pub(crate) pause: Pause,
    /// How often its end was cut.
    pub(crate) cuts: AtomicU64,
    /// How often compacted segments have replaced others.
    pub(crate) replaced: AtomicU64,
    /// No segment of the chain has an aborted record below this offset.
    pub(crate) clean_end: AtomicI64,
}

/// What changes with each append.
#[derive(Debug, Clone, Copy)]
pub(crate) struct State {
    pub(crate) ends: Ends,
    pub(crate) status: Status,
    /// The records from the log start up to this offset are only in the object store.
    pub(crate) dropped_end: Offset,
}

/// Whether a partition can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// Yes.
    Open,
    /// It can be read only.
    Failed,
    /// It is gone.
    Removed,
}

// === impl Shared ===

impl Shared {
    pub(crate) fn new(
        id: PartitionId,
        name: PartitionName,
        dir: PathBuf,
        state: State,
        chain: Vec<Arc<Segment>>,
        dedupe: ProducerState,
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
            high_watermark: AtomicI64::new(0),
            hw_update_queued: AtomicBool::new(false),
            needs_producer_state: AtomicBool::new(false),
            is_tiered: AtomicBool::new(false),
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

    /// A partition that is gone stays gone.
    pub(crate) fn set_status(&self, status: Status) {
        {
            let mut state = self.state.write();
            if state.status != Status::Removed {
                state.status = status;
            }
        }
        self.wake();
    }

    /// The segment that holds `offset`, or else the next one after it.
    pub(crate) fn segment_at(&self, offset: Offset) -> Option<Arc<Segment>> {
        let chain = self.chain.read();
        let after = chain.partition_point(|segment| segment.base <= offset);
        let holds = after
            .checked_sub(1)
            .and_then(|at| chain.get(at))
            .filter(|segment| segment.end().is_none_or(|end| offset < end));
        holds.or_else(|| chain.get(after)).cloned()
    }

    /// Whether no sealed segment has records, here or in the object store: there were none, or they
    /// were deleted.
    pub(crate) fn has_dropped_all_sealed(&self) -> bool {
        let state = *self.state.read();
        if state.ends.log_start < state.dropped_end {
            return false;
        }
        let chain = self.chain.read();
        let mut ends = chain.iter().map(|segment| (segment.base, segment.end()));
        ends.all(|(base, end)| end.is_none_or(|end| end <= base))
    }

    /// Whether the chain has that segment (still).
    pub(crate) fn has_segment(&self, id: SegmentId) -> bool {
        self.segment(id).is_some()
    }

    /// That segment of the chain, if it has it (still).
    pub(crate) fn segment(&self, id: SegmentId) -> Option<Arc<Segment>> {
        let chain = self.chain.read();
        chain.iter().find(|segment| segment.id == id).cloned()
    }

    /// A compacted segment that is not in the chain.
    pub(crate) fn replacement(&self, id: SegmentId) -> Option<Arc<Segment>> {
        let replacements = self.replacements.lock();
        let found = replacements.iter().find(|segment| segment.id == id);
        found.cloned()
    }

    /// The same, which does not wait any more.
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
        self.keeps_parity.store(keeps, Ordering::Release);
    }

    /// Whether its sealed segments are given parity.
    pub(crate) fn keeps_parity(&self) -> bool {
        self.keeps_parity.load(Ordering::Acquire)
    }

    /// How many blocks of sealed segments have been mended in this life.
    pub(crate) fn repairs(&self) -> u32 {
        self.repairs.load(Ordering::Acquire)
    }

    pub(crate) fn note_repair(&self) {
        self.repairs.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn delete_delay(&self) -> Duration {
        Duration::from_millis(self.delete_delay_ms.load(Ordering::Acquire))
    }

    /// Takes a high watermark over; says whether it is news, and nobody has told the shard yet.
    pub(crate) fn tell_high_watermark(&self, high_watermark: Offset) -> bool {
        let before = self
            .high_watermark
            .fetch_max(high_watermark.0, Ordering::AcqRel);
        before < high_watermark.0 && !self.hw_update_queued.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn high_watermark(&self) -> Offset {
        Offset(self.high_watermark.load(Ordering::Acquire))
    }

    /// Seals the last segment of the chain at `end` if it is active (an empty one goes), and appends
    /// `next`. Unless it is `held` whole, its records are not to be had here.
    pub(crate) fn replace_last(
        &self,
        files: &Files,
        (end, held): (Offset, bool),
        next: Arc<Segment>,
    ) {
        let mut chain = self.chain.write();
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
