//! Locks the data directory, which only one process may use at a time.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use mainstem_env::{DirLock, Env};

const LOCK_FILE: &str = "lock";

/// The reason that a data directory cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data directory {dir}: {source}; choose another with --data-dir")]
    Unusable { dir: String, source: std::io::Error },
    #[error("data directory {dir} is in use by another mainstem process (lock file {dir}/lock)")]
    InUse { dir: String },
    #[error(
        "data directory {dir} holds Apache Kafka's data (meta.properties), which Mainstem cannot read; choose another with --data-dir"
    )]
    OfKafka { dir: String },
}

/// Creates the directory if needed, and locks the directory for this process until the lock is
/// dropped.
pub fn lock(env: &Env, dir: &Path) -> Result<Box<dyn DirLock>, DataDirError> {
    // The directory may be the `log.dirs` of a server.properties. Kafka would not start again with
    // Mainstem's files there.
    let has = |name| env.fs.exists(&dir.join(name)).unwrap_or(false);
    if has("meta.properties") && !has(LOCK_FILE) {
        let dir = dir.display().to_string();
        return Err(DataDirError::OfKafka { dir });
    }

    let locked = env
        .fs
        .create_dir_all(dir)
        .and_then(|()| env.fs.lock(&dir.join(LOCK_FILE)));
    locked.map_err(|source| {
        let dir = dir.display().to_string();
        if source.kind() == std::io::ErrorKind::WouldBlock {
            DataDirError::InUse { dir }
        } else {
            DataDirError::Unusable { dir, source }
        }
    })
}

/// Closes the directory to other local users, because with security the directory holds
/// credentials. The group keeps access to a directory that the operator has created with group
/// access.
pub fn restrict(dir: &Path, is_new: bool) {
    let others = if is_new { 0o077 } else { 0o007 };
    let restricted = fs::metadata(dir).and_then(|metadata| {
        let mode = metadata.permissions().mode();
        match mode & others {
            0 => Ok(()),
            _ => fs::set_permissions(dir, fs::Permissions::from_mode(mode & !others)),
        }
    });
    if let Err(error) = restricted {
        let dir = dir.display();
        tracing::warn!(%dir, %error, "failed to close the data directory to other local users");
    }
}
