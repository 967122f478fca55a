//! The age of a timestamp on a wall clock that may have been stepped.
//!
//! The difference of two wall times is no age: a box that boots 30 days behind and then learns the time
//! would find all that it has just written 30 days old. So the steps of the clock are recorded. They cut
//! the past into *periods* in which the clock ran evenly, and an age is the sum of the periods' lengths.
//!
//! ```text
//! wall time   ----[ period 0 ]· · · · · · · · · ·[ period 1 ]---->
//!                       ^    from    step       to          now
//!                     stamp
//! age = (from - stamp) + (now - to)
//! ```
//!
//! After a step back, periods overlap. A timestamp then counts as one of the latest period that can have
//! produced it, which gives it the lowest age.

use std::sync::Arc;

/// A timestamp may precede its period by this much, since the nodes' clocks differ a little.
const EARLY_MS_MAX: i64 = 10_000;
/// A timestamp may follow its period by this much. Nodes take a step one after another, and the end of a
/// period that a power cut has ended is only known roughly.
const LATE_MS_MAX: i64 = 15 * 60_000;

/// A jump of the wall clock, between two times in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockStep {
    /// The time that the clock showed before the step.
    pub from_ms: i64,
    /// The time that the clock showed after the step.
    pub to_ms: i64,
}

/// The known steps of a clock. Cheap to clone, and free without steps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockSteps {
    oldest_first: Option<Arc<[ClockStep]>>,
    /// Older steps have been forgotten.
    is_truncated: bool,
}

/// The present wall time, with the steps that have led to it.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    now_ms: i64,
    steps: ClockSteps,
}

// === impl ClockSteps ===

impl ClockSteps {
    /// The steps in the order in which they happened. `is_truncated` says that there were older ones.
    pub fn new(oldest_first: Vec<ClockStep>, is_truncated: bool) -> Self {
        Self {
            oldest_first: (!oldest_first.is_empty()).then(|| oldest_first.into()),
            is_truncated,
        }
    }

    /// The steps, oldest first.
    #[inline]
    pub fn as_slice(&self) -> &[ClockStep] {
        self.oldest_first.as_deref().unwrap_or_default()
    }
}

// === impl Timeline ===

impl Timeline {
    /// The timeline of a clock that shows `now_ms` and was never stepped.
    pub fn at(now_ms: i64) -> Self {
        Self::new(now_ms, ClockSteps::default())
    }

    /// The timeline of a clock that shows `now_ms` after `steps`.
    #[inline]
    pub fn new(now_ms: i64, steps: ClockSteps) -> Self {
        Self { now_ms, steps }
    }

    /// The wall time in milliseconds since the Unix epoch.
    #[inline]
    pub fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// The steps that have led to the present.
    pub fn steps(&self) -> &ClockSteps {
        &self.steps
    }

    /// The milliseconds that have passed since the clock showed `stamp_ms`; negative for the future.
    ///
    /// A time that a step has jumped over ages from that step: only a producer's own clock can have shown it.
    #[inline]
    pub fn age_ms(&self, stamp_ms: i64) -> i64 {
        match self.steps.oldest_first {
            None => self.now_ms.saturating_sub(stamp_ms),
            Some(_) => self.stepped_age_ms(stamp_ms),
        }
    }

    /// The present as the clock that showed `stamp_ms` would show it without later steps. A deadline that
    /// was computed from `stamp_ms` is compared with this.
    #[inline]
    pub fn now_for(&self, stamp_ms: i64) -> i64 {
        stamp_ms.saturating_add(self.age_ms(stamp_ms))
    }

    /// The wall time at which a deadline that was computed from `stamp_ms` is reached. A node has made that
    /// timestamp, so one in the future is from before a step back.
    pub fn due_ms(&self, stamp_ms: i64, deadline_ms: i64) -> i64 {
        let is_future = stamp_ms > self.now_ms.saturating_add(EARLY_MS_MAX);
        let earlier_age_ms = is_future.then(|| self.age_before_step_back_ms(stamp_ms));
        let age_ms = earlier_age_ms
            .flatten()
            .unwrap_or_else(|| self.age_ms(stamp_ms));
        let left_ms = deadline_ms.saturating_sub(stamp_ms.saturating_add(age_ms));
        self.now_ms.saturating_add(left_ms)
    }

    /// The age of a timestamp in the latest past period that has reached it.
    fn age_before_step_back_ms(&self, stamp_ms: i64) -> Option<i64> {
        let mut since_ms = 0_i64;
        let mut end_ms = self.now_ms;
        for step in self.steps.as_slice().iter().rev() {
            since_ms = since_ms.saturating_add(end_ms.saturating_sub(step.to_ms).max(0));
            end_ms = step.from_ms;
            if end_ms > step.to_ms && stamp_ms <= end_ms.saturating_add(LATE_MS_MAX) {
                return Some(since_ms.saturating_add(end_ms.saturating_sub(stamp_ms)));
            }
        }
        None
    }

    /// A wall time such that all timestamps before it are older than `age_ms`.
    pub fn cutoff_ms(&self, age_ms: i64) -> i64 {
        let mut cutoff_ms = self.now_ms.saturating_sub(age_ms);
        let mut left_ms = age_ms;
        let mut end_ms = self.now_ms;
        for step in self.steps.as_slice().iter().rev() {
            let length_ms = end_ms.saturating_sub(step.to_ms).max(0);
            if length_ms > left_ms {
                return cutoff_ms.min(end_ms.saturating_sub(left_ms));
            }
            cutoff_ms = cutoff_ms.min(step.to_ms);
            left_ms -= length_ms;
            end_ms = step.from_ms;
        }
        cutoff_ms.min(end_ms.saturating_sub(left_ms))
    }

    fn stepped_age_ms(&self, stamp_ms: i64) -> i64 {
        let wall_age_ms = self.now_ms.saturating_sub(stamp_ms);
        let is_past = wall_age_ms >= 0;

        // `since_ms` is the time that has passed since `end_ms`, the end of the period that is looked at.
        let mut since_ms: i64 = 0;
        let mut end_ms = self.now_ms;
        let mut jumped_over_ms = None;
        for step in self.steps.as_slice().iter().rev() {
            let period =
                step.to_ms.saturating_sub(EARLY_MS_MAX)..=end_ms.saturating_add(LATE_MS_MAX);
            if period.contains(&stamp_ms) {
                let age_ms = since_ms.saturating_add(end_ms.saturating_sub(stamp_ms));
                if is_past {
                    return age_ms.min(wall_age_ms);
                }
                // A timestamp just ahead of the present rather comes from a producer whose clock is fast.
                if step.to_ms > self.now_ms.saturating_add(LATE_MS_MAX) {
                    return age_ms;
                }
            }

            since_ms = since_ms.saturating_add(end_ms.saturating_sub(step.to_ms).max(0));
            if (step.from_ms..step.to_ms).contains(&stamp_ms) {
                jumped_over_ms.get_or_insert(since_ms);
            }
            end_ms = step.from_ms;
        }

        let is_of_first_period =
            !self.steps.is_truncated && stamp_ms <= end_ms.saturating_add(LATE_MS_MAX);
        let age_ms = if is_of_first_period {
            since_ms.saturating_add(end_ms.saturating_sub(stamp_ms))
        } else {
            jumped_over_ms.unwrap_or(since_ms)
        };
        age_ms.min(wall_age_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const DAY: i64 = 24 * HOUR;
    const T: i64 = 20_000 * DAY;

    fn timeline(steps: &[(i64, i64)], now_ms: i64) -> Timeline {
        let steps = steps
            .iter()
            .map(|&(from_ms, to_ms)| ClockStep { from_ms, to_ms });
        Timeline::new(now_ms, ClockSteps::new(steps.collect(), false))
    }

    #[test]
    fn a_step_forward_ages_nothing_and_later_timestamps_age_as_usual() {
        let time = timeline(&[(T - 30 * DAY, T)], T + 2 * HOUR);
        assert_eq!(time.age_ms(T - 30 * DAY - HOUR), 3 * HOUR);
        assert_eq!(time.age_ms(T - 10 * DAY), 2 * HOUR, "jumped over");
        assert_eq!(time.age_ms(T + HOUR), HOUR);
        assert_eq!(time.age_ms(T + 3 * HOUR), -HOUR);
        assert_eq!(time.due_ms(T - 30 * DAY, T - 29 * DAY), T + DAY);
        assert_eq!(time.cutoff_ms(HOUR), T + HOUR);
        assert_eq!(time.cutoff_ms(3 * HOUR), T - 30 * DAY - HOUR);
    }

    #[test]
    fn a_clock_that_was_ahead_for_a_moment_leaves_all_ages_right() {
        let ahead = T + 365 * DAY;
        let time = timeline(&[(T, ahead), (ahead + HOUR, T + HOUR)], T + DAY);
        assert_eq!(time.age_ms(T - DAY), 2 * DAY);
        assert_eq!(time.age_ms(ahead), DAY, "written meanwhile");
        assert_eq!(time.age_ms(T + 2 * HOUR), DAY - 2 * HOUR);
    }

    #[test]
    fn a_step_back_makes_nothing_older_than_the_wall_clock_says() {
        let time = timeline(&[(T + 8 * DAY, T)], T + HOUR);
        assert_eq!(time.age_ms(T - HOUR), 2 * HOUR);
        assert_eq!(time.age_ms(T + 2 * HOUR), -HOUR);
        assert_eq!(time.due_ms(T + 8 * DAY, T + 9 * DAY), T + DAY);
    }

    #[test]
    fn a_box_that_boots_in_1970_every_day_ages_its_data_by_its_uptime() {
        let boot = |day: i64| [(T + day * DAY - 12 * HOUR, 0), (60_000, T + day * DAY)];
        let steps: Vec<_> = (1..=10).flat_map(boot).collect();
        let time = timeline(&steps, T + 10 * DAY);
        assert_eq!(time.age_ms(T + 2 * DAY), 8 * (12 * HOUR + 60_000));
        assert_eq!(time.age_ms(30_000), 30_000, "of the last boot");
    }

    #[test]
    fn forgotten_steps_age_nothing() {
        let step = ClockStep {
            from_ms: T,
            to_ms: T + DAY,
        };
        let time = Timeline::new(T + 2 * DAY, ClockSteps::new(vec![step], true));
        assert_eq!(time.age_ms(T - 30 * DAY), DAY);
    }
}
