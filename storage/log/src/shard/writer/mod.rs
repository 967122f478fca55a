//! The writing side of one partition, owned by the shard. The writer tracks the appends that wait
//! at the gate, are staged for the next write, or are written and not yet synced.
//!
//! An append passes through these stages, each of which keeps the order.
//!
//! ```text
//! inbox -> [gate] -> staged -> written (visible under Os, Interval) -> synced
//! ```
//! Staging stamps offsets and records sequences. If the write then fails, both are reverted and
//! every staged append fails, so nothing later can depend on the failed data.

mod commit;
mod control;
mod cut;
mod deferred_sync;
mod durable;
mod gate;
mod point;
mod replica;
mod sequence_gaps;
mod stage;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use mainstem_record::{BatchBuilder, BatchHeader, Offset};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use deferred_sync::DeferredSync;
use durable::{JournalBatches, Syncing};
use gate::{Gate, Queued};
use sequence_gaps::SequenceGapGuard;

use crate::{
    error::PartitionError,
    partition::{
        append::{Ack, Appended, TicketSender},
        key_watch::KeyWatches,
        shared::{SharedPartition, Status},
        spec::{PartitionSettings, Role},
    },
    producer_state::{ProducerState, ProducerUndo, Qos2Undo, aborted::AbortedTransaction},
    segment::{
        active::{Active, Frozen},
        tail_cache::fitted,
    },
    shard::{
        ShardCore,
        inbox::{FlushSender, finish},
    },
};

/// The size at which a batch of MQTT records is closed.
const MQTT_BATCH_BYTES_MAX: usize = 1 << 20;

/// The approximate size of one write call. Longer writes stall the shard's other partitions.
const WRITE_BYTES_MAX: usize = 512 << 10;

/// The segment size divided by this number is the margin of a roll. The roll is requested that far
/// below the size, and appends wait that far above.
const SPARE_PART: u64 = 8;

/// The number of staging buffer sets that a shard keeps between writes, and the capacity of each
/// set in appends.
const SPARE_BUFFERS_MAX: usize = 128;
const SPARE_CAPACITY_MAX: usize = 64;

/// The largest buffer that is kept to build the next batch of MQTT records.
const SCRATCH_BYTES_MAX: usize = 16 << 10;

/// The writing side of one partition.
pub(crate) struct Writer {
    pub(crate) shared: Arc<SharedPartition>,
    slot: usize,
    /// Distinguishes the writer from earlier ones in its slot.
    number: u64,
    settings: PartitionSettings,
    role: Role,
    /// The active segment. Without one, the gate is closed.
    active: Option<Active>,
    /// The active segment while the file is being truncated.
    cutting: Option<Box<Active>>,
    /// True if the partition has failed only because the file still ends with a failed write.
    awaits_truncation: bool,
    pub(crate) key_watches: KeyWatches,
    gate: Gate,
    gap_guard: SequenceGapGuard,
    staged: Staged,
    /// The appends and flushes that wait for a sync, in order.
    waiters: VecDeque<Waiter>,
    /// Appends that wait for the high watermark, in order.
    committing: VecDeque<Waiter>,
    /// The producer state at the base of the active segment. Kept if this node leads with
    /// followers, or if the state was installed.
    base_producer_state: Option<Arc<ProducerState>>,
    /// The callers that wait for the frozen segment to be synced in place.
    freezing: Vec<oneshot::Sender<Result<Frozen, PartitionError>>>,
    syncing: Syncing,
    deferred: DeferredSync,
    /// The batches retained for the journal. `None` if the next sync must be in place.
    journal_batches: Option<JournalBatches>,
    /// True if the partition is queued for a journal note.
    note_wanted: bool,
    /// True if a timer will request a sync.
    interval_armed: bool,
    /// True if the owner has been asked to roll the active segment.
    roll_requested: bool,
    /// True if the writer is in the shard's list of writers with staged appends.
    pub(crate) touched: bool,
}

/// The contents of the next write.
#[derive(Default)]
pub(super) struct Staged {
    batches: Vec<(BatchHeader, Bytes)>,
    bytes: usize,
    tickets: Vec<StagedTicket>,
    open: Option<OpenBatch>,
    /// The memory in which the next batch of MQTT records is built.
    scratch: BytesMut,
    undo_producers: Vec<ProducerUndo>,
    /// The aborted transactions to add to the segment's index.
    aborted: Vec<AbortedTransaction>,
    undo_qos2: Vec<Qos2Undo>,
}

struct StagedTicket {
    ticket: TicketSender,
    ack: Ack,
    /// True if the append needs no sync of its own in a partition that defers syncs.
    is_deferrable: bool,
    appended: Appended,
    /// The offset up to which the log must be durable before the ticket may complete.
    end: Offset,
    /// Released when the ticket completes.
    permit: OwnedSemaphorePermit,
}

/// A batch of MQTT records that still grows.
struct OpenBatch {
    builder: BatchBuilder,
    base: Offset,
}

struct Waiter {
    /// The offset that the sync or the committed end must reach.
    end: Offset,
    since: Duration,
    what: WaiterKind,
}

enum WaiterKind {
    /// An append, which keeps its inbox room: a slow disk slows producers, and never grows memory.
    Append(TicketSender, Appended, OwnedSemaphorePermit),
    Flush(FlushSender),
}

// === impl Staged ===

impl Staged {
    /// Keeps the result of [`ProducerState::record`] until the write.
    fn push_undo(&mut self, undo: ProducerUndo, aborted: Option<AbortedTransaction>) {
        self.undo_producers.push(undo);
        self.aborted.extend(aborted);
    }

    /// Returns a batch in memory of about its size, and keeps a small buffer for the next batch.
    /// A buffer grows by doubling, and the tail cache would hold the unused room without counting it.
    fn recycle(&mut self, built: BytesMut) -> BytesMut {
        if built.capacity() <= SCRATCH_BYTES_MAX {
            self.scratch = built;
            BytesMut::from(&self.scratch[..])
        } else {
            fitted(built)
        }
    }

    /// Takes a set of spare buffers, unless this partition already has buffers.
    fn borrow_buffers(&mut self, spare: &mut Vec<Self>) {
        if self.tickets.capacity() == 0
            && self.is_empty()
            && let Some(buffers) = spare.pop()
        {
            *self = buffers;
        }
    }

    /// Returns the buffers to the spare list after a write, so that an idle partition keeps none.
    fn return_buffers(&mut self, spare: &mut Vec<Self>) {
        if !self.is_empty() {
            return;
        }
        let mut buffers = std::mem::take(self);
        if spare.len() < SPARE_BUFFERS_MAX {
            buffers.tickets.shrink_to(SPARE_CAPACITY_MAX);
            buffers.batches.shrink_to(SPARE_CAPACITY_MAX);
            buffers.undo_producers.shrink_to(SPARE_CAPACITY_MAX);
            buffers.undo_qos2.shrink_to(SPARE_CAPACITY_MAX);
            spare.push(buffers);
        }
    }

    fn is_empty(&self) -> bool {
        self.tickets.is_empty()
            && self.batches.is_empty()
            && self.open.is_none()
            && self.undo_producers.is_empty()
            && self.undo_qos2.is_empty()
            && self.aborted.is_empty()
    }
}

// === impl Writer ===

impl Writer {
    pub(crate) fn new(
        shared: Arc<SharedPartition>,
        slot: usize,
        number: u64,
        settings: PartitionSettings,
        role: Role,
        active: Option<Active>,
    ) -> Self {
        let gate = Gate::new(active.is_none());
        let is_first = active
            .as_ref()
            .is_some_and(|active| active.segment.epoch.0 == 0);

        let mut writer = Self {
            shared,
            slot,
            number,
            settings,
            role,
            active,
            cutting: None,
            awaits_truncation: false,
            key_watches: KeyWatches::default(),
            gate,
            gap_guard: SequenceGapGuard::new(!is_first),
            staged: Staged::default(),
            waiters: VecDeque::new(),
            committing: VecDeque::new(),
            base_producer_state: None,
            freezing: Vec::new(),
            syncing: Syncing::No,
            deferred: DeferredSync::default(),
            journal_batches: None,
            note_wanted: false,
            interval_armed: false,
            roll_requested: false,
            touched: false,
        };

        writer.move_stable(&mut writer.shared.state.write().ends);
        writer.keep_base_producer_state();
        writer
    }

    /// Returns the reason why nothing can be appended, if any.
    fn rejection(&self, core: &ShardCore) -> Option<PartitionError> {
        if core.health.has_failed() {
            return Some(PartitionError::ShardFailed);
        }
        match self.shared.status() {
            Status::Open => None,
            Status::Failed => Some(PartitionError::Failed),
            Status::Removed => Some(PartitionError::Removed),
        }
    }

    /// Returns the offset after the last record that is written or staged.
    fn staged_end(&self) -> Offset {
        let written = self.active.as_ref().map(|active| active.next);
        let batches = self.staged.batches.last().map(|(h, _)| h.next_offset());
        let open = self
            .staged
            .open
            .as_ref()
            .map(|open| open.base.plus(open.builder.len() as i64));
        open.or(batches)
            .or(written)
            .unwrap_or_else(|| self.shared.ends().log_end)
    }

    /// Fails every waiting append, flush and freeze.
    pub(crate) fn fail_all(&mut self, core: &mut ShardCore, error: PartitionError) {
        let waiters = std::mem::take(&mut self.waiters);
        let committing = std::mem::take(&mut self.committing);
        for waiter in waiters.into_iter().chain(committing) {
            match waiter.what {
                WaiterKind::Append(ticket, ..) => finish(ticket, Err(error.into())),
                WaiterKind::Flush(reply) => {
                    let _ = reply.send(Err(error));
                }
            }
        }
        for reply in self.freezing.drain(..) {
            let _ = reply.send(Err(error));
        }
        self.drop_journal_batches(core);
        self.empty_gate(core, |_, _, queued| match queued {
            Queued::Append(message) => message.fail(error.into()),
            Queued::Flush(reply) => {
                let _ = reply.send(Err(error));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_built_batch_keeps_little_unused_room() {
        let mut staged = Staged::default();
        for (length, capacity, kept) in [
            (100, 200, 100),
            (40_000, 64_000, 40_000),
            (60_000, 64_000, 64_000),
        ] {
            let mut built = BytesMut::with_capacity(capacity);
            built.resize(length, 7);
            let batch = staged.recycle(built);
            assert_eq!(batch, vec![7_u8; length]);
            assert_eq!(batch.capacity(), kept);
            assert_eq!(staged.scratch.capacity(), 200);
        }
    }
}
