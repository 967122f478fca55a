//! The gate holds back appends while a segment is being sealed, or is full and awaits a roll.
//!
//! The gate never rejects. A held append releases its room in the shard's inbox, so that other
//! partitions can continue. Once the gates of a shard hold their share, a partition with a shut
//! gate is [paused](crate::shard::inbox::Pause), and producers wait before the inbox.

use std::collections::VecDeque;

use super::Writer;
use crate::shard::{
    ShardCore,
    inbox::{AppendMessage, FlushSender},
};

/// Producers are paused once a shard's gates hold the inbox size divided by this number.
const PAUSE_DIVISOR: usize = 2;

/// The multiple of the inbox size beyond which held appends keep their inbox room. This bounds the
/// memory of any number of gates, since appends that were queued before a pause still arrive.
const RELEASE_FACTOR: usize = 2;

/// Holds appends back, in order.
pub(super) struct Gate {
    /// True if the segment is being sealed, or there is no active segment.
    pub(super) closed: bool,
    /// True if further appends must wait for the next segment, which the owner has been asked for.
    pub(super) full: bool,
    /// True if a roll of this segment was rejected. Appends then continue at any size until the
    /// roll.
    pub(super) is_lenient: bool,
    pub(super) queue: VecDeque<Queued>,
    /// The queue's contribution to [`ShardCore::held_bytes`].
    held_bytes: usize,
}

pub(super) enum Queued {
    Append(AppendMessage),
    Flush(FlushSender),
}

// === impl Gate ===

impl Gate {
    pub(super) fn new(closed: bool) -> Self {
        Self {
            closed,
            full: false,
            is_lenient: false,
            queue: VecDeque::new(),
            held_bytes: 0,
        }
    }

    pub(super) fn is_shut(&self) -> bool {
        self.closed || self.full
    }
}

// === impl Writer ===

impl Writer {
    /// Lets an append wait at the gate.
    pub(super) fn hold_back(&mut self, core: &mut ShardCore, mut message: AppendMessage) {
        let cost = message.work.cost_bytes();
        self.gate.held_bytes += cost;
        core.held_bytes += cost;
        let inbox_bytes = core.options.shard_inflight_bytes_max;
        if core.held_bytes <= inbox_bytes.saturating_mul(RELEASE_FACTOR) {
            drop(message.permit.split(message.permit.num_permits()));
        }
        self.gate.queue.push_back(Queued::Append(message));
        if self.holds_too_much(core) {
            self.shared.pause.begin(core.now);
        }
    }

    /// Passes each waiting item to `handle` in order. `handle` may hold the item back again.
    pub(super) fn empty_gate(
        &mut self,
        core: &mut ShardCore,
        mut handle: impl FnMut(&mut Self, &mut ShardCore, Queued),
    ) {
        core.held_bytes -= std::mem::take(&mut self.gate.held_bytes);
        self.gate.full = false;
        for queued in std::mem::take(&mut self.gate.queue) {
            handle(self, core, queued);
        }
        let goes_on = self.holds_too_much(core);
        if self.shared.pause.progress(core.now, goes_on) {
            self.gap_guard.arm(core.now);
        }
    }

    fn holds_too_much(&self, core: &ShardCore) -> bool {
        let share = core.options.shard_inflight_bytes_max / PAUSE_DIVISOR;
        self.gate.held_bytes > 0 && core.held_bytes > share
    }
}
