//! When the next round of the journal waits for more appends.
//!
//! On a fast disk, independent clients would get a sync for every one or two appends, and syncs would take
//! most of the CPU. So if appends arrive during a sync, the next one starts no sooner than one period after it.
//!
//! That only pays while appends keep coming. A client that sends after each acknowledgement gains nothing
//! and would be slowed down, so a wait whose second half brings nothing is followed by rounds without one.

use std::time::Duration;

/// A sync for this many records costs each of them little, so it starts at once.
const RECORDS_ENOUGH: u64 = 32;

/// The most rounds between two waits that bring nothing. Such waits then take under 1% of the time.
const BACKOFF_MAX: u32 = 4096;

/// The pacing of one shard's journal.
#[derive(Debug)]
pub(crate) struct Linger {
    period: Duration,
    /// The end of the current wait.
    until: Option<Duration>,
    /// Records that have begun to wait for a sync since the last round started.
    records: u64,
    last_arrival: Duration,
    /// Rounds that are left until the next wait.
    skips: u32,
    /// `skips` after the next wait that brings nothing.
    backoff: u32,
}

// === impl Linger ===

impl Linger {
    /// With a `period` of zero no round waits.
    pub(crate) fn new(period: Duration) -> Self {
        Self {
            period,
            until: None,
            records: 0,
            last_arrival: Duration::ZERO,
            skips: 0,
            backoff: 1,
        }
    }

    /// When the shard must ask [`Linger::may_start`] again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.until
    }

    /// An append of `records` has begun to wait for its durability.
    pub(crate) fn arrived(&mut self, records: u64, now: Duration) {
        self.records = self.records.saturating_add(records);
        self.last_arrival = now;
    }

    /// The round that began at `started` is over.
    pub(super) fn round_over(&mut self, started: Duration, now: Duration) {
        let until = started + self.period;
        match self.skips.checked_sub(1) {
            Some(skips) => self.skips = skips,
            None => self.until = (self.records > 0 && until > now).then_some(until),
        }
    }

    /// Whether a round may start. If so, the wait is over and the records are taken to be in that round.
    pub(super) fn may_start(&mut self, now: Duration) -> bool {
        if let Some(until) = self.until.filter(|_| self.records < RECORDS_ENOUGH) {
            if now < until {
                return false;
            }
            if self.last_arrival + self.period / 2 >= until {
                self.backoff = self.backoff.div_ceil(2);
            } else {
                self.skips = self.backoff;
                self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
            }
        }
        self.until = None;
        self.records = 0;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const PERIOD: Duration = Duration::from_millis(1);
    const SECOND_US: u64 = 1_000_000;

    /// How clients send. Times are in microseconds.
    #[derive(Clone, Copy)]
    enum Load {
        /// One record in each interval, whatever is acknowledged.
        Open { interval: u64 },
        /// Each client sends 20 µs after its last acknowledgement.
        Closed { clients: u64 },
    }

    /// Syncs, acknowledged records and the longest wait of one, in ten seconds.
    fn run(period: Duration, sync_us: u64, load: Load) -> (u64, u64, u64) {
        let mut linger = Linger::new(period);
        let mut arrivals: VecDeque<u64> = match load {
            Load::Open { interval } => (0..10 * SECOND_US).step_by(interval as usize).collect(),
            Load::Closed { clients } => (0..clients).map(|client| 30 * client).collect(),
        };
        let (mut waiting, mut round) = (Vec::new(), None::<(u64, Vec<u64>)>);
        let (mut syncs, mut acknowledged, mut longest) = (0, 0, 0);
        for us in (0..10 * SECOND_US).step_by(10) {
            let now = Duration::from_micros(us);
            while arrivals.pop_front_if(|at| *at <= us).is_some() {
                linger.arrived(1, now);
                waiting.push(us);
            }
            if let Some((started, records)) = round.take_if(|round| round.0 + sync_us <= us) {
                linger.round_over(Duration::from_micros(started), now);
                acknowledged += records.len() as u64;
                longest = longest.max(us - records[0]);
                if matches!(load, Load::Closed { .. }) {
                    arrivals.extend(records.iter().map(|_| us + 20));
                }
            }
            if round.is_none() && linger.may_start(now) && !waiting.is_empty() {
                round = Some((us, std::mem::take(&mut waiting)));
                syncs += 1;
            }
        }
        (syncs, acknowledged, longest)
    }

    #[test]
    fn independent_clients_share_one_sync_in_each_period() {
        let load = Load::Open { interval: 100 };
        assert!(run(Duration::ZERO, 150, load).0 > 60_000);
        let (syncs, acknowledged, longest) = run(PERIOD, 150, load);
        assert!(syncs <= 10_001 && acknowledged > 99_980, "{syncs}");
        assert!(longest <= 1150, "{longest}");
    }

    #[test]
    fn clients_that_wait_for_their_acknowledgements_are_not_slowed_down() {
        for clients in [1, 2, 8, 31, 200] {
            let rate = |period| run(period, 150, Load::Closed { clients }).1;
            let (with, without) = (rate(PERIOD), rate(Duration::ZERO));
            assert!(100 * with >= 99 * without, "{clients}: {with} {without}");
        }
    }

    #[test]
    fn nothing_waits_under_light_load_or_on_a_slow_disk() {
        for (sync_us, interval) in [(150, 1000), (1500, 100)] {
            let load = Load::Open { interval };
            assert_eq!(
                run(PERIOD, sync_us, load),
                run(Duration::ZERO, sync_us, load)
            );
        }
    }
}
