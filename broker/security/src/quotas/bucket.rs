//! A token bucket that holds a few seconds of its rate, and may go into debt.

use std::time::Duration;

/// The longest pause, which is the most that fits into Kafka's `throttle_time_ms`.
const PAUSE_MAX: Duration = Duration::from_millis(i32::MAX as u64);

/// A token bucket that counts the tokens used rather than the tokens left. So a new bucket is full
/// at any rate, and a changed rate also applies to the debt.
#[derive(Debug)]
pub(super) struct Bucket {
    /// The capacity, in seconds of the rate.
    burst_s: f64,
    used: f64,
    per_second: f64,
    at: Duration,
}

// === impl Bucket ===

impl Bucket {
    pub(super) fn new(burst_s: f64) -> Self {
        Self {
            burst_s,
            used: 0.0,
            per_second: 0.0,
            at: Duration::ZERO,
        }
    }

    /// Takes `amount`, and returns the time until the bucket has no debt.
    pub(super) fn charge(&mut self, per_second: f64, amount: f64, now: Duration) -> Duration {
        self.used = self.used_at(now) + amount;
        self.per_second = per_second;
        self.at = self.at.max(now);
        let seconds = (self.used / per_second - self.burst_s).clamp(0.0, PAUSE_MAX.as_secs_f64());
        Duration::try_from_secs_f64(seconds).unwrap_or(PAUSE_MAX)
    }

    pub(super) fn is_full(&self, now: Duration) -> bool {
        self.used_at(now) <= 0.0
    }

    fn used_at(&self, now: Duration) -> f64 {
        let refilled = now.saturating_sub(self.at).as_secs_f64() * self.per_second;
        (self.used - refilled).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_client_that_obeys_its_pauses_gets_the_rate_and_one_burst() {
        let (mut bucket, mut now) = (Bucket::new(1.0), SECOND * 1000);
        for _ in 0..110 {
            now += bucket.charge(10.0, 1.0, now);
        }
        assert!((now.as_secs_f64() - 1010.0).abs() < 1e-3, "{now:?}");
        assert!(!bucket.is_full(now));
        assert!(bucket.is_full(now + SECOND * 2));
    }

    #[test]
    fn idle_time_earns_one_burst_and_no_more() {
        let mut bucket = Bucket::new(11.0);
        for now in [SECOND, SECOND * 1000] {
            assert_eq!(bucket.charge(10.0, 110.0, now), Duration::ZERO);
            assert_eq!(bucket.charge(10.0, 10.0, now), SECOND);
        }
    }

    #[test]
    fn a_raised_rate_shortens_the_debt() {
        let mut bucket = Bucket::new(1.0);
        assert_eq!(bucket.charge(10.0, 1000.0, SECOND), SECOND * 99);
        assert_eq!(bucket.charge(500.0, 0.0, SECOND), SECOND);
        assert_eq!(
            bucket.charge(f64::MIN_POSITIVE, 0.0, SECOND).as_secs(),
            PAUSE_MAX.as_secs()
        );
    }
}
