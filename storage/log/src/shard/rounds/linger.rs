//! Decides when the next journal round waits for more appends.
//!
//! On a fast disk, a fleet of devices would get a sync for every one or two appends. So if appends
//! arrive during a sync, the next sync starts one period after that sync began, provided that all
//! these appends are [`Ack::Unhurried`]. Any other append ends the wait, because that append's
//! client may send nothing more before the acknowledgement.
//!
//! A linger that follows the load does not wait while the node has CPU to spare.

use std::time::Duration;

use mainstem_env::CpuLoad;

use crate::partition::append::Ack;

/// The pacing of one shard's journal.
#[derive(Debug)]
pub(crate) struct Linger {
    period: Duration,
    /// False while the node has CPU to spare, if the linger follows the load.
    is_worthwhile: bool,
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
            is_worthwhile: true,
            until: None,
            waiting: Urgency::None,
        }
    }

    /// Returns the time at which the shard must call [`Linger::may_start`] again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.until
    }

    /// Lets the following waits depend on the node's `load`.
    pub(crate) fn follow(&mut self, load: CpuLoad) {
        self.is_worthwhile = load > CpuLoad::Light;
    }

    /// Records that an append has begun to wait for a sync.
    pub(crate) fn arrived(&mut self, ack: Ack) {
        self.waiting = self.waiting.max(if ack.is_unhurried() {
            Urgency::AllUnhurried
        } else {
            Urgency::Urgent
        });
    }

    /// Records the end of the round that began at `started`.
    pub(super) fn round_over(&mut self, started: Duration) {
        self.until = self.is_worthwhile.then(|| started + self.period);
    }

    /// Returns true if a round may start. The waiting appends then count as part of that round.
    pub(super) fn may_start(&mut self, now: Duration) -> bool {
        if self.waiting == Urgency::AllUnhurried && self.until.is_some_and(|until| now < until) {
            return false;
        }
        self.until = None;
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
        assert!(linger.may_start(ms(100)));
        acks.iter().for_each(|&ack| linger.arrived(ack));
        linger.round_over(ms(100));
        linger
    }

    #[test]
    fn unhurried_appends_that_arrive_during_a_sync_wait_for_the_period() {
        let mut linger = after_round(PERIOD, &[Ack::Unhurried; 2]);
        assert!(!linger.may_start(ms(101)));
        assert_eq!(linger.deadline(), Some(ms(110)));
        assert!(!linger.may_start(ms(109)));
        assert!(linger.may_start(ms(110)));
        assert_eq!(linger.deadline(), None);
    }

    #[test]
    fn a_linger_that_follows_the_load_waits_only_on_a_busy_node() {
        let mut linger = Linger::new(PERIOD);
        for (start, load) in [
            (100, CpuLoad::Light),
            (200, CpuLoad::Busy),
            (300, CpuLoad::Light),
        ] {
            linger.follow(load);
            assert!(linger.may_start(ms(start)));
            linger.arrived(Ack::Unhurried);
            linger.round_over(ms(start));
            assert_eq!(linger.may_start(ms(start + 1)), load == CpuLoad::Light);
        }
    }

    #[test]
    fn any_other_append_ends_the_wait() {
        assert!(after_round(PERIOD, &[Ack::Durable, Ack::Unhurried]).may_start(ms(101)));
        let mut linger = after_round(PERIOD, &[Ack::Unhurried]);
        assert!(!linger.may_start(ms(101)));
        linger.arrived(Ack::Durable);
        assert!(linger.may_start(ms(102)));
    }

    #[test]
    fn nothing_waits_under_light_load_on_a_slow_disk_or_without_a_period() {
        let mut linger = after_round(PERIOD, &[]);
        assert!(linger.may_start(ms(101)));
        linger.arrived(Ack::Unhurried);
        assert!(linger.may_start(ms(102)));
        assert!(after_round(PERIOD, &[Ack::Unhurried]).may_start(ms(115)));
        assert!(after_round(Duration::ZERO, &[Ack::Unhurried]).may_start(ms(100)));
    }
}
