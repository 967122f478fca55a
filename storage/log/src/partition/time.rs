//! Looks up records by timestamp.

use std::{io, sync::Arc};

use mainstem_record::{BatchError, BatchHeader, Offset, Records, SegmentId, TimestampMs, records};
use parking_lot::{Mutex, MutexGuard};

use super::{
    Tools,
    reader::{blocking, check_local, io_error, not_held},
};
use crate::{
    error::ReadError,
    integrity::upkeep::repair_segment,
    partition::shared::{SharedPartition, Status},
    segment::{
        Segment,
        open_files::Files,
        scan::{BatchReader, WINDOW_BYTES},
    },
};

/// The size to which any number of lookups may decompress a batch at the same time.
const SMALL_BYTES_MAX: usize = 1 << 20;

/// Is held by the one lookup of the process that has decompressed a larger batch.
static LARGE_BATCH: Mutex<()> = Mutex::new(());

/// The offset and timestamp of a record that was found. `None` if no record matches.
pub type TimeFound = Option<(Offset, TimestampMs)>;

/// The criterion of a timestamp lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sought {
    /// The first record with a timestamp of at least this value.
    AtLeast(TimestampMs),
    /// As [`Sought::AtLeast`], but a backdated record counts with its arrival, also in the result.
    ArrivedSince(TimestampMs),
    /// The record with the highest timestamp. Among equal timestamps, the first record.
    Highest,
}

/// The local result of a search for the highest timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Highest {
    /// The best record in the segments that are stored here.
    pub here: TimeFound,
    /// The sealed segments that are not stored here and may have a higher timestamp, or the same
    /// timestamp earlier. Oldest first.
    pub remote: Vec<SegmentId>,
}

/// The offsets to search, and the decompression limit.
#[derive(Clone, Copy)]
struct Range {
    start: Offset,
    end: Offset,
    decompressed_bytes_max: usize,
}

pub(super) async fn find(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    sought: Sought,
    from: Offset,
) -> Result<TimeFound, ReadError> {
    let found = search(shared, tools, from, move |files, chain, range| {
        for segment in chain {
            if !segment.held {
                if segment.may_reach(sought.floor()) {
                    return Err(not_held(segment));
                }
                continue;
            }
            if let Some(found) = find_in(files, segment, sought, range)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    });
    check_local(&shared.state.read(), from)?;
    let found = found.await;
    // Check again, since the search skips segments that were dropped meanwhile.
    check_local(&shared.state.read(), from)?;
    found
}

pub(super) async fn max(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
) -> Result<Highest, ReadError> {
    search(shared, tools, Offset::ZERO, |files, chain, range| {
        let mut best: TimeFound = None;
        // Search the newest segments first, as the likeliest. An older segment with the same
        // timestamp wins.
        let (held, remote): (Vec<_>, Vec<_>) = chain.iter().partition(|segment| segment.held);
        for segment in held.into_iter().rev() {
            if let Some(found) = max_in(files, segment, best, range)?
                && best.is_none_or(|(_, timestamp)| found.1 >= timestamp)
            {
                best = Some(found);
            }
        }
        // A later segment with the same timestamp is no better.
        let beats = |segment: &&&Arc<Segment>| {
            best.is_none_or(|(offset, timestamp)| {
                let later = segment.base > offset;
                segment.may_reach(TimestampMs(timestamp.0 + i64::from(later)))
            })
        };
        let remote = remote.iter().filter(beats);
        Ok(Highest {
            here: best,
            remote: remote.map(|segment| segment.id).collect(),
        })
    })
    .await
}

/// Searches the records at or above `from` in a held sealed segment.
pub(super) async fn find_in_sealed(
    tools: &Tools,
    segment: Arc<Segment>,
    from: Offset,
    sought: Sought,
) -> Result<TimeFound, ReadError> {
    let range = Range {
        start: from,
        end: segment.end().unwrap_or(segment.base),
        decompressed_bytes_max: tools.options.decompressed_bytes_max,
    };
    let files = tools.files.clone();
    blocking(tools, move || match sought {
        Sought::AtLeast(_) | Sought::ArrivedSince(_) => find_in(&files, &segment, sought, range),
        Sought::Highest => max_in(&files, &segment, None, range),
    })
    .await
}

/// Runs `look` off the async workers, over the segments that hold readable records from `from` on.
async fn search<T: Send + 'static>(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    from: Offset,
    look: impl Fn(&Files, &[Arc<Segment>], Range) -> Result<T, ReadError> + Clone + Send + 'static,
) -> Result<T, ReadError> {
    let starts = || {
        let state = shared.state.read();
        (state.ends.log_start, state.dropped_end)
    };
    loop {
        let repairs = shared.repairs();
        let start = starts();
        let found = search_once(shared, tools, from, look.clone()).await;
        // A segment may have been dropped or replaced meanwhile, which is not corruption.
        let is_gone = match found {
            Ok(_) => false,
            Err(ReadError::Damaged { segment, .. }) => match shared.segment(segment) {
                Some(segment) => repair_segment(tools, shared, &segment, repairs).await,
                None => true,
            },
            Err(_) => starts() != start,
        };
        if !is_gone {
            return found;
        }
    }
}

async fn search_once<T: Send + 'static>(
    shared: &Arc<SharedPartition>,
    tools: &Tools,
    from: Offset,
    look: impl FnOnce(&Files, &[Arc<Segment>], Range) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    let state = *shared.state.read();
    if state.status == Status::Removed {
        return Err(ReadError::Removed);
    }
    let range = Range {
        start: state.ends.log_start.max(from),
        end: state.ends.committed_end,
        decompressed_bytes_max: tools.options.decompressed_bytes_max,
    };
    let chain: Vec<Arc<Segment>> = {
        let chain = shared.chain.read();
        let readable = chain.iter().filter(|segment| {
            segment.base < range.end && segment.end().is_none_or(|end| end > range.start)
        });
        readable.cloned().collect()
    };
    let files = tools.files.clone();
    blocking(tools, move || look(&files, &chain, range)).await
}

/// The first record of the range that is new enough.
fn find_in(
    files: &Files,
    segment: &Segment,
    sought: Sought,
    range: Range,
) -> Result<TimeFound, ReadError> {
    let at_least = sought.floor();
    if segment.state.read().max_timestamp < at_least {
        return Ok(None);
    }
    let start = segment.base.max(range.start);
    walk(files, segment, at_least, start, range, |header, batch| {
        if header.max_timestamp < at_least {
            return Ok(None);
        }
        first_in(batch, sought, range)
    })
}

/// The first record of the range with the highest timestamp, unless it is below `best`.
fn max_in(
    files: &Files,
    segment: &Segment,
    best: TimeFound,
    range: Range,
) -> Result<TimeFound, ReadError> {
    let (highest, end) = {
        let state = segment.state.read();
        (state.max_timestamp, state.end)
    };
    if best.is_some_and(|(_, timestamp)| highest < timestamp) {
        return Ok(None);
    }

    let whole = range.start <= segment.base && end.is_some_and(|end| end <= range.end);
    if whole && let Some(found) = find_in(files, segment, Sought::AtLeast(highest), range)? {
        return Ok(Some(found));
    }

    // The highest timestamp may be outside the range, or be the arrival of a backdated record. Scan
    // every batch in the range.
    let mut top: TimeFound = None;
    let start = segment.base.max(range.start);
    let at_least = TimestampMs(i64::MIN);
    walk(files, segment, at_least, start, range, |header, batch| {
        let beaten = top.is_some_and(|(_, timestamp)| header.max_timestamp <= timestamp);
        if !beaten {
            let found = max_of(batch, range)?;
            if found.is_some_and(|(_, t)| top.is_none_or(|(_, highest)| t > highest)) {
                top = found;
            }
        }
        Ok(None)
    })?;
    Ok(top)
}

/// The error for a batch that is corrupt or cannot be decoded.
struct BadBatch;

/// Walks the batches of the range until `visit` finds a record. Each batch is verified first,
/// because a header that claims an old timestamp may itself be corrupt.
fn walk(
    files: &Files,
    segment: &Segment,
    at_least: TimestampMs,
    start: Offset,
    range: Range,
    mut visit: impl FnMut(&BatchHeader, &[u8]) -> Result<TimeFound, BadBatch>,
) -> Result<TimeFound, ReadError> {
    let end = segment.end().unwrap_or(range.end);
    let io = |error: io::Error| io_error(&error, segment, start, end);
    let located = segment
        .locate_timestamp(files, at_least, start)
        .map_err(io)?;
    let mut reader = BatchReader::new(&*located.file, located.limit, WINDOW_BYTES);

    let mut position = located.start;
    let mut next = located.next;
    while position < located.limit {
        let damaged = |next: Offset| ReadError::Damaged {
            segment: segment.id,
            base: next,
            end,
        };
        let header = reader.header(position).map_err(io)?;
        let Some(header) = header
            .ok()
            .filter(|header| segment.rule.check(header, next).is_ok())
        else {
            return Err(damaged(next));
        };
        if header.base_offset >= range.end {
            return Ok(None);
        }

        if header.last_offset() >= range.start {
            let batch = reader
                .batch(position, &header)
                .map_err(io)?
                .map_err(|_| BadBatch);
            match batch.and_then(|batch| visit(&header, batch)) {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(BadBatch) => return Err(damaged(header.base_offset)),
            }
        }

        next = header.next_offset();
        position += header.size_bytes() as u64;
    }

    // The segment has fewer batches than expected, and the record may be among the missing ones.
    if next < end.min(range.end) {
        return Err(ReadError::Damaged {
            segment: segment.id,
            base: next,
            end,
        });
    }
    Ok(None)
}

/// Searches the records of one batch that lie in `offsets`. Returns `None` if the batch is corrupt.
pub fn find_in_batch(
    batch: &[u8],
    sought: Sought,
    offsets: std::ops::Range<Offset>,
    decompressed_bytes_max: usize,
) -> Option<TimeFound> {
    let range = Range {
        start: offsets.start,
        end: offsets.end,
        decompressed_bytes_max,
    };
    match sought {
        Sought::AtLeast(_) | Sought::ArrivedSince(_) => first_in(batch, sought, range).ok(),
        Sought::Highest => max_of(batch, range).ok(),
    }
}

/// Opens the records of a batch. A large compressed batch waits for its turn, which lasts until the
/// first part of the result is dropped.
fn unpack(
    batch: &[u8],
    range: Range,
) -> Result<(Option<MutexGuard<'static, ()>>, Records<'_>), BadBatch> {
    let bytes_max = range.decompressed_bytes_max;
    let (turn, opened) = match records(batch, bytes_max.min(SMALL_BYTES_MAX)) {
        Err(BatchError::TooLarge { .. }) => (Some(LARGE_BATCH.lock()), records(batch, bytes_max)),
        opened => (None, opened),
    };
    Ok((turn, opened.map_err(|_| BadBatch)?))
}

/// The first record of a batch that is in the range and new enough.
fn first_in(batch: &[u8], sought: Sought, range: Range) -> Result<TimeFound, BadBatch> {
    let (_turn, records) = unpack(batch, range)?;
    for record in records.iter() {
        let record = record.map_err(|_| BadBatch)?;
        let time = match sought {
            Sought::ArrivedSince(_) => record.arrival,
            Sought::AtLeast(_) | Sought::Highest => record.timestamp,
        };
        if time >= sought.floor() && range.holds(record.offset) {
            return Ok(Some((record.offset, time)));
        }
    }
    Ok(None)
}

/// The first record of a batch that is in the range and has the highest timestamp.
fn max_of(batch: &[u8], range: Range) -> Result<TimeFound, BadBatch> {
    let (_turn, records) = unpack(batch, range)?;
    let mut top: TimeFound = None;
    for record in records.iter() {
        let record = record.map_err(|_| BadBatch)?;
        let higher = top.is_none_or(|(_, timestamp)| record.timestamp > timestamp);
        if higher && range.holds(record.offset) {
            top = Some((record.offset, record.timestamp));
        }
    }
    Ok(top)
}

// === impl Sought ===

impl Sought {
    /// The lowest max timestamp of a batch or a segment that may hold the record.
    pub fn floor(self) -> TimestampMs {
        match self {
            Self::AtLeast(time) | Self::ArrivedSince(time) => time,
            Self::Highest => TimestampMs(i64::MIN),
        }
    }
}

// === impl Range ===

impl Range {
    fn holds(&self, offset: Offset) -> bool {
        self.start <= offset && offset < self.end
    }
}
