//! Removes open partitions, and the directories of partitions that the metadata does not know.

use std::{
    collections::{BTreeSet, HashSet},
    io,
    path::{Path, PathBuf},
};

use mainstem_env::Fs;
use mainstem_record::{Offset, PartitionId, SegmentId, TopicId};

use super::{Entry, Log, LogInner, Reservation};
use crate::{
    directory::{paths, trash},
    error::{LogError, PartitionError},
    partition::Tools,
    shard::inbox::Control,
};

// === impl Log ===

impl Log {
    /// Closes a partition and deletes the partition's directory. Pending operations fail.
    ///
    /// # Errors
    /// [`LogError::NotOpen`]. After [`LogError::Io`] the partition is closed, and
    /// [`Log::remove_unknown`] will remove the remaining files.
    pub async fn remove_partition(&self, id: PartitionId) -> Result<(), LogError> {
        let log = self.clone();
        self.run_to_completion("log-remove", async move { log.remove(id, true).await })
            .await
    }

    /// Closes a partition whose active segment the metadata has sealed, and keeps the files for the
    /// next [`Log::open_partition`]. Pending operations fail.
    ///
    /// # Errors
    /// [`LogError::NotOpen`], [`LogError::Closed`].
    pub async fn close_partition(&self, id: PartitionId) -> Result<(), LogError> {
        let log = self.clone();
        self.run_to_completion("log-remove", async move { log.remove(id, false).await })
            .await
    }

    async fn remove(&self, id: PartitionId, deletes: bool) -> Result<(), LogError> {
        let inner = &*self.inner;
        let partition = {
            let mut partitions = inner.partitions.write();
            match partitions.get_mut(&id) {
                Some(entry @ Entry::Open(_)) => match std::mem::replace(entry, Entry::Busy) {
                    Entry::Open(partition) => partition,
                    Entry::Busy => return Err(LogError::NotOpen(id)),
                },
                Some(Entry::Busy) | None => return Err(LogError::NotOpen(id)),
            }
        };
        let _reservation = Reservation {
            inner,
            id,
            filled: false,
        };
        inner.tools.change_feeds.add(id);

        let shared = partition.shared().clone();
        // Wait for a seal in flight. The seal must not create files after the removal, where the
        // next partition of that name would find the files.
        let _admin = partition.admin().lock().await;
        match partition.inbox().ask(&shared, Control::Remove).await {
            Ok(()) | Err(PartitionError::Removed) => {}
            // The log was closed meanwhile. The files are synced and kept, so that metadata and
            // disk agree at the next start.
            Err(_) => return Err(LogError::Closed),
        }

        let mut segments = shared.chain.read().clone();
        segments.append(&mut shared.replacements.lock());
        let dir = shared.dir.clone();
        let tools = inner.tools.clone();
        let error_path = dir.clone();
        let remove = move || {
            let _deleting = shared.deleting.lock();
            for segment in &segments {
                tools.files.evict(segment);
            }

            let removed = if deletes {
                remove_dir(&*tools.env.fs, &dir)
            } else {
                Ok(())
            };

            // The last close of a deleted file blocks until the file system has freed the space.
            // That must not happen on a shard, which may hold the partition while caching the
            // partition's data.
            for segment in &segments {
                segment.close();
            }
            removed
        };

        inner
            .tools
            .env
            .blocking("log-remove", remove)
            .await
            .ok_or(LogError::Closed)?
            .map_err(LogError::io(error_path))
    }

    /// Durably forgets the synced points of all segments except `active`. A start calls this before
    /// opening or removing any partition, so that no file that the start deletes looks lost
    /// afterwards.
    pub async fn retain_synced_points(&self, active: &BTreeSet<SegmentId>) {
        let checkpoint = self.inner.checkpoint.clone();
        if !checkpoint.retain(active) {
            return;
        }
        let env = &self.inner.tools.env;
        let fs = env.fs.clone();
        let written = env.blocking("log-checkpoint", move || checkpoint.write(&*fs));
        // The start continues, since deleting those files may be what frees space.
        if let Some(Err(error)) = written.await {
            tracing::warn!(%error, "failed to write the checkpoint file");
        }
    }

    /// Moves the directories of partitions that are neither `known` nor open to the trash, and
    /// returns the number moved. [`Log::empty_trash`] deletes the directories a day later.
    ///
    /// # Errors
    /// [`LogError::Io`], after which some directories may remain.
    pub async fn remove_unknown(&self, known: &HashSet<PartitionId>) -> Result<usize, LogError> {
        let error_path = paths::partitions(&self.inner.tools.options.dir);
        let inner = self.inner.clone();
        let known = known.clone();
        self.inner
            .tools
            .env
            .blocking("log-remove", move || inner.remove_unknown(&known))
            .await
            .ok_or(LogError::Closed)?
            .map_err(LogError::io(error_path))
    }

    /// Removes the directories of partitions that are not open and have no batches at or above the given
    /// offset, below which the object store has everything.
    ///
    /// # Errors
    /// [`LogError::Io`], after which some directories may remain.
    pub async fn remove_tiered(&self, tiered: Vec<(PartitionId, Offset)>) -> Result<(), LogError> {
        let error_path = paths::partitions(&self.inner.tools.options.dir);
        let inner = self.inner.clone();
        let remove = move || {
            tiered
                .into_iter()
                .try_for_each(|(id, end)| inner.remove_tiered(id, end))
        };
        let removed = self.inner.tools.env.blocking("log-remove", remove).await;
        removed
            .ok_or(LogError::Closed)?
            .map_err(LogError::io(error_path))
    }

    /// Deletes the entries that the node has seen in the trash for a day, and returns the number
    /// deleted.
    ///
    /// # Errors
    /// [`LogError::Io`], after which some entries may remain.
    pub async fn empty_trash(&self) -> Result<usize, LogError> {
        let Tools { env, options, .. } = &self.inner.tools;
        let fs = env.fs.clone();
        let dir = options.dir.clone();
        let now = env.now();
        let seen = self.inner.trash.clone();
        env.blocking("log-remove", move || trash::empty(&*fs, &dir, &seen, now))
            .await
            .ok_or(LogError::Closed)?
            .map_err(LogError::io(paths::trash(&options.dir)))
    }
}

// === impl LogInner ===

impl LogInner {
    fn remove_tiered(&self, id: PartitionId, end: Offset) -> io::Result<()> {
        let fs = &*self.tools.env.fs;
        let dir = paths::partition(&self.tools.options.dir, id);
        let Some(_reservation) = self.reserve(id) else {
            return Ok(());
        };
        // A directory that cannot be listed is left for the trash.
        let Ok(entries) = fs.read_dir(&dir) else {
            return Ok(());
        };
        let is_all_tiered = entries
            .iter()
            .all(|entry| match paths::parse_segment(&entry.name) {
                Ok((base, _, kind)) => base < end || entry.len == 0 || kind == paths::SNAPSHOT,
                Err(_) => {
                    entry.name.starts_with(paths::PRODUCER_STATE)
                        || entry.name == paths::JOURNAL_DROPPED
                }
            });
        if is_all_tiered {
            remove_dir(fs, &dir)
        } else {
            Ok(())
        }
    }

    fn remove_unknown(&self, known: &HashSet<PartitionId>) -> io::Result<usize> {
        let fs = &*self.tools.env.fs;
        let dir = paths::partitions(&self.tools.options.dir);
        let mut moved = 0;
        for topic_entry in fs.read_dir(&dir)? {
            let topic_dir = dir.join(&topic_entry.name);
            let topic = match paths::parse_topic(&topic_entry.name) {
                Ok(topic) if topic_entry.is_dir => topic,
                _ => {
                    tracing::warn!(path = %topic_dir.display(), "ignoring an entry that is not a topic directory");
                    continue;
                }
            };

            let mut strays = Vec::new();
            for entry in fs.read_dir(&topic_dir)? {
                let partition_dir = topic_dir.join(&entry.name);
                let Ok(index) = paths::parse_index(&entry.name) else {
                    if entry.name.ends_with(paths::DELETED) {
                        fs.remove_dir_all(&partition_dir)?;
                    }
                    continue;
                };
                let id = PartitionId { topic, index };
                // The reservation keeps this partition from being opened, and blocks no other
                // partition.
                if !known.contains(&id)
                    && let Some(reservation) = self.reserve(id)
                {
                    strays.push((reservation, partition_dir));
                }
            }

            moved += strays.len();
            self.move_to_trash(&topic_dir, strays)?;
            self.remove_topic_dir(topic, &topic_dir)?;
        }
        Ok(moved)
    }

    /// Moves partition directories from `topic_dir` to the trash. They share the syncs, because a
    /// node that returns after a failover may have thousands.
    fn move_to_trash(
        &self,
        topic_dir: &Path,
        strays: Vec<(Reservation<'_>, PathBuf)>,
    ) -> io::Result<()> {
        if strays.is_empty() {
            return Ok(());
        }

        let fs = &*self.tools.env.fs;
        let trash = trash::create(fs, &self.tools.options.dir)?;
        for (Reservation { id, .. }, partition_dir) in &strays {
            let what = format!("{}-{}", id.topic.0, id.index.0);
            let wall_ms = self.tools.env.wall_ms();
            // An empty directory is common: the replica of an unused partition was replaced after
            // a crash.
            let is_empty = fs
                .read_dir(partition_dir)
                .is_ok_and(|files| files.iter().all(|file| !file.is_dir && file.len == 0));
            let place = trash::move_into(fs, &trash, partition_dir, &what, wall_ms)?;
            if !is_empty {
                tracing::warn!(
                    path = %partition_dir.display(), moved_to = %place.display(),
                    "partition directory is not in the metadata: moved to the trash, to be deleted in one day"
                );
            }
        }

        fs.sync_dir(&trash)?;
        fs.sync_dir(topic_dir)?;
        // The partitions may be opened again only once the moves are durable.
        drop(strays);
        Ok(())
    }

    /// Removes a topic's directory if the directory is empty and no partition of the topic is open
    /// or being opened.
    fn remove_topic_dir(&self, topic: TopicId, dir: &Path) -> io::Result<()> {
        let fs = &*self.tools.env.fs;
        // With this lock, a concurrent open creates the directory only after the removal. The
        // partition map must not be locked during I/O, since every lookup needs the map.
        let _dirs = self.dirs.write();
        let is_used = {
            let partitions = self.partitions.read();
            partitions.keys().any(|id| id.topic == topic)
        };
        if !is_used && fs.read_dir(dir)?.is_empty() {
            fs.remove_dir_all(dir)?;
        }
        Ok(())
    }
}

/// Deletes a directory. The rename comes first, so that a crash leaves nothing that looks like a
/// partition.
fn remove_dir(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    let deleted = dir.with_added_extension(paths::DELETED);
    if fs.exists(&deleted)? {
        fs.remove_dir_all(&deleted)?;
    }
    fs.rename(dir, &deleted)?;
    if let Some(parent) = dir.parent() {
        fs.sync_dir(parent)?;
    }
    fs.remove_dir_all(&deleted)
}
