//! The number of cores that this process may use, and the number of its worker threads.
//!
//! The standard library rounds a control group's CPU quota down, so that a container with 1.9 cores
//! could use only one. Here a fraction of a core counts as one more.

use std::{fs, num::NonZeroUsize, path::Path};

/// Tokio's variable for the number of workers that run at once.
pub const WORKERS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// The maximum number of workers, equal to the maximum number of I/O shards.
pub const WORKERS_MAX: usize = 1024;

/// Returns the number of workers: one per core, unless [`WORKERS_VARIABLE`] is set. Returns `None` if
/// the variable is invalid.
pub fn worker_count() -> Option<NonZeroUsize> {
    let Some(text) = std::env::var_os(WORKERS_VARIABLE) else {
        return Some(available_cores());
    };

    let count: NonZeroUsize = text.to_str()?.parse().ok()?;
    (count.get() <= WORKERS_MAX).then_some(count)
}

/// Returns the number of cores by which a node sizes its I/O shards and its pools of threads. A node
/// with fewer workers than cores shares its host, and counts only one core for each worker.
pub fn core_count() -> NonZeroUsize {
    let available = available_cores();
    worker_count().map_or(available, |workers| workers.min(available))
}

/// Returns the cores that the process's control group allows, which is infinite without a quota.
pub(crate) fn quota_cores() -> f64 {
    lowest_quota(read_file)
}

fn read_file(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn available_cores() -> NonZeroUsize {
    let whole = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    round_up(whole, read_file)
}

/// Adds one to the `whole` cores if the quota leaves a fraction, and there is a CPU to use it on.
fn round_up(whole: NonZeroUsize, read: impl Fn(&Path) -> Option<String>) -> NonZeroUsize {
    let has_further_cpu = allowed_cpus(&read).is_some_and(|cpus| cpus > whole.get());
    let fraction = lowest_quota(&read) - whole.get() as f64;

    if has_further_cpu && fraction > 0.0 && fraction < 1.0 {
        whole.saturating_add(1)
    } else {
        whole
    }
}

/// Returns the number of CPUs in the process's affinity mask.
fn allowed_cpus(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let status = read(Path::new("/proc/self/status"))?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed:"))?;

    let digits = mask.chars().filter_map(|digit| digit.to_digit(16));
    Some(digits.map(|digit| digit.count_ones() as usize).sum())
}

/// A container may see its own group as the root, so the group's path is followed upwards.
fn lowest_quota(read: impl Fn(&Path) -> Option<String>) -> f64 {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mut lowest = f64::INFINITY;

    // A line is `id:controllers:path`, and names no controller in version 2 (cgroups(7)).
    for line in groups.lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else {
            continue;
        };

        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            let quota = if controllers.is_empty() {
                quota_v2(group, &read)
            } else if controllers.split(',').any(|name| name == "cpu") {
                quota_v1(group, &read)
            } else {
                None
            };
            lowest = lowest.min(quota.unwrap_or(f64::INFINITY));
        }
    }
    lowest
}

fn quota_v2(group: &Path, read: impl Fn(&Path) -> Option<String>) -> Option<f64> {
    let text = read(&Path::new("/sys/fs/cgroup").join(group).join("cpu.max"))?;
    let (quota, period) = text.split_once(' ')?;
    ratio(quota, period)
}

fn quota_v1(group: &Path, read: impl Fn(&Path) -> Option<String>) -> Option<f64> {
    let directory = Path::new("/sys/fs/cgroup/cpu").join(group);
    let quota = read(&directory.join("cpu.cfs_quota_us"))?;
    let period = read(&directory.join("cpu.cfs_period_us"))?;
    ratio(&quota, &period)
}

/// Returns `None` for a group without a quota, which has `max` or `-1` in its place.
fn ratio(quota_us: &str, period_us: &str) -> Option<f64> {
    let quota: u64 = quota_us.trim().parse().ok()?;
    let period: u64 = period_us.trim().parse().ok()?;
    Some(quota as f64 / period as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_quota_above_the_process_counts_with_its_fraction() {
        let quota = lowest_quota(|path| {
            let text = match path.to_str()? {
                "/proc/self/cgroup" => "0::/pods/pod/node\n",
                "/sys/fs/cgroup/pods/pod/node/cpu.max" => "max 100000\n",
                "/sys/fs/cgroup/pods/pod/cpu.max" => "25000 100000\n",
                "/sys/fs/cgroup/cpu.max" => "400000 100000\n",
                _ => return None,
            };
            Some(text.to_owned())
        });
        assert_eq!(quota.to_string(), "0.25");
        assert!(lowest_quota(|_| None).is_infinite());
    }

    #[test]
    fn a_quota_of_version_1_counts_too() {
        let quota = lowest_quota(|path| {
            let text = match path.to_str()? {
                "/proc/self/cgroup" => "5:cpuset:/other\n4:cpu,cpuacct:/pods/pod\n0::/\n",
                "/sys/fs/cgroup/cpu/pods/pod/cpu.cfs_quota_us" => "-1\n",
                "/sys/fs/cgroup/cpu/pods/cpu.cfs_quota_us" => "150000\n",
                "/sys/fs/cgroup/cpu/other/cpu.cfs_quota_us" => "10000\n",
                other if other.ends_with("cpu.cfs_period_us") => "100000\n",
                _ => return None,
            };
            Some(text.to_owned())
        });
        assert_eq!(quota.to_string(), "1.5");
    }

    #[test]
    fn a_fraction_of_a_core_counts_as_one_more() {
        for (quota_us, mask, whole, expected) in [
            ("190000", "ff,00000000", 1, 2),
            ("410000", "ff", 4, 5),
            ("200000", "ff", 2, 2),
            ("50000", "ff", 1, 1),
            ("250000", "11", 2, 2),
            ("max", "ff", 4, 4),
        ] {
            let read = |path: &Path| match path.to_str()? {
                "/proc/self/cgroup" => Some("0::/\n".to_owned()),
                "/proc/self/status" => Some(format!("Name:\tx\nCpus_allowed:\t{mask}\n")),
                "/sys/fs/cgroup/cpu.max" => Some(format!("{quota_us} 100000\n")),
                _ => None,
            };

            let whole = NonZeroUsize::new(whole).expect("not zero");
            assert_eq!(round_up(whole, read).get(), expected, "{quota_us}, {mask}");
        }
    }
}
