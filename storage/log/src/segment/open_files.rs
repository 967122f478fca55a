//! A bounded LRU cache of the open files and indexes of sealed segments, and the functions that
//! delete segment files.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use mainstem_env::{Clock, Env, File, Fs, OpenMode};
use mainstem_record::SegmentId;
use parking_lot::Mutex;

use crate::{
    cache_lease::{CacheKind, CacheLease},
    directory::paths,
    integrity::{bad_sectors, checked::Checks, digest::Digest},
    segment::{
        Segment,
        buffers::Buffers,
        index::Index,
        index_file::{self, INDEX_FILE_BYTES_MAX},
        scan::index_headers,
    },
};

/// Bytes of memory that the indexes of open sealed segments may take.
const INDEX_BYTES_MAX: usize = 64 << 20;

/// A sealed segment that is open for reading.
pub(crate) struct OpenSegment {
    file: Arc<dyn File>,
    /// The digest checks of a compacted segment.
    checks: Option<Arc<Checks>>,
    pub(crate) index: Arc<Index>,
}

/// The open sealed segments of a node.
pub(crate) struct Files {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) buffers: Buffers,
    clock: Arc<dyn Clock>,
    files_max: usize,
    index_interval: u32,
    expiry_ms: i64,
    lru: Mutex<Lru>,
}

struct Lru {
    open: HashMap<SegmentId, (Arc<OpenSegment>, u64)>,
    by_use: BTreeMap<u64, SegmentId>,
    uses: u64,
    index_bytes: usize,
    lease: CacheLease,
}

// === impl OpenSegment ===

impl OpenSegment {
    /// Wraps the file of a segment that is not compacted.
    pub(crate) fn new(file: Arc<dyn File>, index: Arc<Index>) -> Self {
        Self {
            file,
            checks: None,
            index,
        }
    }

    /// Returns the file without digest checks, for a reader that verifies offsets by other means.
    pub(crate) fn unchecked(&self) -> Arc<dyn File> {
        self.file.clone()
    }

    /// The file for one read.
    pub(crate) fn file(&self) -> Arc<dyn File> {
        match &self.checks {
            Some(checks) => checks.for_reader(),
            None => self.file.clone(),
        }
    }
}

// === impl Files ===

impl Files {
    pub(crate) fn new(env: &Env, files_max: usize, index_interval: u32, expiry_ms: i64) -> Self {
        let lru = Lru {
            open: HashMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
            index_bytes: 0,
            lease: CacheLease::new(env.memory(), CacheKind::Indexes, INDEX_BYTES_MAX),
        };
        Self {
            fs: env.fs.clone(),
            buffers: Buffers::new(env.memory()),
            clock: env.clock.clone(),
            files_max: files_max.max(1),
            index_interval,
            expiry_ms,
            lru: Mutex::new(lru),
        }
    }

    /// Returns the segment if already open.
    pub(crate) fn cached(&self, id: SegmentId) -> Option<Arc<OpenSegment>> {
        self.lru.lock().touch(id)
    }

    /// Opens the segment, whose file has `limit` readable bytes. Blocks.
    pub(crate) fn get(&self, segment: &Segment, limit: u64) -> io::Result<Arc<OpenSegment>> {
        if let Some(open) = self.cached(segment.id) {
            return Ok(open);
        }

        let file = self.fs.open(&segment.path, OpenMode::Read)?;
        let file = bad_sectors::of_sealed(
            file,
            Some(&segment.partition),
            &segment.path,
            Some(self.clock.clone()),
        );

        let (index, chunks) = match self.load_index(segment) {
            Some((index, digest)) => (index, digest.chunks()),
            // The index is derived data, which can always be rebuilt from the batches.
            None => {
                let interval = self.index_interval;
                let index = index_headers(&*file, segment.base, segment.rule, interval, limit)?;
                (index, None)
            }
        };
        let index = Arc::new(index);

        let is_compacted = segment.rule.compacted_from.is_some();
        let checks = match chunks {
            Some(chunks) if is_compacted => Some(Checks::new(
                file.clone(),
                limit,
                chunks,
                Some(index.clone()),
            )),
            _ => None,
        };

        let open = Arc::new(OpenSegment {
            file,
            checks,
            index,
        });
        self.keep(segment, open.clone());
        Ok(open)
    }

    /// Caches an open segment, unless the segment was dropped meanwhile. An open file would keep
    /// the disk space in use.
    fn keep(&self, segment: &Segment, open: Arc<OpenSegment>) {
        self.put(segment.id, open);
        if segment.dropped.load(Ordering::Acquire) {
            self.lru.lock().remove(segment.id);
        }
    }

    fn load_index(&self, segment: &Segment) -> Option<(Index, Digest)> {
        let path = segment.path.with_extension(paths::INDEX);
        let bytes = match self.fs.read(&path, INDEX_FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) => {
                tracing::warn!(
                    partition = %segment.partition, %error, path = %path.display(),
                    "failed to read the index file"
                );
                return None;
            }
        };

        match index_file::decode(&bytes, self.index_interval, self.expiry_ms) {
            Ok(contents) if contents.header.segment == segment.id => {
                Some((contents.index, contents.digest))
            }
            Ok(_) => {
                tracing::warn!(
                    partition = %segment.partition, path = %path.display(),
                    "index file belongs to another segment"
                );
                None
            }
            Err(error) => {
                tracing::warn!(
                    partition = %segment.partition, %error, path = %path.display(),
                    "index file is corrupt"
                );
                None
            }
        }
    }

    pub(crate) fn put(&self, id: SegmentId, open: Arc<OpenSegment>) {
        let mut lru = self.lru.lock();
        lru.remove(id);
        lru.uses += 1;
        let uses = lru.uses;
        lru.index_bytes += open.index.size_bytes();
        lru.by_use.insert(uses, id);
        lru.open.insert(id, (open, uses));
        lru.trim(self.files_max);
    }

    /// Frees the indexes and buffers for which the node's memory has no room any more.
    pub(crate) fn trim(&self) {
        self.lru.lock().trim(self.files_max);
        self.buffers.trim();
    }

    /// Closes the least recently used segment. Returns false if none is open.
    pub(crate) fn close_oldest(&self) -> bool {
        self.lru.lock().remove_oldest()
    }

    /// Closes a segment. The next reader reopens the segment.
    pub(crate) fn close(&self, id: SegmentId) {
        self.lru.lock().remove(id);
    }

    /// Closes a segment permanently.
    pub(crate) fn evict(&self, segment: &Segment) {
        segment.dropped.store(true, Ordering::Release);
        self.lru.lock().remove(segment.id);
    }

    /// Deletes the files of segments in `dir`. A missing file counts as deleted. Blocks.
    pub(crate) fn delete(&self, dir: &Path, segments: &[Arc<Segment>]) -> io::Result<()> {
        let fs = &*self.fs;
        for segment in segments {
            self.evict(segment);
            let _names = segment.names.lock();
            retire(fs, &segment.path)?;
        }
        remove_retired(fs, dir, segments.iter().map(|segment| &*segment.path))
    }
}

/// Deletes the files of segments in `dir`, like [`Files::delete`]. `batches` lists the paths of the
/// `.log` files.
pub(crate) fn delete_segments(fs: &dyn Fs, dir: &Path, batches: &[PathBuf]) -> io::Result<()> {
    for path in batches {
        retire(fs, path)?;
    }
    remove_retired(fs, dir, batches.iter().map(|path| &**path))
}

/// Renames a segment's `.log` file to `.deleted`, and deletes the other files. The renamed file is
/// deleted last, so that an index file without batches, or a hole between segments, can be
/// recognised as a removal and not a loss.
fn retire(fs: &dyn Fs, batches: &Path) -> io::Result<()> {
    match fs.rename(batches, &retired(batches)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    for extension in [paths::INDEX, paths::SNAPSHOT] {
        delete_file(fs, &batches.with_extension(extension))?;
    }
    delete_file(fs, &batches.with_added_extension(paths::COPY))
}

/// Deletes the files that [`retire`] has renamed, once the other deletions are durable.
fn remove_retired<'a>(
    fs: &dyn Fs,
    dir: &Path,
    batches: impl Iterator<Item = &'a Path>,
) -> io::Result<()> {
    fs.sync_dir(dir)?;
    for path in batches {
        remove_file(fs, &retired(path))?;
    }
    Ok(())
}

fn retired(batches: &Path) -> PathBuf {
    batches.with_added_extension(paths::DELETED)
}

/// Removes a file. A missing file is no error.
pub(crate) fn remove_file(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    match fs.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns true if a sibling file shows that the segment file at `path` is being deleted or
/// created.
pub(crate) fn is_being_created_or_deleted(fs: &dyn Fs, path: &Path) -> io::Result<bool> {
    for extension in [paths::DELETED, paths::TEMPORARY, paths::COPY] {
        if fs.exists(&path.with_added_extension(extension))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the error is permanent: the path is missing, or is not a file that this process
/// can read. Any other error may be gone at the next try.
pub(crate) fn is_lost(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound
            | io::ErrorKind::PermissionDenied
            | io::ErrorKind::IsADirectory
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::InvalidInput
    )
}

/// Renames and removes a file. A missing file is no error.
pub(crate) fn delete_file(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    let deleted = path.with_added_extension(paths::DELETED);
    match fs.rename(path, &deleted) {
        Ok(()) => fs.remove_file(&deleted),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

// === impl Lru ===

impl Lru {
    fn touch(&mut self, id: SegmentId) -> Option<Arc<OpenSegment>> {
        self.uses += 1;
        let (open, used) = self.open.get_mut(&id)?;
        self.by_use.remove(used);
        *used = self.uses;
        self.by_use.insert(self.uses, id);
        Some(open.clone())
    }

    fn remove(&mut self, id: SegmentId) {
        if let Some((open, used)) = self.open.remove(&id) {
            self.by_use.remove(&used);
            self.index_bytes -= open.index.size_bytes();
            self.lease.set(self.index_bytes);
        }
    }

    /// Closes the least recently used segment. Returns false if none is open.
    fn remove_oldest(&mut self) -> bool {
        let oldest = self.by_use.first_key_value().map(|(_, id)| *id);
        oldest.inspect(|id| self.remove(*id)).is_some()
    }

    /// Closes segments until the files and the indexes are within their limits. The newest stays.
    fn trim(&mut self, files_max: usize) {
        let bytes_max = self.lease.limit();
        while self.open.len() > files_max || (self.index_bytes > bytes_max && self.open.len() > 1) {
            self.remove_oldest();
        }
        self.lease.set(self.index_bytes);
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::MemFs;
    use mainstem_record::{LeaderEpoch, Offset, TimestampMs};

    use super::*;
    use crate::{partition::spec::SegmentSpec, segment::SegmentState};

    #[test]
    fn segment_that_is_dropped_while_it_is_opened_does_not_stay_open() {
        let fs = Arc::new(MemFs::new());
        fs.create_dir_all(Path::new("/p")).expect("directory");
        let spec = SegmentSpec {
            id: SegmentId(uuid::Uuid::from_u128(1)),
            base: Offset(0),
            epoch: LeaderEpoch(0),
            end: Some(Offset(1)),
            compacted_from: None,
            held: true,
        };
        let state = SegmentState {
            end: spec.end,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            open: None,
        };
        let partition =
            mainstem_record::PartitionName::new("p", mainstem_record::PartitionIndex(0));
        let segment = Arc::new(Segment::new(&partition, Path::new("/p"), &spec, 0, state));
        fs.open(&segment.path, OpenMode::Create).expect("file");
        let files = Files::new(&Env::real().with_fs(fs), 10, 4096, 0);
        let open = files.get(&segment, 0).expect("opens");
        assert!(files.cached(segment.id).is_some());
        let gone = [segment.clone()];
        files.delete(Path::new("/p"), &gone).expect("deletes");
        // The reader had opened the file just before.
        files.keep(&segment, open);
        assert!(files.cached(segment.id).is_none());
    }
}
