//! Recognising sequential readers by their offsets, and how far to read ahead of each.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use mainstem_log::CHUNK_BYTES;
use mainstem_record::{Offset, PartitionId, SegmentId};

use crate::cache::REQUEST_CHUNKS_MAX;

/// Readers that are followed. Further ones get one chunk at a time.
const STREAMS_MAX: usize = 4096;
/// A reader that pauses for so long starts again with one chunk.
const IDLE: Duration = Duration::from_secs(30);
/// Requests that are started ahead of a sequential reader.
const REQUESTS_AHEAD: usize = 2;
/// A reader is sequential after so many bytes, or when it has gone on to another segment.
const SEQUENTIAL_BYTES_MIN: u64 = CHUNK_BYTES / 2;

/// The last read of each reader, by where it ended.
#[derive(Default)]
pub(super) struct Streams {
    by_next: BTreeMap<(PartitionId, Offset), Stream>,
    pruned: Duration,
}

/// A reader's last read.
#[derive(Clone)]
pub(super) struct Stream {
    pub(super) offsets: Range<Offset>,
    pub(super) bytes: u64,
    /// The bytes that it had read in a row before.
    pub(super) run: u64,
    pub(super) segment: SegmentId,
    /// Whether the segments after `segment` were asked for.
    pub(super) has_looked_beyond: bool,
    pub(super) at: Duration,
}

/// How much to request for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// Chunks of a request.
    pub(super) window: usize,
    /// Chunks after the one that is read which should be there or in flight.
    pub(super) ahead: usize,
}

// === impl Streams ===

impl Streams {
    /// The reader that continues at `from`: after its last read, or within it.
    pub(super) fn find(&mut self, id: PartitionId, from: Offset, now: Duration) -> Option<Stream> {
        if now >= self.pruned + IDLE / 4 {
            self.by_next.retain(|_, stream| now < stream.at + IDLE);
            self.pruned = now;
        }
        let ((partition, _), stream) = self.by_next.range((id, from)..).next()?;
        (*partition == id && stream.offsets.start <= from).then(|| stream.clone())
    }

    /// Records a read that follows `last`.
    pub(super) fn advance(&mut self, id: PartitionId, last: Option<&Stream>, read: Stream) {
        if let Some(last) = last {
            self.by_next.remove(&(id, last.offsets.end));
        }
        if self.by_next.len() < STREAMS_MAX {
            self.by_next.insert((id, read.offsets.end), read);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_next.len()
    }
}

// === impl Stream ===

impl Stream {
    /// The bytes that it has read in a row when it continues at `from`.
    pub(super) fn run_at(&self, from: Offset) -> u64 {
        let Range { start, end } = self.offsets;
        let (used, all) = (from.0.abs_diff(start.0), end.0.abs_diff(start.0).max(1));
        let bytes = u128::from(self.bytes) * u128::from(used.min(all)) / u128::from(all);
        self.run + bytes as u64
    }
}

// === impl Pace ===

impl Pace {
    /// For a first read.
    pub(super) const SINGLE: Self = Self {
        window: 1,
        ahead: 0,
    };

    /// For a reader that has read `run` bytes in a row, and may fill `room` chunks of the cache.
    pub(super) fn of(run: u64, has_changed_segment: bool, room: usize) -> Self {
        // One request is being read, and the last one ahead may begin at the end of its range.
        let fitting = room / (REQUESTS_AHEAD + 2);
        if fitting == 0 || run < SEQUENTIAL_BYTES_MIN && !has_changed_segment {
            return Self::SINGLE;
        }
        let earned = usize::try_from(run.div_ceil(CHUNK_BYTES)).unwrap_or(usize::MAX);
        let window = earned.min(fitting).clamp(1, REQUEST_CHUNKS_MAX);
        Self {
            window,
            ahead: REQUESTS_AHEAD * window,
        }
    }
}
