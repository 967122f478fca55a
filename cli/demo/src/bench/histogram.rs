//! Percentiles of durations, to three significant digits. This module does no I/O.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

/// The number of samples for each rounded number of microseconds. There are at most 900 keys for
/// each power of ten.
#[derive(Default)]
pub(super) struct Histogram(BTreeMap<u64, u64>);

/// Each value is in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Percentiles {
    pub(super) p50: f64,
    pub(super) p99: f64,
    pub(super) p999: f64,
    pub(super) max: f64,
}

impl Histogram {
    pub(super) fn add(&mut self, sample: Duration) {
        let micros = sample.as_micros() as u64;
        let step = 10_u64.pow(micros.max(100).ilog10() - 2);
        *self.0.entry((micros + step / 2) / step * step).or_default() += 1;
    }

    /// Returns `None` without samples.
    pub(super) fn percentiles(&self) -> Option<Percentiles> {
        Some(Percentiles {
            p50: self.milliseconds_at(500)?,
            p99: self.milliseconds_at(990)?,
            p999: self.milliseconds_at(999)?,
            max: self.milliseconds_at(1000)?,
        })
    }

    /// Returns the least sample that `per_mille` of all samples do not exceed.
    fn milliseconds_at(&self, per_mille: u64) -> Option<f64> {
        let rank = (self.0.values().sum::<u64>() * per_mille).div_ceil(1000);
        let mut seen = 0;
        for (micros, count) in &self.0 {
            seen += count;
            if seen >= rank {
                return Some(*micros as f64 / 1000.0);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_ranks_with_three_significant_digits() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.percentiles(), None);
        for micros in (1..=999).chain([1_235_000]) {
            histogram.add(Duration::from_micros(micros));
        }
        let expected = Percentiles {
            p50: 0.5,
            p99: 0.99,
            p999: 0.999,
            max: 1240.0,
        };
        assert_eq!(histogram.percentiles(), Some(expected));
    }
}
