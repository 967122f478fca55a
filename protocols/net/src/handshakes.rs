//! The queue in which the TLS handshakes of all listeners wait for the CPU.
//!
//! A handshake runs on the workers, in steps that each process the bytes which have arrived. Each
//! step needs a [`Turn`], and keeps it until the worker's other ready tasks have run. So those tasks
//! wait for only a few steps, however many handshakes there are, and an otherwise idle node still
//! gives its handshakes all the turns that it can run. A handshake that waits for its peer has no
//! turn, and no place in the queue.
//!
//! Slow steps, as with a large RSA key, use at most half of the cores that are not hashing. Before
//! such a step, the worker hands its other tasks to a spare thread.

mod gate;
#[cfg(test)]
mod tests;

use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

use mainstem_env::{AdmissionClass, AdmissionLoad, AdmissionQueue, Env};
use parking_lot::Mutex;
use prometheus::{IntGauge, Registry};
use tokio::sync::oneshot;

pub(crate) use self::gate::HandshakeGate;

/// The duration from which a step is slow, and gets the only turn of its core.
const SLOW_STEP: Duration = Duration::from_millis(1);
/// The CPU time that the quick steps of one core should take together. In shorter rounds, logins
/// arrive so far apart that each needs its own write and its own replication.
const ROUND: Duration = Duration::from_millis(4);
/// The maximum number of turns for each core, however quick the steps are.
const TURNS_PER_CORE_MAX: u128 = 64;
/// The number of steps over which their duration is averaged.
const AVERAGED_STEPS: u32 = 8;

/// The queue of a node's TLS handshakes. Cheap to clone.
#[derive(Clone)]
pub struct HandshakeQueue(Arc<Mutex<Turns>>);

struct Turns {
    waiting: AdmissionQueue<oneshot::Sender<()>>,
    /// The number of turns that have been given and not returned.
    given: usize,
    workers: usize,
    /// The moving average of a step's duration.
    step: Duration,
    length: IntGauge,
}

/// The right to run one step, or a place in the queue for that right. Dropping it returns either.
struct Turn<'a> {
    queue: &'a HandshakeQueue,
    env: &'a Env,
    /// The number of the place in the queue. `None` if the turn was given at once.
    number: Option<u64>,
}

// === impl HandshakeQueue ===

impl HandshakeQueue {
    /// Creates the queue of a node whose tasks run on `workers` threads.
    pub fn new(workers: usize) -> Self {
        let help = "TLS handshakes that wait for their turn on the CPU.";
        let length = IntGauge::new("mainstem_tls_handshake_queue", help);
        Self(Arc::new(Mutex::new(Turns {
            waiting: AdmissionQueue::new(AdmissionLoad::default()),
            given: 0,
            workers,
            step: SLOW_STEP,
            length: length.expect("the name is valid"),
        })))
    }

    /// Changes the number of the node's workers.
    pub fn set_workers(&self, workers: usize) {
        self.0.lock().workers = workers;
    }

    /// Joins the queue of password hashes, which has this `load`. The two queues then know the same
    /// failed addresses, and handshakes take fewer cores while passwords are hashed.
    pub fn share_load(&self, load: AdmissionLoad) {
        self.0.lock().waiting.load = load;
    }

    /// Registers the metric of the queue's length.
    ///
    /// # Errors
    /// The metric is already registered.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        let length = self.0.lock().length.clone();
        registry.register(Box::new(length))
    }

    /// Waits for a turn.
    async fn turn<'a>(&'a self, env: &'a Env, class: AdmissionClass, address: IpAddr) -> Turn<'a> {
        let (number, given) = self.0.lock().request(class, address, env).unzip();
        let turn = Turn {
            queue: self,
            env,
            number,
        };
        if let Some(given) = given {
            // The sender is dropped unused only when `turn` leaves the queue.
            let _ = given.await;
        }
        turn
    }

    fn note_failure(&self, address: IpAddr, now: Duration) {
        self.0.lock().waiting.load.note_failure(address, now);
    }
}

impl fmt::Debug for HandshakeQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HandshakeQueue").finish_non_exhaustive()
    }
}

// === impl Turns ===

impl Turns {
    /// Whether another turn may be given. Slow steps get half of the cores that hash no password.
    fn has_room(&self) -> bool {
        let cores = (self.workers.saturating_sub(self.waiting.load.hashes()) / 2).max(1);
        if self.step >= SLOW_STEP {
            return self.given < cores;
        }
        let per_core = ROUND.as_nanos() / self.step.as_nanos().max(1);
        self.given < cores * per_core.min(TURNS_PER_CORE_MAX) as usize
    }

    /// Gives a turn at once and returns `None`, or returns a place in the queue.
    fn request(
        &mut self,
        class: AdmissionClass,
        address: IpAddr,
        env: &Env,
    ) -> Option<(u64, oneshot::Receiver<()>)> {
        if self.waiting.is_empty() && self.has_room() {
            self.given += 1;
            return None;
        }
        let (give, given) = oneshot::channel();
        let number = self.waiting.push(class, address, give, env.now());
        self.length.inc();
        Some((number, given))
    }
}

// === impl Turn ===

impl Turn<'_> {
    /// Runs the step, and returns the turn once the worker's other tasks have run.
    async fn run<T>(self, step: impl Future<Output = T>) -> T {
        if self.queue.0.lock().step > SLOW_STEP {
            // The worker's other tasks move to a spare thread, and share the CPU with the step.
            self.env.tasks.will_block();
        }
        let began = self.env.now();
        let output = step.await;
        let took = self.env.now().saturating_sub(began);
        {
            let mut turns = self.queue.0.lock();
            turns.step = (turns.step * (AVERAGED_STEPS - 1) + took) / AVERAGED_STEPS;
        }
        tokio::task::yield_now().await;
        output
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut turns = self.queue.0.lock();
        let place = self.number.and_then(|number| turns.waiting.remove(number));
        if place.is_none() {
            turns.given -= 1;
        }
        let mut next = Vec::new();
        while !turns.waiting.is_empty() && turns.has_room() {
            next.extend(turns.waiting.pop(self.env.now()));
            turns.given += 1;
        }
        turns.length.set(turns.waiting.len() as i64);
        drop(turns);
        for give in next {
            // A handshake that has just ended returns this turn when its own `Turn` is dropped.
            let _ = give.send(());
        }
    }
}
