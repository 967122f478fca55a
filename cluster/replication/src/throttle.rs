//! A rate limit in bytes per second for background work.

use std::time::Duration;

use mainstem_env::Env;
use parking_lot::Mutex;

/// The time by which a burst may run ahead of the rate.
const BURST: Duration = Duration::from_millis(100);
/// The interval at which a long wait checks for a new rate.
const RATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds the bytes per second of one kind of work: reads for followers that are not in sync, copies,
/// uploads.
pub struct Throttle {
    env: Env,
    /// Returns the current rate in bytes per second.
    rate: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The time at which the bytes taken so far are paid off, and the rate used to compute that
    /// time.
    due: Mutex<(Duration, u64)>,
}

// === impl Throttle ===

impl Throttle {
    /// Allows `rate` bytes per second.
    pub fn new(env: &Env, rate: u64) -> Self {
        Self::changing(env, move || rate)
    }

    /// Allows as many bytes per second as `rate` returns. A change of the rate clears the
    /// accumulated debt.
    pub fn changing(env: &Env, rate: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self {
            env: env.clone(),
            due: Mutex::new((env.now(), rate())),
            rate: Box::new(rate),
        }
    }

    /// Accounts for `bytes`, which were read or are about to be read, and waits until the rate
    /// allows more.
    pub async fn take(&self, bytes: usize) {
        let rate = (self.rate)();
        let until = {
            let now = self.env.now();
            let mut due = self.due.lock();
            let from = if due.1 == rate { due.0.max(now) } else { now };
            let cost = bytes as f64 / rate.max(1) as f64;
            *due = (from + Duration::from_secs_f64(cost), rate);
            due.0.saturating_sub(BURST)
        };
        while self.env.now() < until && (self.rate)() == rate {
            let wait = until.saturating_sub(self.env.now());
            self.env.sleep(wait.min(RATE_CHECK_INTERVAL)).await;
        }
    }
}
