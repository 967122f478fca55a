//! One group's state in one partition, at the partition's leader.
//!
//! ```text
//!   opening ──> open ──> lost: another node leads, the stored state has another owner, or a check fails
//! ```
//!
//! Waiting fetches are woken one at a time. Each fetch wakes the next if records are left.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    ErrorCode, FetchPartition, FetchSubscription,
    share::{Ledger, LedgerViolation, Snapshot},
};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::state::Entry;

/// The size of a record and of a batch that the first read assumes.
const FIRST_MEAN_BYTES: (usize, usize) = (128, 16 << 10);

/// The longest time that a partition is fetched without checking whether the offsets have been
/// reset. A write also detects a reset.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An offset below every record.
pub(super) const BEGINNING: Offset = Offset(i64::MIN);

pub(super) struct SharePartition {
    pub(super) id: PartitionId,
    /// The id by which the coordinator knows this opening of the partition; never 0.
    pub(super) owner: u64,
    pub(super) wake: Arc<Notify>,
    _subscription: FetchSubscription,
    state: Mutex<SharePartitionState>,
    stored: watch::Sender<Stored>,
}

struct SharePartitionState {
    /// `None` unless the partition is open.
    ledger: Option<Ledger>,
    /// The reason why the partition cannot be opened.
    rejection: Option<ErrorCode>,
    /// The metadata version at which the partition was opened.
    opened_at: u64,
    /// Rises with each request for a write.
    version: u64,
    /// Whether the partition is in the group's queue of writes.
    is_queued: bool,
    /// True while a fetch reads. Only one fetch reads at a time, since a second would read the same
    /// records.
    is_reading: bool,
    /// The mean size of a record and of a batch in the last read.
    mean_bytes: (usize, usize),
    /// The time of the first fetch since the last write request.
    idle_since: Option<Duration>,
}

#[derive(Clone, Copy, Default)]
struct Stored {
    version: u64,
    is_lost: bool,
}

/// The right to read the log for an acquisition.
pub(super) struct Reading<'a> {
    partition: &'a SharePartition,
    pub(super) from: Offset,
    pub(super) mean_bytes: (usize, usize),
}

// === impl SharePartition ===

impl SharePartition {
    pub(super) fn new(source: &FetchPartition, random: u64) -> Self {
        let wake = Arc::new(Notify::new());
        Self {
            id: source.id(),
            owner: random | 1,
            _subscription: source.subscribe(&wake),
            wake,
            state: Mutex::new(SharePartitionState {
                ledger: None,
                rejection: None,
                opened_at: 0,
                version: 0,
                is_queued: false,
                is_reading: false,
                mean_bytes: FIRST_MEAN_BYTES,
                idle_since: None,
            }),
            stored: watch::Sender::new(Stored::default()),
        }
    }

    pub(super) fn open(&self, snapshot: &Snapshot, image_version: u64) {
        let mut state = self.state.lock();
        state.opened_at = image_version;
        if !self.is_lost() {
            state.ledger = Some(Ledger::restore(self.id, snapshot));
        }
        drop(state);
        self.wake.notify_one();
    }

    pub(super) fn opened_at(&self) -> u64 {
        self.state.lock().opened_at
    }

    /// Makes fetches fail with `code` until the partition is lost.
    pub(super) fn reject(&self, code: ErrorCode) {
        self.state.lock().rejection = Some(code);
        self.wake.notify_one();
    }

    pub(super) fn rejection(&self) -> Option<ErrorCode> {
        self.state.lock().rejection
    }

    pub(super) fn lose(&self) {
        self.stored.send_modify(|stored| stored.is_lost = true);
        self.state.lock().ledger = None;
        self.wake.notify_one();
    }

    pub(super) fn is_lost(&self) -> bool {
        self.stored.borrow().is_lost
    }

    /// Runs `work` on the ledger. Returns `None` unless the partition is open.
    pub(super) fn with_ledger<T>(&self, work: impl FnOnce(&mut Ledger) -> T) -> Option<T> {
        self.state.lock().ledger.as_mut().map(work)
    }

    /// The first offset that a fetch could acquire now.
    pub(super) fn available(&self, source: &FetchPartition, locks_max: usize) -> Option<Offset> {
        let end = source.readable_end();
        self.state
            .lock()
            .available(self.id, BEGINNING..end, locks_max)
    }

    /// Wakes the next waiting fetch if records are available or the partition is lost.
    pub(super) fn pass_on(&self, source: &FetchPartition, locks_max: usize) {
        if self.available(source, locks_max).is_some() || self.is_lost() {
            self.wake.notify_one();
        }
    }

    /// Begins a read at the first available record at or after `from`, if there is one.
    pub(super) fn begin_read(
        &self,
        source: &FetchPartition,
        from: Offset,
        locks_max: usize,
    ) -> Option<Reading<'_>> {
        let end = source.readable_end();
        let mut state = self.state.lock();
        let from = state.available(self.id, from..end, locks_max)?;
        state.is_reading = true;
        Some(Reading {
            partition: self,
            from,
            mean_bytes: state.mean_bytes,
        })
    }

    /// Notes a fetch. Returns whether the stored state is due to be checked.
    pub(super) fn note_idle(&self, now: Duration) -> bool {
        let mut state = self.state.lock();
        let since = state.idle_since.get_or_insert(now);
        let is_due = now.saturating_sub(*since) >= IDLE_CHECK_INTERVAL;
        if is_due {
            *since = now;
        }
        is_due
    }

    /// Requests a write. Returns the write's version, and whether the caller must queue the
    /// partition.
    pub(super) fn request_write(&self) -> (u64, bool) {
        let mut state = self.state.lock();
        state.version += 1;
        state.idle_since = None;
        (
            state.version,
            !std::mem::replace(&mut state.is_queued, true),
        )
    }

    /// Marks the partition as dequeued and returns the entry to write, if the entry passes the
    /// ledger's check. `None` unless the partition is open.
    pub(super) fn begin_write(&self) -> Option<Result<Entry, LedgerViolation>> {
        let mut state = self.state.lock();
        state.is_queued = false;
        let ledger = state.ledger.as_ref()?;
        let snapshot = ledger.snapshot(self.id)?;
        Some(ledger.check_snapshot(self.id, &snapshot).map(|()| Entry {
            owner: self.owner,
            version: state.version,
            snapshot,
            partitions: 0,
        }))
    }

    pub(super) fn end_write(&self, version: u64) {
        self.stored.send_modify(|stored| stored.version = version);
    }

    /// Waits until `version` is durable, or the partition is lost.
    pub(super) async fn settled(&self, version: u64) {
        let mut stored = self.stored.subscribe();
        let is_settled = |stored: &Stored| stored.version >= version || stored.is_lost;
        // The sender lives as long as the partition.
        let _ = stored.wait_for(is_settled).await;
    }

    /// The reason why `version` is not durable, or `None` if it is durable.
    pub(super) fn failure(&self, version: u64) -> Option<ErrorCode> {
        let stored = *self.stored.borrow();
        (stored.version < version).then_some(if stored.is_lost {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::CoordinatorNotAvailable
        })
    }
}

// === impl SharePartitionState ===

impl SharePartitionState {
    fn available(
        &self,
        id: PartitionId,
        within: std::ops::Range<Offset>,
        locks_max: usize,
    ) -> Option<Offset> {
        if self.is_reading {
            return None;
        }

        let ledger = self.ledger.as_ref()?;
        let found = ledger.first_available(id, within.start)?;
        let has_room = found.cohort.is_some() || ledger.in_flight() < locks_max;
        (has_room && found.offsets.start < within.end).then_some(found.offsets.start)
    }
}

// === impl Reading ===

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let mut state = self.partition.state.lock();
        (state.is_reading, state.mean_bytes) = (false, self.mean_bytes);
    }
}
