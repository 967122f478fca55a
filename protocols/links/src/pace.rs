//! The rates of a link, which each direction has to itself.

use std::time::Duration;

use mainstem_env::Env;
use parking_lot::Mutex;

use crate::LinkSpec;

/// After an idle time, a paced link copies this much of its rate at once.
const BURST: Duration = Duration::from_millis(100);
/// The size that is assumed of a record that is not fetched yet.
const RECORD_BYTES: u64 = 256;

/// Messages and bytes in a second.
pub(crate) struct Rates([Option<u64>; 2]);

/// Paces the inbound records.
pub(crate) struct Pace {
    env: Env,
    rates: Rates,
    ready_at: Mutex<Duration>,
}

impl Rates {
    pub(crate) fn of(spec: &LinkSpec) -> Self {
        Self([spec.max_messages_per_second, spec.max_bytes_per_second])
    }

    /// When the next record may follow one of `bytes`, which was allowed from `ready_at` on.
    pub(crate) fn after(&self, ready_at: Duration, bytes: usize, now: Duration) -> Duration {
        let amounts = [1, bytes].into_iter().zip(self.0);
        let costs = amounts.filter_map(|(amount, rate)| Some(amount as f64 / rate?.max(1) as f64));
        match costs.map(Duration::from_secs_f64).max() {
            Some(cost) => ready_at.max(now.saturating_sub(BURST)) + cost,
            None => ready_at,
        }
    }
}

impl Pace {
    pub(crate) fn new(env: &Env, spec: &LinkSpec) -> Self {
        Self {
            env: env.clone(),
            rates: Rates::of(spec),
            ready_at: Mutex::default(),
        }
    }

    /// Counts a record of `bytes`, if the rates allow one now.
    pub(crate) fn admit(&self, bytes: usize) -> bool {
        if self.rates.0 == [None, None] {
            return true;
        }
        let now = self.env.now();
        let mut ready_at = self.ready_at.lock();
        let is_due = *ready_at <= now;
        if is_due {
            *ready_at = self.rates.after(*ready_at, bytes, now);
        }
        is_due
    }

    /// Waits until the rates allow a record.
    pub(crate) async fn ready(&self) {
        let ready_at = *self.ready_at.lock();
        let left = ready_at.saturating_sub(self.env.now());
        if !left.is_zero() {
            self.env.sleep(left).await;
        }
    }

    /// About what passes in a second, and at most `max`.
    pub(crate) fn fetch_bytes(&self, max: usize) -> usize {
        let [messages, bytes] = self.rates.0;
        let limits = [
            messages.map(|count| count.saturating_mul(RECORD_BYTES)),
            bytes,
        ];
        limits.into_iter().flatten().fold(max as u64, u64::min) as usize
    }
}
