//! Decides when a shard delays the messages that have arrived, in order to batch more.
//!
//! Each node collects the publishes of quiet clients for a period. Without deferral, the leader
//! would write one batch per node in each period. So the appends that other nodes forward wait for
//! the leader's own share, or for the period's end. The batches of other leaders are served
//! meanwhile, and any other message ends the wait.
//!
//! A deferral that follows the load waits only on a busy node, and only if the last periods had enough
//! appends to share a batch, or the node announces its passes.

use std::time::Duration;

use mainstem_env::CpuLoad;

use crate::partition::append::Ack;

/// The time by which the leader's own share may be late, which is the resolution of timers.
const SLACK: Duration = Duration::from_millis(1);
/// The number of waiting appends that makes a batch worth writing at once.
const APPENDS_MAX: usize = 256;
/// The number of periods over which unhurried appends are counted.
const COUNTED_PERIODS: u32 = 32;
/// The average number of unhurried appends in a period from which a wait saves enough writes.
const FREQUENT_APPENDS: f64 = 2.0;

pub(super) struct Deferral {
    period: Duration,
    /// The time at which unhurried appends were last written.
    written_at: Option<Duration>,
    /// The time by which the node's next pass ends the wait, if the node announces its passes.
    pass_by: Option<Duration>,
    /// The end of the current wait.
    until: Option<Duration>,
    /// The node's last known load. `None` unless the deferral follows the load.
    load: Option<CpuLoad>,
    /// The number of unhurried appends that were released since `counted_from`.
    counted: usize,
    counted_from: Duration,
    /// True if the last count has reached [`FREQUENT_APPENDS`].
    is_frequent: bool,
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
            load: None,
            counted: 0,
            counted_from: Duration::ZERO,
            is_frequent: false,
        }
    }

    /// Returns the time at which the shard must call [`Deferral::releases`] again.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.until
    }

    /// Lets the following waits depend on the node's `load`.
    pub(super) fn follow(&mut self, load: CpuLoad) {
        self.load = Some(load);
    }

    /// Lets the appends that arrive from now on wait for a pass that comes by the time `at`.
    pub(super) fn expect_pass(&mut self, at: Duration) {
        self.pass_by = Some(at);
    }

    /// Returns true if the waiting messages should be served at once. `acks` has `None` for a
    /// message that is not an append, and omits the batches of other leaders.
    pub(super) fn releases(
        &mut self,
        acks: impl Iterator<Item = Option<Ack>> + Clone,
        now: Duration,
    ) -> bool {
        self.until = self.period_end().max(self.pass_by).filter(|until| {
            !self.period.is_zero()
                && now < *until
                && (1..APPENDS_MAX).contains(&acks.clone().count())
                && acks.clone().all(|ack| ack == Some(Ack::Deferrable))
        });
        if self.until.is_some() {
            return false;
        }

        let unhurried = acks.flatten().filter(|ack| ack.is_unhurried()).count();
        if unhurried > 0 {
            self.written_at = Some(now);
            self.count(unhurried, now);
        }
        true
    }

    /// Returns the end of the period since the last write, or `None` if a wait would save too little.
    fn period_end(&self) -> Option<Duration> {
        if let Some(load) = self.load
            && (load == CpuLoad::Light || !self.is_frequent)
        {
            return None;
        }

        self.written_at.map(|at| at + self.period + SLACK)
    }

    fn count(&mut self, appends: usize, now: Duration) {
        self.counted += appends;
        let span = now.saturating_sub(self.counted_from);
        if span > self.period * COUNTED_PERIODS {
            let per_period = self.counted as f64 * self.period.div_duration_f64(span);
            self.is_frequent = per_period >= FREQUENT_APPENDS;
            self.counted = 0;
            self.counted_from = now;
        }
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

    /// Forwards an append every `gap_ms` for two seconds, and returns the number of appends in the
    /// largest write of the last second.
    fn largest_write(deferral: &mut Deferral, from_ms: u64, gap_ms: u64) -> usize {
        let mut waiting = Vec::new();
        let mut largest = 0;
        for ms in 0..2000 {
            if ms % gap_ms == 0 {
                waiting.push(FORWARDED);
            }
            if !waiting.is_empty() && releases(deferral, &waiting, from_ms + ms) {
                if ms >= 1000 {
                    largest = largest.max(waiting.len());
                }
                waiting.clear();
            }
        }
        largest
    }

    #[test]
    fn a_deferral_that_follows_the_load_waits_only_for_frequent_appends_on_a_busy_node() {
        let mut deferral = Deferral::new(Duration::from_millis(10));
        assert_eq!(largest_write(&mut deferral, 0, 8), 2, "a fixed one");

        deferral.follow(CpuLoad::Light);
        assert_eq!(largest_write(&mut deferral, 2000, 1), 1);
        deferral.follow(CpuLoad::Busy);
        assert_eq!(largest_write(&mut deferral, 4000, 1), 11);
        assert_eq!(largest_write(&mut deferral, 6000, 8), 1);
    }

    #[test]
    fn nothing_waits_without_a_period() {
        let mut deferral = Deferral::new(Duration::ZERO);
        assert!((0..2).all(|_| releases(&mut deferral, &[FORWARDED], 100)));
    }
}
