//! Decides when the next journal round waits for more appends.
//!
//! On a fast disk, a fleet of devices would get a sync for every one or two appends. So if appends
//! arrive during a sync, the next sync starts one period after that sync began, provided that all
//! these appends are [`Ack::Unhurried`]. Any other append ends the wait, because that append's
//! client may send nothing more before the acknowledgement.

use std::time::Duration;

use crate::partition::append::Ack;

/// The pacing of one shard's journal.
#[derive(Debug)]
pub(crate) struct Linger {
    period: Duration,
    /// The end of the current wait.
    until: Option<Duration>,
    /// The appends that have arrived since the last round started.
    waiting: Urgency,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    None,
    AllUnhurried,
    Urgent,
}

// === impl Linger ===

impl Linger {
    /// Creates the pacing state. A `period` of zero disables waiting.
    pub(crate) fn new(period: Duration) -> Self {
        Self {
            period,
            until: None,
            waiting: Urgency::None,
        }
    }

    /// Returns the time at which the shard must call [`Linger::may_start`] again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        if self.waiting != Urgency::AllUnhurried {
            return None;
        }

        self.until
    }

    /// Records that an append has begun to wait for a sync.
    pub(crate) fn arrived(&mut self, ack: Ack) {
        self.waiting = self.waiting.max(if ack.is_unhurried() {
            Urgency::AllUnhurried
        } else {
            Urgency::Urgent
        });
    }

    pub(super) fn round_began(&mut self, now: Duration) {
        self.until = Some(now + self.period);
    }

    /// Returns true if a round may start. The waiting appends then count as part of that round.
    /// `is_writing` is true while an earlier round is in flight.
    pub(super) fn may_start(&mut self, now: Duration, is_writing: bool) -> bool {
        if self.waiting == Urgency::AllUnhurried && self.until.is_some_and(|until| now < until) {
            return false;
        }

        // The period also holds for the appends that arrive during the rest of a sync.
        if !is_writing {
            self.until = None;
        }
        self.waiting = Urgency::None;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(10);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// After a round that began at 100 ms, during which `acks` arrived.
    fn after_round(period: Duration, acks: &[Ack]) -> Linger {
        let mut linger = Linger::new(period);
        assert!(linger.may_start(ms(100), false));
        acks.iter().for_each(|&ack| linger.arrived(ack));
        linger.round_began(ms(100));
        linger
    }

    #[test]
    fn unhurried_appends_that_arrive_during_a_sync_wait_for_the_period() {
        let mut linger = after_round(PERIOD, &[Ack::Unhurried; 2]);
        assert!(!linger.may_start(ms(101), false));
        assert_eq!(linger.deadline(), Some(ms(110)));
        assert!(!linger.may_start(ms(109), false));
        assert!(linger.may_start(ms(110), false));
        assert_eq!(linger.deadline(), None);
    }

    #[test]
    fn an_overlapping_round_waits_for_the_period_too() {
        let mut linger = after_round(PERIOD, &[]);
        assert!(linger.may_start(ms(101), true));
        assert_eq!(linger.deadline(), None);

        linger.arrived(Ack::Unhurried);
        assert!(!linger.may_start(ms(102), true));
        assert!(linger.may_start(ms(110), true));
    }

    #[test]
    fn any_other_append_ends_the_wait() {
        assert!(after_round(PERIOD, &[Ack::Durable, Ack::Unhurried]).may_start(ms(101), false));
        let mut linger = after_round(PERIOD, &[Ack::Unhurried]);
        assert!(!linger.may_start(ms(101), false));
        linger.arrived(Ack::Durable);
        assert!(linger.may_start(ms(102), false));
    }

    #[test]
    fn nothing_waits_under_light_load_on_a_slow_disk_or_without_a_period() {
        let mut linger = after_round(PERIOD, &[]);
        assert!(linger.may_start(ms(101), false));
        linger.arrived(Ack::Unhurried);
        assert!(linger.may_start(ms(102), false));
        assert!(after_round(PERIOD, &[Ack::Unhurried]).may_start(ms(115), false));
        assert!(after_round(Duration::ZERO, &[Ack::Unhurried]).may_start(ms(100), false));
    }
}
