//! Reads from the page cache, on the reader's own task (decision 0075).
//!
//! These reads check each batch like any file read, and report no error. Anything unusual or not in
//! memory is left to [`super::reader`], on a thread that may block.

use std::sync::atomic::Ordering;

use mainstem_record::{BatchHeader, Offset};

use super::{Tools, reader::whole_batches};
use crate::{
    partition::read::{Chunk, Read},
    segment::{Located, Segment, open_files::Files, scan::SEEK_WINDOW_BYTES},
};

/// The longest inline read. Longer reads go to another thread, since the hand-off is cheap by
/// comparison.
const READ_BYTES_MAX: usize = 2 << 20;

/// Reads without blocking, if the segment's previous read was served from memory. So the first read
/// of a segment, and reads of a cold segment, start their disk I/O on another thread.
pub(super) fn read_inline(
    tools: &Tools,
    segment: &Segment,
    read: &Read,
    bound: Offset,
) -> Option<Chunk> {
    if !segment.is_in_page_cache.load(Ordering::Relaxed) {
        return None;
    }
    let located = segment.locate_open(&tools.files, read.from)?;
    let chunk = try_read(&tools.files, segment, &located, read, bound);
    if segment.is_dropped() {
        // The last close of a removed file waits for the disk.
        let close = move || drop(located);
        tools.env.tasks.blocking("log-close", Box::new(close));
    }
    chunk
}

/// Reads from `located` on without blocking, and records in the segment whether the read succeeded.
pub(super) fn try_read(
    files: &Files,
    segment: &Segment,
    located: &Located,
    read: &Read,
    bound: Offset,
) -> Option<Chunk> {
    // A compacted segment has gaps, and must be checked against the digests. A reader that is
    // served by read-ahead must keep the read-ahead going.
    if segment.rule.compacted_from.is_some()
        || read.from < segment.base
        || segment.read_ahead.serves(located.start)
    {
        return None;
    }
    let chunk = read_batches(files, segment, located, read, bound);
    let is_in_page_cache = &segment.is_in_page_cache;
    is_in_page_cache.store(chunk.is_some(), Ordering::Relaxed);
    chunk
}

fn read_batches(
    files: &Files,
    segment: &Segment,
    located: &Located,
    read: &Read,
    bound: Offset,
) -> Option<Chunk> {
    let (position, first) = seek(segment, located, read.from)?;
    let wanted = if first.size_bytes() <= read.bytes_max {
        read.bytes_max
    } else if read.at_least_one_batch {
        first.size_bytes()
    } else {
        return Some(Chunk::empty(read.from));
    };
    let len = Some(readable(located, position, wanted)).filter(|len| *len <= READ_BYTES_MAX)?;
    let fill = |buffer: &mut [u8]| located.file.read_cached_at(buffer, position);
    let bytes = files.buffers.filled(len, fill)?;
    let (length, next) = whole_batches(&bytes, segment.rule, first.base_offset, bound);
    if length == 0 {
        return None;
    }
    segment.read_ahead.ended(position, position + length as u64);
    Some(Chunk::of_file(&bytes, length, next))
}

/// Returns the position and header of the batch that holds `from`, if that batch is near `located`
/// and has records.
fn seek(segment: &Segment, located: &Located, from: Offset) -> Option<(u64, BatchHeader)> {
    let mut buffer = [0; SEEK_WINDOW_BYTES];
    let window = buffer.get_mut(..readable(located, located.start, SEEK_WINDOW_BYTES))?;
    if !located.file.read_cached_at(window, located.start) {
        return None;
    }

    let mut skipped = 0;
    let mut next = located.next;
    loop {
        let header = BatchHeader::parse(window.get(skipped..)?).ok()?;
        segment.rule.check(&header, next).ok()?;
        if header.last_offset() >= from {
            let position = located.start + skipped as u64;
            let is_whole = readable(located, position, header.size_bytes()) == header.size_bytes();
            let is_usual = is_whole && header.base_offset <= from && header.record_count > 0;
            return is_usual.then_some((position, header));
        }
        skipped += header.size_bytes();
        next = header.next_offset();
    }
}

/// Returns the number of the `wanted` bytes at `position` that lie below the read limit.
fn readable(located: &Located, position: u64, wanted: usize) -> usize {
    let left = located.limit.saturating_sub(position);
    usize::try_from(left).map_or(wanted, |left| left.min(wanted))
}
