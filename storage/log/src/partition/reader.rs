//! Reads batches from the tail cache or from the segment files.

use std::{
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use mainstem_env::charge_work;
use mainstem_record::{BatchHeader, Offset, SegmentId, check_stored};
use uuid::Uuid;

use super::{Tools, page_cache};
use crate::{
    error::ReadError,
    integrity::{checked, damage::DamageKind, upkeep::repair_segment},
    partition::{
        read::{Chunk, Read},
        shared::{PartitionState, SharedPartition, Status},
    },
    segment::{
        Located, Segment,
        open_files::Files,
        scan::{BatchReader, BatchRule, SEEK_WINDOW_BYTES, read_range},
    },
};

/// The most bytes that one file read returns, whatever was requested. A single batch may be larger.
const READ_BYTES_MAX: usize = 16 << 20;

pub(super) async fn read(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    read: Read,
) -> Result<Chunk, ReadError> {
    let bound = in_range(shared, read.from)?.min(read.end);
    read_below(shared, tools, read, bound).await
}

/// Reads from the tail cache up to the log end, for followers. Returns `None` on a cache miss.
pub(super) fn cached_tail(
    shared: &SharedPartition,
    tools: &Tools,
    from: Offset,
    bytes_max: usize,
    at_least_one_batch: bool,
) -> Option<Chunk> {
    let bound = shared.ends().log_end;
    if from >= bound {
        return Some(Chunk::empty(from));
    }
    let read = Read {
        from,
        bytes_max,
        at_least_one_batch,
        end: bound,
    };
    let chunk = shared.cache.lock().read(&read, bound)?;
    tools.metrics.read_bytes_cache.inc_by(chunk.bytes as u64);
    Some(chunk)
}

/// Reads up to the log end, for followers. A read that overlaps a truncation is retried, so the
/// truncation does not look like corruption.
pub(super) async fn read_tail(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    from: Offset,
    bytes_max: usize,
) -> Result<Chunk, ReadError> {
    let read = Read {
        from,
        bytes_max,
        at_least_one_batch: true,
        end: Offset(i64::MAX),
    };
    loop {
        let cuts = shared.cuts.load(Ordering::Acquire);
        in_log(shared, from)?;
        let found = read_below(shared, tools, read, shared.ends().log_end).await;
        if shared.cuts.load(Ordering::Acquire) == cuts {
            return found;
        }
    }
}

async fn read_below(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    read: Read,
    bound: Offset,
) -> Result<Chunk, ReadError> {
    if read.from >= bound {
        return Ok(Chunk::empty(read.from));
    }

    let cached = shared.cache.lock().read(&read, bound);
    if let Some(chunk) = cached {
        tools.metrics.read_bytes_cache.inc_by(chunk.bytes as u64);
        return Ok(chunk);
    }

    // A segment that compaction has emptied ends in a batch without records. That batch is returned
    // only if no later records are found.
    let mut passed: Option<Chunk> = None;
    let mut ahead = read;
    loop {
        let chunk = match read_file(shared, tools, ahead, bound).await {
            Ok(chunk) => chunk,
            Err(error) => return passed.ok_or(error),
        };
        if chunk.batches.is_empty() {
            return Ok(passed.unwrap_or(chunk));
        }
        if chunk.next >= bound || !chunk.is_without_records() {
            return Ok(chunk);
        }
        ahead.from = chunk.next;
        passed = Some(chunk);
    }
}

/// Reads from the file of the segment that holds `read.from`, or else of the next segment.
pub(super) async fn read_file(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    read: Read,
    bound: Offset,
) -> Result<Chunk, ReadError> {
    loop {
        let repairs = shared.repairs();
        let Some(segment) = shared.segment_at(read.from) else {
            return Ok(Chunk::empty(read.from));
        };
        if read.from < segment.base {
            // This is not a gap if the previous segment was dropped since the read began.
            check_local(&shared.state.read(), read.from)?;
        }
        if !segment.held {
            return Err(not_held(&segment));
        }

        if let Some(chunk) = page_cache::read_inline(tools, &segment, &read, bound) {
            tools.metrics.read_bytes_file.inc_by(chunk.bytes as u64);
            charge_work(chunk.bytes).await;
            return Ok(chunk);
        }

        let files = tools.files.clone();
        let of = segment.clone();
        let result = blocking(tools, move || read_segment(&files, &of, &read, bound)).await;
        match result {
            Ok((chunk, next_segment)) => {
                tools.metrics.read_bytes_file.inc_by(chunk.bytes as u64);
                if let Some(base) = next_segment {
                    read_ahead(shared, tools, base);
                }
                return Ok(chunk);
            }
            Err(error) => {
                // The segment may have been dropped meanwhile, which is not corruption.
                in_range(shared, read.from)?;

                // Or a compacted or rebuilt segment has replaced the segment, and the read is
                // retried there.
                let current = shared.segment(segment.id);
                if current.is_some_and(|current| Arc::ptr_eq(&current, &segment)) {
                    // A disk error may be an unreadable sector, which parity can repair.
                    if repair_segment(tools, shared, &segment, repairs).await {
                        continue;
                    }
                    if matches!(error, ReadError::Damaged { .. }) && segment.end().is_some() {
                        tools.damages.note(shared.id, &segment, DamageKind::Damaged);
                    }
                    return Err(error);
                }
            }
        }
    }
}

/// Returns the error for a segment that is not stored on this node.
pub(super) fn not_held(segment: &Segment) -> ReadError {
    ReadError::NotHeld {
        segment: segment.id,
        end: segment.end(),
    }
}

/// Fails unless `from` is at most the log end. Offsets below the log start are allowed, because a
/// new replica needs whole segments.
fn in_log(shared: &SharedPartition, from: Offset) -> Result<(), ReadError> {
    let state = *shared.state.read();
    match state.status {
        Status::Removed => Err(ReadError::Removed),
        Status::Open | Status::Failed if from <= state.ends.log_end => Ok(()),
        Status::Open | Status::Failed => Err(ReadError::OutOfRange {
            log_start: state.ends.log_start,
            log_end: state.ends.log_end,
        }),
    }
}

/// Returns the committed end. Fails if `from` is out of range, or is only in the object store.
pub(super) fn in_range(shared: &SharedPartition, from: Offset) -> Result<Offset, ReadError> {
    let state = *shared.state.read();
    check_range(&state, from)?;
    check_local(&state, from)?;
    Ok(state.ends.committed_end)
}

/// Fails if only the object store has the readable records from `from` on.
pub(super) fn check_local(state: &PartitionState, from: Offset) -> Result<(), ReadError> {
    if from.max(state.ends.log_start) < state.dropped_end {
        return Err(ReadError::NotHeld {
            segment: SegmentId(Uuid::nil()),
            end: Some(state.dropped_end),
        });
    }
    Ok(())
}

/// Fails unless `from` lies between the log start and the log end.
pub(super) fn check_range(state: &PartitionState, from: Offset) -> Result<(), ReadError> {
    if state.status == Status::Removed {
        return Err(ReadError::Removed);
    }
    if from < state.ends.log_start || from > state.ends.log_end {
        return Err(ReadError::OutOfRange {
            log_start: state.ends.log_start,
            log_end: state.ends.log_end,
        });
    }
    Ok(())
}

/// Opens the sealed segment that begins at `base` and prefetches the first bytes, for a reader that
/// will arrive soon.
fn read_ahead(shared: &SharedPartition, tools: &Tools, base: Offset) {
    // Skip a segment that is not held: a leftover file would stay open, without an index, in place
    // of the later copy.
    let next = shared
        .segment_at(base)
        .filter(|next| next.held && next.end().is_some());
    // If all reader threads are busy, the disk needs no additional load.
    let (Some(next), Ok(reader)) = (next, tools.readers.clone().try_acquire_owned()) else {
        return;
    };
    let files = tools.files.clone();
    let work = move || {
        let _reader = reader;
        // An error is ignored here, since the real read will report the same error.
        if let Ok(located) = next.locate_offset(&files, next.base) {
            ask_ahead(&next, &located, 0);
        }
    };
    tools.env.tasks.blocking("log-read-ahead", Box::new(work));
}

/// Prefetches the bytes after a read at `position`, unless already in memory. Returns true if the
/// prefetch reaches the end of the segment.
fn ask_ahead(segment: &Segment, located: &Located, position: u64) -> bool {
    let Some(ahead) = segment.read_ahead.begin(position, located.limit) else {
        return false;
    };
    let Range { start, end } = ahead.range;
    let is_cached = |at: u64| located.file.read_cached_at(&mut [0], at);
    if is_cached(end - 1) && is_cached(start) {
        // Without the withdrawal, one missing page would keep the reader on this pool up to the
        // active segment.
        segment.read_ahead.withdraw(position);
        return false;
    }
    located.file.read_ahead(start, end - start);
    ahead.reaches_end
}

/// Runs a read on the blocking pool, within the limit on reader threads.
pub(crate) async fn blocking<T: Send + 'static>(
    tools: &Tools,
    work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    // The work owns the permit, because the work continues if the reader goes away. The semaphore
    // is never closed.
    let reader = tools.readers.clone().acquire_owned().await;
    let work = move || {
        let _reader = reader;
        work()
    };
    tools
        .env
        .blocking("log-read", work)
        .await
        .unwrap_or(Err(ReadError::Io(io::ErrorKind::Interrupted)))
}

/// Converts an I/O error into a [`ReadError`]. Missing, short or invalid data counts as corruption.
pub(crate) fn io_error(
    error: &io::Error,
    segment: &Segment,
    base: Offset,
    end: Offset,
) -> ReadError {
    match error.kind() {
        io::ErrorKind::NotFound
        | io::ErrorKind::UnexpectedEof
        // `InvalidData` means a digest mismatch.
        | io::ErrorKind::InvalidData => ReadError::Damaged {
            segment: segment.id,
            base,
            end,
        },
        kind => {
            tracing::error!(
                partition = %segment.partition, %error, path = %segment.path.display(),
                "failed to read segment"
            );
            ReadError::Io(kind)
        }
    }
}

/// Reads from a segment's file. Also returns the next segment's base if the reader will soon arrive
/// there.
fn read_segment(
    files: &Files,
    segment: &Segment,
    read: &Read,
    bound: Offset,
) -> Result<(Chunk, Option<Offset>), ReadError> {
    // There may be a hole in the chain before the segment.
    let from = read.from.max(segment.base);
    if from >= bound {
        return Ok((Chunk::empty(from), None));
    }

    let sealed_end = segment.end();
    let end = sealed_end.unwrap_or(bound);
    let io = |error: io::Error| io_error(&error, segment, from, end);
    let located = segment.locate_offset(files, from).map_err(io)?;
    if let Some(chunk) = page_cache::try_read(files, segment, &located, read, bound) {
        return Ok((chunk, None));
    }

    let damaged = |position: u64, end_hint: Option<Offset>| {
        let after = segment.offset_after(files, position, end);
        let hint = end_hint.filter(|hint| *hint > from && *hint <= after);
        if !segment.corruption_logged.swap(true, Ordering::Relaxed) {
            tracing::error!(
                partition = %segment.partition, path = %segment.path.display(), position,
                offset = from.0,
                "corrupt record batch"
            );
        }
        ReadError::Damaged {
            segment: segment.id,
            base: from,
            end: hint.unwrap_or(after.max(from.next())),
        }
    };

    // A chunk with a digest mismatch is skipped as a whole.
    let io = |error: io::Error| match checked::corrupt_range(&error) {
        Some(corrupt) => damaged(corrupt.0.end.saturating_sub(1), None),
        None => io(error),
    };
    let (position, first) = match seek(segment, &located, from, sealed_end).map_err(io)? {
        Ok(found) => found,
        Err(CorruptBatch { position, end }) => return Err(damaged(position, end)),
    };
    if first.base_offset >= bound {
        // Everything below the bound was compacted away.
        return Ok((Chunk::empty(bound), None));
    }

    let bytes_max = read.bytes_max.min(READ_BYTES_MAX);
    let wanted = if first.size_bytes() <= bytes_max {
        bytes_max
    } else if read.at_least_one_batch {
        first.size_bytes()
    } else {
        return Ok((Chunk::empty(from), None));
    };

    // The active segment needs no read-ahead, since recent writes are in the page cache.
    let reaches_end = sealed_end.is_some() && ask_ahead(segment, &located, position);
    let stop = located.limit.min(position.saturating_add(wanted as u64));
    let bytes = read_intact(&located, position..stop).map_err(io)?;
    let (length, next) = whole_batches(&bytes, segment.rule, first.base_offset, bound);
    if length == 0 {
        return Err(damaged(position, Some(first.next_offset())));
    }

    segment.read_ahead.ended(position, position + length as u64);
    let chunk = Chunk::of_file(&bytes, length, next);
    let next_base = if reaches_end { sealed_end } else { None };
    Ok((chunk, next_base))
}

/// Reads a byte range, or only the part before a chunk with a digest mismatch.
fn read_intact(located: &Located, Range { start, end }: Range<u64>) -> io::Result<Bytes> {
    read_range(&*located.file, start, end).or_else(|error| {
        match checked::corrupt_range(&error).map(|corrupt| corrupt.0.start) {
            Some(corrupt) if corrupt > start => read_range(&*located.file, start, corrupt),
            _ => Err(error),
        }
    })
}

/// The position of a corrupt batch, and the offset after the batch if known.
struct CorruptBatch {
    position: u64,
    end: Option<Offset>,
}

/// Finds the position and header of the first batch for a reader at `from`, or else the corrupt
/// batch in the way.
///
/// Batches are skipped by header. A skipped batch that could hold `from` if the header were corrupt
/// is verified in full first, so corruption never makes a reader miss records silently.
fn seek(
    segment: &Segment,
    located: &Located,
    from: Offset,
    sealed_end: Option<Offset>,
) -> io::Result<Result<(u64, BatchHeader), CorruptBatch>> {
    let corrupt = |position, end| Ok(Err(CorruptBatch { position, end }));
    let mut reader = BatchReader::new(&*located.file, located.limit, SEEK_WINDOW_BYTES);
    let mut position = located.start;
    let mut next = located.next;
    let mut passed = None;
    loop {
        let header = match reader.header(position)? {
            Ok(header) if segment.rule.check(&header, next).is_ok() => header,
            Ok(_) | Err(_) => return corrupt(position, None),
        };

        if header.base_offset > from
            && let Some((before, passed)) = passed.take()
            && reader.batch(before, &passed)?.is_err()
        {
            return corrupt(before, Some(header.base_offset));
        }

        let is_last = match sealed_end {
            Some(end) => header.next_offset() >= end,
            None => position + header.size_bytes() as u64 >= located.limit,
        };
        if header.last_offset() >= from {
            if header.record_count > 0 || is_last {
                return Ok(Ok((position, header)));
            }
            if reader.batch(position, &header)?.is_err() {
                return corrupt(position, Some(header.next_offset()));
            }
        } else {
            passed = Some((position, header));
        }

        position += header.size_bytes() as u64;
        next = header.next_offset();
    }
}

/// Returns the length of the leading valid batches that begin below `bound`, and the offset after
/// the last such batch.
pub(super) fn whole_batches(
    bytes: &[u8],
    rule: BatchRule,
    first: Offset,
    bound: Offset,
) -> (usize, Offset) {
    let mut length = 0;
    let mut next = first;
    while next < bound {
        let rest = bytes.get(length..).unwrap_or_default();
        let Ok(header) = BatchHeader::parse(rest) else {
            break;
        };
        let Some(batch) = rest.get(..header.size_bytes()) else {
            break;
        };
        if header.base_offset >= bound {
            break;
        }
        // Corrupt data must not reach a reader that does not verify checksums.
        if rule.check(&header, next).is_err() || check_stored(batch).is_err() {
            break;
        }
        length += batch.len();
        next = header.next_offset();
    }
    (length, next)
}
