//! Reads from Linux how much CPU this process wants.

use std::{collections::BTreeMap, ffi::OsString, fs, time::Duration};

/// The unit of the CPU times in `/proc/self/stat`, which does not depend on the kernel's own tick.
const TICK_MS: u64 = 10;

/// The counters of the process at the last reading.
#[derive(Default)]
pub(super) struct ThreadTimes {
    ran: Duration,
    /// The total time that each thread has waited for a core, by thread id.
    waited: BTreeMap<OsString, Duration>,
}

impl ThreadTimes {
    /// Returns the time that the threads have run or waited for a core since the last call. Without
    /// the kernel's scheduler statistics, only the running counts.
    pub(super) fn take_demanded(&mut self) -> Duration {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let ran = cpu_time(&stat).unwrap_or(self.ran);
        let waited = read_waits();
        let before = std::mem::replace(self, Self { ran, waited });
        self.demanded_since(&before)
    }

    fn demanded_since(&self, before: &Self) -> Duration {
        let waits = self.waited.iter().map(|(thread, waited)| {
            waited.saturating_sub(before.waited.get(thread).copied().unwrap_or_default())
        });
        self.ran.saturating_sub(before.ran) + waits.sum::<Duration>()
    }
}

/// Returns the user and system time of a process's `stat` file, which includes the threads that have
/// ended. The CPU clock would be finer, but rustix reads it in a way that crashes under valgrind.
fn cpu_time(stat: &str) -> Option<Duration> {
    // The program's name is in parentheses, and may hold any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
    let ticks = times.next()?.ok()? + times.next()?.ok()?;
    Some(Duration::from_millis(ticks * TICK_MS))
}

fn read_waits() -> BTreeMap<OsString, Duration> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten();
    threads
        .flatten()
        .filter_map(|thread| {
            let statistics = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            let waited_ns = statistics.split_whitespace().nth(1)?.parse().ok()?;
            Some((thread.file_name(), Duration::from_nanos(waited_ns)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demand_is_the_running_and_the_waiting_of_old_and_new_threads() {
        let ms = Duration::from_millis;
        let times = |ran, waited: [(&str, u64); 2]| ThreadTimes {
            ran: ms(ran),
            waited: waited.map(|(id, waited)| (id.into(), ms(waited))).into(),
        };
        let before = times(100, [("stays", 10), ("ends", 500)]);
        let after = times(300, [("stays", 40), ("begins", 4)]);
        assert_eq!(after.demanded_since(&before), ms(234));
    }

    #[test]
    fn the_cpu_time_is_that_of_user_and_kernel() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 3 0 150 25 8 9 20 0 6 0";
        assert_eq!(cpu_time(stat), Some(Duration::from_millis(1750)));
    }
}
