//! The quotas of one request. A client over its quota gets the response at once, with the time to
//! wait, and the connection is not read for that time (KIP-219).

use std::{
    future::poll_fn,
    pin::Pin,
    sync::atomic::{AtomicI32, Ordering},
    time::Duration,
};

use mainstem_broker_kafka::security::{Meter, Rate};
use mainstem_env::Env;

/// The longest pause for the request time quota, as in Kafka. One slow request must not stop a
/// client for long.
const REQUEST_TIME_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Charges a request to the client's quotas, and keeps the longest pause that any quota demands.
pub(crate) struct Throttle<'a> {
    /// `None` during the login.
    meter: Option<&'a Meter>,
    pause_ms: AtomicI32,
}

// === impl Throttle ===

impl<'a> Throttle<'a> {
    pub(crate) fn new(meter: Option<&'a Meter>) -> Self {
        Self {
            meter,
            pause_ms: AtomicI32::new(0),
        }
    }

    /// The quota per second, if there is one.
    pub(crate) fn limit(&self, rate: Rate) -> Option<f64> {
        self.meter?.limit(rate)
    }

    /// Charges `amount`, and pauses the client if the quota is exceeded.
    pub(crate) fn charge(&self, rate: Rate, amount: usize) {
        self.pause(self.record(rate, amount));
    }

    /// Charges `amount` without pausing the client. Returns the time until the client is within its
    /// quota again.
    pub(crate) fn record(&self, rate: Rate, amount: usize) -> Duration {
        self.meter
            .map_or(Duration::ZERO, |meter| meter.charge(rate, amount as u64))
    }

    /// Returns whether the client is over its quota already, and if so pauses the client.
    pub(crate) fn is_exceeded(&self, rate: Rate) -> bool {
        let pause = self.record(rate, 0);
        self.pause(pause);
        !pause.is_zero()
    }

    /// Runs a handler, and charges the time spent polling the handler. Waiting time is free.
    pub(crate) fn timed<F: Future>(
        &self,
        env: &Env,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        // Every handler has its own copy of this function, so the copy is kept free of async code.
        let is_limited = self.limit(Rate::RequestMicros).is_some();
        let mut busy = Duration::ZERO;
        poll_fn(move |context| {
            let began = is_limited.then(|| env.now());
            let polled = work.as_mut().poll(context);
            if let Some(began) = began {
                busy += env.now().saturating_sub(began);
                if polled.is_ready() {
                    self.charge_time(busy);
                }
            }
            polled
        })
    }

    fn charge_time(&self, busy: Duration) {
        let micros = usize::try_from(busy.as_micros()).unwrap_or(usize::MAX);
        let pause = self.record(Rate::RequestMicros, micros);
        self.pause(pause.min(REQUEST_TIME_PAUSE_MAX));
    }

    /// The value of `throttle_time_ms`.
    pub(crate) fn time_ms(&self) -> i32 {
        self.pause_ms.load(Ordering::Relaxed)
    }

    /// The time for which the connection is not read.
    pub(crate) fn time(&self) -> Duration {
        Duration::from_millis(self.time_ms().unsigned_abs().into())
    }

    fn pause(&self, pause: Duration) {
        if !pause.is_zero() {
            // The pause is rounded up, because a client that has waited must be within its quota.
            let ms = i32::try_from(pause.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX);
            self.pause_ms.fetch_max(ms, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_pause_counts_and_is_rounded_up() {
        let throttle = Throttle::new(None);
        throttle.charge(Rate::ProducedBytes, 1 << 30);
        assert_eq!(throttle.time_ms(), 0);
        throttle.pause(Duration::from_micros(2001));
        throttle.pause(Duration::from_nanos(1));
        assert_eq!(throttle.time(), Duration::from_millis(3));
        throttle.pause(Duration::MAX);
        assert_eq!(throttle.time_ms(), i32::MAX);
    }
}
