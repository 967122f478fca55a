//! Creates the directory of a partition.
//!
//! A new partition needs three durable names: its topic's directory, its own directory, and its
//! first segment file. Three syncs in a row are slow on an SD card, so the first two run while
//! recovery creates and syncs the file.
//!
//! A partition opens only after all three syncs, and no segment gets a record before that. So a
//! segment file with bytes proves that the names are durable. Any other directory may be from a
//! process that died before its syncs, and is synced again.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Env, Fs};

use super::{RecoverOptions, check_chain};
use crate::{
    directory::paths,
    error::LogError,
    partition::spec::{OnLoss, PartitionSpec},
};

/// The directories above a partition, while their entries may not be durable.
#[must_use = "the partition must not open before these directories are synced"]
pub(crate) struct UnsyncedParents {
    fs: Arc<dyn Fs>,
    /// The topic's directory and `partitions`. `None` if no sync is needed.
    dirs: Option<[PathBuf; 2]>,
}

/// Checks the chain of `spec`, and creates the partition's directory `dir` if it is missing.
pub(crate) async fn create(
    env: &Env,
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<UnsyncedParents, LogError> {
    check_chain(spec)?;

    let fs = options.fs.clone();
    let dirs_lock = options.dirs.clone();
    let path = dir.to_owned();
    let creating = env.blocking("log-directory", move || {
        let _dirs = dirs_lock.read();
        if has_records(&*fs, &path)? {
            return Ok(None);
        }

        fs.create_dir_all(&path)?;
        Ok(parents_of(&path))
    });
    let created: io::Result<_> = creating.await.ok_or(LogError::Closed)?;
    let mut parents = UnsyncedParents {
        fs: options.fs.clone(),
        dirs: created.map_err(LogError::io(dir))?,
    };

    // A salvage names the segment in the checkpoint, which must not outlive the directory.
    if options.open.on_loss == OnLoss::Salvage {
        parents.sync(env).await?;
    }
    Ok(parents)
}

/// Whether `dir` exists and holds a segment file that is not empty. Blocks.
fn has_records(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    if !fs.exists(dir)? {
        return Ok(false);
    }

    let is_segment =
        |name: &str| paths::parse_segment(name).is_ok_and(|(_, _, kind)| kind == paths::LOG);
    let entries = fs.read_dir(dir)?;
    Ok(entries
        .iter()
        .any(|entry| entry.len > 0 && is_segment(&entry.name)))
}

fn parents_of(dir: &Path) -> Option<[PathBuf; 2]> {
    let topic = dir.parent()?;
    Some([topic.to_owned(), topic.parent()?.to_owned()])
}

// === impl UnsyncedParents ===

impl UnsyncedParents {
    /// Syncs both directories concurrently.
    pub(crate) async fn sync(&mut self, env: &Env) -> Result<(), LogError> {
        let Some([topic, partitions]) = self.dirs.take() else {
            return Ok(());
        };

        let sync_dir = |dir: PathBuf| async {
            let fs = self.fs.clone();
            let work = move || fs.sync_dir(&dir).map_err(LogError::io(&dir));
            let synced = env.blocking("log-directory-sync", work).await;
            synced.ok_or(LogError::Closed)?
        };
        let (topic, partitions) = tokio::join!(sync_dir(topic), sync_dir(partitions));
        topic.and(partitions)
    }
}
