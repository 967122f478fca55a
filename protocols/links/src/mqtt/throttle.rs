//! Learns the rate at which a remote accepts messages. This module does no I/O.
//!
//! There is no limit until the remote throttles or discards a message. Each such event cuts the
//! rate to below the accepted rate, and each acknowledgement raises the rate a little.

use std::time::Duration;

/// The share of the rate that is left after a cut.
const CUT_TO: f64 = 0.7;
/// The lowest rate, in messages a second.
const RATE_MIN: f64 = 0.5;
/// Fewer accepted messages in a second say nothing about the remote's limit.
const MEASURABLE_FROM: f64 = 20.0;
/// An acknowledgement adds this to the rate, which so grows by 5 % in a second. While the limit is not known, each
/// acknowledgement adds 1.
const RAISE: f64 = 0.05;
/// The time after a cut from which the limit counts as unknown. The rate would have met an
/// unchanged limit again by then.
const SEARCH_AFTER: Duration = Duration::from_secs(15);
/// After an idle time, the link may send the messages of this duration at once.
const BURST: Duration = Duration::from_millis(20);

/// The send time of a message, and the messages per second that the remote accepted at that time.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) sent_at: Duration,
    accepted: u32,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    rate: Option<f64>,
    is_searching: bool,
    ready_at: Duration,
    cut_at: Option<Duration>,
    /// The current second. `counts` holds the acknowledgements of this second and the previous one.
    second: u64,
    counts: [u32; 2],
}

impl Throttle {
    /// Returns the earliest time for the next message.
    pub(super) fn ready_at(&self) -> Duration {
        self.ready_at
    }

    fn recently_accepted(&mut self, now: Duration) -> u32 {
        match now.as_secs().saturating_sub(self.second) {
            0 => {}
            1 => self.counts = [0, self.counts[0]],
            _ => self.counts = [0, 0],
        }
        self.second = now.as_secs();
        self.counts[0].max(self.counts[1])
    }

    pub(super) fn send(&mut self, now: Duration) -> Sample {
        if let Some(rate) = self.rate {
            let since = self.ready_at.max(now.saturating_sub(BURST));
            self.ready_at = since + Duration::from_secs_f64(1.0 / rate);
        }
        Sample {
            sent_at: now,
            accepted: self.recently_accepted(now),
        }
    }

    pub(super) fn accept(&mut self, now: Duration) {
        self.recently_accepted(now);
        self.counts[0] = self.counts[0].saturating_add(1);
        self.is_searching |= self.cut_at.is_some_and(|at| now > at + SEARCH_AFTER);
        if let Some(rate) = &mut self.rate {
            *rate += if self.is_searching { 1.0 } else { RAISE };
        }
    }

    /// Allows one more message a second, up to a rate that burdens no remote.
    pub(super) fn hasten(&mut self) {
        if let Some(rate) = self.rate.as_mut().filter(|rate| **rate < MEASURABLE_FROM) {
            *rate += 1.0;
        }
    }

    /// Lowers the rate to at most `rate`.
    pub(super) fn limit(&mut self, rate: f64) {
        self.rate = Some(self.rate.map_or(rate, |own| own.min(rate)));
    }

    /// Sets a rate that floods no remote and leaves room for all that passes, after a failure whose
    /// cause is not known. Returns that rate.
    pub(super) fn probe(&mut self, sample: Sample, now: Duration) -> f64 {
        let measured = f64::from(sample.accepted.max(self.recently_accepted(now)));
        self.is_searching = true;
        *self.rate.insert(MEASURABLE_FROM + 2.0 * measured)
    }

    /// Cuts the rate because the remote did not accept the message of `sample`. Returns the new
    /// rate, or `None` if the rate was already cut after that message was sent.
    pub(super) fn slow_down(&mut self, sample: Sample, now: Duration) -> Option<f64> {
        if self.cut_at.is_some_and(|at| sample.sent_at <= at) {
            return None;
        }
        let measured = f64::from(sample.accepted.max(self.recently_accepted(now)));
        let former = self.rate.unwrap_or(f64::INFINITY);
        self.is_searching = measured < MEASURABLE_FROM && former > MEASURABLE_FROM;
        let rate = RATE_MIN.max(CUT_TO * former.min(measured.max(MEASURABLE_FROM)));
        self.rate = Some(rate);
        self.cut_at = Some(now);
        // The remote has no room left just now.
        self.ready_at = now + Duration::from_secs_f64(1.0 / rate);
        self.rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_settles_below_a_remotes_limit() {
        for limit in [2.0, 100.0, 5000.0] {
            let (mut throttle, mut now) = (Throttle::default(), Duration::ZERO);
            let (mut tokens, mut accepted, mut rejected) = (10.0, 0.0, 0.0);
            while now.as_secs() < 60 {
                let next = throttle.ready_at().max(now + Duration::from_micros(10));
                tokens = f64::min(10.0, tokens + (next - now).as_secs_f64() * limit);
                now = next;
                let sample = throttle.send(now);
                if tokens >= 1.0 {
                    tokens -= 1.0;
                    accepted += 1.0;
                    throttle.accept(now);
                } else {
                    rejected += 1.0;
                    throttle.slow_down(sample, now);
                }
            }
            assert!(accepted > 60.0 * limit * 0.65, "{accepted} at {limit}");
            assert!(rejected < 30.0, "{rejected} at {limit}");
        }
    }
}
