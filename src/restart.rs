//! A node whose log or metadata store has failed starts anew by itself once its disk works.
//!
//! Nothing that failed is used again. The process replaces itself, so the way back is the recovery of any
//! start, which writes again what a failed sync may have left only in the page cache.

use std::{
    io::{self, IoSlice},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use mainstem::Node;
use mainstem_config::Config;
use mainstem_env::{Fs, OpenMode};
use mainstem_metadata::STORE_DIR;
use prometheus::{IntGauge, Registry};

/// The time between two looks at the node, and between two probes of its disk.
const INTERVAL: Duration = Duration::from_secs(1);
/// So many probes in a row must succeed: 5 s, and after relapses up to 320 s. A probe does not find a disk
/// that fails only in some places or under load.
const PROBES_MIN: u32 = 5;
const DOUBLINGS_MAX: u32 = 6;
/// A failure within this time of a restart is a relapse.
const RELAPSE: Duration = Duration::from_secs(600);
/// Passes the number of restarts in a row to the next process. The disk cannot be relied on for that.
const COUNT_VARIABLE: &str = "_MAINSTEM_DISK_RESTARTS";
const PROBE_FILE: &str = "probe.tmp";
const PROBE_BYTES: [u8; 4096] = [0xa5; 4096];

/// How this process starts anew.
pub(crate) struct Restart {
    /// Read at the start: the path of a running program changes when its file is replaced.
    program: io::Result<PathBuf>,
    /// The restarts in a row that have led to this process.
    count: u32,
}

// === impl Restart ===

impl Restart {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let count = std::env::var(COUNT_VARIABLE).ok();
        let count = count.and_then(|text| text.parse().ok()).unwrap_or(0_u32);
        let gauge = IntGauge::new(
            "mainstem_process_disk_restarts",
            "How often in a row the node has restarted itself after a disk failure.",
        )?;
        gauge.set(i64::from(count));
        registry.register(Box::new(gauge))?;
        let program = std::env::current_exe();
        Ok(Self { program, count })
    }

    /// Waits until the log or the metadata store has failed, and the disk has worked for a while since.
    pub(crate) async fn due(&mut self, node: &Node) {
        let (env, began) = (&node.env, node.env.now());
        while node.config.cluster.roles.is_gateway() || !has_failed(node) {
            env.sleep(INTERVAL).await;
        }
        if env.now().saturating_sub(began) >= RELAPSE {
            self.count = 0;
        }
        let needed = PROBES_MIN << self.count.min(DOUBLINGS_MAX);
        tracing::error!(
            seconds = needed,
            "storage has failed; the node restarts once its disk has worked for that long"
        );
        let (mut passed, mut reported) = (0, None);
        while passed < needed {
            env.sleep(INTERVAL).await;
            let error = probe(node).await.err();
            passed = if error.is_none() { passed + 1 } else { 0 };
            if error.is_some() && error != reported {
                tracing::warn!(error, "the disk still does not work");
            }
            reported = error;
        }
    }

    /// Replaces this process by a new one with the same command line. Returns only if that fails.
    pub(crate) fn exec(self) -> io::Error {
        match self.program {
            Ok(program) => Command::new(program)
                .args(std::env::args_os().skip(1))
                .env(COUNT_VARIABLE, self.count.saturating_add(1).to_string())
                .exec(),
            Err(error) => error,
        }
    }
}

fn has_failed(node: &Node) -> bool {
    node.metadata.health().store_failed || node.log.health().iter().any(|it| it.failure.is_some())
}

async fn probe(node: &Node) -> Result<(), String> {
    let (fs, config) = (node.env.fs.clone(), node.config.clone());
    let work = move || {
        // Each may be on a disk of its own.
        ["log", STORE_DIR].into_iter().try_for_each(|name| {
            let dir = config.data_dir.join(name);
            probe_dir(&*fs, &config, &dir).map_err(|error| format!("{}: {error}", dir.display()))
        })
    };
    let probed = node.env.blocking("disk probe", work).await;
    probed.ok_or("the node is stopping")??;
    // Without this note the next start would claim to have all that was acknowledged.
    let noted = node.core.note_disk_failure().await;
    noted.map_err(|error| error.to_string())
}

/// Writes and syncs a new file. A start needs free space too.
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
