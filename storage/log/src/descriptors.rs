//! Hides a shortage of file descriptors from the rest of the log.
//!
//! The log takes the failure of a file operation for a fault of the disk, or for a damaged or
//! missing file. A lack of descriptors is neither. So all of the log's file operations pass through
//! a [`PatientFs`], which closes cached files, or else waits, until the operation gets its
//! descriptor. Appends then wait in the bounded inbox, as they do for a slow disk.

use std::{
    io,
    path::Path,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mainstem_env::{Clock, DirEntry, DirLock, Env, File, Fs, OpenMode, Space};
use parking_lot::Mutex;

use crate::segment::{file_pool::Pool, open_files::Files};

/// The error numbers for a system and for a process that may open no more files.
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;

/// The pause between two attempts while the log has no file to close.
const PAUSE: Duration = Duration::from_millis(20);

/// The shortest time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A file system whose operations never fail for lack of descriptors.
pub(crate) struct PatientFs {
    fs: Arc<dyn Fs>,
    clock: Arc<dyn Clock>,
    /// The caches of open files, which themselves use this file system.
    caches: OnceLock<(Weak<Files>, Weak<Pool>)>,
    /// The number of threads that wait for a descriptor.
    waiting: AtomicUsize,
    warned_at: Mutex<Option<Duration>>,
}

/// Returns true if an operation has failed because the process or the system may open no more
/// files. Such an error says nothing about the file or the disk.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(EMFILE | ENFILE))
}

// === impl PatientFs ===

impl PatientFs {
    pub(crate) fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self {
            fs: env.fs.clone(),
            clock: env.clock.clone(),
            caches: OnceLock::new(),
            waiting: AtomicUsize::new(0),
            warned_at: Mutex::new(None),
        })
    }

    /// Names the caches whose files are closed when descriptors run out.
    pub(crate) fn reclaim_from(&self, sealed: &Arc<Files>, active: &Arc<Pool>) {
        let caches = || (Arc::downgrade(sealed), Arc::downgrade(active));
        self.caches.get_or_init(caches);
    }

    /// Returns true while an operation waits for a descriptor.
    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Repeats `operation` for as long as it lacks a descriptor. A sync never fails in that way, so
    /// no failed sync is repeated.
    fn patiently<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut has_waited = false;
        let result = loop {
            match operation() {
                Err(error) if is_out_of_descriptors(&error) => self.warn(&error),
                result => break result,
            }
            if !self.close_cached_file() {
                if !std::mem::replace(&mut has_waited, true) {
                    self.waiting.fetch_add(1, Ordering::Relaxed);
                }
                std::thread::sleep(PAUSE);
            }
        };
        if has_waited {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
        }
        result
    }

    /// Closes the file of a sealed segment, which needs no sync, or else that of an active one.
    /// Returns false if there is none.
    fn close_cached_file(&self) -> bool {
        self.caches.get().is_some_and(|(sealed, active)| {
            sealed.upgrade().is_some_and(|files| files.close_oldest())
                || active.upgrade().is_some_and(|pool| pool.close_one())
        })
    }

    fn warn(&self, error: &io::Error) {
        let now = self.clock.now();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| now.saturating_sub(at) >= WARNING_INTERVAL) {
            *warned_at = Some(now);
            tracing::warn!(
                %error,
                "out of file descriptors: the log closes cached files or waits; raise the open file limit (ulimit -n)"
            );
        }
    }
}

impl Fs for PatientFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        self.patiently(|| self.fs.open(path, mode))
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.patiently(|| self.fs.create_private(path))
    }

    fn read(&self, path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
        self.patiently(|| self.fs.read(path, bytes_max))
    }

    fn write_atomic(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.patiently(|| self.fs.write_atomic(path, bytes))
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.patiently(|| self.fs.read_dir(path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.patiently(|| self.fs.sync_dir(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.patiently(|| self.fs.remove_dir_all(path))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.patiently(|| self.fs.lock(path))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.fs.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.fs.remove_file(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        self.fs.space(path)
    }

    fn mount_instance(&self, path: &Path) -> Option<u64> {
        self.fs.mount_instance(path)
    }

    fn is_in_private_tmp(&self, path: &Path) -> bool {
        self.fs.is_in_private_tmp(path)
    }
}
