//! Bounds the number of file descriptors that active segments hold.
//!
//! A [`Pooled`] file is opened on use, and closed when too many files are open and this file has
//! been idle. Closing must not lose an error that a sync would have reported, so a file with
//! unsynced writes is synced first. If that sync fails, every later sync of the file fails too, and
//! the shard is notified as for a sync of its own.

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

/// When the limit is exceeded, the limit divided by this number of files are closed at once.
const CLOSED_PART: usize = 8;

/// The most files that one pass syncs in order to close. Appends that wait for a sync share the
/// disk.
const SYNCS_MAX: usize = 8;

/// The files of the active segments of a node.
pub(crate) struct Pool {
    env: Env,
    open_max: usize,
    open: AtomicUsize,
    /// The number of open files above which some are closed. Exceeds the limit only while no file
    /// can be closed.
    close_at: AtomicUsize,
    closing: AtomicBool,
    next_key: AtomicU64,
    /// The files, ordered by key for determinism. A file removes its entry when dropped.
    files: Mutex<BTreeMap<u64, Weak<Pooled>>>,
}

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
    path: PathBuf,
    /// True if the file was used since the last closing pass.
    used: AtomicBool,
    state: Mutex<PooledFileState>,
    /// Serialises syncs, since only one of two concurrent syncs would see an error.
    syncing: Mutex<()>,
}

struct PooledFileState {
    file: Option<Arc<dyn File>>,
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

/// The files that one stage of a closing pass may close.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CloseEffort {
    /// Synced files that were not used recently.
    Idle,
    /// Any synced file, since reopening costs less than a sync.
    Synced,
    /// Files that were not used recently, even if a sync is needed.
    IdleUnsynced,
}

// === impl Pool ===

impl Pool {
    /// Creates a pool that keeps at most about `open_max` files open.
    pub(crate) fn new(env: Env, open_max: usize) -> Arc<Self> {
        let open_max = open_max.max(1);
        Arc::new(Self {
            env,
            open_max,
            open: AtomicUsize::new(0),
            close_at: AtomicUsize::new(open_max),
            closing: AtomicBool::new(false),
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

    /// Counts an opened file, and starts a closing pass if needed. Must not be called with a file's
    /// state locked.
    fn opened(self: &Arc<Self>) {
        let open = self.open.fetch_add(1, Ordering::AcqRel) + 1;
        if open <= self.close_at.load(Ordering::Acquire)
            || self.closing.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let this = self.clone();
        let work = move || {
            this.close_some();
            this.closing.store(false, Ordering::Release);
        };
        self.env.tasks.blocking("log-files", Box::new(work));
    }

    fn close_some(&self) {
        let files: Vec<(Arc<Pooled>, bool)> = {
            let files = self.files.lock();
            let files = files.values().filter_map(Weak::upgrade);
            let with_use = |file: Arc<Pooled>| {
                let used = file.used.swap(false, Ordering::Relaxed);
                (file, used)
            };
            files.map(with_use).collect()
        };
        let step = self.open_max.div_ceil(CLOSED_PART);
        let with_room = self.open_max.saturating_sub(step);
        let mut syncs_left = SYNCS_MAX;
        for effort in [
            CloseEffort::Idle,
            CloseEffort::Synced,
            CloseEffort::IdleUnsynced,
        ] {
            // Headroom is made only where closing is cheap. A sync is spent only on files above the
            // limit.
            let enough = match effort {
                CloseEffort::Idle | CloseEffort::Synced => with_room,
                CloseEffort::IdleUnsynced => self.open_max,
            };
            for (file, used) in &files {
                if self.open.load(Ordering::Acquire) <= enough || syncs_left == 0 {
                    break;
                }
                if (effort == CloseEffort::Synced || !used) && file.try_close(effort) {
                    syncs_left -= 1;
                }
            }
        }
        let open = self.open.load(Ordering::Acquire);
        // The next pass starts before more files are opened than that pass can close.
        let close_at = self.open_max.max(open + step.min(SYNCS_MAX / 2));
        self.close_at.store(close_at, Ordering::Release);
    }
}

// === impl ShardPool ===

impl ShardPool {
    /// Opens a file. Blocks.
    pub(crate) fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let pool = &self.pool;
        let file = pool.env.fs.open(path, mode)?;
        let len = file.len()?;
        let key = pool.next_key.fetch_add(1, Ordering::Relaxed);
        let pooled = Arc::new(Pooled {
            owner: self.clone(),
            key,
            path: path.to_owned(),
            used: AtomicBool::new(true),
            state: Mutex::new(PooledFileState {
                file: Some(file),
                changing: 0,
                changes: 0,
                synced_changes: 0,
                len: Some(len),
                failed: None,
            }),
            syncing: Mutex::new(()),
        });
        pool.files.lock().insert(key, Arc::downgrade(&pooled));
        pool.opened();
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
            if let Some(file) = state.file.clone() {
                look(&mut state);
                return Ok(file);
            }
        }
        // The lock is not held during a slow open. If two threads open the file, the second uses
        // the first thread's descriptor.
        let pool = &self.owner.pool;
        let opened = pool.env.fs.open(&self.path, OpenMode::ReadWrite)?;
        let mut state = self.state.lock();
        let is_first = state.file.is_none();
        let file = state.file.get_or_insert_with(|| opened.clone()).clone();
        look(&mut state);
        drop(state);
        if is_first {
            pool.opened();
        }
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
            if let Some(kind) = state.failed.filter(|_| !planted(Bug::RetriedSync)) {
                return Err(kind.into());
            }
            match &state.file {
                // A closed file was synced before closing.
                None => return Ok(()),
                Some(file) => (file.clone(), state.changes),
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

    /// Closes the file if `effort` allows. Returns true if a sync was needed.
    fn try_close(&self, effort: CloseEffort) -> bool {
        let is_synced = {
            let state = self.state.lock();
            if state.file.is_none() || state.failed.is_some() || state.changing > 0 {
                return false;
            }
            state.is_synced()
        };
        if !is_synced {
            if effort != CloseEffort::IdleUnsynced {
                return false;
            }
            if let Err(error) = self.sync(|file| file.sync_data()) {
                self.owner.health.report_failure(ShardFailure {
                    path: self.path.clone(),
                    error: Arc::from(error.to_string()),
                });
                return true;
            }
        }
        let closed = {
            let mut state = self.state.lock();
            let can_close = state.is_synced() && state.failed.is_none() && state.changing == 0;
            can_close.then(|| state.file.take()).flatten()
        };
        if closed.is_some() {
            self.owner.pool.open.fetch_sub(1, Ordering::AcqRel);
        }
        !is_synced
    }
}

// === impl PooledFileState ===

impl PooledFileState {
    fn is_synced(&self) -> bool {
        self.changes == self.synced_changes
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.owner.pool.files.lock().remove(&self.key);
        if self.state.get_mut().file.is_some() {
            self.owner.pool.open.fetch_sub(1, Ordering::AcqRel);
        }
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
        let file = self.state.lock().file.clone();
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
        if let Ok(file) = self.file() {
            file.let_go(offset, len);
        }
    }

    fn send_to(&self, socket: BorrowedFd<'_>, offset: u64, len: usize) -> io::Result<usize> {
        // A closed file is not reopened, since the sender must not block.
        let file = self.state.lock().file.clone();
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
