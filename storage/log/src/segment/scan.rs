//! Walks and validates the batches of a segment file.

use std::io;

use bytes::{Bytes, BytesMut};
use mainstem_env::File;
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchError, BatchHeader, LeaderEpoch, Marker, Offset, check_stored,
};

use crate::{
    integrity::digest::Digest,
    partition::spec::SegmentSpec,
    planted::{Bug, planted},
    producer_state::{ProducerState, transactions::OpenTransactions},
    segment::index::Index,
};

/// The size of one read of a scan.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

/// The size of one read when seeking a batch from an index entry.
pub(crate) const SEEK_WINDOW_BYTES: usize = 8 << 10;

/// The reason why the bytes at a position are not a valid batch of the segment.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Bad {
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error("unexpected base offset: expected {expected}, found {got}")]
    Offset { got: Offset, expected: Offset },
    #[error("unexpected leader epoch: the segment has epoch {expected}, found {got}")]
    Epoch {
        got: LeaderEpoch,
        expected: LeaderEpoch,
    },
    #[error("the file ends in the middle of a batch")]
    Short,
    #[error("the batch length overlaps the next batch")]
    Length,
}

/// The rule for the offsets and epochs of a segment's batches. A batch's checksum covers neither
/// field.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchRule {
    /// The epoch of all batches; the highest in a compacted segment.
    epoch: LeaderEpoch,
    /// The lowest epoch. `Some` marks a compacted segment, whose offsets may have gaps.
    pub(crate) compacted_from: Option<LeaderEpoch>,
}

/// Reads a file through a window.
pub(crate) struct BatchReader<'a> {
    file: &'a dyn File,
    limit: u64,
    window: BytesMut,
    start: u64,
    read_bytes: usize,
}

/// The rule and limits of a scan.
pub(crate) struct ScanOptions {
    pub(crate) rule: BatchRule,
    /// Readable bytes of the file.
    pub(crate) limit: u64,
    /// The offset at which the scan stops, such as the sealed end. `None` scans to `limit`.
    pub(crate) stop_at: Option<Offset>,
    /// The current time, in milliseconds since the Unix epoch.
    pub(crate) wall_ms: i64,
    pub(crate) decompressed_bytes_max: usize,
}

/// The state of a scan after the last valid batch.
pub(crate) struct Scan {
    /// The byte position at which the valid batches end.
    pub(crate) position: u64,
    /// The offset after the last valid batch.
    pub(crate) next: Offset,
    /// The fault that stopped the scan. `None` if the scan reached the end.
    pub(crate) bad: Option<Bad>,
    pub(crate) index: Index,
    pub(crate) digest: Digest,
}

// === impl BatchRule ===

impl BatchRule {
    pub(crate) fn of(spec: &SegmentSpec) -> Self {
        Self::new(spec.epoch, spec.compacted_from)
    }

    pub(crate) fn new(epoch: LeaderEpoch, compacted_from: Option<LeaderEpoch>) -> Self {
        Self {
            epoch,
            compacted_from,
        }
    }

    /// Returns the stricter rule that holds in the gapless parts of a compacted segment with a
    /// single epoch. `None` for any other segment.
    pub(crate) fn without_gaps(&self) -> Option<Self> {
        (self.compacted_from == Some(self.epoch)).then(|| Self::new(self.epoch, None))
    }

    /// Returns true if the batch's epoch is in the segment's range.
    pub(crate) fn has_epoch(&self, header: &BatchHeader) -> bool {
        let lowest = self.compacted_from.unwrap_or(self.epoch);
        (lowest..=self.epoch).contains(&header.leader_epoch)
    }

    /// Fails unless a batch with this header may follow when `next` is the first unused offset.
    pub(crate) fn check(&self, header: &BatchHeader, next: Offset) -> Result<(), Bad> {
        let offset = header.base_offset;
        let epoch = header.leader_epoch;
        let offset_fits = match self.compacted_from {
            None => offset == next,
            Some(_) => offset >= next,
        };
        let epoch_fits = self.has_epoch(header);
        if !offset_fits {
            return Err(Bad::Offset {
                got: offset,
                expected: next,
            });
        }
        if !epoch_fits {
            return Err(Bad::Epoch {
                got: epoch,
                expected: self.epoch,
            });
        }
        Ok(())
    }
}

// === impl BatchReader ===

impl<'a> BatchReader<'a> {
    /// Creates a reader of `file` up to `limit` that reads at least `read_bytes` at a time.
    pub(crate) fn new(file: &'a dyn File, limit: u64, read_bytes: usize) -> Self {
        Self {
            file,
            limit,
            window: BytesMut::new(),
            start: 0,
            read_bytes,
        }
    }

    /// Returns `len` bytes at `position`, or `None` if the readable data ends earlier.
    fn bytes(&mut self, position: u64, len: usize) -> io::Result<Option<&[u8]>> {
        let end = position.saturating_add(len as u64);
        if end > self.limit {
            return Ok(None);
        }
        let within = position >= self.start && end <= self.start + self.window.len() as u64;
        if !within && !self.fill(position, len)? {
            return Ok(None);
        }
        let at = (position - self.start) as usize;
        Ok(self.window.get(at..at + len))
    }

    /// Moves the window to `position`, without rereading bytes that the window already holds.
    fn fill(&mut self, position: u64, len: usize) -> io::Result<bool> {
        let kept = match position.checked_sub(self.start) {
            Some(skip) if skip <= self.window.len() as u64 => {
                let skipped = self.window.split_to(skip as usize);
                drop(skipped);
                self.window.len()
            }
            _ => {
                self.window.clear();
                0
            }
        };
        self.start = position;

        let room = usize::try_from(self.limit - position).unwrap_or(usize::MAX);
        let wanted = len.max(self.read_bytes).min(room);
        self.window.resize(wanted.max(kept), 0);

        let mut filled = kept;
        while filled < self.window.len() {
            let offset = position + filled as u64;
            let rest = self.window.get_mut(filled..).unwrap_or_default();
            match self.file.read_at(rest, offset) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        self.window.truncate(filled);
        Ok(filled >= len)
    }

    /// Reads the header at `position`, and checks that the whole batch lies below the limit.
    pub(crate) fn header(&mut self, position: u64) -> io::Result<Result<BatchHeader, Bad>> {
        let Some(bytes) = self.bytes(position, BATCH_HEADER_BYTES)? else {
            return Ok(Err(Bad::Short));
        };
        let header = match BatchHeader::parse(bytes) {
            Ok(header) => header,
            Err(error) => return Ok(Err(error.into())),
        };
        if position.saturating_add(header.size_bytes() as u64) > self.limit {
            return Ok(Err(Bad::Short));
        }
        Ok(Ok(header))
    }

    /// Reads the batch with this header at `position`, and verifies the checksum.
    pub(crate) fn batch(
        &mut self,
        position: u64,
        header: &BatchHeader,
    ) -> io::Result<Result<&[u8], Bad>> {
        let Some(bytes) = self.bytes(position, header.size_bytes())? else {
            return Ok(Err(Bad::Short));
        };
        Ok(match check_stored(bytes) {
            Err(error) if !planted(Bug::UncheckedCrc) => Err(error.into()),
            Ok(_) | Err(_) => Ok(bytes),
        })
    }
}

// === impl Scan ===

impl Scan {
    /// Creates a scan at the start of a segment.
    pub(crate) fn new(base: Offset, index_interval: u32) -> Self {
        Self {
            position: 0,
            next: base,
            bad: None,
            index: Index::new(base, index_interval),
            digest: Digest::new(),
        }
    }
}

/// Continues `scan`, validating each batch and replaying the batch into `dedupe`. Stops before the
/// first invalid batch.
pub(crate) fn scan(
    file: &dyn File,
    options: &ScanOptions,
    mut scan: Scan,
    dedupe: &mut ProducerState,
) -> io::Result<Scan> {
    let mut reader = BatchReader::new(file, options.limit, WINDOW_BYTES);
    while scan.position < options.limit && options.stop_at.is_none_or(|end| scan.next < end) {
        let checked = reader.header(scan.position)?.and_then(|header| {
            options.rule.check(&header, scan.next)?;
            Ok(header)
        });
        let header = match checked {
            Ok(header) => header,
            Err(bad) => {
                scan.bad = Some(bad);
                break;
            }
        };

        let batch = match reader.batch(scan.position, &header)? {
            Ok(batch) => batch,
            Err(bad) => {
                scan.bad = Some(bad);
                break;
            }
        };

        scan.index.push(&header, scan.position);
        scan.digest.update(batch);
        let limit = options.decompressed_bytes_max;
        let base = scan.index.base();
        if !planted(Bug::ProducersNotRebuilt)
            && let Some(aborted) = dedupe.replay(&header, batch, base, options.wall_ms, limit)
        {
            scan.index.aborted.push(aborted);
        }

        scan.position += header.size_bytes() as u64;
        scan.next = header.next_offset();
    }
    Ok(scan)
}

/// Builds an index from the headers and markers alone, as far as the headers are consecutive. This
/// allows reading around corruption. Reads through this index still verify each batch.
pub(crate) fn index_headers(
    file: &dyn File,
    base: Offset,
    rule: BatchRule,
    interval: u32,
    limit: u64,
) -> io::Result<Index> {
    let mut index = Index::new(base, interval);
    let mut reader = BatchReader::new(file, limit, WINDOW_BYTES);
    let mut position = 0;
    let mut next = base;
    let mut open = OpenTransactions::default();

    while let Ok(header) = reader.header(position)? {
        if rule.check(&header, next).is_err() {
            break;
        }
        index.push(&header, position);

        let mut marker = None;
        if header.attributes.is_control() {
            match reader.batch(position, &header)? {
                Ok(batch) => marker = Marker::of(&header, batch),
                Err(_) => index.undecided_from = index.undecided_from.or_else(|| open.first()),
            }
        }
        if let Some(aborted) = open.observe(&header, marker).aborted(header.producer_id) {
            index.aborted.push(aborted);
        }

        position += header.size_bytes() as u64;
        next = header.next_offset();
    }

    if position < limit {
        index.undecided_from = index.undecided_from.or_else(|| open.first());
    }
    Ok(index)
}

/// Reads the bytes from `start` to `end`, or fewer if the file ends before.
pub(crate) fn read_range(file: &dyn File, start: u64, end: u64) -> io::Result<Bytes> {
    let len = usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX);
    let mut buffer = Vec::with_capacity(len);
    while buffer.len() < len {
        let filled = buffer.len();
        let rest = len - buffer.len();
        match file.read_append_at(&mut buffer, rest, start + filled as u64) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from(buffer))
}

/// Writes the existing bytes from `start` to `end` again. After a failed sync, the page cache may
/// hold pages as clean that never reached the disk, and a sync alone would skip those pages.
pub(crate) fn rewrite(file: &dyn File, start: u64, end: u64) -> io::Result<()> {
    let mut position = start;
    while position < end {
        let bytes = read_range(file, position, end.min(position + WINDOW_BYTES as u64))?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_all_vectored_at(&[io::IoSlice::new(&bytes)], position)?;
        position += bytes.len() as u64;
    }
    Ok(())
}
