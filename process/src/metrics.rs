//! The operating system's statistics of this process, refreshed at every scrape.

use std::sync::Arc;

use mainstem_env::{Env, metric};
use parking_lot::Mutex;
use prometheus::{Counter, Gauge, IntGauge, Registry};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::memory::MemoryMetrics;

/// The maximum expected size of a file in /proc. A larger file is ignored.
const PROC_FILE_BYTES_MAX: usize = 4096;

/// Linux reports times in hundredths of a second (`USER_HZ`) on every supported architecture.
const TICKS_PER_SECOND: f64 = 100.0;

/// The metrics of the process: version, uptime, CPU time, memory and open files.
#[derive(Clone)]
pub struct ProcessMetrics {
    env: Env,
    /// The counter is locked so that two readers do not both add the same time.
    cpu: Arc<Mutex<Counter>>,
    resident: IntGauge,
    memory: MemoryMetrics,
    open_files: IntGauge,
    uptime: Gauge,
    started: std::time::Duration,
}

/// Segments may take the process's limit of open files divided by this number. Connections need the
/// rest.
const SEGMENTS_PART: u64 = 2;

/// Connections can spare the hard limit of open files divided by this number, up to the next one.
const SPARE_PART: u64 = 16;
const SPARE_FILES_MAX: u64 = 65_536;

/// Returns how many segment files may stay open without taking much from connections. A node with
/// more busy partitions than open files pays for each reopened file with a sync.
pub fn spare_segment_files() -> usize {
    let limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    (limit / SPARE_PART).min(SPARE_FILES_MAX) as usize
}

/// Returns how many segment files may be open at a time, which is at most `wanted`. First raises
/// the process's soft limit of open files to the hard limit.
pub fn open_files_max(wanted: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let mut current = limit.current;
    let maximum = limit.maximum;
    if current != maximum {
        let raised = Rlimit {
            current: maximum,
            maximum,
        };
        match setrlimit(Resource::Nofile, raised) {
            Ok(()) => current = maximum,
            Err(error) => tracing::warn!(%error, "failed to raise the open file limit"),
        }
    }
    // A process without a limit of open files has no limit for segments either.
    let room = current.map_or(u64::MAX, |files| files / SEGMENTS_PART);
    let room = usize::try_from(room).unwrap_or(usize::MAX).max(1);
    if room < wanted {
        tracing::warn!(
            limit = current,
            segment_files = room,
            "the open file limit is low; raise it (ulimit -n) for many partitions or connections"
        );
    }
    wanted.min(room)
}

/// Returns how many files the process may open in addition to `segment_files`, or `None` if there
/// is no limit.
pub fn files_left(segment_files: usize) -> Option<usize> {
    let limit = usize::try_from(getrlimit(Resource::Nofile).current?).ok()?;
    Some(limit.saturating_sub(segment_files))
}

// === impl ProcessMetrics ===

impl ProcessMetrics {
    /// Registers the metrics. The uptime counts from this call.
    pub fn register(env: &Env, registry: &Registry) -> Result<Self, prometheus::Error> {
        let build = metric!(registry,
            IntGauge "mainstem_build_info" {"version" = env!("CARGO_PKG_VERSION")},
            "Always 1; the label is the release."
        )?;
        build.set(1);
        let cpu = metric!(registry, Counter "mainstem_process_cpu_seconds_total",
            "User and system CPU time of the process, in seconds."
        )?;
        Ok(Self {
            env: env.clone(),
            cpu: Arc::new(Mutex::new(cpu)),
            resident: metric!(registry, IntGauge "mainstem_process_resident_memory_bytes",
                "Resident memory of the process."
            )?,
            memory: MemoryMetrics::register(env.memory(), registry)?,
            open_files: metric!(registry, IntGauge "mainstem_process_open_fds",
                "Open file descriptors of the process."
            )?,
            uptime: metric!(registry, Gauge "mainstem_uptime_seconds",
                "Seconds since the node was started."
            )?,
            started: env.now(),
        })
    }

    /// Refreshes all metrics. A metric that cannot be read keeps the last value.
    pub fn refresh(&self) {
        self.uptime
            .set((self.env.now() - self.started).as_secs_f64());
        self.refresh_usage();
        if let Ok(entries) = std::fs::read_dir("/proc/self/fd") {
            self.open_files
                .set(i64::try_from(entries.count()).unwrap_or(i64::MAX));
        }
    }

    /// Refreshes only CPU time and memory, which is quick however many files are open.
    pub fn refresh_usage(&self) {
        if let Some(seconds) = cpu_seconds() {
            let cpu = self.cpu.lock();
            cpu.inc_by((seconds - cpu.get()).max(0.0));
        }
        if let Some(bytes) = resident_bytes() {
            self.resident.set(bytes);
        }
        self.memory.refresh(self.resident.get());
    }
}

fn proc_file(path: &str) -> Option<String> {
    std::fs::read_to_string(path)
        .ok()
        .filter(|text| text.len() <= PROC_FILE_BYTES_MAX)
}

/// Sums fields 14 and 15 of /proc/self/stat (proc(5)). The second field may hold spaces, so
/// counting starts after that field's closing parenthesis.
fn cpu_seconds() -> Option<f64> {
    let stat = proc_file("/proc/self/stat")?;
    let rest = &stat[stat.rfind(')')? + 1..];
    let mut fields = rest.split_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / TICKS_PER_SECOND)
}

fn resident_bytes() -> Option<i64> {
    let status = proc_file("/proc/self/status")?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"))?;
    let kib: i64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib * 1024)
}
