//! The state that the workers share: the queue of unassigned tasks, the driver, and the list of
//! sleeping workers.
//!
//! A worker is active, detached or asleep. An active one visits the shared queue at least once in each slice,
//! or waits in the driver, where a push wakes it. A worker goes to sleep only while another one is active, and
//! one that detaches wakes a replacement. So a queued task waits only while every thread is in a slow task.
//!
//! Locks are taken in this order: the list of workers, a worker's own state, [`PoolState`].

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Waker,
    time::{Duration, Instant},
};

use async_task::Runnable;
use slab::Slab;

use super::{
    SchedulerOptions,
    monitor::Monitor,
    sys::{AtomicUsize, Builder, Condvar, Handle, Mutex, MutexGuard, RealClock, Runtime, RwLock},
    worker::Worker,
};
use crate::Clock;

/// The factor by which a burst and a slow poll are longer while work arrives in rounds. A round that
/// two threads share reaches the other nodes in several pieces, each of which wakes them.
const ROUND_FACTOR: u32 = 4;

pub(super) struct Pool {
    pub(super) options: SchedulerOptions,
    pub(super) handle: Handle,
    pub(super) monitor: Monitor,
    pub(super) workers: RwLock<Vec<Arc<Worker>>>,
    /// Every task that has not ended. As in tokio, the list keeps a task alive even if nothing else
    /// can wake the task.
    pub(super) tasks: Mutex<Slab<Waker>>,
    pub(super) state: Mutex<PoolState>,
    /// The number of may-block tasks that the monitor has found blocked. Such tasks share a disk,
    /// so the others would block next.
    pub(super) stalled: AtomicUsize,
    /// The value of [`crate::Tasks::set_rounds`]. No wake-up depends on it.
    pub(super) has_rounds: AtomicBool,
    /// Notified when a worker's thread ends.
    pub(super) worker_ended: Condvar,
    clock: RealClock,
}

pub(super) struct PoolState {
    pub(super) queue: VecDeque<Runnable>,
    /// The runtime that has the sockets and timers, unless a worker has taken it.
    pub(super) driver: Option<Box<Runtime>>,
    /// Wakes the worker that waits in the driver.
    pub(super) poller: Option<Waker>,
    /// The sleeping workers. The last one is woken first, because that worker's caches are the
    /// warmest.
    pub(super) sleepers: Vec<Arc<Worker>>,
    /// The number of workers that are neither detached nor asleep.
    pub(super) active: usize,
    /// The number of workers whose thread has not ended.
    pub(super) threads: usize,
    /// The time before which no backlog is shared, because the pool has just been idle.
    pub(super) shares_from: Duration,
    pub(super) is_closed: bool,
}

// === impl Pool ===

impl Pool {
    pub(super) fn new(options: SchedulerOptions) -> io::Result<Self> {
        let driver = Builder::new_current_thread()
            .enable_all()
            .thread_name("blocking")
            .build()?;
        Ok(Self {
            options,
            handle: driver.handle().clone(),
            monitor: Monitor::new(options.slice)?,
            workers: RwLock::default(),
            tasks: Mutex::default(),
            state: Mutex::new(PoolState {
                queue: VecDeque::new(),
                driver: Some(Box::new(driver)),
                poller: None,
                sleepers: Vec::new(),
                active: 0,
                threads: 0,
                shares_from: Duration::ZERO,
                is_closed: false,
            }),
            stalled: AtomicUsize::new(0),
            has_rounds: AtomicBool::new(false),
            worker_ended: Condvar::new(),
            clock: RealClock::new(),
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the unit of the times after which work is worth another thread.
    pub(super) fn patience(&self) -> Duration {
        if self.has_rounds.load(Relaxed) {
            self.options.slice * ROUND_FACTOR
        } else {
            self.options.slice
        }
    }

    /// Queues a task that was woken outside an active worker.
    pub(super) fn push(&self, task: Runnable) {
        let mut state = self.state.lock();
        state.queue.push_back(task);
        wake_poller(state);
    }

    /// Whether [`Pool::wake_one`] would find a worker.
    pub(super) fn has_idle_worker(&self, state: &PoolState) -> bool {
        state.poller.is_some()
            || (state.active < self.options.cores.get() && !state.sleepers.is_empty())
    }

    /// Wakes an idle worker, if there is one, to take the shared queue or else wait for events.
    pub(super) fn wake_one(&self, mut state: MutexGuard<'_, PoolState>) {
        if state.poller.is_some() {
            if !state.queue.is_empty() {
                wake_poller(state);
            }
        } else if state.active < self.options.cores.get()
            && let Some(sleeper) = state.sleepers.pop()
        {
            state.active += 1;
            drop(state);
            sleeper.woken.notify_one();
        }
    }

    pub(super) fn shut_down(&self, timeout: Duration) {
        #[expect(clippy::disallowed_methods, reason = "the deadline of a condvar")]
        let deadline = Instant::now() + timeout;
        let began = self.now();

        let mut state = self.state.lock();
        state.is_closed = true;
        for sleeper in std::mem::take(&mut state.sleepers) {
            state.active += 1;
            sleeper.woken.notify_one();
        }
        wake_poller(state);
        self.monitor.stop();

        let mut state = self.state.lock();
        let is_running = |state: &mut PoolState| state.threads > 0;
        let waited = self
            .worker_ended
            .wait_while_until(&mut state, is_running, deadline);
        // A blocked task may yet return and use a timer, which panics once the driver is shut down.
        if waited.timed_out() {
            return;
        }

        let driver = state.driver.take();
        drop(state);
        self.drop_tasks();
        if let Some(driver) = driver {
            driver.shutdown_timeout(timeout.saturating_sub(self.now() - began));
        }
    }

    /// Drops all tasks. A task's future is dropped with the `Runnable`, and the destructor may wake
    /// or spawn other tasks.
    fn drop_tasks(&self) {
        let _context = self.handle.enter();
        let tasks = self.tasks.lock();
        let wakers: Vec<_> = tasks.iter().map(|(_, waker)| waker.clone()).collect();
        drop(tasks);
        wakers.into_iter().for_each(Waker::wake);
        loop {
            let queue = std::mem::take(&mut self.state.lock().queue);
            if queue.is_empty() {
                return;
            }
        }
    }
}

/// Wakes the worker that waits in the driver. The system call is made outside the lock.
fn wake_poller(mut state: MutexGuard<'_, PoolState>) {
    let poller = state.poller.take();
    drop(state);
    if let Some(poller) = poller {
        poller.wake();
    }
}
