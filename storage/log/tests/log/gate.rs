//! A file system whose calls a test can hold back, on real threads.

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::Arc,
};

use mainstem_env::{DirEntry, DirLock, File, Fs, OpenMode, Space};
use parking_lot::{Condvar, Mutex};

/// Which calls wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stalled {
    Writes,
    Syncs,
    Removals,
    Renames,
}

/// Holds calls back while it is closed.
#[derive(Default)]
pub(crate) struct Gate {
    state: Mutex<GateState>,
    changed: Condvar,
    /// The threads that synced a journal, one for each finished sync.
    pub(crate) journal_syncs: Mutex<Vec<String>>,
    /// Files that were closed, each with the thread that did it.
    pub(crate) closed_files: Mutex<Vec<(String, String)>>,
}

#[derive(Default)]
struct GateState {
    /// What is held back, of files whose path has one of these in it.
    closed: Option<(Stalled, Vec<String>)>,
    waiting: usize,
    /// Only the calls that wait already are held back.
    lets_others_pass: bool,
}

/// A file system with a gate.
#[derive(Clone)]
pub(crate) struct GateFs {
    inner: Arc<dyn Fs>,
    pub(crate) gate: Arc<Gate>,
}

struct GateFile {
    inner: Arc<dyn File>,
    path: String,
    gate: Arc<Gate>,
}

impl Gate {
    fn pass(&self, what: Stalled, path: &str) {
        let mut state = self.state.lock();
        let is_held = |state: &GateState| {
            let closed = state.closed.as_ref();
            closed.is_some_and(|(held, paths)| {
                *held == what && paths.iter().any(|part| path.contains(part))
            })
        };
        if !is_held(&state) || state.lets_others_pass {
            return;
        }
        state.waiting += 1;
        self.changed.notify_all();
        while is_held(&state) {
            self.changed.wait(&mut state);
        }
        state.waiting -= 1;
    }

    pub(crate) fn close(&self, what: Stalled, paths: Vec<String>) {
        self.state.lock().closed = Some((what, paths));
    }

    pub(crate) fn let_others_pass(&self) {
        self.state.lock().lets_others_pass = true;
    }

    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting
    }

    /// Blocks until so many calls are held back.
    pub(crate) fn wait_for(&self, count: usize) {
        let mut state = self.state.lock();
        while state.waiting < count {
            self.changed.wait(&mut state);
        }
    }

    pub(crate) fn open(&self) {
        self.state.lock().closed = None;
        self.changed.notify_all();
    }
}

impl GateFs {
    pub(crate) fn over(inner: impl Fs + 'static) -> Self {
        Self {
            inner: Arc::new(inner),
            gate: Arc::default(),
        }
    }
}

impl Fs for GateFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(GateFile {
            inner: self.inner.open(path, mode)?,
            path: path.display().to_string(),
            gate: self.gate.clone(),
        }))
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.inner.create_dir_all(path)
    }
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.inner.read_dir(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.gate
            .pass(Stalled::Renames, &from.display().to_string());
        self.inner.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.inner.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.gate
            .pass(Stalled::Removals, &path.display().to_string());
        self.inner.remove_dir_all(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.inner.sync_dir(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }
    fn space(&self, path: &Path) -> io::Result<Space> {
        self.inner.space(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DirLock>> {
        self.inner.lock(path)
    }
}

impl Drop for GateFile {
    fn drop(&mut self) {
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        let closed = (std::mem::take(&mut self.path), thread);
        self.gate.closed_files.lock().push(closed);
    }
}

impl File for GateFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, offset)
    }
    fn write_all_vectored_at(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.gate.pass(Stalled::Writes, &self.path);
        self.inner.write_all_vectored_at(slices, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.gate.pass(Stalled::Syncs, &self.path);
        let result = self.inner.sync_data();
        if self.path.contains(".ring") {
            let thread = std::thread::current().name().unwrap_or_default().to_owned();
            self.gate.journal_syncs.lock().push(thread);
        }
        result
    }
    fn sync_all(&self) -> io::Result<()> {
        self.gate.pass(Stalled::Syncs, &self.path);
        self.inner.sync_all()
    }
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }
}

pub(crate) fn two_workers() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}
