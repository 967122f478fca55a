//! Decides whether a journal record may be written while earlier ones are still being synced.
//!
//! With one sync at a time, an append waits for the rest of the running sync, and then for its own.
//! A cloud volume serves several syncs at once, so the first wait is needless there. On a disk that
//! serves one at a time, each further sync only lengthens the queue, and on a fast disk it costs a
//! block and saves little. So the log times a few syncs when it starts, and then keeps its choice.

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use mainstem_env::{Env, File, OpenMode};

use super::record::BLOCK_BYTES;
use crate::{
    directory::paths,
    options::{LogOptions, SyncOverlap},
};

/// A shard overlaps its records only while all shards together have fewer than this in flight.
const IN_FLIGHT_MAX: usize = 4;

/// The shortest sync for which an overlap is worth the additional records.
const SLOW_SYNC: Duration = Duration::from_micros(500);

/// The syncs that each thread makes in one trial.
const TRIAL_SYNCS: u32 = 4;
/// The number of trials of each kind. Other work only lengthens a trial, so the fastest one counts.
const TRIALS: usize = 3;
/// The longest time by which the trials delay a start. A slower disk gets no overlap.
const TRIALS_TIMEOUT: Duration = Duration::from_millis(250);

/// The overlap of a node's journal records, which all shards share.
#[derive(Debug)]
pub(crate) struct Overlap {
    is_enabled: bool,
    in_flight: AtomicUsize,
}

/// Counts as a record in flight until it is dropped.
pub(super) struct InFlight(Arc<Overlap>);

// === impl Overlap ===

impl Overlap {
    /// Makes the choice for the log's disk.
    pub(crate) async fn choose(env: &Env, options: &LogOptions) -> Self {
        let is_enabled = match options.sync_overlap {
            SyncOverlap::Never => false,
            SyncOverlap::Always => true,
            SyncOverlap::IfFaster if options.ring_bytes() == 0 => false,
            SyncOverlap::IfFaster => probe(env, &options.dir).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to time the disk: journal syncs will not overlap");
                false
            }),
        };
        if is_enabled {
            tracing::info!("the disk serves several syncs at once, so journal syncs will overlap");
        }

        Self {
            is_enabled,
            in_flight: AtomicUsize::new(0),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns true if a shard with a record in flight may begin another.
    pub(super) fn has_room(&self) -> bool {
        self.is_enabled && self.in_flight.load(Ordering::Relaxed) < IN_FLIGHT_MAX
    }

    pub(super) fn begin(self: &Arc<Self>) -> InFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(self.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

// === timing the disk ===

/// Runs the trials in a temporary file, and returns true if syncs should overlap.
async fn probe(env: &Env, dir: &Path) -> io::Result<bool> {
    let fs = env.fs.clone();
    let path = paths::sync_probe(dir);
    let file = run_blocking(env, move || {
        let file = fs.open(&path, OpenMode::Truncate)?;
        // As in a ring, the timed syncs only overwrite blocks.
        file.write_all_vectored_at(&[IoSlice::new(&[0; IN_FLIGHT_MAX * BLOCK_BYTES])], 0)?;
        file.sync_all()?;
        Ok(file)
    });

    let is_faster = match file.await {
        Ok(file) => {
            let trials = env.timeout(TRIALS_TIMEOUT, is_overlap_faster(env, &file));
            trials.await.unwrap_or(Ok(false))
        }
        Err(error) => Err(error),
    };

    let fs = env.fs.clone();
    let path = paths::sync_probe(dir);
    let removed = run_blocking(env, move || fs.remove_file(&path)).await;
    let is_faster = is_faster?;
    removed?;
    Ok(is_faster)
}

async fn is_overlap_faster(env: &Env, file: &Arc<dyn File>) -> io::Result<bool> {
    let mut alone = Duration::MAX;
    for _ in 0..TRIALS {
        alone = alone.min(trial(env, file, 1).await?);
        if alone < SLOW_SYNC * TRIAL_SYNCS {
            return Ok(false);
        }
    }

    // A disk that merges the syncs that wait for it takes twice as long, and gains nothing.
    for _ in 0..TRIALS {
        if trial(env, file, IN_FLIGHT_MAX).await? < alone * 3 / 2 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the time that `threads` threads need for [`TRIAL_SYNCS`] syncs each.
async fn trial(env: &Env, file: &Arc<dyn File>, threads: usize) -> io::Result<Duration> {
    let began = env.now();
    let jobs = (0..threads).map(|thread| {
        let file = file.clone();
        let position = (thread * BLOCK_BYTES) as u64;
        run_blocking(env, move || {
            for _ in 0..TRIAL_SYNCS {
                file.write_all_vectored_at(&[IoSlice::new(&[1; BLOCK_BYTES])], position)?;
                file.sync_data()?;
            }
            Ok(())
        })
    });

    try_join_all(jobs).await?;
    Ok(env.now().saturating_sub(began))
}

async fn run_blocking<T: Send + 'static>(
    env: &Env,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = env.blocking("log-probe", work).await;
    result.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}

#[cfg(test)]
mod tests {
    use mainstem_env::{BoxFuture, Tasks};
    use tokio::sync::Semaphore;

    use super::*;

    /// A disk that serves so many jobs at once, each of which takes the syncs of one trial.
    struct Disk {
        env: Env,
        places: Arc<Semaphore>,
        sync: Duration,
    }

    impl Tasks for Disk {
        fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
            self.env.tasks.spawn(name, future);
        }

        fn blocking(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) {
            let env = self.env.clone();
            let places = self.places.clone();
            let time = self.sync * TRIAL_SYNCS;
            self.env.spawn(name, async move {
                let _place = places.acquire().await;
                env.sleep(time).await;
                work();
            });
        }
    }

    fn overlaps(sync_us: u64, places: usize) -> bool {
        mainstem_simulation::run(1, |world| async move {
            let fs = world.disk();
            let mut env = world.process(&fs, 0).env;
            env.tasks = Arc::new(Disk {
                env: env.clone(),
                places: Arc::new(Semaphore::new(places)),
                sync: Duration::from_micros(sync_us),
            });
            let options = LogOptions {
                sync_overlap: SyncOverlap::IfFaster,
                ..LogOptions::new("/log".into())
            };
            env.fs.create_dir_all(&options.dir).expect("created");

            let overlap = Overlap::choose(&env, &options).await;
            assert!(fs.files(".tmp").is_empty());
            overlap.has_room()
        })
    }

    #[test]
    fn only_slow_syncs_that_the_disk_serves_at_once_overlap() {
        assert!(overlaps(2000, 4));
        assert!(overlaps(10_000, 32));

        assert!(!overlaps(250, 4), "fast");
        assert!(!overlaps(2000, 1), "one at a time");
        assert!(!overlaps(2000, 2), "two at a time");
        assert!(!overlaps(1_000_000, 4), "too slow for the trials");
    }
}
