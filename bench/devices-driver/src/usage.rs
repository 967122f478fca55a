//! The time, CPU and memory that this process uses.

use rustix::time::{ClockId, clock_gettime};

use crate::Outcome;

/// The readings of three clocks, or the difference of two such readings, in seconds.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    /// The user and system time of all threads.
    pub(crate) process_cpu: f64,
    /// The user and system time of the calling thread.
    pub(crate) thread_cpu: f64,
}

impl Usage {
    /// Runs `work`, and returns its result with what the process has used meanwhile.
    pub(crate) fn of<T>(work: impl FnOnce() -> Outcome<T>) -> Outcome<(T, Self)> {
        let before = Self::now();
        let result = work()?;
        let after = Self::now();

        let usage = Self {
            seconds: after.seconds - before.seconds,
            process_cpu: after.process_cpu - before.process_cpu,
            thread_cpu: after.thread_cpu - before.thread_cpu,
        };
        Ok((result, usage))
    }

    /// Returns the node's CPU time during a step in which the calling thread only drives the devices.
    pub(crate) fn node_cpu(self) -> f64 {
        self.process_cpu - self.thread_cpu
    }

    fn now() -> Self {
        let seconds = |clock| {
            let time = clock_gettime(clock);
            time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
        };
        Self {
            seconds: seconds(ClockId::Monotonic),
            process_cpu: seconds(ClockId::ProcessCPUTime),
            thread_cpu: seconds(ClockId::ThreadCPUTime),
        }
    }
}

pub(crate) fn resident_bytes() -> Outcome<u64> {
    status_bytes("VmRSS:")
}

pub(crate) fn peak_resident_bytes() -> Outcome<u64> {
    status_bytes("VmHWM:")
}

/// Returns the size on the line of /proc/self/status that begins with `name`.
fn status_bytes(name: &str) -> Outcome<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib: u64 = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"))
        .ok_or_else(|| format!("/proc/self/status has no {name}"))?
        .trim()
        .parse()?;
    Ok(kib << 10)
}
