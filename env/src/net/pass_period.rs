//! Fits the period of a busy node's passes to the rate of the packets.
//!
//! A pass saves a wake-up for each packet but one, so a large batch saves hardly more than a medium
//! one. The period is therefore the time in which a useful batch arrives. Quiet clients send at
//! their own rate, so the period has no effect on the rate from which it is computed.

use std::time::Duration;

use super::pass_schedule::TIMER_RESOLUTION;
use crate::CpuLoad;

/// The number of packets that a pass should find.
const USEFUL_PACKETS: f64 = 32.0;
/// The time over which the rate is measured.
const RATE_WINDOW: Duration = Duration::from_millis(250);
/// The packets in the longest period from which passes save enough to be stretched, and the packets
/// below which they no longer do.
const DENSE_PACKETS: f64 = 3.0;
const SPARSE_PACKETS: f64 = 2.0;

pub(super) struct PassPeriod {
    period_max: Duration,
    period: Duration,
    is_dense: bool,
    /// The start of the current [`RATE_WINDOW`].
    counted_from: Duration,
    packets: usize,
}

impl PassPeriod {
    pub(super) fn new(period_max: Duration, now: Duration) -> Self {
        Self {
            period_max,
            period: period_max,
            is_dense: false,
            counted_from: now,
            packets: 0,
        }
    }

    /// Counts `packets` that were found at `now`.
    pub(super) fn count(&mut self, packets: usize, now: Duration) {
        self.packets += packets;
        let span = now.saturating_sub(self.counted_from);
        if span < RATE_WINDOW {
            return;
        }

        let packets = std::mem::take(&mut self.packets) as f64;
        let per_period_max = packets * self.period_max.div_duration_f64(span);
        self.counted_from = now;

        let periods = f64::min(USEFUL_PACKETS / per_period_max, 1.0);
        self.period = self.period_max.mul_f64(periods).max(TIMER_RESOLUTION);
        self.is_dense =
            per_period_max >= DENSE_PACKETS || (self.is_dense && per_period_max >= SPARSE_PACKETS);
    }

    /// Returns the period, or `None` if each packet must be read at once. `stretch` is the factor
    /// of [`Pacer::stretch`](super::Pacer::stretch).
    pub(super) fn at(&self, load: CpuLoad, stretch: u32) -> Option<Duration> {
        match load {
            CpuLoad::Light => None,
            CpuLoad::VeryBusy if self.is_dense => Some(self.period * stretch),
            CpuLoad::Busy | CpuLoad::VeryBusy => Some(self.period),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the period in microseconds for three leaders, after a second at each of these rates.
    fn period_us(load: CpuLoad, rates: &[usize]) -> Option<u128> {
        let mut now = Duration::ZERO;
        let mut period = PassPeriod::new(Duration::from_millis(3), now);
        for rate in rates {
            for _ in 0..100 {
                now += Duration::from_millis(10);
                period.count(rate / 100, now);
            }
        }
        period.at(load, 3).map(|period| period.as_micros())
    }

    #[test]
    fn a_node_with_cpu_to_spare_has_no_passes_at_any_rate() {
        assert_eq!(period_us(CpuLoad::Light, &[100_000]), None);
    }

    #[test]
    fn a_busy_node_waits_for_a_useful_batch_within_bounds() {
        for (rate, expected) in [(0, 3000), (10_000, 3000), (16_000, 2000), (90_000, 1000)] {
            assert_eq!(period_us(CpuLoad::Busy, &[50_000, rate]), Some(expected));
        }
    }

    #[test]
    fn only_a_very_busy_node_with_frequent_packets_stretches_its_period() {
        assert_eq!(period_us(CpuLoad::VeryBusy, &[3000]), Some(9000));
        assert_eq!(period_us(CpuLoad::VeryBusy, &[32_000]), Some(3000));
        assert_eq!(period_us(CpuLoad::VeryBusy, &[3000, 300]), Some(3000));

        // Between the two limits, the period stays as it is.
        assert_eq!(period_us(CpuLoad::VeryBusy, &[300, 800]), Some(3000));
        assert_eq!(period_us(CpuLoad::VeryBusy, &[3000, 800]), Some(9000));
    }
}
