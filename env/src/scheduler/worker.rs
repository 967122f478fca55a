//! A worker thread, which runs a local queue in slices and polls the driver between slices.

use std::{
    cell::OnceCell,
    collections::VecDeque,
    future::poll_fn,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker},
    time::Duration,
};

use async_task::Runnable;

use super::{
    pool::Pool,
    sys::{self, Condvar, Mutex},
};

/// The number of slices for which one worker serves a pool that was idle. Sharing a shorter burst
/// would cost a wake-up, and would split the batch that the burst's tasks fill.
const BURST_SLICES: u32 = 4;

/// The number of a task's polls for which a slow poll is remembered. A shard on a slow disk has
/// several quick turns between two writes.
const SLOW_POLLS: u8 = 8;

/// The number of slices beyond which a poll that does not block counts as slow. A shorter poll has
/// only copied a response, or was preempted by the client that received the response. Detaching for
/// such polls would wake a thread with cold caches for each next poll.
const SLOW_SLICES: u32 = 4;

/// The factor by which a single poll must exceed its limit to make the task slow. A shorter delay
/// is usually a preemption, so it counts only if it repeats.
const STALL_FACTOR: u32 = 4;

sys::thread_local! {
    static CURRENT: OnceCell<Arc<Worker>> = const { OnceCell::new() };
}

pub(super) struct Worker {
    pool: Arc<Pool>,
    /// Only the monitor and the watchdog contend for this lock.
    local: Mutex<WorkerState>,
    /// Notified when the worker is taken off the list of sleepers.
    pub(super) woken: Condvar,
}

#[derive(Default)]
struct WorkerState {
    queue: VecDeque<Runnable>,
    /// The tasks that run last. Between two tasks, this queue is empty whenever `queue` is.
    last: VecDeque<Runnable>,
    /// The time at which the tasks in `last` stop waiting for the others.
    last_until: Duration,
    /// True if the current task has asked to run last.
    queues_last: bool,
    /// The waker that ends this worker's wait in the driver.
    poller: Option<Waker>,
    /// The worker's last reading of the clock. The end of one poll counts as the start of the next.
    now: Duration,
    /// The time at which the poll of the current task began.
    polling_since: Option<Duration>,
    may_block: bool,
    /// While true, the queue is empty and the worker does not count as active. The flag is cleared
    /// when the current task returns.
    is_detached: bool,
    /// True if the current task counts in [`Pool::stalled`].
    is_stalled: bool,
}

/// The scheduler's record of a task's behaviour.
#[derive(Default)]
pub(super) struct Profile {
    may_block: bool,
    /// The number of further polls for which the last slow poll is remembered.
    slow_polls: u8,
    /// True if the task's polls begin detached.
    is_slow: bool,
}

/// Adds a worker to `pool`.
pub(super) fn start(pool: &Arc<Pool>) -> io::Result<()> {
    let worker = Arc::new(Worker {
        pool: pool.clone(),
        local: Mutex::default(),
        woken: Condvar::new(),
    });
    let mut workers = pool.workers.write();
    // The lock is held so that the thread is counted before doing anything.
    let mut state = pool.state.lock();
    let thread = sys::thread::Builder::new().name(format!("worker-{}", workers.len()));
    let own = worker.clone();
    thread.spawn(move || own.run())?;
    state.active += 1;
    state.threads += 1;
    workers.push(worker);
    Ok(())
}

/// Queues a woken task on the calling worker, unless that worker is detached. Otherwise the task
/// goes to the pool. `is_current` is true if the task's own poll has just ended on this thread.
pub(super) fn schedule(pool: &Arc<Pool>, task: Runnable, is_current: bool) {
    let mut task = Some(task);
    // The access fails while the thread ends, which leaves the task to the pool.
    let _ = CURRENT.try_with(|current| {
        let Some(worker) = current
            .get()
            .filter(|worker| Arc::ptr_eq(&worker.pool, pool))
        else {
            return;
        };
        let mut local = worker.local.lock();
        if is_current && local.queues_last {
            if local.last.is_empty() {
                local.last_until = local.now + pool.patience() * BURST_SLICES;
            }
            local.last.extend(task.take());
        } else if !local.is_detached {
            local.queue.extend(task.take());
            // On the driver's own thread, this wake makes no system call.
            if let Some(poller) = local.poller.take() {
                poller.wake();
            }
        }
    });
    if let Some(task) = task {
        pool.push(task);
    }
}

/// Detaches the calling worker if tasks wait behind the current task.
pub(super) fn hand_over() {
    CURRENT.with(|current| {
        let Some(worker) = current.get() else { return };
        let mut local = worker.local.lock();
        if local.polling_since.is_some() && local.has_waiting() {
            worker.detach(&mut local);
        }
    });
}

/// Makes the current task run last when it wakes itself. Returns false if no other task waits.
pub(super) fn queue_last() -> bool {
    CURRENT.with(|current| {
        current.get().is_some_and(|worker| {
            let mut local = worker.local.lock();
            local.queues_last = local.polling_since.is_some() && local.has_waiting();
            local.queues_last
        })
    })
}

/// Polls a task on the calling worker, where the monitor can observe the poll.
pub(super) fn observe<T>(profile: &mut Profile, poll: impl FnOnce() -> T) -> T {
    CURRENT.with(|current| {
        let worker = current.get().expect("only workers run tasks");
        worker.begin_poll(profile);
        let output = poll();
        profile.record(worker.end_poll(), worker.pool.patience());
        output
    })
}

// === impl Profile ===

impl Profile {
    pub(super) fn may_block() -> Self {
        Self {
            may_block: true,
            ..Self::default()
        }
    }

    /// Records a poll that took `elapsed`.
    fn record(&mut self, elapsed: Duration, slice: Duration) {
        let limit = slice * self.slices_per_poll_max();
        if elapsed > limit {
            self.is_slow = self.slow_polls > 0 || elapsed > limit * STALL_FACTOR;
            self.slow_polls = SLOW_POLLS;
        } else {
            self.slow_polls = self.slow_polls.saturating_sub(1);
            self.is_slow &= self.slow_polls > 0;
        }
    }

    fn slices_per_poll_max(&self) -> u32 {
        if self.may_block { 1 } else { SLOW_SLICES }
    }
}

// === impl WorkerState ===

impl WorkerState {
    fn has_waiting(&self) -> bool {
        !self.queue.is_empty() || !self.last.is_empty()
    }

    /// Queues the tasks that run last and are due. They come one at a time, because the first may
    /// wake tasks whose output the second is waiting for.
    fn end_task(&mut self) {
        self.queues_last = false;
        if self.last.is_empty() {
            return;
        }
        if self.now >= self.last_until {
            self.queue.append(&mut self.last);
        } else if self.queue.is_empty() {
            self.queue.extend(self.last.pop_front());
        }
    }
}

// === impl Worker ===

impl Worker {
    pub(super) fn busy_since(&self) -> Option<Duration> {
        let local = self.local.lock();
        if local.may_block {
            return None;
        }

        local.polling_since
    }

    /// Returns whether the worker polls a task, or has one in its queue.
    pub(super) fn has_task(&self) -> bool {
        let local = self.local.lock();
        local.polling_since.is_some() || local.has_waiting()
    }

    /// Detaches the worker if the current poll began before `limit`.
    pub(super) fn detach_if_blocked(&self, limit: Duration) {
        let mut local = self.local.lock();
        if !local.is_detached && local.polling_since.is_some_and(|since| since < limit) {
            if local.may_block {
                local.is_stalled = true;
                self.pool.stalled.fetch_add(1, Relaxed);
            }
            self.detach(&mut local);
        }
    }

    fn run(self: Arc<Self>) {
        CURRENT.with(|current| current.get_or_init(|| self.clone()).work());
        let mut local = self.local.lock();
        local.is_detached = true;
        let mut state = self.pool.state.lock();
        state.queue.append(&mut local.queue);
        state.queue.append(&mut local.last);
        state.threads -= 1;
        self.pool.worker_ended.notify_all();
    }

    fn work(self: &Arc<Self>) {
        // A slice begins only with a poll of the driver, however often the queue runs empty.
        let mut slice_end = Some(Duration::ZERO);
        while self.wait_for_tasks(&mut slice_end) {
            let mut now = self.pool.now();
            if slice_end.take_if(|end| now >= *end).is_some() {
                self.share_backlog(now);
                now = self.pool.now();
            }
            self.local.lock().now = now;
            self.run_until(*slice_end.get_or_insert(now + self.pool.options.slice));
            self.pool.monitor.disarm_if_idle(&self.pool);
        }
    }

    /// Returns `true` once the worker's queue has tasks, and `false` if the pool is closed. A poll
    /// of the driver clears `slice_end`.
    fn wait_for_tasks(self: &Arc<Self>, slice_end: &mut Option<Duration>) -> bool {
        loop {
            let mut local = self.local.lock();
            let mut state = self.pool.state.lock();
            if state.is_closed {
                return false;
            }

            // Workers that return from slow tasks can outnumber the cores.
            let is_surplus = state.active > self.pool.options.cores.get();
            if !is_surplus {
                local.queue.append(&mut state.queue);
            }
            if !local.queue.is_empty() {
                return true;
            }
            drop(local);

            if !is_surplus && let Some(driver) = state.driver.take() {
                drop(state);
                let began = self.pool.now();
                driver.block_on(poll_fn(|context| self.poll_queues(context)));
                let now = self.pool.now();

                let mut state = self.pool.state.lock();
                state.driver = Some(driver);
                // A saturated pool also visits the driver, but hardly waits there.
                if state.active == 1 && now >= began + self.pool.options.slice / 2 {
                    state.shares_from = now + self.pool.patience() * BURST_SLICES;
                }
                *slice_end = None;
                continue;
            }

            // The driver's events are stale after a sleep.
            slice_end.get_or_insert(Duration::ZERO);
            state.active -= 1;
            state.sleepers.push(self.clone());
            self.woken.wait_while(&mut state, |state| {
                state
                    .sleepers
                    .iter()
                    .any(|sleeper| Arc::ptr_eq(sleeper, self))
            });
        }
    }

    /// Returns `Ready` when there is a task to run, or the pool is closed.
    fn poll_queues(&self, context: &Context<'_>) -> Poll<()> {
        let mut local = self.local.lock();
        let mut state = self.pool.state.lock();
        let is_idle = local.queue.is_empty() && state.queue.is_empty() && !state.is_closed;
        local.poller = is_idle.then(|| context.waker().clone());
        state.poller.clone_from(&local.poller);
        if is_idle {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }

    /// Runs tasks until the queue is empty or the time is past `end`.
    fn run_until(&self, end: Duration) {
        // Each poll of this future gives the next task a fresh cooperative budget.
        self.pool.handle.block_on(poll_fn(|context| {
            let Some(task) = self.local.lock().queue.pop_front() else {
                return Poll::Ready(());
            };
            task.run();
            let mut local = self.local.lock();
            local.end_task();
            if local.queue.is_empty() || local.now >= end {
                return Poll::Ready(());
            }
            drop(local);
            context.waker().wake_by_ref();
            Poll::Pending
        }));
    }

    /// Collects the tasks that became ready during a slice. Once the work has outlasted a burst,
    /// gives half of the queue to an idle worker.
    fn share_backlog(&self, now: Duration) {
        self.poll_driver();
        let mut local = self.local.lock();
        let mut state = self.pool.state.lock();
        local.queue.append(&mut state.queue);
        if now >= state.shares_from && local.queue.len() > 1 && self.pool.has_idle_worker(&state) {
            let kept = local.queue.len() / 2;
            state.queue.extend(local.queue.drain(kept..));
            self.pool.wake_one(state);
        }
    }

    /// Takes the events that are ready, unless another worker has the driver.
    fn poll_driver(&self) {
        let Some(driver) = self.pool.state.lock().driver.take() else {
            return;
        };
        driver.block_on(tokio::task::yield_now());
        self.pool.state.lock().driver = Some(driver);
    }

    fn begin_poll(&self, profile: &Profile) {
        let mut local = self.local.lock();
        local.polling_since = Some(local.now);
        local.may_block = profile.may_block;
        if profile.is_slow || (profile.may_block && self.pool.stalled.load(Relaxed) > 0) {
            self.detach(&mut local);
            // The woken worker may have preempted this one, which must not keep the task slow.
            local.now = self.pool.now();
        }
        drop(local);
        self.pool.monitor.arm();
    }

    /// Returns the duration of the poll.
    fn end_poll(&self) -> Duration {
        let now = self.pool.now();
        let mut local = self.local.lock();
        let began = std::mem::replace(&mut local.now, now);
        local.polling_since = None;
        if std::mem::take(&mut local.is_stalled) {
            self.pool.stalled.fetch_sub(1, Relaxed);
        }
        if std::mem::take(&mut local.is_detached) {
            self.pool.state.lock().active += 1;
        }
        now.saturating_sub(began)
    }

    fn detach(&self, local: &mut WorkerState) {
        local.is_detached = true;
        let mut state = self.pool.state.lock();
        state.active -= 1;
        state.queue.append(&mut local.queue);
        state.queue.append(&mut local.last);
        self.pool.wake_one(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::SLICE;

    /// Whether a shard is slow after polls of these numbers of slices.
    fn is_slow_after(polls: &[u32]) -> bool {
        let mut profile = Profile::may_block();
        for &slices in polls {
            profile.record(SLICE * slices, SLICE);
        }
        profile.is_slow
    }

    #[test]
    fn a_short_delay_makes_a_task_slow_only_if_it_repeats_soon() {
        assert!(!is_slow_after(&[2]));
        assert!(is_slow_after(&[2, 0, 0, 2]));
        assert!(!is_slow_after(&[2, 0, 0, 0, 0, 0, 0, 0, 0, 2]));
    }

    #[test]
    fn a_stall_makes_a_task_slow_for_eight_polls() {
        assert!(is_slow_after(&[5, 0, 0, 0, 0, 0, 0, 0]));
        assert!(!is_slow_after(&[5, 0, 0, 0, 0, 0, 0, 0, 0]));
    }
}
