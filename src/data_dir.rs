//! The data directory: held by one process at a time.

use std::path::Path;

use mainstem_env::{DirLock, Env};

#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    #[error("data directory {dir}: {source}; choose another with --data-dir")]
    Unusable { dir: String, source: std::io::Error },
    #[error("data directory {dir} is in use by another mainstem process (lock file {dir}/lock)")]
    InUse { dir: String },
}

/// Creates the directory if needed. It is this process's alone until the lock is dropped.
pub(crate) fn lock(env: &Env, dir: &Path) -> Result<Box<dyn DirLock>, DataDirError> {
    let locked = env.fs.create_dir_all(dir);
    let locked = locked.and_then(|()| env.fs.lock(&dir.join("lock")));
    locked.map_err(|source| {
        let dir = dir.display().to_string();
        if source.kind() == std::io::ErrorKind::WouldBlock {
            DataDirError::InUse { dir }
        } else {
            DataDirError::Unusable { dir, source }
        }
    })
}
