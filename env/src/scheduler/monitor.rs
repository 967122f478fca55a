//! The thread that detaches blocked workers. The monitor ticks only while tasks run.
//!
//! The first poll after a quiet time sets an alarm. Workers that run out of tasks before the alarm
//! rings clear it again, so the brief work of an idle node never wakes the monitor.

use std::{
    io,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use tokio::sync::Notify;

use super::{
    pool::Pool,
    sys::{Alarm, AtomicBool, Mutex, thread},
};

/// The number of slices in a tick, which is 10 ms by default. A worker that blocks without warning
/// delays other tasks for one tick.
const TICK_SLICES: u32 = 40;

/// The number of times in one tick that the alarm may be cleared. Under more frequent work, the
/// system calls would cost more than the monitor's ticks.
const CLEARS_PER_TICK_MAX: u32 = 6;

pub(super) struct Monitor {
    tick: Duration,
    alarm: Alarm,
    /// True if a poll has begun since the last check, so that another check follows the next one.
    /// Written only under the lock of `schedule`.
    is_armed: AtomicBool,
    /// True if a poll has set the alarm, which has not rung since. Written only under the lock of
    /// `schedule`.
    may_clear: AtomicBool,
    /// Locked before the list of workers.
    schedule: Mutex<AlarmSchedule>,
    /// Notified when a check finds a worker stuck in a task that must not block.
    pub(super) found_stuck: Notify,
}

#[derive(Default)]
struct AlarmSchedule {
    is_set: bool,
    is_stopped: bool,
    /// The number of times that the alarm was cleared in the tick before `clears_until`.
    clears: u32,
    clears_until: Duration,
}

/// Starts the monitor's thread. Call this before any task runs.
pub(super) fn start(pool: &Arc<Pool>) -> io::Result<()> {
    let own = pool.clone();
    let thread = thread::Builder::new().name("worker-monitor".to_owned());
    thread.spawn(move || run(&own))?;
    Ok(())
}

fn run(pool: &Pool) {
    while pool.monitor.wait_for_tick() {
        let limit = pool.now().saturating_sub(pool.options.slice);
        for worker in pool.workers.read().iter() {
            worker.detach_if_blocked(limit);
            if worker.busy_since().is_some_and(|since| since < limit) {
                pool.monitor.found_stuck.notify_one();
            }
        }
    }
}

// === impl Monitor ===

impl Monitor {
    pub(super) fn new(slice: Duration) -> io::Result<Self> {
        Ok(Self {
            tick: slice * TICK_SLICES,
            alarm: Alarm::new()?,
            is_armed: AtomicBool::new(false),
            may_clear: AtomicBool::new(false),
            schedule: Mutex::default(),
            found_stuck: Notify::new(),
        })
    }

    /// Makes sure that a check follows. Call this after a poll has begun, with no lock held.
    pub(super) fn arm(&self) {
        if self.is_armed.load(SeqCst) {
            return;
        }
        let mut schedule = self.schedule.lock();
        self.is_armed.store(true, SeqCst);
        if !schedule.is_set && !schedule.is_stopped {
            schedule.is_set = true;
            self.may_clear.store(true, SeqCst);
            self.alarm.set(self.tick);
        }
    }

    /// Clears an alarm that has not rung yet, if no worker has a task. Call this with no lock held.
    pub(super) fn disarm_if_idle(&self, pool: &Pool) {
        if !self.may_clear.load(SeqCst) {
            return;
        }
        let mut schedule = self.schedule.lock();
        if !self.may_clear.load(SeqCst) {
            return;
        }

        // The flag is reset first, so a poll that the search misses arms the monitor again.
        self.is_armed.store(false, SeqCst);
        if pool.workers.read().iter().any(|worker| worker.has_task()) {
            self.is_armed.store(true, SeqCst);
            return;
        }

        self.may_clear.store(false, SeqCst);
        let now = pool.now();
        if now >= schedule.clears_until {
            schedule.clears = 0;
            schedule.clears_until = now + self.tick;
        }
        if schedule.clears < CLEARS_PER_TICK_MAX {
            schedule.clears += 1;
            schedule.is_set = false;
            self.alarm.clear();
        }
    }

    pub(super) fn stop(&self) {
        let mut schedule = self.schedule.lock();
        schedule.is_stopped = true;
        self.may_clear.store(false, SeqCst);
        self.alarm.set(Duration::ZERO);
    }

    /// Waits until a check is due. Returns false if the monitor is stopped.
    fn wait_for_tick(&self) -> bool {
        self.alarm.wait();
        let mut schedule = self.schedule.lock();
        if schedule.is_stopped {
            return false;
        }
        self.may_clear.store(false, SeqCst);
        // A poll that begins after this point arms the monitor again. Any earlier poll is at least
        // a tick old at the check that the alarm is set for.
        schedule.is_set = self.is_armed.swap(false, SeqCst);
        if schedule.is_set {
            self.alarm.set(self.tick);
        }
        true
    }
}

#[cfg(test)]
#[cfg(not(scheduler_model))]
mod tests {
    use std::num::NonZeroUsize;

    use super::*;
    use crate::{Scheduler, SchedulerOptions};

    #[test]
    fn a_poll_sets_the_alarm_and_an_idle_worker_clears_it() {
        // With this slice, the alarm never rings in the test.
        let options = SchedulerOptions {
            cores: NonZeroUsize::MIN,
            slice: Duration::from_secs(3600),
        };
        let scheduler = Scheduler::start(options).unwrap();
        let pool = scheduler.pool.clone();
        let is_set = move || pool.monitor.schedule.lock().is_set;
        for _ in 0..CLEARS_PER_TICK_MAX {
            let is_set_in_task = is_set.clone();
            let task = scheduler
                .env()
                .start("task", async move { is_set_in_task() });
            assert_eq!(scheduler.block_on(task), Ok(true));
            while is_set() {
                thread::yield_now();
            }
        }
    }
}
