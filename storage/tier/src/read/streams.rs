//! Recognises sequential readers by their offsets, and decides how far to read ahead of each
//! reader.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use mainstem_log::CHUNK_BYTES;
use mainstem_record::{Offset, PartitionId, SegmentId};

use crate::cache::REQUEST_CHUNKS_MAX;

/// The maximum number of tracked readers. Further readers get one chunk at a time.
const STREAMS_MAX: usize = 4096;
/// The pause after which a reader starts again with one chunk.
const IDLE: Duration = Duration::from_secs(30);
/// The number of requests that are started ahead of a sequential reader.
const REQUESTS_AHEAD: usize = 2;
/// The number of bytes after which a reader counts as sequential. A reader that has moved on to
/// another segment counts too.
const SEQUENTIAL_BYTES_MIN: u64 = CHUNK_BYTES / 2;

/// The last read of each reader, by the read's end offset.
#[derive(Default)]
pub(super) struct LastReads {
    by_next: BTreeMap<(PartitionId, Offset), LastRead>,
    pruned: Duration,
}

/// A reader's last read.
#[derive(Clone)]
pub(super) struct LastRead {
    pub(super) offsets: Range<Offset>,
    pub(super) bytes: u64,
    /// The bytes that the reader had read sequentially before this read.
    pub(super) run: u64,
    pub(super) segment: SegmentId,
    /// Whether the segments after `segment` have been requested.
    pub(super) has_looked_beyond: bool,
    pub(super) at: Duration,
}

/// The size of a reader's requests and read-ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// The number of chunks in one request.
    pub(super) window: usize,
    /// The number of chunks after the current one that should be cached or in flight.
    pub(super) ahead: usize,
}

// === impl LastReads ===

impl LastReads {
    /// Finds the reader that continues at `from`, which is at the end of that reader's last read or
    /// within that read.
    pub(super) fn find(
        &mut self,
        id: PartitionId,
        from: Offset,
        now: Duration,
    ) -> Option<LastRead> {
        if now >= self.pruned + IDLE / 4 {
            self.by_next.retain(|_, stream| now < stream.at + IDLE);
            self.pruned = now;
        }
        let ((partition, _), stream) = self.by_next.range((id, from)..).next()?;
        (*partition == id && stream.offsets.start <= from).then(|| stream.clone())
    }

    /// Records a read that follows `last`.
    pub(super) fn advance(&mut self, id: PartitionId, last: Option<&LastRead>, read: LastRead) {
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

// === impl LastRead ===

impl LastRead {
    /// Returns the bytes that the reader has read sequentially when continuing at `from`.
    pub(super) fn run_at(&self, from: Offset) -> u64 {
        let Range { start, end } = self.offsets;
        let used = from.0.abs_diff(start.0);
        let all = end.0.abs_diff(start.0).max(1);
        let bytes = u128::from(self.bytes) * u128::from(used.min(all)) / u128::from(all);
        self.run + bytes as u64
    }
}

// === impl Pace ===

impl Pace {
    /// The pace of a first read.
    pub(super) const SINGLE: Self = Self {
        window: 1,
        ahead: 0,
    };

    /// Returns the pace of a reader that has read `run` bytes sequentially, and may fill `room`
    /// chunks of the cache.
    pub(super) fn of(run: u64, has_changed_segment: bool, room: usize) -> Self {
        // The room must also hold the request that is being read, and the last request ahead, which
        // may begin at the end of the read-ahead range.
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
