//! The shard's state for an active segment.

use std::{ops::Range, sync::Arc, time::Duration};

use mainstem_env::File;
use mainstem_record::Offset;

use crate::{
    integrity::digest::{Digest, digest_of_chunks},
    producer_state::ProducerState,
    segment::{
        Segment,
        index_file::{self, Header, Labelled},
    },
};

/// The time for which disk space is preallocated, at the segment's growth rate. The amount is
/// bounded by `RESERVED_BYTES_MIN`, `RESERVED_BYTES_MAX` and the segment's size divided by
/// `RESERVED_PART`. Preallocation must be rare, since finding space takes a few disk reads, for
/// which the whole shard waits.
const RESERVED_MS: u64 = 4_000;
/// The shortest time over which the growth rate is measured, since two consecutive writes give no
/// useful rate.
const COUNTED_MS_MIN: u64 = 1_000;
const RESERVED_BYTES_MIN: u64 = 1 << 20;
const RESERVED_BYTES_MAX: u64 = 64 << 20;
const RESERVED_PART: u64 = 2;
/// A preallocation also takes at most the free space divided by this number. A leader with a larger
/// disk chooses the size of a follower's segments, and half of one could fill the follower's disk.
const FREE_PART: u64 = 16;

/// The preallocated disk space and the growth rate of a segment.
struct Preallocation {
    /// The file position up to which space is preallocated.
    end: u64,
    /// The segment's size and the time at the start of the current rate measurement.
    counted: (u64, Duration),
}

/// The segment that is being written.
pub(crate) struct Active {
    pub(crate) segment: Arc<Segment>,
    pub(crate) file: Arc<dyn File>,
    /// The offset of the next record.
    pub(crate) next: Offset,
    /// The byte position of the next batch.
    pub(crate) position: u64,
    /// The offset up to which the segment is durable, in the segment file or in the journal.
    pub(crate) synced: Offset,
    pub(crate) synced_position: u64,
    room: Preallocation,
    /// The position at which the recovery point ended when the segment was opened.
    pub(crate) saved_position: u64,
    /// The position up to which the segment file itself is synced.
    pub(crate) in_place: u64,
    /// The position at which the payload of the newest journal record ends, durable or not.
    pub(crate) journal_end: u64,
    /// The sequence of the oldest journal record with data that is not synced in the segment file.
    pub(crate) journaled: Option<u64>,
    /// The value of `journaled` from before the in-flight sync that frees journal space.
    pub(crate) journaled_before: Option<u64>,
    /// The running digest, so that a seal need not reread the file.
    pub(crate) digest: Digest,
}

/// A segment that takes no more appends and is synced.
#[derive(Clone)]
pub(crate) struct Frozen {
    pub(crate) segment: Arc<Segment>,
    pub(crate) file: Arc<dyn File>,
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
    pub(crate) digest: Digest,
}

// === impl Active ===

impl Active {
    /// Creates the state of a segment that is written and synced up to offset `next` and `position`.
    pub(crate) fn new(
        segment: Arc<Segment>,
        file: Arc<dyn File>,
        next: Offset,
        position: u64,
        digest: Digest,
    ) -> Self {
        Self {
            segment,
            file,
            next,
            position,
            synced: next,
            synced_position: position,
            room: Preallocation::behind(position),
            saved_position: position,
            in_place: position,
            journal_end: position,
            journaled: None,
            journaled_before: None,
            digest,
        }
    }

    /// Preallocates disk space beyond the next `bytes`, if the segment grows fast.
    pub(crate) fn reserve(&mut self, bytes: usize, free_bytes: u64, now: Duration) {
        let end = self.position + bytes as u64;
        if let Some(range) = self.room.take(self.position..end, free_bytes, now) {
            self.file.reserve(range.start, range.end - range.start);
        }
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.synced_position < self.position
    }

    /// Returns true if a journal record with bytes of this segment is being synced.
    pub(crate) fn has_record_in_flight(&self) -> bool {
        self.synced_position < self.journal_end
    }

    /// Returns true if all bytes are synced in the segment file itself.
    pub(crate) fn is_in_place(&self) -> bool {
        self.in_place == self.position
    }

    pub(crate) fn freeze(&self) -> Frozen {
        Frozen {
            segment: self.segment.clone(),
            file: self.file.clone(),
            end: self.next,
            bytes: self.position,
            digest: self.digest.clone(),
        }
    }
}

// === impl Preallocation ===

impl Preallocation {
    /// Creates the state of a segment of size `position` with nothing preallocated.
    fn behind(position: u64) -> Self {
        Self {
            end: position,
            counted: (position, Duration::ZERO),
        }
    }

    /// Returns the range to preallocate before `next` is written, if any.
    fn take(&mut self, next: Range<u64>, free_bytes: u64, now: Duration) -> Option<Range<u64>> {
        if next.end <= self.end {
            return None;
        }
        let (from, since) = self.counted;
        let ms = (now.saturating_sub(since).as_millis() as u64).max(COUNTED_MS_MIN);
        let expected = next.end.saturating_sub(from).saturating_mul(RESERVED_MS) / ms;
        let ahead = expected
            .min(next.end / RESERVED_PART)
            .min(free_bytes / FREE_PART)
            .min(RESERVED_BYTES_MAX);
        let is_worth_it = ahead >= RESERVED_BYTES_MIN;
        if is_worth_it || ms >= RESERVED_MS {
            self.counted = (next.end, now);
        }
        is_worth_it.then(|| {
            let start = self.end.max(next.start);
            self.end = next.end + ahead;
            start..self.end
        })
    }
}

// === impl Frozen ===

impl Frozen {
    /// Encodes the index file. Returns `None` if the segment is no longer active, or the digest is
    /// incomplete.
    pub(crate) fn index_file(&self, dedupe: &ProducerState) -> Option<Vec<u8>> {
        let chunks = self.digest.chunks()?;
        let state = self.segment.state.read();
        let (_, index) = state.open.as_ref()?;
        let (min_timestamp, max_timestamp) = index.time_range();
        let header = Header {
            labelled: Labelled::NotYet,
            segment: self.segment.id,
            base: self.segment.base,
            end: self.end,
            epoch: self.segment.epoch,
            compacted_from: self.segment.rule.compacted_from,
            bytes: self.bytes,
            min_timestamp,
            max_timestamp,
            created_wall_ms: self.segment.header_wall_ms(max_timestamp),
            digest: digest_of_chunks(&chunks),
        };
        Some(index_file::encode(&header, &chunks, index, dedupe))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE_BYTES: u64 = 64 << 10;

    /// Writes at this rate for so long, and returns how often the disk was asked, and the most that was given
    /// and not yet written to.
    fn write(
        room: &mut Preallocation,
        bytes_per_s: u64,
        from: Duration,
        seconds: u64,
    ) -> (u64, u64) {
        let (mut asked, mut most) = (0, 0);
        let mut position = room.counted.0;
        let pause = Duration::from_secs_f64(WRITE_BYTES as f64 / bytes_per_s as f64);
        let mut now = from;
        while now < from + Duration::from_secs(seconds) {
            let next = position..position + WRITE_BYTES;
            if let Some(given) = room.take(next.clone(), u64::MAX, now) {
                assert!(given.start >= next.start && given.end > next.end);
                asked += 1;
                most = most.max(given.end - next.end);
            }
            position = next.end;
            now += pause;
        }
        (asked, most)
    }

    #[test]
    fn preallocation_leaves_most_of_the_free_space() {
        let end = 100 << 20;
        let take = |free_bytes| Preallocation::behind(0).take(0..end, free_bytes, Duration::ZERO);

        assert_eq!(take(64 << 20), Some(0..end + (4 << 20)));
        assert_eq!(take(8 << 20), None);
    }

    #[test]
    fn who_grows_fast_asks_rarely_and_who_grows_slowly_takes_nothing() {
        let hour = Duration::from_secs(3600);
        let (asked, most) = write(&mut Preallocation::behind(0), 30_000_000, hour, 20);
        assert!((5..20).contains(&asked), "{asked} times for 600 MB");
        assert_eq!(most, RESERVED_BYTES_MAX);
        let (asked, most) = write(&mut Preallocation::behind(0), 2_000_000, hour, 20);
        assert!((1..20).contains(&asked), "{asked} times for 40 MB");
        assert!(most <= 2 * 4 * 2_000_000, "{most} bytes for 4 s of them");
        assert_eq!(
            write(&mut Preallocation::behind(0), 100_000, hour, 600),
            (0, 0)
        );
        // A long segment, too.
        assert_eq!(
            write(&mut Preallocation::behind(1 << 30), 100_000, hour, 600),
            (0, 0)
        );
    }
}
