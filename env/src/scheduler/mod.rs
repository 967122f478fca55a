//! The scheduler of a node's tasks, which runs a message to completion on one thread.
//!
//! A task that another task wakes runs next on the same worker, so a message passes from the
//! connection through an I/O shard to the subscribers without waking a thread. A second worker is
//! woken only
//!
//! - for a backlog: tasks still wait after a whole [slice](SchedulerOptions::slice), or after four
//!   slices if all workers were idle before;
//! - before a slow task: a task that recently took longer than four slices (one slice if the task
//!   may block) twice, or four times as long once; or a task that may block while another such task
//!   is blocked;
//! - by the monitor, which finds a worker that is blocked in a task.
//!
//! In the last two cases the worker is **detached**: the worker's queue goes to the other workers,
//! and so does every task that the running task wakes. Each task that may block adds a worker, so
//! stalled disks never occupy all workers.
//!
//! While the node's work arrives in [rounds](Tasks::set_rounds), the limits of a burst and of a slow
//! task are longer, and a task can ask to [run last](Env::run_last). Each worker has a second queue for
//! such tasks, which it serves when its first queue is empty or a burst is over.
//!
//! Sockets and timers are tokio's. The tokio runtime has no thread: a worker without tasks takes the
//! runtime and waits there for events. Tasks that libraries spawn on tokio run there too.

#[cfg(not(all(test, scheduler_model)))]
mod alarm;
#[cfg(all(test, scheduler_model))]
mod model;
mod monitor;
mod pool;
#[cfg_attr(all(test, scheduler_model), path = "model/sys.rs")]
mod sys;
#[cfg(test)]
#[cfg(not(scheduler_model))]
mod tests;
mod worker;

use std::{
    future::poll_fn,
    io,
    num::NonZeroUsize,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::Duration,
};

use async_task::{ScheduleInfo, WithInfo};

use self::{pool::Pool, worker::Profile};
use crate::{
    BoxFuture, CpuLoad, Env, RealTasks, Tasks, blocking::BlockingPool, cpu_load::LoadGauge,
};

/// The default slice, which is several times the cost of waking a thread, and small compared with
/// network latency.
const SLICE: Duration = Duration::from_micros(250);

/// The options that control how a [`Scheduler`] distributes work.
#[derive(Debug, Clone, Copy)]
pub struct SchedulerOptions {
    /// The number of workers that run concurrently, not counting detached workers.
    pub cores: NonZeroUsize,
    /// The time for which a worker runs tasks before polling for events and sharing the queue.
    pub slice: Duration,
}

/// A set of worker threads and tasks. A clone is another handle to the same scheduler.
#[derive(Clone)]
pub struct Scheduler {
    pool: Arc<Pool>,
    gauge: Arc<LoadGauge>,
    blocking: Arc<BlockingPool>,
}

/// A guard that removes a task from the pool's list when the task's future is dropped.
struct TaskRegistration {
    pool: Arc<Pool>,
    key: usize,
}

// === impl SchedulerOptions ===

impl SchedulerOptions {
    /// The options of a node that may use `cores`.
    pub fn new(cores: NonZeroUsize) -> Self {
        Self {
            cores,
            slice: SLICE,
        }
    }
}

// === impl Scheduler ===

impl Scheduler {
    /// Starts the workers, which run until [`Scheduler::shut_down`].
    ///
    /// # Errors
    /// Fails if the operating system provides no thread or file descriptor.
    pub fn start(options: SchedulerOptions) -> io::Result<Self> {
        let pool = Arc::new(Pool::new(options)?);
        monitor::start(&pool)?;
        for _ in 0..options.cores.get() {
            worker::start(&pool)?;
        }
        let gauge = LoadGauge::new(options.cores);
        Ok(Self {
            pool,
            gauge,
            blocking: BlockingPool::new(),
        })
    }

    /// Returns the real environment, with tasks that run on this scheduler.
    pub fn env(&self) -> Env {
        Env {
            tasks: Arc::new(self.clone()),
            ..Env::real()
        }
    }

    /// Runs `future` on the calling thread, with this scheduler's sockets and timers.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.pool.handle.block_on(future)
    }

    /// Returns, for each worker, the time at which the poll of the current task began. The value is
    /// `None` if the worker is idle or the task may block.
    pub fn busy_since(&self) -> Vec<Option<Duration>> {
        let workers = self.pool.workers.read();
        workers.iter().map(|worker| worker.busy_since()).collect()
    }

    /// Waits until the monitor has found a worker stuck in a task that must not block. A find since
    /// the previous call counts too.
    pub(crate) async fn wait_for_stuck_worker(&self) {
        self.pool.monitor.found_stuck.notified().await;
    }

    /// Stops the workers and drops all tasks. Waits at most `timeout` for blocked threads.
    pub fn shut_down(&self, timeout: Duration) {
        let began = self.pool.now();
        self.pool.shut_down(timeout);

        let waited = self.pool.now().saturating_sub(began);
        self.blocking.shut_down(timeout.saturating_sub(waited));
    }

    fn spawn_task(&self, future: BoxFuture<'static, ()>, mut profile: Profile) {
        let pool = self.pool.clone();
        let mut tasks = self.pool.tasks.lock();
        let entry = tasks.vacant_entry();
        let registration = TaskRegistration {
            pool: pool.clone(),
            key: entry.key(),
        };

        let mut state = Some((future, registration));
        let polled = poll_fn(move |context| {
            worker::observe(&mut profile, || {
                if let Some((future, _)) = &mut state {
                    std::task::ready!(future.as_mut().poll(context));
                }
                // The future is dropped inside the observed poll, because a destructor can block
                // too.
                state = None;
                Poll::Ready(())
            })
        });

        let schedule = move |runnable, info: ScheduleInfo| {
            worker::schedule(&pool, runnable, info.woken_while_running);
        };
        let (runnable, task) = async_task::spawn(polled, WithInfo(schedule));
        entry.insert(runnable.waker());
        drop(tasks);
        task.detach();
        runnable.schedule();
    }
}

impl Tasks for Scheduler {
    fn spawn(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_task(future, Profile::default());
    }

    fn blocking(&self, _name: &'static str, work: Box<dyn FnOnce() + Send>) {
        self.blocking.run(work);
    }

    fn dedicated(
        &self,
        name: &'static str,
        number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        RealTasks.dedicated(name, number, future)
    }

    fn may_block(
        &self,
        _name: &'static str,
        _number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        worker::start(&self.pool)?;
        self.spawn_task(future, Profile::may_block());
        Ok(())
    }

    fn will_block(&self) {
        worker::hand_over();
    }

    fn set_rounds(&self, has_rounds: bool) {
        self.pool.has_rounds.store(has_rounds, Relaxed);
    }

    fn queue_last(&self) -> bool {
        self.pool.has_rounds.load(Relaxed) && worker::queue_last()
    }

    fn cpu_load(&self) -> CpuLoad {
        self.gauge.load()
    }
}

// === impl TaskRegistration ===

impl Drop for TaskRegistration {
    fn drop(&mut self) {
        let waker = self.pool.tasks.lock().try_remove(self.key);
        // The waker is dropped outside the lock, because the last waker frees the task.
        drop(waker);
    }
}
