//! Bounds the number of file descriptors that active segments hold.
//!
//! A [`Pooled`] file is opened on use. A thread that finds the pool full first closes another file,
//! so appends slow down to the pace at which files can be closed. Closing must not lose an error
//! that a sync would have reported, so a file with unsynced writes is synced first. If that sync
//! fails, every later sync of the file fails too, and the shard is notified as for a sync of its
//! own.
//!
//! No thread waits for a file that another thread is writing or syncing. So a pool with fewer
//! places than there are such threads holds one file for each of them.
//!
//! A file that is synced already is closed first. A full pool also frees a few more places in the
//! background.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    os::fd::BorrowedFd,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use mainstem_env::{Env, File, OpenMode};
use parking_lot::Mutex;

use crate::{
    event::ShardFailure,
    planted::{Bug, planted},
    shard::inbox::Health,
};

/// A full pool frees its limit divided by this number of places in the background, and at most
/// [`HEADROOM_MAX`].
const HEADROOM_PART: usize = 8;
const HEADROOM_MAX: usize = 32;

/// The most threads that close files in the background. Appends that wait for a sync share the
/// disk with them.
const CLOSERS_MAX: usize = 4;

/// The most open files that are compared in order to choose one to close.
const CANDIDATES_MAX: usize = 128;

/// The files of the active segments of a node.
pub(crate) struct Pool {
    env: Env,
    open_max: usize,
    /// The number of files that are open or are being opened.
    open: AtomicUsize,
    /// The number of threads that close files in the background.
    closers: AtomicUsize,
    next_key: AtomicU64,
    /// The key at which the next search for a file to close begins.
    hand: AtomicU64,
    /// The open files, ordered by key for determinism. An entry changes only while its file's state
    /// is locked.
    files: Mutex<BTreeMap<u64, Weak<Pooled>>>,
}

/// One place in the pool, which is freed when dropped.
struct Place(Arc<Pool>);

/// The pool, for the files of one shard.
#[derive(Clone)]
pub(crate) struct ShardPool {
    pool: Arc<Pool>,
    health: Arc<Health>,
}

/// The file of one active segment.
pub(crate) struct Pooled {
    owner: ShardPool,
    key: u64,
    this: Weak<Self>,
    path: PathBuf,
    /// True if the file was used since the last search for a file to close has passed it.
    used: AtomicBool,
    /// True while a thread has chosen to close the file.
    is_closing: AtomicBool,
    state: Mutex<PooledFileState>,
    /// Serialises syncs, since only one of two concurrent syncs would see an error.
    syncing: Mutex<()>,
}

struct PooledFileState {
    file: Option<(Arc<dyn File>, Place)>,
    /// The number of changes in flight. The file is not closed until all have finished.
    changing: u32,
    /// The number of finished changes. `synced_changes` is the count that the last sync covered.
    changes: u64,
    synced_changes: u64,
    /// The file's length, if the last change is known to have succeeded.
    len: Option<u64>,
    /// The error of a failed sync.
    failed: Option<io::ErrorKind>,
}

/// The cost of closing a file. The order of the fields matters, since reopening a file costs less
/// than a sync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CloseCost {
    needs_sync: bool,
    was_used: bool,
}

// === impl Pool ===

impl Pool {
    /// Creates a pool that keeps at most `open_max` files open.
    pub(crate) fn new(env: Env, open_max: usize) -> Arc<Self> {
        let open_max = open_max.max(1);
        Arc::new(Self {
            env,
            open_max,
            open: AtomicUsize::new(0),
            closers: AtomicUsize::new(0),
            hand: AtomicU64::new(0),
            next_key: AtomicU64::new(0),
            files: Mutex::default(),
        })
    }

    /// Returns a handle for one shard's files. A sync that fails in the pool is reported to
    /// `health`.
    pub(crate) fn for_shard(self: &Arc<Self>, health: Arc<Health>) -> ShardPool {
        let pool = self.clone();
        ShardPool { pool, health }
    }

    /// Opens a file in a place of the pool. Must not be called with a file's state locked. Blocks.
    fn open_file(
        self: &Arc<Self>,
        path: &Path,
        mode: OpenMode,
    ) -> io::Result<(Arc<dyn File>, Place)> {
        while !increment_below(&self.open, self.open_max) {
            if !self.close_one() {
                self.open.fetch_add(1, Ordering::AcqRel);
                break;
            }
            self.make_headroom();
        }
        let place = Place(self.clone());
        Ok((self.env.fs.open(path, mode)?, place))
    }

    /// Closes more files in the background, so that their syncs overlap.
    fn make_headroom(self: &Arc<Self>) {
        let headroom = (self.open_max / HEADROOM_PART).min(HEADROOM_MAX);
        for _ in 0..CLOSERS_MAX.min(headroom) {
            if !self.lacks(headroom) || !increment_below(&self.closers, CLOSERS_MAX) {
                return;
            }
            let this = self.clone();
            let work = move || {
                while this.lacks(headroom) && this.close_one() {}
                this.closers.fetch_sub(1, Ordering::AcqRel);
            };
            self.env.tasks.blocking("log-files", Box::new(work));
        }
    }

    fn lacks(&self, headroom: usize) -> bool {
        self.open.load(Ordering::Acquire) + headroom > self.open_max
    }

    /// Tries to close the cheapest of the next few open files. Returns false if other threads are
    /// working on all of them. Blocks.
    pub(crate) fn close_one(&self) -> bool {
        let candidates: Vec<Arc<Pooled>> = {
            let files = self.files.lock();
            let hand = self.hand.load(Ordering::Relaxed);
            files
                .range(hand..)
                .chain(files.range(..hand))
                .take(CANDIDATES_MAX)
                .filter_map(|(_, file)| file.upgrade())
                .collect()
        };

        let mut cheapest: Option<(CloseCost, &Arc<Pooled>)> = None;
        for file in &candidates {
            let Some(cost) = file.close_cost() else {
                continue;
            };
            if cheapest.is_none_or(|(lowest, _)| cost < lowest) {
                cheapest = Some((cost, file));
            }
            if !cost.needs_sync && !cost.was_used {
                break;
            }
        }
        let Some((_, file)) = cheapest else {
            return false;
        };

        self.hand.store(file.key + 1, Ordering::Relaxed);
        if !file.is_closing.swap(true, Ordering::AcqRel) {
            file.close();
            file.is_closing.store(false, Ordering::Release);
        }
        true
    }
}

/// Adds one to `count` unless it has reached `max`. Returns true if it was added.
fn increment_below(count: &AtomicUsize, max: usize) -> bool {
    let next = |count: usize| (count < max).then_some(count + 1);
    let updated = count.fetch_update(Ordering::AcqRel, Ordering::Acquire, next);
    updated.is_ok()
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::AcqRel);
    }
}

// === impl ShardPool ===

impl ShardPool {
    /// Opens a file. Blocks.
    pub(crate) fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let pool = &self.pool;
        let (file, place) = pool.open_file(path, mode)?;
        let len = file.len()?;

        let key = pool.next_key.fetch_add(1, Ordering::Relaxed);
        let pooled = Arc::new_cyclic(|this| Pooled {
            owner: self.clone(),
            key,
            this: this.clone(),
            path: path.to_owned(),
            used: AtomicBool::new(true),
            is_closing: AtomicBool::new(false),
            state: Mutex::new(PooledFileState {
                file: Some((file, place)),
                changing: 0,
                changes: 0,
                synced_changes: 0,
                len: Some(len),
                failed: None,
            }),
            syncing: Mutex::new(()),
        });

        pool.files.lock().insert(key, Arc::downgrade(&pooled));
        Ok(pooled)
    }
}

// === impl Pooled ===

impl Pooled {
    /// Returns the open file, reopening the file if necessary.
    fn file(&self) -> io::Result<Arc<dyn File>> {
        self.with_state(|_| ())
    }

    /// Returns the open file after calling `look` on the state. If the file cannot be opened,
    /// `look` is not called.
    fn with_state(&self, look: impl FnOnce(&mut PooledFileState)) -> io::Result<Arc<dyn File>> {
        self.used.store(true, Ordering::Relaxed);
        {
            let mut state = self.state.lock();
            if let Some(file) = state.open_file() {
                look(&mut state);
                return Ok(file);
            }
        }
        // The lock is not held during a slow open. If two threads open the file, the second uses
        // the first thread's descriptor.
        let pool = &self.owner.pool;
        let opened = pool.open_file(&self.path, OpenMode::ReadWrite)?;
        let mut state = self.state.lock();
        let file = state.file.get_or_insert(opened).0.clone();
        pool.files.lock().insert(self.key, self.this.clone());
        look(&mut state);
        Ok(file)
    }

    /// Applies `change` to the file, unless the file cannot be opened. `change` gets the previous
    /// length and returns the new length.
    fn change(
        &self,
        change: impl FnOnce(&dyn File, Option<u64>) -> io::Result<Option<u64>>,
    ) -> io::Result<()> {
        let mut len_before = None;
        let file = self.with_state(|state| {
            state.changing += 1;
            len_before = state.len.take();
        })?;
        let result = change(&*file, len_before);
        let mut state = self.state.lock();
        state.changing -= 1;
        // Even a failed change may be partly applied, and so counts. A sync that began before the
        // change ended does not cover the change.
        state.changes += 1;
        state.len = result?;
        Ok(())
    }

    fn sync(&self, sync: impl FnOnce(&dyn File) -> io::Result<()>) -> io::Result<()> {
        let _one = self.syncing.lock();
        let (file, changes) = {
            let state = self.state.lock();
            if let Some(kind) = state.failed
                && !planted(Bug::RetriedSync)
            {
                return Err(kind.into());
            }
            match state.open_file() {
                // A closed file was synced before closing.
                None => return Ok(()),
                Some(file) => (file, state.changes),
            }
        };

        let result = sync(&*file);
        let mut state = self.state.lock();
        match &result {
            Ok(()) => state.synced_changes = state.synced_changes.max(changes),
            Err(error) => state.failed = Some(error.kind()),
        }
        result
    }

    /// Returns the cost of closing the file, and forgets its last use. Returns `None` if the file is
    /// closed, or if another thread is working on it.
    fn close_cost(&self) -> Option<CloseCost> {
        let state = self.state.lock();
        let is_busy = state.changing > 0
            || self.syncing.is_locked()
            || self.is_closing.load(Ordering::Acquire);
        (state.file.is_some() && !is_busy).then(|| CloseCost {
            needs_sync: state.needs_sync(),
            was_used: self.used.swap(false, Ordering::Relaxed),
        })
    }

    /// Syncs the file if necessary, and closes it unless it was changed meanwhile.
    fn close(&self) {
        let needs_sync = self.state.lock().needs_sync();
        if needs_sync && let Err(error) = self.sync_data() {
            self.owner.health.report_failure(ShardFailure {
                path: self.path.clone(),
                error: Arc::from(error.to_string()),
            });
        }
        // The descriptor is closed after the lock is released.
        let _closed;
        let mut state = self.state.lock();
        if !state.needs_sync() && state.changing == 0 {
            _closed = state.file.take();
            self.owner.pool.files.lock().remove(&self.key);
        }
    }
}

// === impl PooledFileState ===

impl PooledFileState {
    fn open_file(&self) -> Option<Arc<dyn File>> {
        self.file.as_ref().map(|(file, _)| file.clone())
    }

    /// Returns true if closing the file could lose an error. A failure is remembered without a
    /// descriptor.
    fn needs_sync(&self) -> bool {
        self.changes != self.synced_changes && self.failed.is_none()
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.owner.pool.files.lock().remove(&self.key);
    }
}

impl File for Pooled {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file()?.read_at(buffer, offset)
    }

    fn read_append_at(&self, buffer: &mut Vec<u8>, len: usize, offset: u64) -> io::Result<usize> {
        self.file()?.read_append_at(buffer, len, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.used.store(true, Ordering::Relaxed);
        // A closed file is not reopened, since that could block.
        let file = self.state.lock().open_file();
        file.is_some_and(|file| file.read_cached_at(buffer, offset))
    }

    fn read_ahead(&self, offset: u64, len: u64) {
        // This is only a hint, and the real read will report any error.
        if let Ok(file) = self.file() {
            file.read_ahead(offset, len);
        }
    }

    fn reserve(&self, offset: u64, len: u64) {
        if let Ok(file) = self.file() {
            file.reserve(offset, len);
        }
    }

    fn give_back(&self) {
        if let Ok(file) = self.file() {
            file.give_back();
        }
    }

    fn let_go(&self, offset: u64, len: u64) {
        // A closed file is not reopened, since that could cost the sync of another file.
        let file = self.state.lock().open_file();
        if let Some(file) = file {
            file.let_go(offset, len);
        }
    }

    fn send_to(&self, socket: BorrowedFd<'_>, offset: u64, len: usize) -> io::Result<usize> {
        // A closed file is not reopened, since the sender must not block.
        let file = self.state.lock().open_file();
        file.ok_or(io::ErrorKind::Unsupported)?
            .send_to(socket, offset, len)
    }

    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.change(|file, len_before| {
            file.write_all_vectored_at(slices, offset)?;
            let end = offset + slices.iter().map(|slice| slice.len() as u64).sum::<u64>();
            Ok(len_before.map(|len| len.max(end)))
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync(|file| file.sync_data())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync(|file| file.sync_all())
    }

    fn len(&self) -> io::Result<u64> {
        self.file()?.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        // A write that failed for lack of a descriptor must be undone without a descriptor.
        if self.state.lock().len == Some(len) {
            return Ok(());
        }
        self.change(|file, _| {
            file.set_len(len)?;
            Ok(Some(len))
        })
    }
}

#[cfg(test)]
mod tests;
