//! openraft's timers, tasks and randomness, taken from the injected environment.
//!
//! openraft calls its runtime through functions without a receiver, so the environment is a
//! task-local value. [`EnvRaft`] sets the environment for every call, and every task that openraft
//! spawns inherits the value. The binary uses the operating system's environment, and in a
//! simulation each node has its own.

use std::{
    fmt::{self, Debug, Formatter},
    future::Future,
    ops::{Add, AddAssign, Sub, SubAssign},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use mainstem_env::{BoxFuture, Elapsed, Env, next_tick};
use openraft::{AsyncRuntime, Raft, async_runtime::AsyncOneshotSendExt, error::Fatal};
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    task::futures::TaskLocalFuture,
};

use super::{Metrics, NodeId, Types};

tokio::task_local! {
    /// The environment of the current task.
    static ENV: Env;
    /// The flag that lifts the innermost [`Timeout`] around the current future.
    static IS_LIFTED: Arc<AtomicBool>;
}

/// The async runtime that openraft uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EnvRuntime;

/// Time since the origin of the environment's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EnvInstant(Duration);

/// A sleep of the environment.
pub(crate) struct Sleep(
    // openraft requires `Sync`, which a boxed future lacks. The future is only polled through
    // `&mut`, so the lock is never taken.
    Mutex<BoxFuture<'static, ()>>,
);

/// A future with a timeout, which the future may lift ([`lift_timeout`]).
pub(crate) struct Timeout<F> {
    future: Pin<Box<TaskLocalFuture<Arc<AtomicBool>, F>>>,
    is_lifted: Arc<AtomicBool>,
    limit: Sleep,
}

/// The handle of a spawned task. The task continues if the handle is dropped.
pub(crate) struct TaskHandle<T>(oneshot::Receiver<T>);

/// The error of a task that ended without a result, because the task panicked or its runtime
/// stopped.
#[derive(Debug, thiserror::Error)]
#[error("task panicked or was cancelled")]
pub(crate) struct TaskLost;

/// The environment's randomness.
pub(crate) struct EnvRng(Env);

/// The sending half of a channel for one value.
pub(crate) struct OneshotSender<T>(oneshot::Sender<T>);

/// An openraft node whose every call runs within the environment, because even openraft's error
/// paths use timers.
pub(crate) struct EnvRaft {
    env: Env,
    raft: Raft<Types>,
}

/// Runs `future`, and every task that openraft spawns from it, in `env`.
fn within<F: Future>(env: &Env, future: F) -> TaskLocalFuture<Env, F> {
    ENV.scope(env.clone(), future)
}

/// Runs `work`, which is not a future, in `env`.
#[cfg(test)]
pub(crate) fn within_sync<T>(env: &Env, work: impl FnOnce() -> T) -> T {
    ENV.sync_scope(env.clone(), work)
}

/// Lifts the timeout that openraft has put around the calling request. That timeout is fixed, so a
/// request that is too large for its line would be abandoned and sent again for ever. The caller
/// must pass the timeout to the transport, which counts from the last progress.
pub(super) fn lift_timeout() {
    // A request without a timeout has nothing to lift.
    let _ = IS_LIFTED.try_with(|is_lifted| is_lifted.store(true, Ordering::Relaxed));
}

fn current<T>(use_env: impl FnOnce(&Env) -> T) -> T {
    // A fallback to real time would go unnoticed in a simulation.
    ENV.try_with(use_env)
        .expect("openraft is started within an environment")
}

// === impl EnvRaft ===

impl EnvRaft {
    /// Creates a node. `making` is a call of [`Raft::new`].
    pub(crate) async fn start(
        env: &Env,
        making: impl Future<Output = Result<Raft<Types>, Fatal<NodeId>>>,
    ) -> Result<Self, Fatal<NodeId>> {
        Ok(Self {
            env: env.clone(),
            raft: within(env, making).await?,
        })
    }

    /// Calls the node within the environment.
    pub(crate) fn call<'a, F: Future + 'a>(
        &'a self,
        call: impl FnOnce(&'a Raft<Types>) -> F,
    ) -> TaskLocalFuture<Env, F> {
        within(&self.env, call(&self.raft))
    }

    /// Starts an election.
    pub(crate) async fn elect(&self) -> Result<(), Fatal<NodeId>> {
        self.call(async |raft| raft.trigger().elect().await).await
    }

    /// Sends an append to every other node, or schedules one for a node with an append in flight.
    pub(crate) async fn heartbeat(&self) -> Result<(), Fatal<NodeId>> {
        self.call(async |raft| raft.trigger().heartbeat().await)
            .await
    }

    /// Starts to build a snapshot, unless one is being built.
    pub(crate) async fn snapshot(&self) -> Result<(), Fatal<NodeId>> {
        self.call(async |raft| raft.trigger().snapshot().await)
            .await
    }

    /// Has the log purged up to and including `index`, as soon as no replication reads that part.
    pub(crate) async fn purge(&self, index: u64) -> Result<(), Fatal<NodeId>> {
        self.call(async |raft| raft.trigger().purge_log(index).await)
            .await
    }

    /// Runs `work` in the node's loop, after all earlier requests.
    pub(crate) fn in_loop(&self, work: impl FnOnce() + Send + 'static) {
        self.raft.external_request(move |_| work());
    }

    /// Returns a watch on the node's metrics. Needs no environment.
    pub(crate) fn metrics(&self) -> watch::Receiver<Metrics> {
        self.raft.metrics()
    }
}

// === impl EnvRuntime ===

impl AsyncRuntime for EnvRuntime {
    type JoinError = TaskLost;
    type JoinHandle<T: Send + 'static> = TaskHandle<T>;
    type Sleep = Sleep;
    type Instant = EnvInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = EnvRng;
    type OneshotSender<T: Send> = OneshotSender<T>;
    type OneshotReceiverError = oneshot::error::RecvError;
    type OneshotReceiver<T: Send> = oneshot::Receiver<T>;

    fn spawn<T>(future: T) -> TaskHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        current(|env| TaskHandle(env.start("raft", within(env, future))))
    }

    fn sleep(duration: Duration) -> Sleep {
        current(|env| Sleep(Mutex::new(env.sleep(duration))))
    }

    /// openraft calls this function only for its tick, which may come early. So the tick shares the
    /// wake-up of the node's other periodic work.
    fn sleep_until(deadline: EnvInstant) -> Sleep {
        current(|env| {
            let now = env.now();
            let due = deadline.0.min(next_tick(now, Duration::from_secs(1)));
            Sleep(Mutex::new(env.sleep(due.saturating_sub(now))))
        })
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        let is_lifted = Arc::new(AtomicBool::new(false));
        Timeout {
            future: Box::pin(IS_LIFTED.scope(Arc::clone(&is_lifted), future)),
            is_lifted,
            limit: Self::sleep(duration),
        }
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: EnvInstant, future: F) -> Timeout<F> {
        let left = current(|env| deadline.0.saturating_sub(env.now()));
        Self::timeout(left, future)
    }

    fn is_panic(_lost: &TaskLost) -> bool {
        // Tasks are never cancelled individually, and once the runtime has stopped no caller is
        // left.
        true
    }

    fn thread_rng() -> EnvRng {
        current(|env| EnvRng(env.clone()))
    }

    fn oneshot<T: Send>() -> (OneshotSender<T>, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (OneshotSender(sender), receiver)
    }
}

// === impl EnvInstant ===

impl openraft::Instant for EnvInstant {
    fn now() -> Self {
        current(|env| Self(env.now()))
    }
}

impl Add<Duration> for EnvInstant {
    type Output = Self;

    fn add(self, later: Duration) -> Self {
        Self(self.0.saturating_add(later))
    }
}

impl AddAssign<Duration> for EnvInstant {
    fn add_assign(&mut self, later: Duration) {
        *self = *self + later;
    }
}

impl Sub<Duration> for EnvInstant {
    type Output = Self;

    fn sub(self, earlier: Duration) -> Self {
        Self(self.0.saturating_sub(earlier))
    }
}

impl SubAssign<Duration> for EnvInstant {
    fn sub_assign(&mut self, earlier: Duration) {
        *self = *self - earlier;
    }
}

impl Sub for EnvInstant {
    type Output = Duration;

    /// Returns zero if `other` is later, like the standard library's instants.
    fn sub(self, other: Self) -> Duration {
        self.0.saturating_sub(other.0)
    }
}

// === impl Sleep ===

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.get_mut().as_mut().poll(context)
    }
}

// === impl Timeout ===

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        if self.is_lifted.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        Pin::new(&mut self.limit)
            .poll(context)
            .map(|()| Err(Elapsed))
    }
}

// === impl TaskHandle ===

impl<T> Future for TaskHandle<T> {
    type Output = Result<T, TaskLost>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|result| result.map_err(|_| TaskLost))
    }
}

// === impl EnvRng ===

impl rand_core::RngCore for EnvRng {
    fn next_u32(&mut self) -> u32 {
        rand_core::impls::next_u32_via_fill(self)
    }

    fn next_u64(&mut self) -> u64 {
        rand_core::impls::next_u64_via_fill(self)
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        self.0.random.fill(bytes);
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand_core::Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}

// === impl OneshotSender ===

impl<T: Send> AsyncOneshotSendExt<T> for OneshotSender<T> {
    fn send(self, value: T) -> Result<(), T> {
        self.0.send(value)
    }
}

impl<T> Debug for OneshotSender<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("OneshotSender")
    }
}
