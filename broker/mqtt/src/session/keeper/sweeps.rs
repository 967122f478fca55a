//! Decides how often the keeper sweeps for sessions that are stored as online but have no entry.
//!
//! A sweep visits every online session of the cluster, and nearly always finds none. It is most
//! needed just after an owner is gone, whose last records may still arrive. So in a large fleet the
//! pause doubles while the cluster stays the same, until sweeps take a fixed share of a thread.

use std::time::Duration;

use crate::limits::SWEEP_INTERVAL;

/// The longest pause for each online session, which is about a hundred times its visit.
const PAUSE_PER_SESSION: Duration = Duration::from_micros(100);

/// Returns the time until the next sweep, in a cluster with `online` sessions whose brokers and
/// leaders have been the same for `stable_for`.
pub(super) fn sweep_pause(stable_for: Duration, online: usize) -> Duration {
    let longest = PAUSE_PER_SESSION * u32::try_from(online).unwrap_or(u32::MAX);
    stable_for.min(longest).max(SWEEP_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_fleet_in_a_stable_cluster_is_swept_less_often() {
        let pause_s =
            |stable_s, online| sweep_pause(Duration::from_secs(stable_s), online).as_secs();

        assert_eq!(pause_s(3600, 100_000), 10);
        assert_eq!(pause_s(0, 1_000_000), 10);
        assert_eq!(pause_s(40, 1_000_000), 40);
        assert_eq!(pause_s(3600, 1_000_000), 100);
    }
}
