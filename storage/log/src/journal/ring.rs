//! Allocates the space of a ring, and tracks which records must be kept.
//!
//! Block numbers grow without bound, and the place in the file is the block number modulo the
//! ring's size. A record is contiguous, so a remainder at the end of the file stays unused.
//!
//! A record may be overwritten only once a *durable* record has moved the trim point past the
//! record. Otherwise a crash during the overwrite would leave a hole among the live records.

use std::collections::VecDeque;

use super::{header::SLOTS, record::BLOCK_BYTES};

/// The blocks that are reserved for records that only advance the trim point.
const RESERVE_BLOCKS: u64 = 4;

/// The allocator of a ring's blocks.
#[derive(Debug)]
pub(crate) struct Ring {
    blocks: u64,
    /// The block at which the next record begins.
    head: u64,
    /// The sequence and first block of each record that must not be overwritten yet, oldest first.
    kept: VecDeque<(u64, u64)>,
    next_sequence: u64,
    /// The sequence up to which all records are durable.
    durable: u64,
    /// The trim point in the newest durable record.
    durable_trim: u64,
}

/// A record's place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) sequence: u64,
    /// The byte position in the file.
    pub(crate) position: u64,
}

// === impl Ring ===

impl Ring {
    /// Creates an empty ring for a file of size `bytes`.
    pub(crate) fn new(bytes: u64) -> Self {
        Self {
            blocks: (bytes / BLOCK_BYTES as u64).saturating_sub(SLOTS),
            head: 0,
            kept: VecDeque::new(),
            next_sequence: 1,
            durable: 0,
            durable_trim: 1,
        }
    }

    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    pub(crate) fn durable_trim(&self) -> u64 {
        self.durable_trim
    }

    /// Returns the number of blocks from the oldest kept record to the end of the newest.
    fn used(&self) -> u64 {
        self.head - self.kept.front().map_or(self.head, |(_, start)| *start)
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used() * BLOCK_BYTES as u64
    }

    /// Returns the largest payload for one record, chosen so that several records fit in the ring.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        (self.blocks as usize / 8 * BLOCK_BYTES).min(super::record::PAYLOAD_BYTES_MAX)
    }

    /// Allocates `blocks` blocks for a record, or returns `None` if the ring is full. Only a record
    /// that `makes_room` may use the reserve.
    pub(crate) fn place(&mut self, blocks: u64, makes_room: bool) -> Option<Place> {
        let reserve = if makes_room { 0 } else { RESERVE_BLOCKS };
        let used = self.used();
        let in_lap = self.head % self.blocks;
        let skipped = if in_lap + blocks > self.blocks {
            self.blocks - in_lap
        } else {
            0
        };
        if used + skipped + blocks + reserve > self.blocks {
            return None;
        }
        let start = self.head + skipped;
        let sequence = self.next_sequence;
        self.kept.push_back((sequence, start));
        self.next_sequence += 1;
        self.head = start + blocks;
        let position = (SLOTS + start % self.blocks) * BLOCK_BYTES as u64;
        Some(Place { sequence, position })
    }

    /// Marks all records up to `sequence` as durable, and frees the records below that record's
    /// trim point `trim`.
    pub(crate) fn synced(&mut self, sequence: u64, trim: u64) {
        debug_assert!(self.durable < sequence && self.durable_trim <= trim);
        self.durable = sequence;
        self.durable_trim = trim;
        while self.kept.front().is_some_and(|(kept, _)| *kept < trim) {
            self.kept.pop_front();
        }
    }

    /// If the records from `trim` on fill more than half of the ring, returns the sequence that
    /// divides the older half of those records from the newer half.
    pub(crate) fn crowded(&self, trim: u64) -> Option<u64> {
        let first = self.kept.partition_point(|(kept, _)| *kept < trim);
        let (_, oldest) = self.kept.get(first)?;
        let used = self.head - oldest;
        if used <= self.blocks / 2 {
            return None;
        }
        let middle = oldest + used / 2;
        let after = self.kept.partition_point(|(_, start)| *start < middle);
        Some(
            self.kept
                .get(after)
                .map_or(self.next_sequence, |kept| kept.0),
        )
    }
}
