//! Reads the batches of one tiered segment through the cache.
//!
//! The chunks have been verified against their digests, so neither batch checksums nor offsets are
//! checked again.

use std::{ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use mainstem_log::{CHUNK_BYTES, Chunk, Read, SegmentIndex};
use mainstem_record::{BATCH_HEADER_BYTES, BatchHeader, Offset};

use super::{Failure, streams::Pace};
use crate::cache::{Cache, Chunked, Digests, Fault};

/// The maximum size of one read, regardless of the request. A single batch may be larger.
const READ_BYTES_MAX: usize = 16 << 20;

/// A segment whose index is loaded.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) index: Arc<SegmentIndex>,
    pub(super) chunked: Chunked,
}

/// A reader of a segment's bytes, which keeps the current download buffered.
pub(super) struct Cursor<'a> {
    cache: &'a Arc<Cache>,
    segment: &'a Segment,
    pub(super) pace: Pace,
    /// The position in the segment at which `buffer` begins.
    start: u64,
    buffer: Bytes,
}

impl Digests for SegmentIndex {
    fn is_chunk(&self, number: usize, bytes: &[u8]) -> bool {
        SegmentIndex::is_chunk(self, number, bytes)
    }
}

pub(super) fn chunk_of(position: u64) -> usize {
    (position / CHUNK_BYTES) as usize
}

// === impl Segment ===

impl Segment {
    /// Builds the failure for the unreadable batches around `position`.
    fn failure(&self, fault: Fault, position: u64) -> Failure {
        let last = self.index.chunk_range(chunk_of(position)).end;
        let end = match self.index.offset_after(last.saturating_sub(1)) {
            Some(after) if fault == Fault::Corrupt => after,
            _ => self.index.offsets().end,
        };
        Failure {
            key: self.chunked.pack,
            end,
            fault,
        }
    }
}

// === impl Cursor ===

impl<'a> Cursor<'a> {
    pub(super) fn new(cache: &'a Arc<Cache>, segment: &'a Segment, pace: Pace) -> Self {
        Self {
            cache,
            segment,
            pace,
            start: 0,
            buffer: Bytes::new(),
        }
    }

    /// Like [`mainstem_log::Partition::read`], from an offset of this segment. The call waits for
    /// the store only until one batch is available.
    pub(super) async fn read(&mut self, read: Read) -> Result<Chunk, Failure> {
        let index = &self.segment.index;
        let (mut position, first) = self.seek(read.from).await?;
        if first.base_offset >= read.end {
            // Compaction has removed all records between `read.from` and `read.end`.
            return Ok(Chunk::empty(read.end));
        }

        let mut chunk = Chunk::empty(read.from);
        let bytes_max = read.bytes_max.min(READ_BYTES_MAX);
        if first.size_bytes() > bytes_max && !read.at_least_one_batch {
            return Ok(chunk);
        }

        let wanted = bytes_max.max(first.size_bytes());
        let mut header = first;
        loop {
            let run = match self.at_least(position, header.size_bytes()).await {
                Ok(run) => run,
                Err(_) if chunk.bytes > 0 => break,
                Err(failure) => return Err(failure),
            };
            let (len, next) = whole_batches(&run, wanted - chunk.bytes, read.end);
            push(&mut chunk, &run[..len], next);
            position += len as u64;

            let Some(following) = self.header_at_hand(position).await else {
                break;
            };
            let size = following.size_bytes();
            let fits = following.base_offset < read.end && chunk.bytes + size <= wanted;
            if !fits || !self.has(position, size) {
                break;
            }
            header = following;
        }

        index.add_aborted(&mut chunk, read.from);
        Ok(chunk)
    }

    /// Returns the position and the header of the first batch for a reader that starts at `from`.
    async fn seek(&mut self, from: Offset) -> Result<(u64, BatchHeader), Failure> {
        let index = &self.segment.index;
        let (mut position, _) = index.by_offset(from);
        loop {
            let header = self.header(position).await?;
            let is_last = header.next_offset() >= index.offsets().end;
            if header.last_offset() >= from && (header.record_count > 0 || is_last) {
                return Ok((position, header));
            }
            position += header.size_bytes() as u64;
        }
    }

    pub(super) async fn header(&mut self, position: u64) -> Result<BatchHeader, Failure> {
        let bytes = self.at_least(position, BATCH_HEADER_BYTES).await?;
        BatchHeader::parse(&bytes).map_err(|_| self.corrupt(position))
    }

    pub(super) async fn batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
    ) -> Result<Bytes, Failure> {
        let bytes = self.at_least(position, header.size_bytes()).await?;
        Ok(bytes.slice(..header.size_bytes()))
    }

    pub(super) fn corrupt(&self, position: u64) -> Failure {
        self.segment.failure(Fault::Corrupt, position)
    }

    /// Returns the header at `position`. Returns `None` at the end of the segment, or if the header
    /// would need a download.
    async fn header_at_hand(&mut self, position: u64) -> Option<BatchHeader> {
        if position < self.segment.index.bytes() && self.has(position, BATCH_HEADER_BYTES) {
            self.header(position).await.ok()
        } else {
            None
        }
    }

    /// Whether these bytes are available without waiting for the store.
    fn has(&self, position: u64, len: usize) -> bool {
        let buffered = self.buffered();
        (chunk_of(position)..=chunk_of(position + len as u64 - 1)).all(|number| {
            buffered.contains(&(number as u64 * CHUNK_BYTES))
                || self.cache.has(&self.segment.chunked, number)
        })
    }

    fn buffered(&self) -> Range<u64> {
        self.start..self.start + self.buffer.len() as u64
    }

    /// Returns at least `len` bytes from `position` on. The bytes are copied only if the range
    /// spans downloads.
    async fn at_least(&mut self, position: u64, len: usize) -> Result<Bytes, Failure> {
        let end = position + len as u64;
        if end > self.segment.index.bytes() {
            return Err(self.corrupt(position));
        }
        let first = self.rest(position, end).await?;
        if first.len() >= len {
            return Ok(first);
        }
        let mut joined = BytesMut::with_capacity(len);
        joined.extend_from_slice(&first);
        while joined.len() < len {
            let more = self.rest(position + joined.len() as u64, end).await?;
            joined.extend_from_slice(&more.slice(..more.len().min(len - joined.len())));
        }
        Ok(joined.freeze())
    }

    /// Returns the rest of the download that holds `position`. The caller needs all bytes up to
    /// `end`.
    async fn rest(&mut self, position: u64, end: u64) -> Result<Bytes, Failure> {
        if !self.buffered().contains(&position) {
            let chunked = &self.segment.chunked;
            let number = chunk_of(position);
            let needed = chunk_of(end - 1) + 1 - number;
            let Pace { window, ahead } = self.pace;
            let window = window.max(needed);
            if ahead > 0 {
                let numbers = number..number + 1 + ahead;
                self.cache.read_ahead(chunked, numbers, window);
            }
            let loaded = self.cache.chunks(chunked, number, window).await;
            self.buffer = loaded.map_err(|fault| self.segment.failure(fault, position))?;
            self.start = number as u64 * CHUNK_BYTES;
        }
        Ok(self.buffer.slice((position - self.start) as usize..))
    }
}

/// Returns the size of the whole batches at the start of `bytes` that fit into `bytes_max` and
/// begin below `bound`, and the offset after those batches.
fn whole_batches(bytes: &[u8], bytes_max: usize, bound: Offset) -> (usize, Offset) {
    let mut len = 0;
    let mut next = bound;
    while let Some(Ok(header)) = bytes.get(len..).map(BatchHeader::parse)
        && header.base_offset < bound
        && len + header.size_bytes() <= bytes_max.min(bytes.len())
    {
        len += header.size_bytes();
        next = header.next_offset();
    }
    (len, next)
}

/// Adds a copy of `run`, since a slice would keep its whole download in memory for a slow reader.
fn push(chunk: &mut Chunk, run: &[u8], next: Offset) {
    (chunk.next, chunk.from_cache) = (next, false);
    chunk.bytes += run.len();
    chunk.batches.push(Bytes::copy_from_slice(run));
}
