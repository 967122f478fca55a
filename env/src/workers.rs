//! The threads that run a node's tasks: either Mainstem's [`Scheduler`] or tokio's runtime.

use std::{io, num::NonZeroUsize, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::{
    BoxFuture, Clock, CpuLoad, Env, RealClock, RealTasks, Scheduler, Tasks, blocking::BlockingPool,
    cpu_load::LoadGauge,
};

/// Either kind of worker threads. A clone is another handle to the same threads.
#[derive(Clone)]
pub enum Workers {
    /// Mainstem's workers, which run a message to completion on one thread.
    Scheduler(Scheduler),
    /// Tokio's work-stealing workers.
    Tokio(TokioWorkers),
}

/// Tokio's multi-threaded runtime. Each task that may block gets an additional, dedicated thread.
#[derive(Clone)]
pub struct TokioWorkers {
    handle: Handle,
    /// `None` after the shutdown.
    runtime: Arc<Mutex<Option<Runtime>>>,
    gauge: Arc<LoadGauge>,
    blocking: Arc<BlockingPool>,
}

// === impl Workers ===

impl Workers {
    /// Returns the real environment, with tasks that run on these workers.
    pub fn env(&self) -> Env {
        match self {
            Self::Scheduler(scheduler) => scheduler.env(),
            Self::Tokio(workers) => Env {
                tasks: Arc::new(workers.clone()),
                ..Env::real()
            },
        }
    }

    /// Runs `future` on the calling thread, with the sockets and timers of these workers.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        match self {
            Self::Scheduler(scheduler) => scheduler.block_on(future),
            Self::Tokio(workers) => workers.handle.block_on(future),
        }
    }

    /// Returns, for each worker, a value that stays the same while the worker is stuck in a task
    /// that must not block. The value is `None` if the worker runs no such task.
    pub fn progress(&self) -> Vec<Option<Duration>> {
        match self {
            Self::Scheduler(scheduler) => scheduler.busy_since(),
            Self::Tokio(workers) => workers.busy_durations(),
        }
    }

    /// Waits until [`Workers::progress`] may show a stuck worker. Returns at once for tokio's
    /// workers, which nothing else observes.
    pub async fn wait_until_suspect(&self) {
        if let Self::Scheduler(scheduler) = self {
            scheduler.wait_for_stuck_worker().await;
        }
    }

    /// Stops the workers and drops all tasks. Waits at most `timeout` for blocked threads.
    pub fn shut_down(&self, timeout: Duration) {
        match self {
            Self::Scheduler(scheduler) => scheduler.shut_down(timeout),
            Self::Tokio(workers) => workers.shut_down(timeout),
        }
    }
}

// === impl TokioWorkers ===

impl TokioWorkers {
    /// Starts `count` workers, which run until [`Workers::shut_down`].
    ///
    /// # Errors
    /// Fails if the operating system provides no file descriptor.
    pub fn start(count: NonZeroUsize) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(count.get())
            .thread_name("tokio-worker")
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Arc::new(Mutex::new(Some(runtime))),
            gauge: LoadGauge::new(count),
            blocking: BlockingPool::new(),
        })
    }

    fn shut_down(&self, timeout: Duration) {
        let clock = RealClock::new();
        let began = clock.now();
        let runtime = self.runtime.lock().take();
        if let Some(runtime) = runtime {
            runtime.shutdown_timeout(timeout);
        }

        let waited = clock.now().saturating_sub(began);
        self.blocking.shut_down(timeout.saturating_sub(waited));
    }

    /// Returns the total busy time of each worker, or `None` for a parked worker. A worker updates
    /// the total between tasks.
    fn busy_durations(&self) -> Vec<Option<Duration>> {
        let metrics = self.handle.metrics();
        let busy_duration = |worker| {
            let is_parked = metrics.worker_park_unpark_count(worker) % 2 == 1;
            (!is_parked).then(|| metrics.worker_total_busy_duration(worker))
        };
        (0..metrics.num_workers()).map(busy_duration).collect()
    }
}

impl Tasks for TokioWorkers {
    /// Spawns on the workers, even if the caller is a dedicated thread, whose own runtime has no
    /// sockets.
    fn spawn(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        self.handle.spawn(future);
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

    fn cpu_load(&self) -> CpuLoad {
        self.gauge.load()
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;

    #[test]
    fn a_worker_of_tokio_shows_no_progress_while_it_is_blocked_and_none_when_it_is_idle() {
        let workers = Workers::Tokio(TokioWorkers::start(NonZeroUsize::MIN).unwrap());
        let ((entered, inside), (release, released)) = (mpsc::channel(), mpsc::channel::<()>());
        let wait_until_idle = || {
            while workers.progress() != [None] {
                thread::sleep(Duration::from_millis(1));
            }
        };
        wait_until_idle();
        workers.env().spawn("blocked", async move {
            entered.send(()).unwrap();
            _ = released.recv();
        });
        inside.recv().unwrap();
        let blocked = workers.progress();
        assert!(matches!(blocked[..], [Some(_)]));
        assert_eq!(workers.progress(), blocked);
        drop(release);
        wait_until_idle();
        workers.shut_down(Duration::from_secs(30));
    }
}
