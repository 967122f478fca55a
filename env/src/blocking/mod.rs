//! The threads that run a node's blocking work.
//!
//! A burst of work, such as the roll of many partitions, starts many threads. Tokio's pool gives
//! each later job to the thread that has waited longest, so a steady trickle keeps all of them
//! alive, with their stacks and their caches in the allocator. This pool gives a job to the thread
//! that finished last, so the threads that the load does not need stay idle and end.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::runtime::Handle;

/// The number of threads above which jobs wait. The limit is high, so that jobs on a stalled disk
/// hold up no others.
const THREADS_MAX: usize = 512;

/// The time without a job after which a thread ends.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// A set of threads that grows and shrinks with the number of concurrent jobs.
pub(crate) struct BlockingPool {
    threads_max: usize,
    idle_max: Duration,
    state: Mutex<BlockingState>,
    thread_ended: Condvar,
}

#[derive(Default)]
struct BlockingState {
    queue: VecDeque<Job>,
    /// The condition that each idle thread waits on. The last one is woken first.
    idle: Vec<Arc<Condvar>>,
    threads: usize,
    is_closed: bool,
}

struct Job {
    work: Box<dyn FnOnce() + Send>,
    /// The caller's tokio runtime, which the work may use too.
    runtime: Option<Handle>,
}

// === impl BlockingPool ===

impl BlockingPool {
    pub(crate) fn new() -> Arc<Self> {
        Self::with_limits(THREADS_MAX, IDLE_MAX)
    }

    fn with_limits(threads_max: usize, idle_max: Duration) -> Arc<Self> {
        Arc::new(Self {
            threads_max,
            idle_max,
            state: Mutex::default(),
            thread_ended: Condvar::new(),
        })
    }

    /// Runs `work` on a thread of the pool. Drops `work` if the pool is shut down.
    ///
    /// # Panics
    /// Panics if the pool has no thread, and the operating system provides none.
    pub(crate) fn run(self: &Arc<Self>, work: Box<dyn FnOnce() + Send>) {
        let runtime = Handle::try_current().ok();
        let job = Job { work, runtime };

        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.queue.push_back(job);

        if let Some(idle) = state.idle.pop() {
            drop(state);
            idle.notify_one();
        } else if state.threads < self.threads_max {
            let pool = Arc::clone(self);
            let thread = thread::Builder::new().name("blocking".to_owned());
            match thread.spawn(move || pool.serve()) {
                Ok(_) => state.threads += 1,
                // The job waits for one of the busy threads.
                Err(error) => assert!(state.threads > 0, "failed to start a thread: {error}"),
            }
        }
    }

    /// Rejects further jobs, and waits at most `timeout` for the accepted ones.
    pub(crate) fn shut_down(&self, timeout: Duration) {
        let mut state = self.state.lock();
        state.is_closed = true;
        for idle in state.idle.drain(..) {
            idle.notify_one();
        }

        let has_threads = |state: &mut BlockingState| state.threads > 0;
        self.thread_ended
            .wait_while_for(&mut state, has_threads, timeout);
    }

    /// Runs jobs on the calling thread, until none has come for too long.
    fn serve(&self) {
        let woken = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            while let Some(job) = state.queue.pop_front() {
                MutexGuard::unlocked(&mut state, || job.run());
            }
            if state.is_closed {
                break;
            }

            state.idle.push(Arc::clone(&woken));
            woken.wait_for(&mut state, self.idle_max);

            // A caller that has a job for this thread takes the thread off the list.
            let listed_at = state.idle.iter().position(|idle| Arc::ptr_eq(idle, &woken));
            if let Some(position) = listed_at {
                state.idle.remove(position);
                break;
            }
        }

        state.threads -= 1;
        self.thread_ended.notify_all();
    }
}

// === impl Job ===

impl Job {
    fn run(self) {
        let _context = self.runtime.as_ref().map(Handle::enter);
        // The panic hook has reported a panic, and the other jobs still need this thread.
        let _ = catch_unwind(AssertUnwindSafe(self.work));
    }
}

#[cfg(test)]
mod tests;
