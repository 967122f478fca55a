//! A directory as an object store. A key is a path, and a write creates a temporary file, syncs it
//! and renames it.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env, File, Fs, OpenMode};
use tokio::sync::Semaphore;

use super::{Object, PART_BYTES, Page, Store, StoreError, Upload};
use crate::{
    key::{temporary_name, temporary_of},
    marker::Marker,
};

/// The maximum number of calls in flight, so that a hanging mount holds no more threads of the pool
/// that the log also uses.
const CALLS_MAX: usize = 16;

/// The number of objects at which a page of a listing ends. The page includes the whole directory
/// that reaches this number.
const PAGE_OBJECTS: usize = 1000;

/// A store in a directory. The directory must exist, so that nothing is written in place of a
/// missing mount.
#[derive(Clone)]
pub struct DirectoryStore {
    env: Env,
    root: Arc<Path>,
    calls: Arc<Semaphore>,
    is_private: bool,
}

/// The file system below the root. All calls block.
struct Tree<'a> {
    fs: &'a dyn Fs,
    root: &'a Path,
}

struct DirectoryUpload {
    store: DirectoryStore,
    path: PathBuf,
    /// The temporary file. `None` once renamed or removed.
    temporary: Option<PathBuf>,
    file: Arc<dyn File>,
    written: u64,
}

// === impl DirectoryStore ===

impl DirectoryStore {
    /// Creates a store in `root`, without accessing the directory.
    pub fn new(env: Env, root: &Path) -> Self {
        Self {
            env,
            root: root.into(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            is_private: false,
        }
    }

    /// Sets whether only the owner may access the files and directories that the store creates.
    #[must_use]
    pub fn private(mut self, is_private: bool) -> Self {
        self.is_private = is_private;
        self
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(Tree<'_>) -> io::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let permit = self.calls.clone().acquire_owned().await;
        let fs = self.env.fs.clone();
        let root = self.root.clone();
        let done = self.env.blocking("tier directory", move || {
            let _permit = permit;
            work(Tree {
                fs: &*fs,
                root: &root,
            })
        });
        let result = done.await.ok_or_else(StoreError::stopping)?;
        result.map_err(|error| StoreError::Unavailable(format!("{}: {error}", self.root.display())))
    }

    /// Returns the path of `key`. Rejects a key that could lead out of the root.
    fn path(&self, key: &str) -> Result<PathBuf, StoreError> {
        if key.split('/').any(|part| matches!(part, "" | "." | "..")) {
            Err(StoreError::invalid_key(key))
        } else {
            Ok(self.root.join(key))
        }
    }

    async fn begin(&self, key: &str) -> Result<DirectoryUpload, StoreError> {
        let path = self.path(key)?;
        let temporary = self.path(&temporary_name(key, self.env.random_u64()))?;
        let created = temporary.clone();
        let is_private = self.is_private;
        let file = self
            .run(move |tree| tree.create(&created, is_private))
            .await?;
        Ok(DirectoryUpload {
            store: self.clone(),
            path,
            temporary: Some(temporary),
            file,
            written: 0,
        })
    }
}

impl Store for DirectoryStore {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            if key == Marker::KEY {
                self.run(|tree| tree.remove_marker_leftovers()).await?;
            }
            let mut upload = Box::new(self.begin(key).await?);
            upload.write(bytes).await?;
            upload.finish().await
        })
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        Box::pin(async move { Ok(Box::new(self.begin(key).await?) as Box<dyn Upload>) })
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let path = self.path(key)?;
            let read = self.run(move |tree| tree.unless_missing(tree.read(&path, range)));
            read.await?.ok_or(StoreError::NotFound)
        })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        Box::pin(async move {
            if !prefix.is_empty() {
                self.path(prefix.strip_suffix('/').unwrap_or_default())?;
            }
            let prefix = prefix.to_owned();
            self.run(move |tree| tree.list(prefix, token.as_deref()))
                .await
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let path = self.path(key)?;
            self.run(move |tree| {
                let removed = tree.fs.remove_file(&path);
                let parent = path.parent().unwrap_or(tree.root);
                let synced = removed.and_then(|()| tree.fs.sync_dir(parent));
                tree.unless_missing(synced).map(drop)
            })
            .await
        })
    }

    fn prune<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let path = self.path(prefix.strip_suffix('/').unwrap_or_default())?;
            let prefix = prefix.to_owned();
            self.run(move |tree| {
                if tree.list(prefix, None)?.objects.is_empty() {
                    tree.unless_missing(tree.fs.remove_dir_all(&path))?;
                }
                Ok(())
            })
            .await
        })
    }
}

// === impl Tree ===

impl Tree<'_> {
    fn check_root(&self) -> io::Result<()> {
        if self.fs.exists(self.root)? {
            Ok(())
        } else {
            Err(io::Error::other("the directory does not exist"))
        }
    }

    /// Converts "not found" to `None`, provided that the root exists.
    fn unless_missing<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.check_root().map(|()| None)
            }
            result => result.map(Some),
        }
    }

    fn create(&self, path: &Path, is_private: bool) -> io::Result<Arc<dyn File>> {
        if is_private {
            self.check_root()?;
            return self.fs.create_private(path);
        }
        let parent = path.parent().unwrap_or(self.root);
        if !self.fs.exists(parent)? {
            self.check_root()?;
            self.fs.create_dir_all(parent)?;
        }
        self.fs.open(path, OpenMode::CreateNew)
    }

    /// Removes the temporary files of earlier writes of the marker. No sweep lists the root, but a
    /// write that a crash has interrupted is repeated, so each write cleans up.
    fn remove_marker_leftovers(&self) -> io::Result<()> {
        let entries = self.unless_missing(self.fs.read_dir(self.root))?;
        for entry in entries.unwrap_or_default() {
            if temporary_of(&entry.name) == Some(Marker::KEY) {
                self.unless_missing(self.fs.remove_file(&self.root.join(entry.name)))?;
            }
        }
        Ok(())
    }

    /// Renames the temporary file, and syncs every directory up to the root. The writer that
    /// created a directory may have failed before the sync.
    fn publish(&self, temporary: &Path, path: &Path) -> io::Result<()> {
        self.fs.rename(temporary, path)?;
        path.ancestors()
            .skip(1)
            .take_while(|parent| parent.starts_with(self.root))
            .try_for_each(|parent| self.fs.sync_dir(parent))
    }

    fn read(&self, path: &Path, range: Range<u64>) -> io::Result<Bytes> {
        let file = self.fs.open(path, OpenMode::Read)?;
        let len = range.end.min(file.len()?).saturating_sub(range.start);
        let len = usize::try_from(len).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let done = bytes.len();
            if file.read_append_at(&mut bytes, len - done, range.start + done as u64)? == 0 {
                break;
            }
        }
        Ok(bytes.into())
    }

    /// Lists directories in the order of their paths. The token is the last directory that was
    /// listed.
    fn list(&self, prefix: String, token: Option<&str>) -> io::Result<Page> {
        let mut page = Page::default();
        let mut pending = vec![prefix];
        while let Some(dir) = pending.pop() {
            let listed_up_to = token.filter(|token| Path::new(&dir) <= Path::new(token));
            if listed_up_to.is_some_and(|token| !token.starts_with(&dir)) {
                continue;
            }
            let entries = self.unless_missing(self.fs.read_dir(&self.root.join(&dir)))?;
            for entry in entries.unwrap_or_default().into_iter().rev() {
                let key = format!("{dir}{}", entry.name);
                // The root may be the root of a file system, and only the owner can read
                // `lost+found`.
                if entry.is_dir && key != "lost+found" {
                    pending.push(key + "/");
                } else if !entry.is_dir && listed_up_to.is_none() {
                    let bytes = entry.len;
                    page.objects.push(Object { key, bytes });
                }
            }
            if page.objects.len() >= PAGE_OBJECTS && !pending.is_empty() {
                page.next = Some(dir);
                break;
            }
        }
        Ok(page)
    }
}

// === impl DirectoryUpload ===

impl DirectoryUpload {
    /// Returns a future that removes the temporary file, if there is one. A file that cannot be
    /// removed is left to the sweep.
    fn removal(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        let store = self.store.clone();
        let temporary = self.temporary.take()?;
        Some(async move {
            let _ = store.run(move |tree| tree.fs.remove_file(&temporary)).await;
        })
    }
}

impl Upload for DirectoryUpload {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), StoreError>> {
        let file = self.file.clone();
        let offset = self.written;
        self.written += bytes.len() as u64;
        // Each part is synced so that the last sync is short, whatever the size of the object.
        let ends_part = self.written / PART_BYTES > offset / PART_BYTES;
        Box::pin(self.store.run(move |_| {
            file.write_all_vectored_at(&[IoSlice::new(&bytes)], offset)?;
            if ends_part { file.sync_data() } else { Ok(()) }
        }))
    }

    fn finish(mut self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(async move {
            let file = self.file.clone();
            let path = self.path.clone();
            let written = self.written;
            let temporary = self.temporary.clone().unwrap_or_default();
            let publish = self.store.run(move |tree| {
                file.sync_all()?;
                // The read-back must come from the disk.
                file.let_go(0, written);
                tree.publish(&temporary, &path)
            });
            publish.await?;
            self.temporary = None;
            Ok(())
        })
    }

    fn abort(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(removal) = self.removal() {
                removal.await;
            }
        })
    }
}

impl Drop for DirectoryUpload {
    fn drop(&mut self) {
        if let Some(removal) = self.removal() {
            self.store.env.spawn("abort upload", removal);
        }
    }
}
