//! The instants at which periodic work runs.
//!
//! Each wake-up of an idle process costs far more than a check that finds nothing to do. So all
//! periodic tasks of a node end their pauses on one grid of the monotonic clock, and share the
//! wake-ups.

use std::time::Duration;

/// The spacings of the grid, in milliseconds. Each divides the previous one.
const GRIDS_MS: [u32; 4] = [1000, 500, 250, 125];

/// Returns the time of the next run of work that repeats every `period`. The time is never later
/// than `now + period`, and less than a second earlier. Work that ends within one spacing of the
/// grid repeats at exactly `period`. A period that is no multiple of 125 ms is not aligned.
pub fn next_tick(now: Duration, period: Duration) -> Duration {
    let latest = now.saturating_add(period);
    let mut grids_ns = GRIDS_MS.into_iter().map(|grid_ms| grid_ms * 1_000_000);
    match grids_ns.find(|grid_ns| period.subsec_nanos().is_multiple_of(*grid_ns)) {
        Some(grid_ns) => latest - Duration::from_nanos((latest.subsec_nanos() % grid_ns).into()),
        None => latest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_is_on_the_coarsest_grid_of_its_period_and_never_late() {
        let ms = Duration::from_millis;
        for (now, period, expected) in [
            (7_003, 1000, 8_000),
            (7_999, 1000, 8_000),
            (8_000, 1000, 9_000),
            (7_600, 5000, 12_000),
            (7_600, 1500, 9_000),
            (7_600, 250, 7_750),
            (7_600, 125, 7_625),
            (7_603, 100, 7_703),
        ] {
            assert_eq!(next_tick(ms(now), ms(period)), ms(expected));
        }
        assert_eq!(next_tick(ms(1), Duration::MAX), Duration::MAX);
    }
}
