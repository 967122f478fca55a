//! The operating system's statistics of this process, refreshed at every scrape.

use std::{io, path::Path, sync::Arc};

use mainstem_env::{Env, metric};
use parking_lot::Mutex;
use prometheus::{Counter, Gauge, IntGauge, Registry};
use rustix::{
    fs::{PROC_SUPER_MAGIC, statfs},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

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
    standard: StandardMetrics,
    uptime: Gauge,
    started: std::time::Duration,
}

/// The metrics that Prometheus's client libraries export for every process. Stock dashboards and
/// alerts look for these names.
#[derive(Clone)]
struct StandardMetrics {
    cpu: Counter,
    resident: IntGauge,
    virtual_bytes: IntGauge,
    virtual_bytes_max: Gauge,
    open_files: IntGauge,
    open_files_max: Gauge,
    threads: IntGauge,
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
            standard: StandardMetrics::register(env, registry)?,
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
        if let Ok(count) = count_descriptors(Path::new("/proc/self/fd")) {
            self.open_files
                .set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        self.standard.open_files.set(self.open_files.get());
        self.standard.resident.set(self.resident.get());
        self.standard.refresh();
    }

    /// Refreshes only CPU time and memory, which is quick on any kernel however many files are open.
    pub fn refresh_usage(&self) {
        if let Some(seconds) = cpu_seconds() {
            let cpu = self.cpu.lock();
            let added = (seconds - cpu.get()).max(0.0);
            cpu.inc_by(added);
            self.standard.cpu.inc_by(added);
        }
        if let Some(kib) = status_number("VmRSS:") {
            self.resident.set(kib * 1024);
        }
        self.memory.refresh(self.resident.get());
    }
}

// === impl StandardMetrics ===

impl StandardMetrics {
    fn register(env: &Env, registry: &Registry) -> Result<Self, prometheus::Error> {
        let start_time = metric!(registry, Gauge "process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch."
        )?;
        // The clock starts with the process. The start time in /proc would miss the restart after a
        // disk failure, which replaces the program and keeps the process.
        start_time.set(env.wall_ms() as f64 / 1000.0 - env.uptime().as_secs_f64());
        Ok(Self {
            cpu: metric!(registry, Counter "process_cpu_seconds_total",
                "User and system CPU time of the process, in seconds."
            )?,
            resident: metric!(registry, IntGauge "process_resident_memory_bytes",
                "Resident memory of the process."
            )?,
            virtual_bytes: metric!(registry, IntGauge "process_virtual_memory_bytes",
                "Virtual memory of the process."
            )?,
            virtual_bytes_max: metric!(registry, Gauge "process_virtual_memory_max_bytes",
                "The limit of virtual memory, or 2^64 without a limit."
            )?,
            open_files: metric!(registry, IntGauge "process_open_fds",
                "Open file descriptors of the process."
            )?,
            open_files_max: metric!(registry, Gauge "process_max_fds",
                "The limit of open file descriptors."
            )?,
            threads: metric!(registry, IntGauge "process_threads", "Threads of the process.")?,
        })
    }

    /// Refreshes the metrics that have no counterpart with Mainstem's prefix.
    fn refresh(&self) {
        let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX) as f64;
        self.open_files_max.set(limit(Resource::Nofile));
        self.virtual_bytes_max.set(limit(Resource::As));
        if let Some(kib) = status_number("VmSize:") {
            self.virtual_bytes.set(kib * 1024);
        }
        if let Some(threads) = status_number("Threads:") {
            self.threads.set(threads);
        }
    }
}

/// Counts the descriptors in a process's `fd` directory. From Linux 6.2 on, the directory's size is
/// that number. An older kernel reports 0 and needs a listing, whose cost grows with the connections.
fn count_descriptors(directory: &Path) -> io::Result<u64> {
    let size = std::fs::metadata(directory)?.len();
    // An imitation of /proc, such as a sandbox may mount, has sizes with another meaning.
    if size > 0 && statfs(directory)?.f_type == PROC_SUPER_MAGIC {
        return Ok(size);
    }

    Ok(std::fs::read_dir(directory)?.count() as u64)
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

/// Returns the number on the line of /proc/self/status that begins with `name`.
fn status_number(name: &str) -> Option<i64> {
    let status = proc_file("/proc/self/status")?;
    let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn descriptors_are_counted_as_a_listing_finds_them() {
        // Other tests open files in this process. The child opens none once it has answered.
        let mut child = Command::new("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("cat runs");
        io::Write::write_all(child.stdin.as_mut().unwrap(), b"!").unwrap();
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();

        let directory = format!("/proc/{}/fd", child.id());
        let listed = std::fs::read_dir(&directory).unwrap().count() as u64;
        assert_eq!(count_descriptors(Path::new(&directory)).unwrap(), listed);
        child.wait().unwrap();
    }

    #[test]
    fn a_directory_whose_size_is_no_count_is_listed() {
        // The first has the size 0, as `fd` has on an older kernel. The second is not in /proc.
        for directory in ["/proc/self/ns", env!("CARGO_MANIFEST_DIR")] {
            let listed = std::fs::read_dir(directory).unwrap().count() as u64;
            assert_eq!(count_descriptors(Path::new(directory)).unwrap(), listed);
        }
    }
}
