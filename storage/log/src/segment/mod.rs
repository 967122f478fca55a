//! A segment of a partition, as readers and the shard share it.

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
    /// The name of its partition, for messages.
    pub(crate) partition: PartitionName,
    pub(crate) id: SegmentId,
    pub(crate) base: Offset,
    pub(crate) epoch: LeaderEpoch,
    /// Which batches belong in it.
    pub(crate) rule: BatchRule,
    /// The file with the batches.
    pub(crate) path: PathBuf,
    pub(crate) created_wall_ms: i64,
    /// When it was last written to. Survives a restart only in a segment without timestamps: see
    /// [`Segment::header_wall_ms`].
    written_wall_ms: AtomicI64,
    /// Its records are to be had here.
    pub(crate) held: bool,
    /// Its file is gone or about to go: it must not stay open.
    pub(crate) dropped: AtomicBool,
    /// Held while its files are removed, and while one is replaced: only threads that may block wait
    /// for it.
    pub(crate) names: Mutex<()>,
    /// A [`Labelled`].
    labelled: AtomicU8,
    dictionary_id: AtomicU64,
    /// True if corruption has kept a dictionary from being built. The next start tries again.
    pub(crate) is_unlabellable: AtomicBool,
    /// A [`Redundancy`].
    redundancy: AtomicU8,
    /// Whether the log says that it is damaged: readers come again and again.
    pub(crate) corruption_logged: AtomicBool,
    pub(crate) state: RwLock<SegmentState>,
    pub(crate) read_ahead: ReadAhead,
    /// Whether the last read that tried the page cache was served from it.
    pub(crate) is_in_page_cache: AtomicBool,
}

/// Whether corruption of a sealed segment can be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Redundancy {
    /// Nobody has looked yet.
    Unknown,
    /// It has parity.
    Parity,
    /// It has parity, and was found whole although a reader had met damage.
    Suspect,
    /// No: it was damaged before it had any, or is too much so.
    Unrepairable,
}

/// What changes of a segment.
pub(crate) struct SegmentState {
    /// The offset after the last record, once sealed.
    pub(crate) end: Option<Offset>,
    /// Bytes that may be read.
    pub(crate) bytes: u64,
    pub(crate) max_timestamp: TimestampMs,
    /// File and index while the segment is active; those of sealed ones are opened on demand.
    pub(crate) open: Option<(Arc<dyn File>, Index)>,
}

/// Where to read in a segment.
pub(crate) struct Located {
    pub(crate) file: Arc<dyn File>,
    /// Where to begin, and the offset of the batch that begins there.
    pub(crate) start: u64,
    pub(crate) next: Offset,
    /// Where the readable bytes end.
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

    /// One whose records are not to be had here.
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

    /// The time for the header of its index file or recovery point, which copies take over too: its
    /// creation, or its last write if no record has a timestamp to age from.
    pub(crate) fn header_wall_ms(&self, max_timestamp: i64) -> i64 {
        match max_timestamp {
            0.. => self.created_wall_ms,
            _ => self.written_wall_ms(),
        }
    }

    /// As metadata knows it.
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

    /// Whether it has a dictionary of labels, once it is sealed.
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

    /// Replaces the index file of a sealed segment by what `change` makes of it. Blocks.
    pub(crate) fn replace_index(
        &self,
        fs: &dyn Fs,
        change: impl FnOnce(&[u8]) -> Result<Vec<u8>, IndexFileError>,
    ) -> io::Result<()> {
        let path = self.path.with_extension(paths::INDEX);
        // An index file must not come back after the batches have gone.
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

    /// Of one that is not held here: whether it may have a record with a timestamp of at least
    /// `at_least`, as far as [`crate::Partition::tell_max_timestamp`] has told.
    pub(crate) fn may_reach(&self, at_least: TimestampMs) -> bool {
        let highest = self.state.read().max_timestamp;
        highest == TimestampMs::NONE || highest >= at_least
    }

    /// Lets go of the file of a segment that was active and is gone. Blocks: the file system may free its
    /// space now.
    pub(crate) fn close(&self) {
        let open = self.state.write().open.take();
        // Readers do not wait for it.
        drop(open);
    }

    /// Whether its files are gone or about to go.
    pub(crate) fn is_dropped(&self) -> bool {
        self.dropped.load(Ordering::Acquire)
    }

    pub(crate) fn end(&self) -> Option<Offset> {
        self.state.read().end
    }

    /// Where the batch that holds `offset` is to be looked for. May open files: blocks.
    pub(crate) fn locate_offset(&self, files: &Files, offset: Offset) -> io::Result<Located> {
        self.locate(files, |index| index.by_offset(offset))
    }

    /// The same without blocking; `None` if files would have to be opened.
    pub(crate) fn locate_open(&self, files: &Files, offset: Offset) -> Option<Located> {
        let open = |_| files.cached(self.id).ok_or(());
        self.locate_with(open, |index| index.by_offset(offset)).ok()
    }

    /// Where to begin so as to reach the batch at `position`. May open files: blocks.
    pub(crate) fn locate_position(&self, files: &Files, position: u64) -> io::Result<Located> {
        self.locate(files, |index| index.by_position(position))
    }

    /// Where the first batch with a timestamp of at least `at_least`, and records from `offset`
    /// on, is to be looked for. May open files: blocks.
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

    /// The aborted transactions that its index lists in a range of offsets. May open files: blocks.
    pub(crate) fn aborted(
        &self,
        files: &Files,
        range: Range<Offset>,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        if let Some(found) = self.aborted_in_memory(files, range.clone()) {
            return found;
        }
        let bytes = self.state.read().bytes;
        let open = files.get(self, bytes);
        let open = open.map_err(|error| io_error(&error, self, range.start, range.end))?;
        self.aborted_in(&open.index, range)
    }

    /// The same without blocking; `None` if the index would have to be loaded.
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

    /// `open` gives the sealed segment, and is told its length.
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
