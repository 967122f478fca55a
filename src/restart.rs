//! Restarts a node whose log or metadata store has failed, once the disk works again.
//!
//! A failed component is never used again. Instead the process replaces itself, and the normal
//! recovery of a start rewrites whatever a failed sync may have left only in the page cache.

use std::{
    io::{self, IoSlice},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use mainstem::Node;
use mainstem_config::Config;
use mainstem_env::{Fs, OpenMode, metric};
use mainstem_log::Log;
use mainstem_metadata::{Metadata, MetadataError, STORE_DIR};
use prometheus::Registry;

/// The interval between health checks of the node, and between disk probes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive probes that must succeed: 5 s, doubling with each relapse up to 320 s.
/// The backoff is needed because a probe misses a disk that fails only in some places or under
/// load.
const PROBES_MIN: u32 = 5;
const DOUBLINGS_MAX: u32 = 6;
/// A failure within this time of a restart is a relapse.
const RELAPSE: Duration = Duration::from_secs(600);
/// The variable that passes the number of consecutive restarts to the next process. The disk is too
/// unreliable to hold the count.
const COUNT_VARIABLE: &str = "_MAINSTEM_DISK_RESTARTS";
const PROBE_FILE: &str = "probe.tmp";
const PROBE_BYTES: [u8; 4096] = [0xa5; 4096];

/// The state for restarting this process.
pub(crate) struct Restart {
    /// The executable's path, read at the start because the path of a running program changes when
    /// the file is replaced.
    program: io::Result<PathBuf>,
    /// The number of consecutive restarts after a disk failure, including one that is due.
    count: u32,
}

/// The reason why a disk probe has not passed.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("{}: {error}", .dir.display())]
    Disk { dir: PathBuf, error: io::Error },
    #[error("the node is stopping")]
    Stopping,
    #[error(transparent)]
    NoteFailure(#[from] MetadataError),
}

// === impl Restart ===

impl Restart {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let count = std::env::var(COUNT_VARIABLE)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0_u32);
        let gauge = metric!(registry, IntGauge "mainstem_process_disk_restarts",
            "How often in a row the node has restarted itself after a disk failure."
        )?;
        gauge.set(i64::from(count));
        let program = std::env::current_exe();
        Ok(Self { program, count })
    }

    /// Waits until the log or the metadata store has failed, and the disk has then passed enough
    /// consecutive probes.
    pub(crate) async fn due(&mut self, node: &Node) {
        let env = &node.env;
        let began = node.env.now();
        wait_for_failure(node).await;
        if env.now().saturating_sub(began) >= RELAPSE {
            self.count = 0;
        }

        let needed = PROBES_MIN << self.count.min(DOUBLINGS_MAX);
        tracing::error!(
            seconds = needed,
            "storage has failed; the node restarts once its disk has worked for that long"
        );

        let mut passed = 0;
        let mut reported = None;
        while passed < needed {
            env.sleep(INTERVAL).await;
            let error = probe(node).await.err().map(|error| error.to_string());
            passed = if error.is_none() { passed + 1 } else { 0 };
            if error.is_some() && error != reported {
                tracing::warn!(error, "the disk still does not work");
            }
            reported = error;
        }

        self.count = self.count.saturating_add(1);
    }

    /// Replaces this process with a new one that has the same command line. Returns only on
    /// failure.
    pub(crate) fn exec(self) -> io::Error {
        match self.program {
            Ok(program) => Command::new(program)
                .args(std::env::args_os().skip(1))
                .env(COUNT_VARIABLE, self.count.to_string())
                .exec(),
            Err(error) => error,
        }
    }
}

/// Waits until the log or the metadata store has failed. A task makes the checks, because each
/// check would otherwise wake the main thread as well as a worker.
async fn wait_for_failure(node: &Node) {
    let env = node.env.clone();
    let metadata = node.metadata.clone();
    let log = node.log.clone();
    let checking = async move {
        while !has_failed(&metadata, &log) {
            env.sleep_until_tick(INTERVAL).await;
        }
    };
    let is_gateway = node.config.cluster.roles.is_gateway();
    if is_gateway || node.env.start("storage health", checking).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn has_failed(metadata: &Metadata, log: &Log) -> bool {
    metadata.health().store_failed || log.health().iter().any(|shard| shard.failure.is_some())
}

async fn probe(node: &Node) -> Result<(), ProbeError> {
    let fs = node.env.fs.clone();
    let config = node.config.clone();
    let work = move || {
        // The log and the metadata store may be on different disks.
        ["log", STORE_DIR].into_iter().try_for_each(|name| {
            let dir = config.data_dir.join(name);
            probe_dir(&*fs, &config, &dir).map_err(|error| ProbeError::Disk { dir, error })
        })
    };
    let probed = node.env.blocking("disk probe", work).await;
    probed.ok_or(ProbeError::Stopping)??;
    // Without a record of the failure, the next start would claim to have every acknowledged
    // record.
    Ok(node.core.replication.note_disk_failure().await?)
}

/// Writes and syncs a new file in `dir`. Also fails if free space is low, because a start needs
/// space.
fn probe_dir(fs: &dyn Fs, config: &Config, dir: &Path) -> io::Result<()> {
    if fs.space(dir)?.available < config.storage.low_space_bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let path = dir.join(PROBE_FILE);
    let file = fs.open(&path, OpenMode::Truncate)?;
    let written = file.write_all_vectored_at(&[IoSlice::new(&PROBE_BYTES)], 0);
    let synced = written.and_then(|()| file.sync_all());
    let removed = fs.remove_file(&path);
    synced.and(removed)?;
    fs.sync_dir(dir)
}
