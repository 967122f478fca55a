//! Decides when a busy pacer runs its next pass.
//!
//! A node that forwards publishes is woken by the leader's response in each period. A pass at that
//! moment needs no wake-up of its own, so the response *prompts* the pass. The timer then stays half
//! a period behind the next expected prompt, and fires only if that prompt is missing.

use std::time::Duration;

/// The time by which a timer is rounded up.
pub(super) const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// The fewest periods between two shifts of the timer. Prompts that this node's own passes cause are
/// early however often the timer shifts.
const SHIFT_PERIODS_MIN: u32 = 16;

pub(super) struct PassSchedule {
    period: Duration,
    /// The time of the next pass, unless a prompt comes first.
    due: Duration,
    /// The time from which a prompt starts the next pass.
    prompts_from: Duration,
    /// True if a prompt has started the last pass.
    was_prompted: bool,
    /// The time from which an early prompt may shift the timer.
    shifts_from: Duration,
    /// The time of the last pass that found a packet.
    found_at: Duration,
}

impl PassSchedule {
    /// Creates the schedule that follows a pass at `now`.
    pub(super) fn new(period: Duration, now: Duration) -> Self {
        Self {
            period,
            due: now + period,
            prompts_from: now + period / 2,
            was_prompted: false,
            shifts_from: now,
            found_at: now,
        }
    }

    /// Sets the period of the passes that follow the one which is due.
    pub(super) fn set_period(&mut self, period: Duration) {
        self.period = period;
    }

    pub(super) fn due(&self) -> Duration {
        self.due
    }

    /// Records a pass that the timer has started.
    pub(super) fn expire(&mut self, now: Duration) {
        self.due += self.period;
        if now >= self.due {
            // A missed pass is not made up for, because it would find nothing.
            self.due = now + self.period.saturating_sub(TIMER_RESOLUTION);
        }
        self.prompts_from = now + self.period / 2;
        self.was_prompted = false;
    }

    /// Records a pass that has found `packets`, and returns true if the passes end. A pass soon
    /// after another can be empty under any load, so only about a period without packets ends them.
    pub(super) fn ends_after(&mut self, packets: usize, now: Duration) -> bool {
        if packets > 0 {
            self.found_at = now;
            return false;
        }
        now + TIMER_RESOLUTION >= self.found_at + self.period
    }

    /// Records a prompt, and returns true if the prompt starts a pass.
    pub(super) fn prompt(&mut self, now: Duration) -> bool {
        let fallback = now + self.period * 3 / 2;
        if now >= self.prompts_from {
            // Frequent prompts must not multiply the passes. The limit is a little under a period,
            // so that the schedule recovers from a late prompt.
            let rate_limit = self.prompts_from + self.period * 7 / 8;
            self.prompts_from = rate_limit.max(now + self.period / 2);
            self.due = fallback;
            self.was_prompted = true;
            return true;
        }
        if !self.was_prompted && now >= self.shifts_from {
            // With equal periods, the timer would precede every later prompt too.
            self.due = fallback;
            self.shifts_from = now + self.period * SHIFT_PERIODS_MIN;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD_MS: u64 = 16;

    /// Returns the times of the passes in 100 periods. `has_prompt` gets the current time and the
    /// time of the last pass. All times are in milliseconds.
    fn passes(has_prompt: impl Fn(u64, u64) -> bool) -> Vec<u64> {
        let mut schedule = PassSchedule::new(Duration::from_millis(PERIOD_MS), Duration::ZERO);
        let mut passes = Vec::new();
        for ms in 1..=100 * PERIOD_MS {
            let now = Duration::from_millis(ms);
            let last = passes.last().copied().unwrap_or(0);
            assert!(ms - last <= 2 * PERIOD_MS, "no pass since {last}");
            if has_prompt(ms, last) && schedule.prompt(now) {
                passes.push(ms);
            } else if now >= schedule.due() {
                schedule.expire(now);
                passes.push(ms);
            }
        }
        passes
    }

    #[test]
    fn passes_follow_periodic_prompts_of_any_phase() {
        for phase in 0..PERIOD_MS {
            let passes = passes(|ms, _| ms % PERIOD_MS == phase);
            assert!(passes.len() >= 99);
            assert!(passes.iter().all(|ms| ms % PERIOD_MS == phase));
        }
    }

    #[test]
    fn the_timer_takes_over_when_the_prompts_end() {
        assert_eq!(passes(|ms, _| ms == 10)[..4], [10, 34, 50, 66]);
    }

    #[test]
    fn constant_prompts_and_echoes_hardly_change_the_rate() {
        assert_eq!(passes(|_, _| false).len(), 100);
        assert!((100..=115).contains(&passes(|_, _| true).len()));
        assert!((95..=100).contains(&passes(|ms, last| ms == last + 2).len()));
    }

    #[test]
    fn an_empty_pass_soon_after_a_late_one_does_not_end_the_passes() {
        let ms = Duration::from_millis;
        let mut schedule = PassSchedule::new(ms(10), ms(0));
        assert!(!schedule.ends_after(5, ms(19)));
        assert!(!schedule.ends_after(0, ms(20)));
        assert!(schedule.ends_after(0, ms(30)));
    }

    #[test]
    fn a_missed_pass_is_not_made_up_for() {
        let ms = Duration::from_millis;
        let mut schedule = PassSchedule::new(ms(3), ms(0));
        schedule.expire(ms(20));
        assert_eq!(schedule.due(), ms(22));
    }
}
