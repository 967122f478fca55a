//! Decides when a shard delays the messages that have arrived, in order to batch more.
//!
//! Each node collects the publishes of quiet clients for a period. Without deferral, the leader
//! would write one batch per node in each period. So the appends that other nodes forward wait for
//! the leader's own share, or for the period's end. The batches of other leaders are served
//! meanwhile, and any other message ends the wait.

use std::time::Duration;

use crate::partition::append::Ack;

/// The time by which the leader's own share may be late, which is the resolution of timers.
const SLACK: Duration = Duration::from_millis(1);
/// The number of waiting appends that makes a batch worth writing at once.
const APPENDS_MAX: usize = 256;

pub(super) struct Deferral {
    period: Duration,
    /// The time at which unhurried appends were last written.
    written_at: Option<Duration>,
    /// The time by which the node's next pass ends the wait, if the node announces its passes.
    pass_by: Option<Duration>,
    /// The end of the current wait.
    until: Option<Duration>,
}

// === impl Deferral ===

impl Deferral {
    /// Creates the deferral. A `period` of zero disables waiting.
    pub(super) fn new(period: Duration) -> Self {
        Self {
            period,
            written_at: None,
            pass_by: None,
            until: None,
        }
    }

    /// Returns the time at which the shard must call [`Deferral::releases`] again.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.until
    }

    /// Lets the appends that arrive from now on wait for a pass that comes by the time `at`.
    pub(super) fn expect_pass(&mut self, at: Duration) {
        self.pass_by = Some(at);
    }

    /// Returns true if the waiting messages should be served at once. `acks` has `None` for a
    /// message that is not an append, and omits the batches of other leaders.
    pub(super) fn releases(
        &mut self,
        mut acks: impl Iterator<Item = Option<Ack>> + Clone,
        now: Duration,
    ) -> bool {
        let period_end = self.written_at.map(|at| at + self.period + SLACK);
        self.until = period_end.max(self.pass_by).filter(|until| {
            !self.period.is_zero()
                && now < *until
                && (1..APPENDS_MAX).contains(&acks.clone().count())
                && acks.clone().all(|ack| ack == Some(Ack::Deferrable))
        });
        let is_unhurried = |ack| matches!(ack, Some(Ack::Unhurried | Ack::Deferrable));
        if self.until.is_none() && acks.any(is_unhurried) {
            self.written_at = Some(now);
        }
        self.until.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORWARDED: Option<Ack> = Some(Ack::Deferrable);

    fn releases(deferral: &mut Deferral, acks: &[Option<Ack>], ms: u64) -> bool {
        deferral.releases(acks.iter().copied(), Duration::from_millis(ms))
    }

    /// With a period of 10 ms, and an append that waits until 111 ms.
    fn waiting() -> Deferral {
        let mut deferral = Deferral::new(Duration::from_millis(10));
        assert!(releases(&mut deferral, &[Some(Ack::Durable)], 99));
        assert!(releases(&mut deferral, &[FORWARDED], 100), "a lone one");
        assert!(!releases(&mut deferral, &[FORWARDED], 101));
        deferral
    }

    #[test]
    fn forwarded_appends_wait_for_the_end_of_the_period() {
        let mut deferral = waiting();
        assert_eq!(deferral.deadline(), Some(Duration::from_millis(111)));
        assert!(!releases(&mut deferral, &[FORWARDED; 2], 110));
        assert!(releases(&mut deferral, &[FORWARDED; 2], 111));
        assert_eq!(deferral.deadline(), None);
        assert!(releases(&mut deferral, &[FORWARDED], 122));
    }

    #[test]
    fn forwarded_appends_wait_for_an_own_share_that_is_late() {
        let mut deferral = Deferral::new(Duration::from_millis(10));
        assert!(releases(&mut deferral, &[Some(Ack::Unhurried)], 100));
        assert!(!releases(&mut deferral, &[FORWARDED], 110));
    }

    #[test]
    fn forwarded_appends_wait_for_an_announced_pass_only_until_it_is_late() {
        let mut deferral = waiting();
        deferral.expect_pass(Duration::from_millis(130));
        assert!(!releases(&mut deferral, &[FORWARDED], 129));
        assert!(releases(&mut deferral, &[FORWARDED], 130));
        assert!(releases(&mut deferral, &[FORWARDED], 141));
    }

    #[test]
    fn any_other_message_ends_the_wait() {
        for other in [
            None,
            Some(Ack::None),
            Some(Ack::Durable),
            Some(Ack::Unhurried),
        ] {
            assert!(releases(&mut waiting(), &[FORWARDED, other], 102));
        }
        assert!(releases(&mut waiting(), &[FORWARDED; APPENDS_MAX], 102));
    }

    #[test]
    fn nothing_waits_without_a_period() {
        let mut deferral = Deferral::new(Duration::ZERO);
        assert!((0..2).all(|_| releases(&mut deferral, &[FORWARDED], 100)));
    }
}
