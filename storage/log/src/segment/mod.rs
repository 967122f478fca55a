//! The state of a segment that the readers and the shard share.

pub(crate) mod active;
pub(crate) mod buffers;
pub(crate) mod exported;
pub(crate) mod file_pool;
pub(crate) mod index;
pub(crate) mod index_file;
pub(crate) mod labels;
pub(crate) mod open_files;
pub(crate) mod read_ahead;
pub(crate) mod scan;
pub(crate) mod tail_cache;
pub(crate) mod tail_share;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU64, Ordering},
    },
};

use mainstem_env::{File, Fs};
use mainstem_record::{LeaderEpoch, Offset, PartitionName, SegmentId, TimestampMs};
use parking_lot::{Mutex, RwLock};

use crate::{
    directory::paths,
    error::ReadError,
    partition::{
        reader::io_error,
        spec::{SegmentInfo, SegmentSpec},
    },
    producer_state::aborted::AbortedTransaction,
    segment::{
        index::Index,
        index_file::{INDEX_FILE_BYTES_MAX, IndexFileError, Labelled},
        open_files::{Files, OpenSegment},
        read_ahead::ReadAhead,
        scan::BatchRule,
    },
};

/// The next [`Segment::dictionary_id`].
static DICTIONARY_IDS: AtomicU64 = AtomicU64::new(1);

/// One segment.
pub(crate) struct Segment {
    /// The partition's name, for log messages.
    pub(crate) partition: PartitionName,
    pub(crate) id: SegmentId,
    pub(crate) base: Offset,
    pub(crate) epoch: LeaderEpoch,
    /// The rule for the offsets and epochs of the segment's batches.
    pub(crate) rule: BatchRule,
    /// The file with the batches.
    pub(crate) path: PathBuf,
    pub(crate) created_wall_ms: i64,
    /// The time of the last write. Survives a restart in the active segment, and in a sealed
    /// segment without timestamps: see [`Segment::header_wall_ms`].
    written_wall_ms: AtomicI64,
    /// True if this node stores and serves the segment's records.
    pub(crate) held: bool,
    /// True if the file is deleted or about to be, and so must not stay open.
    pub(crate) dropped: AtomicBool,
    /// Held while the segment's files are deleted or replaced. Only threads that may block wait for
    /// this lock.
    pub(crate) names: Mutex<()>,
    /// A [`Labelled`].
    labelled: AtomicU8,
    dictionary_id: AtomicU64,
    /// True if corruption has kept a dictionary from being built. The next start tries again.
    pub(crate) is_unlabellable: AtomicBool,
    /// A [`Redundancy`].
    redundancy: AtomicU8,
    /// True once the corruption has been logged, so that repeated reads do not repeat the message.
    pub(crate) corruption_logged: AtomicBool,
    pub(crate) state: RwLock<SegmentState>,
    pub(crate) read_ahead: ReadAhead,
    /// True if the last read that tried the page cache succeeded.
    pub(crate) is_in_page_cache: AtomicBool,
}

/// The state of a sealed segment's parity, which decides whether corruption can be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Redundancy {
    /// The index file has not been checked for parity yet.
    Unknown,
    /// The segment has parity.
    Parity,
    /// The segment has parity, and was found intact although a reader had met corruption.
    Suspect,
    /// The segment was corrupt before parity was created, or has more corruption than parity can
    /// repair.
    Unrepairable,
}

/// The mutable part of a segment.
pub(crate) struct SegmentState {
    /// The offset after the last record, once sealed.
    pub(crate) end: Option<Offset>,
    /// Bytes that may be read.
    pub(crate) bytes: u64,
    pub(crate) max_timestamp: TimestampMs,
    /// The file and index while the segment is active. Sealed segments are opened on demand.
    pub(crate) open: Option<(Arc<dyn File>, Index)>,
}

/// A starting point for a read in a segment.
pub(crate) struct Located {
    pub(crate) file: Arc<dyn File>,
    /// The byte position at which to begin. `next` is the offset of the batch there.
    pub(crate) start: u64,
    pub(crate) next: Offset,
    /// The byte position at which the readable data ends.
    pub(crate) limit: u64,
}

// === impl Segment ===

impl Segment {
    pub(crate) fn new(
        partition: &PartitionName,
        dir: &Path,
        spec: &SegmentSpec,
        created_wall_ms: i64,
        state: SegmentState,
    ) -> Self {
        Self {
            partition: partition.clone(),
            id: spec.id,
            base: spec.base,
            epoch: spec.epoch,
            rule: BatchRule::of(spec),
            path: paths::segment(dir, spec.base, spec.id),
            created_wall_ms,
            written_wall_ms: AtomicI64::new(created_wall_ms),
            held: spec.held,
            dropped: AtomicBool::new(false),
            names: Mutex::new(()),
            labelled: AtomicU8::new(Labelled::NotYet.to_byte()),
            dictionary_id: AtomicU64::new(0),
            is_unlabellable: AtomicBool::new(false),
            redundancy: AtomicU8::new(Redundancy::Unknown as u8),
            corruption_logged: AtomicBool::new(false),
            state: RwLock::new(state),
            read_ahead: ReadAhead::default(),
            is_in_page_cache: AtomicBool::new(false),
        }
    }

    /// Creates a segment whose records are not stored on this node.
    pub(crate) fn not_held(partition: &PartitionName, dir: &Path, spec: &SegmentSpec) -> Self {
        let state = SegmentState {
            end: spec.end,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            open: None,
        };
        Self::new(partition, dir, spec, 0, state)
    }

    pub(crate) fn info(&self) -> SegmentInfo {
        let state = self.state.read();
        let newest_ms = match state.max_timestamp.0 {
            timestamp if timestamp >= 0 => Some(timestamp),
            _ => (state.bytes > 0).then(|| self.written_wall_ms()),
        };
        SegmentInfo {
            id: self.id,
            base: self.base,
            end: state.end,
            epoch: self.epoch,
            compacted_from: self.rule.compacted_from,
            bytes: state.bytes,
            max_timestamp: state.max_timestamp,
            held: self.held,
            created_wall_ms: self.created_wall_ms,
            newest_ms,
        }
    }

    pub(crate) fn written_wall_ms(&self) -> i64 {
        self.written_wall_ms.load(Ordering::Relaxed)
    }

    pub(crate) fn note_write(&self, wall_ms: i64) {
        self.written_wall_ms.store(wall_ms, Ordering::Relaxed);
    }

    /// Returns the time for the header of an index file or recovery point, which copies also
    /// inherit. This is the creation time, or the last write if no record has a timestamp to age
    /// from.
    pub(crate) fn header_wall_ms(&self, max_timestamp: i64) -> i64 {
        match max_timestamp {
            0.. => self.created_wall_ms,
            _ => self.written_wall_ms(),
        }
    }

    /// Returns the segment's description in the metadata's terms.
    pub(crate) fn spec(&self) -> SegmentSpec {
        SegmentSpec {
            id: self.id,
            base: self.base,
            epoch: self.epoch,
            end: self.end(),
            compacted_from: self.rule.compacted_from,
            held: self.held,
        }
    }

    /// Returns the state of the sealed segment's label dictionary.
    pub(crate) fn labelled(&self) -> Labelled {
        Labelled::from_byte(self.labelled.load(Ordering::Acquire)).unwrap_or(Labelled::NotYet)
    }

    /// Identifies the present dictionary in the caches.
    pub(crate) fn dictionary_id(&self) -> u64 {
        self.dictionary_id.load(Ordering::Acquire)
    }

    pub(crate) fn set_labelled(&self, labelled: Labelled) {
        let id = DICTIONARY_IDS.fetch_add(1, Ordering::Relaxed);
        self.dictionary_id.store(id, Ordering::Release);
        self.labelled.store(labelled.to_byte(), Ordering::Release);
    }

    pub(crate) fn redundancy(&self) -> Redundancy {
        match self.redundancy.load(Ordering::Acquire) {
            1 => Redundancy::Parity,
            2 => Redundancy::Suspect,
            3 => Redundancy::Unrepairable,
            _ => Redundancy::Unknown,
        }
    }

    pub(crate) fn set_redundancy(&self, redundancy: Redundancy) {
        self.redundancy.store(redundancy as u8, Ordering::Release);
    }

    /// Replaces the index file of a sealed segment with the result of `change`. Blocks.
    pub(crate) fn replace_index(
        &self,
        fs: &dyn Fs,
        change: impl FnOnce(&[u8]) -> Result<Vec<u8>, IndexFileError>,
    ) -> io::Result<()> {
        let path = self.path.with_extension(paths::INDEX);
        // The lock keeps an index file from reappearing after the batches were deleted.
        let _names = self.names.lock();
        if self.is_dropped() {
            return Err(io::ErrorKind::NotFound.into());
        }
        let before = fs.read(&path, INDEX_FILE_BYTES_MAX)?;
        let after = change(&before).map_err(io::Error::other)?;
        if after.len() > INDEX_FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        fs.write_atomic(&path, &after)
    }

    /// Returns true if a segment that is not held may have a record with a timestamp of at least
    /// `at_least`, going by [`crate::Partition::tell_max_timestamp`].
    pub(crate) fn may_reach(&self, at_least: TimestampMs) -> bool {
        let highest = self.state.read().max_timestamp;
        highest == TimestampMs::NONE || highest >= at_least
    }

    /// Closes the file of a removed active segment. Blocks, since the file system may free the
    /// space on close.
    pub(crate) fn close(&self) {
        let open = self.state.write().open.take();
        // The file is closed after the lock is released, so readers do not wait.
        drop(open);
    }

    /// Returns true if the segment's files are deleted or about to be.
    pub(crate) fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Acquire)
    }

    pub(crate) fn end(&self) -> Option<Offset> {
        self.state.read().end
    }

    /// Returns the starting point for finding the batch that holds `offset`. May open files, and so
    /// blocks.
    pub(crate) fn locate_offset(&self, files: &Files, offset: Offset) -> io::Result<Located> {
        self.locate(files, |index| index.by_offset(offset))
    }

    /// Like [`Segment::locate_offset`] without blocking. Returns `None` if a file would have to be
    /// opened.
    pub(crate) fn locate_open(&self, files: &Files, offset: Offset) -> Option<Located> {
        let open = |_| files.cached(self.id).ok_or(());
        self.locate_with(open, |index| index.by_offset(offset)).ok()
    }

    /// Returns the starting point for reaching the batch at `position`. May open files, and so
    /// blocks.
    pub(crate) fn locate_position(&self, files: &Files, position: u64) -> io::Result<Located> {
        self.locate(files, |index| index.by_position(position))
    }

    /// Returns the starting point for finding the first batch with a timestamp of at least
    /// `at_least` and records at or above `offset`. May open files, and so blocks.
    pub(crate) fn locate_timestamp(
        &self,
        files: &Files,
        at_least: TimestampMs,
        offset: Offset,
    ) -> io::Result<Located> {
        self.locate(files, |index| {
            let by_time = index.by_timestamp(at_least);
            by_time.max(index.by_offset(offset))
        })
    }

    /// The offset of the first indexed batch after `position`, or else the end.
    pub(crate) fn offset_after(&self, files: &Files, position: u64, end: Offset) -> Offset {
        let from_index = |index: &Index| index.offset_after(position);
        let found = match &self.state.read().open {
            Some((_, index)) => from_index(index),
            None => files.cached(self.id).and_then(|o| from_index(&o.index)),
        };
        found.unwrap_or(end)
    }

    /// Returns the aborted transactions that the index lists in an offset range. May open files,
    /// and so blocks.
    pub(crate) fn aborted(
        &self,
        files: &Files,
        range: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        if let Some(found) = self.aborted_in_memory(files, range.clone()) {
            return found;
        }

        let bytes = self.state.read().bytes;
        let open = files
            .get(self, bytes)
            .map_err(|error| io_error(&error, self, range.start, range.end))?;
        self.aborted_in(&open.index, range)
    }

    /// Like [`Segment::aborted`] without blocking. Returns `None` if the index would have to be
    /// loaded.
    pub(crate) fn aborted_in_memory(
        &self,
        files: &Files,
        range: Range<Offset>,
    ) -> Option<Result<Vec<AbortedTransaction>, ReadError>> {
        if let Some((_, index)) = &self.state.read().open {
            return Some(self.aborted_in(index, range));
        }
        Some(self.aborted_in(&files.cached(self.id)?.index, range))
    }

    fn aborted_in(
        &self,
        index: &Index,
        Range { start, end }: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        if index.undecided_from.is_some_and(|from| from < end) {
            return Err(ReadError::Damaged {
                segment: self.id,
                base: start,
                end,
            });
        }
        Ok(index.aborted.overlapping(start, end).collect())
    }

    fn locate(&self, files: &Files, find: impl Fn(&Index) -> (u64, Offset)) -> io::Result<Located> {
        self.locate_with(|limit| files.get(self, limit), find)
    }

    /// Looks up a starting point with `find`. For a sealed segment, `open` gets the length and
    /// supplies the open file.
    fn locate_with<E>(
        &self,
        open: impl FnOnce(u64) -> Result<Arc<OpenSegment>, E>,
        find: impl Fn(&Index) -> (u64, Offset),
    ) -> Result<Located, E> {
        let limit;
        {
            let state = self.state.read();
            limit = state.bytes;
            if let Some((file, index)) = &state.open {
                let (start, next) = find(index);
                return Ok(Located {
                    file: file.clone(),
                    start,
                    next,
                    limit,
                });
            }
        }

        let open = open(limit)?;
        let (start, next) = find(&open.index);
        Ok(Located {
            file: open.file(),
            start,
            next,
            limit,
        })
    }
}
