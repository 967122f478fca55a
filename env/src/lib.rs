//! A node's interface to the outside world: file system, network, clock, timers, randomness, the
//! spawning of tasks and the budget of memory.
//!
//! Every higher crate reaches the world only through an [`Env`], so that the binary's own crates
//! can run in a deterministic simulation that replaces the `Env`. The real implementations
//! ([`Env::real`]) are in this crate, and simulated ones are with the tests. This crate must
//! contain no policy, protocol or storage logic.
//!
//! All instants are a [`Duration`] since an arbitrary origin ([`Clock::now`]). Wall-clock time is
//! used only for stored timestamps ([`Clock::wall_ms`]), whose ages come from a [`Timeline`].

mod admission;
mod blocking;
mod budget;
mod clock;
mod cores;
mod cpu_load;
mod fs;
mod memfs;
mod memory;
mod metric;
mod net;
mod random;
mod scheduler;
mod seldom;
mod tasks;
mod tick;
mod timeline;
mod timer;
mod unfinished;
mod workers;

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

pub use admission::{AdmissionClass, AdmissionLoad, AdmissionQueue};
pub use budget::{TURN_BYTES, charge_work};
pub use clock::{Clock, RealClock};
pub use cores::{WORKERS_MAX, WORKERS_VARIABLE, core_count, worker_count};
pub use cpu_load::CpuLoad;
pub use fs::{DirEntry, DirLock, File, FilePosition, Fs, OpenMode, RealFs, Space};
pub use memfs::MemFs;
pub use memory::{Memory, MemoryKind, MemoryLease, MemoryShare, MemoryWait};
pub use net::{FileSender, Listener, Net, Pacer, RealNet, Stream, TcpControl};
pub use random::{Random, RealRandom, SeededRandom};
pub use scheduler::{Scheduler, SchedulerOptions};
pub use seldom::Seldom;
pub use tasks::{RealTasks, Tasks};
pub use tick::next_tick;
pub use timeline::{ClockStep, ClockSteps, Timeline};
pub use timer::Timer;
pub use unfinished::{Unfinished, UnfinishedWork};
pub use workers::{TokioWorkers, Workers};

/// A boxed future, the return type of async methods in object-safe traits.
///
/// Large public functions that do not run for each record also return this type. Otherwise each
/// crate that awaits an `async fn` compiles the function again, with everything that the function
/// awaits or spawns, and at that crate's optimisation level.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The outside world of one node. Cheap to clone.
#[derive(Clone)]
pub struct Env {
    /// The monotonic clock, the wall clock and timers.
    pub clock: Arc<dyn Clock>,
    pub random: Arc<dyn Random>,
    pub fs: Arc<dyn Fs>,
    /// Listening and connecting.
    pub net: Arc<dyn Net>,
    /// Asynchronous tasks and blocking work.
    pub tasks: Arc<dyn Tasks>,
}

/// The error of an [`Env::timeout`] that has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

// === impl Env ===

impl Env {
    /// Creates the real environment: the operating system and the current tokio runtime.
    pub fn real() -> Self {
        Self {
            clock: Arc::new(RealClock::new()),
            random: Arc::new(RealRandom),
            fs: Arc::new(RealFs),
            net: Arc::new(RealNet),
            tasks: Arc::new(RealTasks),
        }
    }

    /// Returns the same environment with another file system, for tests and fault injection.
    pub fn with_fs(mut self, fs: Arc<dyn Fs>) -> Self {
        self.fs = fs;
        self
    }

    /// Returns the same environment with a budget of memory, which all its clones share.
    pub fn with_memory(mut self, memory: Memory) -> Self {
        let tasks = self.tasks;
        self.tasks = Arc::new(memory::BudgetedTasks { tasks, memory });
        self
    }

    /// Returns the node's budget of memory, which is unlimited unless [`Env::with_memory`] set one.
    pub fn memory(&self) -> &Memory {
        self.tasks.memory().unwrap_or_else(|| Memory::unlimited())
    }

    /// Returns how scarce the node's CPU is. Work that could wait for a batch asks this each time,
    /// which also keeps the measurement going. Only [`Workers`] measure. Any other environment, such
    /// as the simulation's, is always very busy.
    pub fn cpu_load(&self) -> CpuLoad {
        self.tasks.cpu_load()
    }

    /// Returns the time since an arbitrary origin. The value never decreases.
    #[inline]
    pub fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Like [`Env::now`], but includes the time for which the machine was suspended or paused. See
    /// [`Clock::uptime`].
    #[inline]
    pub fn uptime(&self) -> Duration {
        self.clock.uptime()
    }

    /// Waits while the clock may have missed time and is being compared with those of other nodes.
    /// Call it before work that stamps or expires a client's data. It nearly always returns at once.
    pub async fn clocks_compared(&self) {
        if let Some(comparison) = self.clock.pending_comparison() {
            comparison.await;
        }
    }

    /// Returns the milliseconds since the Unix epoch. The value may jump.
    #[inline]
    pub fn wall_ms(&self) -> i64 {
        self.clock.wall_ms()
    }

    /// Returns the host's own wall time, which tokens and certificates follow. See
    /// [`Clock::host_wall_ms`].
    pub fn host_wall_ms(&self) -> i64 {
        self.clock.host_wall_ms()
    }

    /// Returns the current wall time with the clock's known steps, which gives the age of a stored
    /// timestamp.
    #[inline]
    pub fn timeline(&self) -> Timeline {
        self.clock.timeline()
    }

    /// The timeline by which data is deleted; see [`Clock::deletion_timeline`].
    pub fn deletion_timeline(&self) -> Timeline {
        self.clock.deletion_timeline()
    }

    /// Completes after `duration`.
    #[inline]
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.clock.sleep(duration)
    }

    /// Completes at the [`next_tick`] of work that repeats every `period`. Periodic tasks pause with
    /// this method, so that they share one wake-up.
    pub fn sleep_until_tick(&self, period: Duration) -> BoxFuture<'static, ()> {
        let now = self.now();
        self.sleep(next_tick(now, period).saturating_sub(now))
    }

    /// Runs `future` for at most `duration`.
    pub async fn timeout<F: Future>(
        &self,
        duration: Duration,
        future: F,
    ) -> Result<F::Output, Elapsed> {
        let sleep = self.clock.sleep(duration);
        tokio::select! {
            biased;
            output = future => Ok(output),
            () = sleep => Err(Elapsed),
        }
    }

    /// Starts an asynchronous task. `name` is a label for diagnostics.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(name, Box::pin(future));
    }

    /// Starts a task, and returns a receiver for the result. The receiver fails only if the runtime
    /// has dropped the task.
    pub fn start<T: Send + 'static>(
        &self,
        name: &'static str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> tokio::sync::oneshot::Receiver<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.spawn(name, async move {
            // The send fails if the receiver is gone, and then no caller wants the value.
            let _ = sender.send(future.await);
        });
        receiver
    }

    /// Runs blocking work (fsync, directory operations, cold reads) off the async workers.
    ///
    /// Returns `None` only when the runtime is shutting down and dropped the work.
    pub async fn blocking<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.tasks.blocking(
            name,
            Box::new(move || {
                // The send fails if the caller was cancelled, and then no caller wants the value.
                let _ = sender.send(work());
            }),
        );
        receiver.await.ok()
    }

    /// Lets the other tasks of the current [round](Tasks::set_rounds) run first, so that the caller
    /// handles all their output at once. Returns at once if the node has no rounds.
    pub async fn run_last(&self) {
        let mut is_queued = false;
        let turn = std::future::poll_fn(|context| {
            if is_queued || !self.tasks.queue_last() {
                return std::task::Poll::Ready(());
            }
            is_queued = true;
            context.waker().wake_by_ref();
            std::task::Poll::Pending
        });
        turn.await;
    }

    /// Returns 64 random bits.
    pub fn random_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.random.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Returns 16 random bytes in the format of a version 4 UUID (RFC 9562).
    pub fn random_uuid(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        self.random.fill(&mut bytes);
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        bytes
    }
}

impl std::fmt::Debug for Env {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Env")
    }
}
