//! Reads compacted segments, comparing each chunk with its digest first.
//!
//! A batch's checksum does not cover the offset, epoch and length. In other segments, the previous
//! batch determines these fields. A compacted segment has gaps, so bit rot there could give a
//! record another offset, or hide the following records.

use std::{
    fmt,
    io::{self, IoSlice},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::PartitionName;

use crate::{
    directory::paths,
    integrity::{
        bad_sectors,
        digest::{CHUNK_BYTES, chunk_is, chunk_range},
    },
    segment::{
        index::Index,
        index_file::{self, INDEX_FILE_BYTES_MAX},
        scan::{BatchReader, WINDOW_BYTES},
    },
};

/// A segment file with its expected size and chunk digests.
pub(crate) struct Checks {
    file: Arc<dyn File>,
    bytes: u64,
    chunks: Vec<u128>,
    /// The segment's index, if known. A digest mismatch that a bad batch checksum explains is then
    /// left to the batch's reader.
    index: Option<Arc<Index>>,
}

/// A checked file for one reader. Readers share no results, since a chunk that one reader verified
/// may be corrupt on disk by the time of the next.
pub(crate) struct CheckedFile {
    checks: Arc<Checks>,
    /// The number of the last verified chunk plus one, or 0. Consecutive small reads skip the
    /// check.
    last: AtomicUsize,
}

/// A byte range of a file that differs from what was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CorruptRange(pub(crate) Range<u64>);

impl fmt::Display for CorruptRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "digest mismatch in bytes {} to {}",
            self.0.start, self.0.end
        )
    }
}

impl std::error::Error for CorruptRange {}

/// Returns the corrupt range that a read error carries, if any.
pub(crate) fn corrupt_range(error: &io::Error) -> Option<&CorruptRange> {
    error.get_ref()?.downcast_ref()
}

/// Opens the file of a compacted segment of size `bytes`. Without a valid index file, reads are
/// unchecked.
pub(crate) fn open(
    fs: &dyn Fs,
    partition: &PartitionName,
    path: &std::path::Path,
    bytes: u64,
) -> io::Result<Arc<dyn File>> {
    let file = bad_sectors::open(fs, partition, path, OpenMode::Read)?;
    let index = fs.read(&path.with_extension(paths::INDEX), INDEX_FILE_BYTES_MAX);
    let contents = index
        .ok()
        .and_then(|encoded| index_file::decode(&encoded, 1, i64::MAX).ok());
    let chunks = contents.and_then(|contents| contents.digest.chunks());
    Ok(match chunks {
        Some(chunks) => Checks::new(file, bytes, chunks, None).for_reader(),
        None => file,
    })
}

// === impl Checks ===

impl Checks {
    pub(crate) fn new(
        file: Arc<dyn File>,
        bytes: u64,
        chunks: Vec<u128>,
        index: Option<Arc<Index>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            file,
            bytes,
            chunks,
            index,
        })
    }

    pub(crate) fn for_reader(self: &Arc<Self>) -> Arc<dyn File> {
        Arc::new(CheckedFile {
            checks: self.clone(),
            last: AtomicUsize::new(0),
        })
    }

    /// Returns true if a batch with a bad checksum explains the mismatch in `range`. The other
    /// batches then count as intact: two rotten bits in one chunk are not looked for.
    fn has_bad_batch(&self, range: &Range<u64>) -> io::Result<bool> {
        let Some(index) = &self.index else {
            return Ok(false);
        };
        let (mut position, _) = index.by_position(range.start);
        let mut reader = BatchReader::new(&*self.file, self.bytes, WINDOW_BYTES);
        while position < range.end {
            let Ok(header) = reader.header(position)? else {
                return Ok(true);
            };
            if reader.batch(position, &header)?.is_err() {
                return Ok(true);
            }
            position += header.size_bytes() as u64;
        }
        Ok(false)
    }
}

// === impl CheckedFile ===

impl CheckedFile {
    fn check(&self, offset: u64, len: usize) -> io::Result<()> {
        let checks = &*self.checks;
        let end = checks.bytes.min(offset.saturating_add(len as u64));
        let chunk = |position: u64| usize::try_from(position / CHUNK_BYTES).unwrap_or(usize::MAX);
        if offset >= end {
            return Ok(());
        }

        for number in chunk(offset)..=chunk(end - 1) {
            if self.last.load(Ordering::Relaxed) == number + 1 {
                continue;
            }

            let digest = checks.chunks.get(number).copied().unwrap_or_default();
            if chunk_is(&*checks.file, checks.bytes, number, digest)? {
                self.last.store(number + 1, Ordering::Relaxed);
                continue;
            }

            let range = chunk_range(number as u64, checks.bytes);
            if !checks.has_bad_batch(&range)? {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    CorruptRange(range),
                ));
            }
        }
        Ok(())
    }
}

impl File for CheckedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.check(offset, buffer.len())?;
        self.checks.file.read_at(buffer, offset)
    }

    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        self.check(offset, len)?;
        self.checks.file.read_append_at(buffer, len, offset)
    }

    fn read_ahead(&self, offset: u64, len: u64) {
        self.checks.file.read_ahead(offset, len);
    }

    fn write_all_vectored_at(&self, _: &[IoSlice<'_>], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.checks.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.checks.file.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        self.checks.file.len()
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}
