//! The runs of the remote that have begun and ended without a contact. This module does no I/O.
//!
//! The remote's clock can have shown any time in such a run, and be right again in the next one. So
//! a message of that run is only known to be from between the last contact and the remote's start.

use mainstem_mqtt::link::{ClockReading, Stamp};

/// Beyond this many outages, the oldest two merge.
const OUTAGES_MAX: usize = 4;

/// The remote's runs that the link has missed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MissedRuns {
    /// The number of the run that the link has met last.
    pub(super) last_met: Option<u64>,
    /// The latest outages in which runs were missed, oldest first.
    pub(super) outages: Vec<Outage>,
}

/// The missed runs of one outage, and their bounds on the remote's steady clock after that outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outage {
    pub(super) first_run: u64,
    pub(super) last_run: u64,
    pub(super) from_ms: i64,
    pub(super) to_ms: i64,
}

impl MissedRuns {
    /// Notes a login to the remote's run number `run`, `elapsed_ms` after the last contact.
    pub(super) fn meet(&mut self, run: u64, clock: ClockReading, elapsed_ms: i64) {
        let Some(last_met) = self.last_met.replace(run) else {
            return;
        };
        if run.saturating_sub(last_met) < 2 {
            return;
        }

        self.outages.push(Outage {
            first_run: last_met + 1,
            last_run: run - 1,
            from_ms: clock.steady_ms - elapsed_ms,
            to_ms: clock.started_ms(),
        });

        if self.outages.len() > OUTAGES_MAX {
            let oldest = self.outages.remove(0);
            let merged = &mut self.outages[0];
            merged.first_run = merged.first_run.min(oldest.first_run);
            merged.from_ms = merged.from_ms.min(oldest.from_ms);
        }
    }

    /// Returns the uncertainty that a missed run adds to a message, which is dated `stored_ms` on the
    /// remote's steady clock.
    pub(super) fn doubt_ms(&self, stamp: Stamp, stored_ms: i64) -> i64 {
        let run = self.last_met.unwrap_or(0).saturating_sub(stamp.restarts);
        let distance_ms = |bound_ms: i64| stored_ms.saturating_sub(bound_ms).saturating_abs();

        self.outages
            .iter()
            .find(|outage| (outage.first_run..=outage.last_run).contains(&run))
            .map_or(0, |outage| {
                distance_ms(outage.from_ms).max(distance_ms(outage.to_ms))
            })
    }
}

#[cfg(test)]
mod tests {
    use mainstem_mqtt::link::LocalAge;

    use super::*;

    #[test]
    fn only_the_messages_of_a_missed_run_are_in_doubt() {
        let clock = |uptime_ms, steady_ms| ClockReading {
            uptime_ms,
            steady_ms,
            wall_ms: steady_ms,
        };
        let stamp = |restarts| Stamp {
            age_ms: 0,
            sent_ms: 0,
            local_age: LocalAge {
                ms: 0,
                uncertainty_ms: 0,
            },
            restarts,
        };

        // The link meets the runs 1, 2 and 4. Run 3 was between 2,000 and 2,900.
        let mut missed = MissedRuns::default();
        missed.meet(1, clock(10, 1000), 0);
        missed.meet(2, clock(10, 2000), 1000);
        missed.meet(4, clock(100, 3000), 1000);

        let doubts = [0, 1, 2, 3].map(|restarts| missed.doubt_ms(stamp(restarts), 1500));
        assert_eq!(doubts, [0, 1400, 0, 0]);
        assert_eq!(missed.doubt_ms(stamp(1), 2800), 800);
    }
}
