//! The rate at which a remote takes messages, learnt from its rejections and its silences. Pure.
//!
//! There is no limit until the first of those. Each one cuts the rate to below what the remote has accepted, and
//! each acknowledgement raises it a little.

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
/// The rate meets an unchanged limit again within this time, so after it the limit is not known.
const SEARCH_AFTER: Duration = Duration::from_secs(15);
/// After an idle time, the link sends this much of its rate at once.
const BURST: Duration = Duration::from_millis(20);

/// When a message was sent, and how many the remote accepted in a second then.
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
    /// The present second, and the acknowledgements in it and in the one before.
    second: u64,
    counts: [u32; 2],
}

impl Throttle {
    /// When the next message may be sent.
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

    /// The remote has not taken the message of `sample`. Returns the new rate, unless a cut since its sending
    /// has answered that already.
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
