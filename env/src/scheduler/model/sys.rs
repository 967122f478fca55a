//! `../sys.rs` for the model check: the same interface on shuttle, which chooses the thread that takes each step.

use std::{
    cell::Cell,
    io,
    ops::{Deref, DerefMut},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::{Duration, Instant},
};

use shuttle::{rand::Rng, sync};
pub(super) use shuttle::{
    sync::atomic::{AtomicBool, AtomicUsize},
    thread, thread_local,
};

use super::SLICE;
use crate::{BoxFuture, Clock};

// === time ===

std::thread_local! {
    /// Shuttle runs all threads of an execution on one real thread.
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// A clock on which slices may pass before any reading, so any poll may be slow and any task may be
/// the last of a slice.
pub(super) struct RealClock;

impl RealClock {
    pub(super) fn new() -> Self {
        NOW.set(Duration::ZERO);
        Self
    }
}

impl Clock for RealClock {
    fn now(&self) -> Duration {
        if shuttle::rand::thread_rng().gen_ratio(1, 8) {
            // Two slices are slow only for a task that may block, and 17 make any task slow at once.
            let slices = if shuttle::rand::thread_rng().gen_ratio(1, 2) {
                2
            } else {
                17
            };
            NOW.set(NOW.get() + SLICE * slices);
        }
        NOW.get()
    }

    fn wall_ms(&self) -> i64 {
        unreachable!("the scheduler reads no wall clock")
    }

    fn sleep(&self, _duration: Duration) -> BoxFuture<'static, ()> {
        unreachable!("the scheduler sets no timer")
    }
}

/// An alarm that may ring at any step after it was set.
#[derive(Default)]
pub(super) struct Alarm {
    delay: Mutex<Option<Duration>>,
    changed: Condvar,
}

impl Alarm {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self::default())
    }

    pub(super) fn set(&self, delay: Duration) {
        *self.delay.lock() = Some(delay);
        self.changed.notify_one();
    }

    pub(super) fn clear(&self) {
        *self.delay.lock() = None;
    }

    pub(super) fn wait(&self) {
        thread::yield_now();
        let mut delay = self.delay.lock();
        self.changed.wait_while(&mut delay, |delay| delay.is_none());
        NOW.set(NOW.get() + delay.take().unwrap());
    }
}

// === parking_lot ===

#[derive(Default)]
pub(super) struct Mutex<T>(sync::Mutex<T>);

/// A mutex guard. The option is `None` only during a wait.
pub(super) struct MutexGuard<'a, T>(Option<sync::MutexGuard<'a, T>>);

#[derive(Default)]
pub(super) struct RwLock<T>(sync::RwLock<T>);

#[derive(Default)]
pub(super) struct Condvar(sync::Condvar);

/// The result of a wait. No wait times out, because a timeout would hide a lost wake-up.
pub(super) struct Notified;

impl<T> Mutex<T> {
    pub(super) fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard(Some(self.0.lock().unwrap()))
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap()
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().unwrap()
    }
}

impl<T> RwLock<T> {
    pub(super) fn read(&self) -> sync::RwLockReadGuard<'_, T> {
        self.0.read().unwrap()
    }

    pub(super) fn write(&self) -> sync::RwLockWriteGuard<'_, T> {
        self.0.write().unwrap()
    }
}

impl Condvar {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(super) fn notify_all(&self) {
        self.0.notify_all();
    }

    pub(super) fn wait_while<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        mut condition: impl FnMut(&mut T) -> bool,
    ) {
        while condition(guard) {
            guard.0 = Some(self.0.wait(guard.0.take().unwrap()).unwrap());
        }
    }

    pub(super) fn wait_while_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        condition: impl FnMut(&mut T) -> bool,
        _deadline: Instant,
    ) -> Notified {
        self.wait_while(guard, condition);
        Notified
    }
}

impl Notified {
    pub(super) fn timed_out(&self) -> bool {
        false
    }
}

// === tokio ===

pub(super) struct Builder;

/// A model of tokio's runtime. As in tokio, an event wakes a task only while a thread is inside
/// [`Runtime::block_on`].
pub(super) struct Runtime(Handle);

#[derive(Clone, Default)]
pub(super) struct Handle(Arc<Parker>);

#[derive(Default)]
struct Parker {
    state: Mutex<Ready>,
    changed: Condvar,
}

#[derive(Default)]
struct Ready {
    is_woken: bool,
    events: Vec<Waker>,
}

impl Builder {
    pub(super) fn new_current_thread() -> Self {
        Self
    }

    pub(super) fn enable_all(self) -> Self {
        self
    }

    pub(super) fn thread_name(self, _name: &str) -> Self {
        self
    }

    pub(super) fn build(self) -> io::Result<Runtime> {
        Ok(Runtime(Handle::default()))
    }
}

impl Runtime {
    pub(super) fn handle(&self) -> &Handle {
        &self.0
    }

    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.0.0.block_on(future)
    }

    pub(super) fn shutdown_timeout(self, _timeout: Duration) {}
}

impl Handle {
    /// Runs `future` without delivering events.
    pub(super) fn block_on<F: Future>(&self, future: F) -> F::Output {
        Arc::<Parker>::default().block_on(future)
    }

    pub(super) fn enter(&self) -> impl Sized {}

    /// Makes a socket or a timer ready.
    pub(super) fn add_event(&self, waker: Waker) {
        self.0.state.lock().events.push(waker);
        self.0.changed.notify_one();
    }
}

impl Parker {
    fn block_on<F: Future>(self: &Arc<Self>, future: F) -> F::Output {
        let mut future = pin!(future);
        let waker = Waker::from(self.clone());
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            while !self.turn() {}
        }
    }

    /// Waits for events or a wake-up, and delivers the events. Returns whether the future is woken.
    fn turn(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |ready| {
            !ready.is_woken && ready.events.is_empty()
        });
        let ready = std::mem::take(&mut *state);
        drop(state);
        ready.events.into_iter().for_each(Waker::wake);
        ready.is_woken
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        self.state.lock().is_woken = true;
        self.changed.notify_one();
    }
}
