//! Keeps an adaptive window from costing a session any message.
//!
//! Messages that the largest window would have put in flight wait in the session instead, where the
//! limits on backlog and lag apply. So before such a limit skips anything, the window is *lifted*
//! to its largest size and gets time to fill. The time for which the window has held messages up
//! does not count towards their age. Both effects last until the session has caught up.
//!
//! A shared subscription keeps a [`Holdup`] too, for the windows of all its members.

use std::time::Duration;

/// The longest time for which the limits are suspended while a lifted window fills.
const FILL_WAIT: Duration = Duration::from_secs(5);

/// The time without a full window after which an empty session has caught up. A shared
/// subscription's next messages may still be on their way before that.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// The delay that an adaptive window has caused since the session last caught up.
#[derive(Debug, Clone, Default)]
pub(crate) struct Holdup {
    phase: HoldupPhase,
    delay: Duration,
    /// The last time at which the window held messages up, by the node's monotonic clock.
    held_at: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum HoldupPhase {
    /// The limits are being applied to the backlog from before the connection, which no window has
    /// caused.
    #[default]
    Connecting,
    Clear,
    /// The window is full below its largest size.
    Holding,
    /// The window has been [`Self::Holding`].
    Held,
    /// The window is lifted and has not been full since. The limits are suspended.
    Filling,
    Lifted,
}

impl Holdup {
    /// Returns the state of a reader that has no backlog from an earlier connection.
    pub(crate) fn connected() -> Self {
        Self {
            phase: HoldupPhase::Clear,
            ..Self::default()
        }
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.phase == HoldupPhase::Connecting
    }

    /// Whether the window has delayed nothing, so that [`Self::review`] has nothing to do.
    pub(crate) fn is_clear(&self) -> bool {
        matches!(self.phase, HoldupPhase::Connecting | HoldupPhase::Clear)
    }

    pub(crate) fn may_lift(&self) -> bool {
        matches!(self.phase, HoldupPhase::Holding | HoldupPhase::Held)
    }

    pub(crate) fn is_lifted(&self) -> bool {
        matches!(self.phase, HoldupPhase::Filling | HoldupPhase::Lifted)
    }

    pub(crate) fn suspends_limits(&self) -> bool {
        self.phase == HoldupPhase::Filling
    }

    /// Notes that the backlog from before the connection is within the limits.
    pub(crate) fn on_connected(&mut self) {
        self.phase = HoldupPhase::Clear;
    }

    /// Notes that the window is full below its largest size, until the next [`Self::review`].
    pub(crate) fn hold(&mut self, now: Duration) {
        if matches!(self.phase, HoldupPhase::Clear | HoldupPhase::Held) {
            self.phase = HoldupPhase::Holding;
            self.held_at = now;
        }
    }

    /// Brings the state up to `now`. `is_full` is true if the largest window is full, and `is_empty`
    /// if nothing waits for the client.
    pub(crate) fn review(&mut self, is_full: bool, is_empty: bool, now: Duration) {
        if self.phase == HoldupPhase::Holding {
            self.phase = HoldupPhase::Held;
            self.delay += now.saturating_sub(self.held_at);
            self.held_at = now;
        }

        if self.suspends_limits() && (is_full || now >= self.held_at + FILL_WAIT) {
            self.phase = HoldupPhase::Lifted;
        }

        if !self.is_clear() && is_empty && now >= self.held_at + CATCH_UP_WAIT {
            self.phase = HoldupPhase::Clear;
            self.delay = Duration::ZERO;
        }
    }

    /// Lifts the window if it has held messages up and is not lifted yet. Returns whether it did.
    pub(crate) fn lift(&mut self) -> bool {
        if !self.may_lift() {
            return false;
        }
        self.phase = HoldupPhase::Filling;
        true
    }

    /// Returns the age above which a message is late: `limit_ms` plus the delay. Lifts the window
    /// if only the delay saves a message with one of `ages_ms`.
    pub(crate) fn extend_age_limit(
        &mut self,
        limit_ms: i64,
        ages_ms: impl Iterator<Item = i64>,
    ) -> i64 {
        if self.may_lift() {
            let extended_ms = limit_ms.saturating_add(self.delay_ms());
            let saved = ages_ms.filter(|age_ms| *age_ms > limit_ms && *age_ms <= extended_ms);
            if let Some(age_ms) = saved.max() {
                self.lift();
                // A slow client may have been held up for hours, but no message has waited so long.
                self.delay = self.delay.min(Duration::from_millis(age_ms.unsigned_abs()));
            }
        }

        limit_ms.saturating_add(self.delay_ms())
    }

    fn delay_ms(&self) -> i64 {
        i64::try_from(self.delay.as_millis()).unwrap_or(i64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn held_for(count: u64) -> Holdup {
        let mut holdup = Holdup::connected();
        holdup.hold(Duration::ZERO);
        holdup.review(false, false, seconds(count));
        holdup
    }

    #[test]
    fn a_backlog_from_before_the_connection_lifts_nothing() {
        let mut holdup = Holdup::default();
        holdup.hold(Duration::ZERO);
        assert!(!holdup.lift());

        holdup.on_connected();
        assert!(!holdup.lift());
    }

    #[test]
    fn only_the_time_with_a_full_window_is_a_delay() {
        let mut holdup = held_for(2);
        holdup.review(false, false, seconds(10));
        holdup.hold(seconds(10));
        holdup.review(false, false, seconds(11));
        assert_eq!(holdup.delay_ms(), 3000);
    }

    #[test]
    fn limits_apply_again_when_the_lifted_window_is_full_or_has_had_its_time() {
        for (is_full, now) in [(true, seconds(2)), (false, seconds(1) + FILL_WAIT)] {
            let mut holdup = held_for(1);
            assert!(holdup.lift());
            holdup.review(false, false, seconds(2));
            assert!(holdup.suspends_limits());

            holdup.review(is_full, false, now);
            assert!(holdup.is_lifted() && !holdup.suspends_limits());
            assert!(!holdup.lift());
        }
    }

    #[test]
    fn the_delay_is_at_most_the_age_of_the_message_that_lifts_the_window() {
        let mut holdup = held_for(3600);
        assert_eq!(holdup.extend_age_limit(9000, [10_000].into_iter()), 19_000);
        assert!(holdup.is_lifted());
    }

    #[test]
    fn a_message_that_is_young_or_late_in_any_case_lifts_nothing() {
        let mut holdup = held_for(1);
        assert_eq!(holdup.extend_age_limit(500, [500, 1501].into_iter()), 1500);
        assert!(!holdup.is_lifted());
    }

    #[test]
    fn catching_up_ends_the_lift_and_the_delay() {
        let mut holdup = held_for(1);
        holdup.lift();
        holdup.review(false, true, seconds(1));
        assert!(holdup.is_lifted());

        holdup.review(false, true, seconds(1) + CATCH_UP_WAIT);
        assert!(holdup.is_clear());
        assert_eq!(holdup.delay_ms(), 0);
    }
}
