//! Read-ahead lets the disk fetch the bytes that a sequential reader of a sealed segment will need
//! next.
//!
//! The kernel's own read-ahead is not enough. The kernel's window belongs to the open file, which
//! all readers of a segment share. That window also stops at the end of the file, and may be much
//! smaller than one fetch (128 KiB by default). So when a read continues where another read ended,
//! the next megabytes are prefetched, and near the end of a segment the start of the next segment.

use std::ops::Range;

use parking_lot::Mutex;

/// The prefetch distance: more than the disk delivers during one fetch round trip to the consumer.
const WINDOW_BYTES: u64 = 8 << 20;

/// The most sequential readers that are tracked per segment. Further readers get only the kernel's
/// read-ahead.
const STREAMS_MAX: usize = 4;

/// The sequential readers of one segment.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The tracked readers, most recent first.
    streams: Mutex<[Stream; STREAMS_MAX]>,
}

/// A sequential reader, in positions of the file.
#[derive(Debug, Clone, Copy, Default)]
struct Stream {
    /// The position of the reader's next read. The default of 0 matches a reader that comes from
    /// the previous segment.
    next: u64,
    /// The position up to which bytes were prefetched.
    asked: u64,
}

/// A prefetch request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Prefetch {
    /// The byte range in the file.
    pub(crate) range: Range<u64>,
    /// True if the range reaches the segment's end, so that the reader will continue in the next
    /// segment.
    pub(crate) reaches_end: bool,
}

// === impl ReadAhead ===

impl ReadAhead {
    /// Returns the range to prefetch before a read at `start` in a segment of size `limit`. Returns
    /// `None` if no earlier read ended at `start`, or if enough is already prefetched.
    pub(crate) fn begin(&self, start: u64, limit: u64) -> Option<Prefetch> {
        let mut streams = self.streams.lock();
        let at = streams.iter().position(|stream| stream.next == start)?;
        let stream = streams.get_mut(at)?;
        let asked = stream.asked.max(start);
        if asked >= limit || asked - start > WINDOW_BYTES / 2 {
            return None;
        }
        let end = limit.min(start + WINDOW_BYTES);
        stream.asked = end;
        Some(Prefetch {
            range: asked..end,
            reaches_end: end == limit,
        })
    }

    /// Cancels the prefetch for the reader at `start`, which then does not count as
    /// [served](Self::serves).
    pub(crate) fn withdraw(&self, start: u64) {
        let mut streams = self.streams.lock();
        if let Some(stream) = streams.iter_mut().find(|stream| stream.next == start) {
            stream.asked = start;
        }
    }

    /// Returns true if a reader near `position` has prefetched bytes ahead.
    pub(crate) fn serves(&self, position: u64) -> bool {
        let is_near = |stream: &Stream| stream.next.abs_diff(position) < WINDOW_BYTES;
        let streams = self.streams.lock();
        streams
            .iter()
            .any(|stream| stream.next < stream.asked && is_near(stream))
    }

    /// Records a read from `start` to `end`.
    pub(crate) fn ended(&self, start: u64, end: u64) {
        let mut streams = self.streams.lock();
        let followed = |stream: &Stream| stream.next == start || stream.next == end;
        let at = streams.iter().position(followed);
        let known = at.is_some();
        // An unknown reader replaces the least recent reader.
        let Some(recent) = streams.get_mut(..=at.unwrap_or(STREAMS_MAX - 1)) else {
            return;
        };
        recent.rotate_right(1);
        if let Some(stream) = recent.first_mut() {
            stream.next = end;
            stream.asked = if known { stream.asked.max(end) } else { end };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Reads `count` times `step` bytes from `start` on; what was asked for meanwhile.
    fn read(ahead: &ReadAhead, start: u64, step: u64, count: u64) -> Vec<Range<u64>> {
        let mut asked = Vec::new();
        for number in 0..count {
            let at = start + number * step;
            asked.extend(ahead.begin(at, 256 * MIB).map(|ahead| ahead.range));
            ahead.ended(at, at + step);
        }
        asked
    }

    #[test]
    fn reader_that_finds_its_window_in_memory_is_served_again_after_a_miss() {
        let ahead = ReadAhead::default();
        assert!(ahead.begin(0, 256 * MIB).is_some());
        ahead.withdraw(0);
        ahead.ended(0, MIB);
        assert!(!ahead.serves(MIB));
        assert_eq!(read(&ahead, MIB, MIB, 1).first(), Some(&(MIB..9 * MIB)));
        assert!(ahead.serves(2 * MIB));
    }

    #[test]
    fn sequential_reader_has_each_byte_asked_for_once() {
        let ahead = ReadAhead::default();
        let asked = read(&ahead, 0, MIB, 256);
        assert_eq!(asked.first(), Some(&(0..WINDOW_BYTES)));
        for pair in asked.windows(2) {
            assert_eq!(pair[0].end, pair[1].start);
            assert!(pair[1].end - pair[1].start <= WINDOW_BYTES);
        }
        assert_eq!(asked.last().map(|last| last.end), Some(256 * MIB));
    }

    #[test]
    fn only_a_reader_with_bytes_asked_for_is_served() {
        let ahead = ReadAhead::default();
        ahead.ended(0, MIB);
        assert!(!ahead.serves(MIB));
        read(&ahead, MIB, MIB, 1);
        assert!(ahead.serves(2 * MIB) && !ahead.serves(100 * MIB));
        read(&ahead, 2 * MIB, MIB, 254);
        assert!(!ahead.serves(255 * MIB));
    }

    #[test]
    fn reads_here_and_there_ask_for_nothing() {
        let ahead = ReadAhead::default();
        for at in [17, 3, 200, 90, 41, 8, 77] {
            assert_eq!(read(&ahead, at * MIB, MIB, 1), []);
        }
    }

    #[test]
    fn readers_beside_each_other_do_not_disturb_each_other() {
        let ahead = ReadAhead::default();
        let starts = [10, 60, 110, 160].map(|at| at * MIB);
        let mut asked = 0;
        for number in 0..40 {
            for start in starts {
                asked += read(&ahead, start + number * MIB, MIB, 1).len();
            }
        }
        // The first read of each is not known to be sequential; then one in about four asks.
        assert!(asked >= 4 * 7, "{asked}");
    }

    #[test]
    fn end_of_the_segment_is_told_once() {
        let ahead = ReadAhead::default();
        let mut ends = 0;
        for at in 0..20 {
            let found = ahead.begin(at * MIB, 20 * MIB);
            ends += usize::from(found.is_some_and(|ahead| ahead.reaches_end));
            ahead.ended(at * MIB, (at + 1) * MIB);
        }
        assert_eq!(ends, 1);
        assert_eq!(ahead.begin(20 * MIB, 20 * MIB), None);
    }
}
