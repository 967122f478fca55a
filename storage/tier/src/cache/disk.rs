//! The disk layer of the cache, with one file for each download.
//!
//! The list of files is in memory only, and no file is synced. Eviction happens in that list. One
//! writer then deletes and writes files in the same order, so the directory never exceeds the
//! capacity, and no reader waits for a deletion or a write.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{Env, OpenMode};
use mainstem_log::is_out_of_descriptors;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Semaphore;

use super::{
    CacheOptions,
    lru::{Lru, ObjectPosition},
};

/// The maximum write rate. The cache shares a disk with the log, and the write is the largest cost
/// of a download. Downloads beyond this rate are not written.
const WRITE_BYTES_PER_SECOND: u64 = 128 << 20;
/// The time by which writes may run ahead of [`WRITE_BYTES_PER_SECOND`].
const WRITE_BURST: Duration = Duration::from_secs(1);
/// A file's cost is rounded up to a multiple of this size, which also bounds the number of files.
const FILE_UNIT_BYTES: u64 = 16 << 10;
/// The time for which nothing is written after the disk has failed or was found full.
const PAUSE: Duration = Duration::from_secs(10);
/// The maximum number of file reads in flight.
const READS_MAX: usize = 8;
/// The timeout of a file read, after which the store is read instead.
const READ_LIMIT: Duration = Duration::from_secs(2);
/// Only files with this suffix are deleted.
const SUFFIX: &str = ".cached";

pub(super) struct Disk {
    env: Env,
    dir: PathBuf,
    free_bytes_min: u64,
    /// The maximum number of bytes that wait for the writer. A download beyond this limit is not
    /// written.
    backlog_bytes_max: usize,
    size: IntGauge,
    state: Mutex<DiskCacheState>,
    reads: Arc<Semaphore>,
}

struct DiskCacheState {
    files: Lru<CachedFile>,
    last_number: u64,
    jobs: VecDeque<Job>,
    /// The bytes of the writes among `jobs`.
    backlog_bytes: usize,
    is_writing: bool,
    paused_until: Option<Duration>,
    pace: WritePace,
}

/// The time at which the writes so far would end at [`WRITE_BYTES_PER_SECOND`].
#[derive(Default)]
struct WritePace(Duration);

#[derive(Clone)]
struct CachedFile {
    number: u64,
    bytes: u64,
    /// The file's content. `None` once written.
    pending: Option<Bytes>,
}

enum Job {
    Clear,
    Delete(u64),
    Write {
        start: ObjectPosition,
        number: u64,
        content: Bytes,
    },
}

// === impl DiskCacheState ===

impl DiskCacheState {
    fn accepts_writes(&self, now: Duration) -> bool {
        self.paused_until.is_none() && self.pace.has_credit(now)
    }
}

// === impl WritePace ===

impl WritePace {
    fn has_credit(&self, now: Duration) -> bool {
        self.0 < now + WRITE_BURST
    }

    fn charge(&mut self, bytes: u64, now: Duration) {
        let share = Duration::from_secs_f64(bytes as f64 / WRITE_BYTES_PER_SECOND as f64);
        self.0 = self.0.max(now) + share;
    }
}

// === impl Disk ===

impl Disk {
    /// Creates the disk cache, and empties the directory in the background.
    pub(super) fn start(
        env: Env,
        options: &CacheOptions,
        backlog_bytes_max: usize,
        size: IntGauge,
    ) -> Arc<Self> {
        let state = DiskCacheState {
            files: Lru::new(options.bytes_max),
            last_number: 0,
            jobs: VecDeque::from([Job::Clear]),
            backlog_bytes: 0,
            is_writing: false,
            paused_until: None,
            pace: WritePace::default(),
        };
        let disk = Arc::new(Self {
            env,
            dir: options.dir.clone(),
            free_bytes_min: options.free_bytes_min,
            backlog_bytes_max,
            size,
            state: Mutex::new(state),
            reads: Arc::new(Semaphore::new(READS_MAX)),
        });
        disk.wake_writer();
        disk
    }

    /// Returns the capacity in bytes, or 0 while the cache accepts no writes.
    pub(super) fn capacity(&self) -> u64 {
        let state = self.state.lock();
        if state.accepts_writes(self.env.now()) {
            state.files.capacity()
        } else {
            0
        }
    }

    pub(super) fn contains(&self, place: ObjectPosition) -> bool {
        self.state.lock().files.contains(place)
    }

    /// Stores a download if there is room. The call does not wait for the write.
    pub(super) fn insert(self: &Arc<Self>, start: ObjectPosition, content: Bytes) {
        let bytes = content.len() as u64;
        let cost = bytes.next_multiple_of(FILE_UNIT_BYTES);
        {
            let state = &mut *self.state.lock();
            let now = self.env.now();
            if state.paused_until.take_if(|until| *until <= now).is_some() {
                state.jobs.push_back(Job::Clear);
            }

            let fits = state.accepts_writes(now)
                && cost <= state.files.capacity()
                && state.backlog_bytes + content.len() <= self.backlog_bytes_max;
            if fits {
                state.pace.charge(bytes, now);
                state.last_number += 1;
                let number = state.last_number;
                let file = CachedFile {
                    number,
                    bytes,
                    pending: Some(content.clone()),
                };
                let evicted = state.files.insert(start, bytes, cost, file);
                let deletions = evicted.iter().map(|file| Job::Delete(file.number));
                state.jobs.extend(deletions);
                state.backlog_bytes += content.len();
                state.jobs.push_back(Job::Write {
                    start,
                    number,
                    content,
                });
                self.report_size(state);
            }
        }

        self.wake_writer();
    }

    /// Reads up to `bytes_max` bytes from `place` on, without verification. Returns `None` if the
    /// bytes cannot be read.
    pub(super) async fn read(&self, place: ObjectPosition, bytes_max: u64) -> Option<Bytes> {
        let (offset, file) = {
            let mut state = self.state.lock();
            let (start, file) = state.files.get(place)?;
            (place.1 - start, file.clone())
        };
        let len = usize::try_from(bytes_max.min(file.bytes - offset)).ok()?;
        if let Some(content) = file.pending {
            return Some(content.slice(usize::try_from(offset).ok()?..).slice(..len));
        }

        let fs = self.env.fs.clone();
        let path = self.path(file.number);
        let reading = async {
            let permit = self.reads.clone().acquire_owned().await;
            let read = move || {
                let _permit = permit;
                let file = fs.open(&path, OpenMode::Read).ok()?;
                let mut buffer = Vec::with_capacity(len);
                while buffer.len() < len {
                    let left = len - buffer.len();
                    let at = offset + buffer.len() as u64;
                    let read = file.read_append_at(&mut buffer, left, at);
                    read.ok().filter(|read| *read > 0)?;
                }
                Some(Bytes::from(buffer))
            };
            self.env.blocking("tier-cache-read", read).await?
        };
        self.env.timeout(READ_LIMIT, reading).await.ok()?
    }

    /// Deletes the file that holds `place`.
    pub(super) fn discard(self: &Arc<Self>, place: ObjectPosition) {
        {
            let state = &mut *self.state.lock();
            let start = state.files.get(place).map(|(start, _)| (place.0, start));
            let file = start.and_then(|start| state.files.remove(start));
            state.jobs.extend(file.map(|file| Job::Delete(file.number)));
            self.report_size(state);
        }
        self.wake_writer();
    }

    fn wake_writer(self: &Arc<Self>) {
        {
            let mut state = self.state.lock();
            if state.is_writing || state.jobs.is_empty() {
                return;
            }
            state.is_writing = true;
        }
        let disk = self.clone();
        let work = Box::new(move || disk.write_all());
        self.env.tasks.blocking("tier-cache-write", work);
    }

    /// Runs all queued jobs. This call blocks.
    fn write_all(&self) {
        while let Some(job) = self.next_job() {
            let done = match job {
                Job::Clear => self.clear(),
                Job::Delete(number) => ignore_missing(self.env.fs.remove_file(&self.path(number))),
                Job::Write {
                    start,
                    number,
                    content,
                } => self.write(start, number, &content),
            };
            if let Err(error) = done {
                self.pause(&error);
            }
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        let job = state.jobs.pop_front();
        state.is_writing = job.is_some();
        if let Some(Job::Write { content, .. }) = &job {
            state.backlog_bytes -= content.len();
        }
        job
    }

    fn write(&self, start: ObjectPosition, number: u64, content: &Bytes) -> io::Result<()> {
        let fs = &self.env.fs;
        let needed = self.free_bytes_min.saturating_add(content.len() as u64);
        if fs.space(&self.dir)?.available < needed {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let file = match fs.open(&self.path(number), OpenMode::Truncate) {
            // The disk is sound, so only this download is not kept.
            Err(error) if is_out_of_descriptors(&error) => {
                let mut state = self.state.lock();
                if state
                    .files
                    .peek_mut(start)
                    .is_some_and(|cached| cached.number == number)
                {
                    state.files.remove(start);
                    self.report_size(&state);
                }
                return Ok(());
            }
            opened => opened?,
        };
        file.write_all_vectored_at(&[IoSlice::new(content)], 0)?;

        let mut state = self.state.lock();
        if let Some(file) = state
            .files
            .peek_mut(start)
            .filter(|cached| cached.number == number)
        {
            file.pending = None;
        }
        Ok(())
    }

    fn clear(&self) -> io::Result<()> {
        let fs = &self.env.fs;
        fs.create_dir_all(&self.dir)?;
        let entries = fs.read_dir(&self.dir)?;
        let mut own = entries.iter().filter(|entry| entry.name.ends_with(SUFFIX));
        own.try_for_each(|entry| ignore_missing(fs.remove_file(&self.dir.join(&entry.name))))
    }

    /// Pauses writing after an error, and drops all files, which also leaves the space to the log.
    fn pause(&self, error: &io::Error) {
        tracing::warn!(
            %error, dir = %self.dir.display(),
            "failed to write to the tier cache; reads pass through memory"
        );
        {
            let state = &mut *self.state.lock();
            state.files = Lru::new(state.files.capacity());
            state.jobs.clear();
            state.backlog_bytes = 0;
            state.paused_until = Some(self.env.now() + PAUSE);
            self.report_size(state);
        }
        // If this fails, the directory is cleared again before the next write.
        let _ = self.clear();
    }

    fn report_size(&self, state: &DiskCacheState) {
        let bytes = i64::try_from(state.files.used());
        self.size.set(bytes.unwrap_or(i64::MAX));
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number}{SUFFIX}"))
    }
}

fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_get_one_burst_and_then_the_rate() {
        let mut pace = WritePace::default();
        let mut accepted_mib = |now_ms| {
            let now = Duration::from_millis(now_ms);
            let mut count = 0;
            while pace.has_credit(now) {
                pace.charge(1 << 20, now);
                count += 1;
            }
            count
        };
        assert_eq!(accepted_mib(5_000), 128);
        assert_eq!(accepted_mib(5_250), 32);
        assert_eq!(accepted_mib(60_000), 128);
    }
}
