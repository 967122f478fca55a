//! A thread outside the async runtime that logs stalled workers, and ends a process that cannot obey
//! SIGTERM.
//!
//! Time is counted in the thread's own ticks, so a process that was suspended as a whole does not
//! count as stalled. The thread ticks only while a worker may be stuck, and after a signal.

#[cfg(test)]
mod tests;

use std::{io, time::Duration};

use mainstem_env::{Clock, RealClock, Workers};
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

use crate::logging;

const TICK: Duration = Duration::from_millis(250);
/// The time for which a worker may be busy without progress.
const STALL: Duration = Duration::from_secs(10);
/// The time that a shutdown may take in addition to the drain time of connections.
const SHUTDOWN_EXTRA: Duration = Duration::from_secs(120);

/// The time limits that the watchdog enforces.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    stall: Duration,
    shutdown: Duration,
}

/// A value that changes as a worker makes progress. `None` unless the worker runs a task that must
/// not block.
type Progress = Option<Duration>;

/// The watchdog's decisions, without threads and clocks.
struct StallDetector {
    limits: Limits,
    /// The last progress value of each worker, and the value's age.
    workers: Vec<(Progress, Duration)>,
    /// The number of workers whose stall has been logged.
    stalled: usize,
    since_signal: Option<Duration>,
}

// === impl Limits ===

impl Limits {
    /// Returns the limits for a node whose connections get `drain` to finish.
    pub fn new(drain: Duration) -> Self {
        Self {
            stall: STALL,
            shutdown: drain + SHUTDOWN_EXTRA,
        }
    }
}

/// Watches the workers, and the duration of a shutdown, until the process ends. After this call,
/// SIGTERM and SIGINT no longer have the default effect.
pub fn start(watched: Workers, limits: Limits) -> io::Result<()> {
    // The watchdog needs a separate runtime, because the watched runtime's own workers deliver that
    // runtime's signals and timers.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (mut terminate, mut interrupt) = {
        let _context = runtime.enter();
        let terminate = signal(SignalKind::terminate())?;
        (terminate, signal(SignalKind::interrupt())?)
    };

    let watch = async move {
        let mut watch = StallDetector::new(limits);
        let clock = RealClock::new();
        loop {
            let is_calm = watch.is_calm();
            let next_tick = async {
                if is_calm {
                    watched.wait_until_suspect().await;
                }
                clock.sleep(TICK).await;
            };
            tokio::select! {
                _ = terminate.recv() => watch.signalled(),
                _ = interrupt.recv() => watch.signalled(),
                () = next_tick => {
                    if let Some(why) = watch.tick(&watched.progress()) {
                        abort(why);
                    }
                }
            }
        }
    };

    let thread = std::thread::Builder::new().name("watchdog".to_owned());
    thread.spawn(move || runtime.block_on(watch))?;
    Ok(())
}

/// Aborts the process. An abort is as safe as a kill, and a core dump shows where each thread
/// stood.
fn abort(why: &str) -> ! {
    tracing::error!(why, "failed to shut down gracefully; aborting");
    logging::flush();
    std::process::abort()
}

// === impl StallDetector ===

impl StallDetector {
    fn new(limits: Limits) -> Self {
        Self {
            limits,
            workers: Vec::new(),
            stalled: 0,
            since_signal: None,
        }
    }

    fn signalled(&mut self) {
        self.since_signal.get_or_insert_default();
    }

    /// Returns whether no signal has arrived, and no worker was busy at the last tick.
    fn is_calm(&self) -> bool {
        self.since_signal.is_none() && self.workers.iter().all(|(progress, _)| progress.is_none())
    }

    /// Logs changes of the workers' state. Returns a reason if the process must end.
    fn tick(&mut self, now: &[Progress]) -> Option<&'static str> {
        self.workers.resize(now.len(), Default::default());
        for ((before, age), now) in self.workers.iter_mut().zip(now) {
            let is_stuck = before == now && now.is_some();
            *age = if is_stuck {
                *age + TICK
            } else {
                Duration::ZERO
            };
            *before = *now;
        }

        let ages = self.workers.iter().map(|(_, age)| *age);
        let stalled = ages.filter(|age| *age >= self.limits.stall).count();
        if stalled > self.stalled {
            tracing::error!(
                stalled_workers = stalled,
                workers = now.len(),
                seconds = self.limits.stall.as_secs(),
                pid = std::process::id(),
                "the async runtime is stalled; take thread stacks before restarting the node"
            );
        } else if stalled == 0 && self.stalled > 0 {
            tracing::warn!("the async runtime is running again");
        }
        self.stalled = stalled;

        let since_signal = self.since_signal.as_mut()?;
        *since_signal += TICK;
        if stalled > 0 {
            return Some("the async runtime is stalled");
        }
        (*since_signal > self.limits.shutdown).then_some("the shutdown timed out")
    }
}
