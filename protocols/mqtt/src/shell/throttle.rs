//! Applies the quotas of one connection, by pausing the reading of publishes or the delivery of
//! messages.
//!
//! Traffic is charged after it has passed, and later traffic waits until the debt is paid. So a
//! message of any size passes, and the rate holds over time. A new connection first waits for any
//! existing debt, or reconnecting would evade the quota.

use std::{task::Context as TaskContext, time::Duration};

use mainstem_broker::security::{Meter, Rate};
use mainstem_env::{BoxFuture, Env};

/// The most traffic that passes between two charges, in seconds of quota and in addition to one
/// message. This bounds a connection's overshoot.
const STEP_SECONDS: f64 = 0.02;

/// The interval at which a paused connection checks whether its quota was raised or removed.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The largest debt at which [`Throttle::lift`] has an effect.
const LIFT_DEBT_MAX: Duration = Duration::from_secs(60);

/// The seconds between two reports to operators that a connection is paused.
const REPORT_INTERVAL_S: u64 = 10;

const READ_RATES: &[Rate] = &[Rate::MqttMessages, Rate::ProducedBytes];
const FEED_RATES: &[Rate] = &[Rate::ConsumedBytes];

/// One connection's meter, and the pauses that it asks for.
pub(crate) struct Throttle {
    meter: Meter,
    /// `None` while the connection is within its quotas.
    pauses: Option<Box<Pauses>>,
    /// The second of the monotonic clock from which a pause is reported again.
    next_report_s: u64,
}

/// The ends of a connection's pauses, as times of the injected monotonic clock.
#[derive(Default)]
struct Pauses {
    reading_until: Option<Duration>,
    feeding_until: Option<Duration>,
    /// True if reading is still charged, but no longer paused.
    is_lifted: bool,
    /// The rate that was last exceeded.
    exceeded: Option<Rate>,
    timer: Option<BoxFuture<'static, ()>>,
}

/// The uncharged traffic of one read or write batch.
pub(crate) struct Tally {
    rate: Rate,
    uncharged: usize,
    /// [`Throttle::step`], once the batch has something to count.
    step: Option<usize>,
}

// === impl Tally ===

impl Tally {
    pub(crate) fn new(rate: Rate) -> Self {
        Self {
            rate,
            uncharged: 0,
            step: None,
        }
    }
}

// === impl Throttle ===

impl Throttle {
    pub(crate) fn new(meter: Meter, now: Duration) -> Self {
        let mut throttle = Self {
            meter,
            pauses: None,
            next_report_s: 0,
        };
        for &rate in READ_RATES.iter().chain(FEED_RATES) {
            throttle.charge(rate, 0, now);
        }
        throttle
    }

    /// Whether [`Self::poll`] has anything to wait for.
    pub(crate) fn has_pauses(&self) -> bool {
        self.pauses.is_some()
    }

    /// Whether the next PUBLISH of the client must wait.
    pub(crate) fn is_reading_paused(&self) -> bool {
        self.pauses
            .as_ref()
            .is_some_and(|pauses| pauses.reading_until.is_some())
    }

    /// Whether the next PUBLISH to the client must wait.
    pub(crate) fn is_feeding_paused(&self) -> bool {
        self.pauses
            .as_ref()
            .is_some_and(|pauses| pauses.feeding_until.is_some())
    }

    /// Returns the name of the quota that pauses the connection, if a report of the pause is due.
    pub(crate) fn take_report(&mut self, now: Duration) -> Option<&'static str> {
        let rate = self.pauses.as_ref()?.exceeded?;
        if now.as_secs() < self.next_report_s {
            return None;
        }
        self.next_report_s = now.as_secs() + REPORT_INTERVAL_S;
        Some(rate.quota_name())
    }

    /// The amount that may pass between two charges; `usize::MAX` without a quota.
    pub(crate) fn step(&self, rate: Rate) -> usize {
        let limit = self.meter.limit(rate);
        limit.map_or(usize::MAX, |limit| (limit * STEP_SECONDS) as usize)
    }

    /// Counts traffic that has passed, and charges it once it reaches a step.
    pub(crate) fn count(&mut self, tally: &mut Tally, amount: usize, now: Duration) {
        tally.uncharged += amount;
        let rate = tally.rate;
        if tally.uncharged >= *tally.step.get_or_insert_with(|| self.step(rate)) {
            self.settle(tally, now);
        }
    }

    /// Charges the rest of a batch.
    pub(crate) fn settle(&mut self, tally: &mut Tally, now: Duration) {
        if tally.uncharged > 0 {
            self.charge(tally.rate, std::mem::take(&mut tally.uncharged), now);
        }
    }

    /// Stops pausing the reading of a connection that is about to end, because the client's unread
    /// packets would be lost. The traffic is still charged, and the next connection waits for that
    /// debt.
    ///
    /// Does nothing if the debt exceeds [`LIFT_DEBT_MAX`], so that takeovers cannot evade the
    /// quota.
    pub(crate) fn lift(&mut self) {
        let is_limited = |rate: &Rate| self.meter.limit(*rate).is_some();
        let may_pause = self.is_reading_paused() || READ_RATES.iter().any(is_limited);
        if !may_pause || debt(&self.meter, READ_RATES) > LIFT_DEBT_MAX {
            return;
        }
        let pauses = self.pauses.get_or_insert_default();
        pauses.is_lifted = true;
        pauses.reading_until = None;
    }

    /// Returns whether a pause has ended. The task is woken when the next pause may end.
    pub(crate) fn poll(&mut self, env: &Env, task: &mut TaskContext<'_>) -> bool {
        let mut has_resumed = false;
        while let Some(pauses) = &mut self.pauses {
            let ends = [pauses.reading_until, pauses.feeding_until];
            let Some(until) = ends.into_iter().flatten().min() else {
                if !pauses.is_lifted {
                    self.pauses = None;
                }
                break;
            };
            let sleep = || env.sleep(until.saturating_sub(env.now()).min(REVIEW_INTERVAL));
            let timer = pauses.timer.get_or_insert_with(sleep);
            if timer.as_mut().poll(task).is_pending() {
                break;
            }
            pauses.timer = None;
            let meter = &self.meter;
            let now = env.now();
            has_resumed |= review(&mut pauses.reading_until, debt(meter, READ_RATES), now);
            has_resumed |= review(&mut pauses.feeding_until, debt(meter, FEED_RATES), now);
        }
        has_resumed
    }

    fn charge(&mut self, rate: Rate, amount: usize, now: Duration) {
        let wait = self.meter.charge(rate, amount as u64);
        if wait.is_zero() {
            return;
        }
        let pauses = self.pauses.get_or_insert_default();
        pauses.exceeded = Some(rate);
        let until = if FEED_RATES.contains(&rate) {
            &mut pauses.feeding_until
        } else if pauses.is_lifted {
            return;
        } else {
            &mut pauses.reading_until
        };
        *until = (*until).max(Some(now.saturating_add(wait)));
        pauses.timer = None;
    }
}

/// The time until the debt of all `rates` is paid.
fn debt(meter: &Meter, rates: &[Rate]) -> Duration {
    let waits = rates.iter().map(|&rate| meter.charge(rate, 0));
    waits.max().unwrap_or_default()
}

/// Shortens a pause to the current debt, and returns whether that ends the pause. A pause is never
/// extended, because other connections may keep the bucket in debt forever, and each must get its
/// turn.
fn review(pause: &mut Option<Duration>, debt: Duration, now: Duration) -> bool {
    let Some(until) = *pause else {
        return false;
    };
    *pause = Some(until.min(now.saturating_add(debt))).filter(|&until| until > now);
    pause.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_review_shortens_a_pause_and_never_extends_it() {
        let seconds = Duration::from_secs;
        for (until, debt, expected) in [
            (Some(20), 50, Some(20)),
            (Some(20), 3, Some(13)),
            (Some(20), 0, None),
            (Some(10), 50, None),
            (None, 50, None),
        ] {
            let mut pause = until.map(seconds);
            let has_ended = review(&mut pause, seconds(debt), seconds(10));
            assert_eq!(pause, expected.map(seconds));
            assert_eq!(has_ended, until.is_some() && expected.is_none());
        }
    }
}
