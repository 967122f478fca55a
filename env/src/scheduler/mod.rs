//! The scheduler of a node's tasks. It runs a message to completion on one thread.
//!
//! A task that another one wakes runs next on the same worker, so a message passes from its connection through
//! an I/O shard to its subscribers without waking a thread. A second worker is woken only
//!
//! - for a backlog: tasks still wait after a whole [slice](SchedulerOptions::slice);
//! - before a slow task: one that recently took longer than four slices, or than one if it may block, and one that
//!   may block while another such is blocked;
//! - by the monitor, which finds a worker that is blocked in a task.
//!
//! In the last two cases the worker is **detached**: its queue goes to the others, and so does whatever its task
//! wakes. Each task that may block adds a worker, so stalled disks never occupy all of them.
//!
//! Sockets, timers and the pool for blocking work are tokio's. Its runtime has no thread: a worker without
//! tasks takes it and waits in it for events. Tasks that libraries spawn on tokio run there too.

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

use std::{future::poll_fn, io, num::NonZeroUsize, sync::Arc, task::Poll, time::Duration};

use self::{pool::Pool, worker::Profile};
use crate::{BoxFuture, Env, RealTasks, Tasks};

/// Several times the cost of waking a thread, and little beside the latency of a network.
const SLICE: Duration = Duration::from_micros(250);

/// How a [`Scheduler`] shares its work.
#[derive(Debug, Clone, Copy)]
pub struct SchedulerOptions {
    /// How many workers run at once, besides the detached ones.
    pub cores: NonZeroUsize,
    /// How long a worker runs tasks before it polls for events and shares its queue.
    pub slice: Duration,
}

/// Worker threads and their tasks. A clone is another handle to the same ones.
#[derive(Clone)]
pub struct Scheduler {
    pool: Arc<Pool>,
}

/// Removes a task from the pool's list when its future is dropped.
struct Registration {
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
    /// Starts the workers. They run until [`Scheduler::shut_down`].
    ///
    /// # Errors
    /// The operating system gives no thread or file descriptor.
    pub fn start(options: SchedulerOptions) -> io::Result<Self> {
        let pool = Arc::new(Pool::new(options)?);
        monitor::start(&pool)?;
        for _ in 0..options.cores.get() {
            worker::start(&pool)?;
        }
        Ok(Self { pool })
    }

    /// The real world, with its tasks on this scheduler.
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

    /// For each worker, when it began to poll its current task. `None` if it is idle or its task may block.
    pub fn busy_since(&self) -> Vec<Option<Duration>> {
        let workers = self.pool.workers.read();
        workers.iter().map(|worker| worker.busy_since()).collect()
    }

    /// Stops the workers and drops all tasks. Waits at most `timeout` for blocked threads.
    pub fn shut_down(&self, timeout: Duration) {
        self.pool.shut_down(timeout);
    }

    fn spawn_task(&self, future: BoxFuture<'static, ()>, mut profile: Profile) {
        let pool = self.pool.clone();
        let mut tasks = self.pool.tasks.lock();
        let entry = tasks.vacant_entry();
        let registration = Registration {
            pool: pool.clone(),
            key: entry.key(),
        };
        let mut state = Some((future, registration));
        let polled = poll_fn(move |context| {
            worker::observe(&mut profile, || {
                if let Some((future, _)) = &mut state {
                    std::task::ready!(future.as_mut().poll(context));
                }
                // Here, since a destructor can block too.
                state = None;
                Poll::Ready(())
            })
        });
        let (runnable, task) = async_task::spawn(polled, move |it| worker::schedule(&pool, it));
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

    fn blocking(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) {
        RealTasks.blocking(name, work);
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
}

// === impl Registration ===

impl Drop for Registration {
    fn drop(&mut self) {
        let waker = self.pool.tasks.lock().try_remove(self.key);
        // Outside the lock: the last waker frees the task.
        drop(waker);
    }
}
