//! The time that the remote's clock has lost, which the ages of its messages lack. This module does
//! no I/O.
//!
//! The remote has lost time if its steady clock has advanced less between two contacts than this
//! cluster's. The link knows neither how often the remote was off, nor the run in which it has
//! stored a message. So every message that the remote stored before the second contact is uncertain
//! by the loss. One from before the remote's start also becomes older by it. A remote that has booted
//! in the past shows the times of such messages again, so its stamp says that they are of an earlier
//! run.

use std::time::Duration;

use mainstem_mqtt::link::{ClockReading, Stamp};

use super::history::{Sighting, tolerance_ms};

/// Beyond this many losses, the oldest two merge.
const LOSSES_MAX: usize = 4;
/// Two runs of a steady clock overlap by less than this, because a cluster regularly records its
/// time, and takes a start before that time for a step.
const OVERLAP_MS_MAX: i64 = 3_600_000;

/// The latest losses of the remote's clock, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RemoteLosses(pub(super) Vec<Loss>);

/// One loss. The moments are on the remote's steady clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Loss {
    /// The time that the remote has lost for certain.
    pub(super) length_ms: i64,
    /// The time by which either end's clock was wrong, where the link cannot tell which.
    pub(super) doubt_ms: i64,
    /// The messages from before this moment are taken to precede the loss: the remote's start, or
    /// after a pause the earlier contact.
    pub(super) at_ms: i64,
    pub(super) noticed_ms: i64,
}

impl RemoteLosses {
    /// Compares two readings between which at least `elapsed_ms` have passed. The later one is at most
    /// `trip` old. Returns whether they show a loss.
    pub(super) fn compare(
        &mut self,
        before: Sighting,
        now: Sighting,
        elapsed_ms: i64,
        trip: Duration,
    ) -> bool {
        if now.address != before.address {
            self.0.clear();
            return false;
        }

        let length_ms = elapsed_ms - (now.clock.steady_ms - before.clock.steady_ms);
        let trip_ms = i64::try_from(trip.as_millis()).unwrap_or(i64::MAX);
        if length_ms.saturating_sub(trip_ms) <= tolerance_ms(elapsed_ms) {
            return false;
        }

        let at_ms = if now.continues(before) {
            before.clock.steady_ms
        } else {
            now.clock.started_ms()
        };
        self.push(Loss {
            length_ms,
            doubt_ms: 0,
            at_ms,
            noticed_ms: now.clock.steady_ms,
        });
        true
    }

    /// Makes the messages that the remote has stored up to the reading `now` uncertain by `doubt_ms`.
    pub(super) fn doubt(&mut self, now: ClockReading, doubt_ms: i64) {
        if doubt_ms > 0 {
            self.push(Loss {
                length_ms: 0,
                doubt_ms,
                at_ms: now.started_ms(),
                noticed_ms: now.steady_ms,
            });
        }
    }

    fn push(&mut self, loss: Loss) {
        self.0.push(loss);

        if self.0.len() > LOSSES_MAX {
            let oldest = self.0.remove(0);
            let merged = &mut self.0[0];
            merged.length_ms += oldest.length_ms;
            merged.doubt_ms += oldest.doubt_ms;
            merged.noticed_ms = merged.noticed_ms.max(oldest.noticed_ms);
        }
    }

    /// Adds the losses to the stamp of a message. `remote` is any reading of the same connection.
    pub(super) fn corrected(&self, mut stamp: Stamp, remote: ClockReading) -> Stamp {
        let stored_ms = remote.started_ms().saturating_add(stamp.stored_ms());
        let earliest_ms = stored_ms.saturating_sub(stamp.local_age.uncertainty_ms);
        // The age of a message in the remote's future is stamped as 0.
        let mut future_ms = stamp.local_age.ms.saturating_neg().max(0);

        for loss in &self.0 {
            // The run before the loss cannot have reached a later time than this.
            let reached_ms = loss.at_ms + loss.length_ms + loss.doubt_ms.min(OVERLAP_MS_MAX);
            let is_before =
                stored_ms < loss.at_ms || (stamp.restarts > 0 && earliest_ms < reached_ms);

            if is_before {
                let older_ms = (loss.length_ms - future_ms).max(0);
                future_ms -= loss.length_ms - older_ms;
                stamp.age_ms = stamp.age_ms.saturating_add(older_ms);
            }
            if is_before || stored_ms < loss.noticed_ms {
                let uncertainty_ms = &mut stamp.local_age.uncertainty_ms;
                *uncertainty_ms = uncertainty_ms.saturating_add(loss.length_ms + loss.doubt_ms);
            }
        }
        stamp
    }
}

#[cfg(test)]
mod tests {
    use mainstem_mqtt::link::LocalAge;

    use super::*;

    fn clock(uptime_s: i64, steady_s: i64) -> ClockReading {
        ClockReading {
            uptime_ms: uptime_s * 1000,
            steady_ms: steady_s * 1000,
            wall_ms: steady_s * 1000,
        }
    }

    /// Returns the age and the uncertainty of a message that a remote sends at `now`, in seconds.
    fn dated(losses: &RemoteLosses, stored_s: i64, now: ClockReading, earlier: bool) -> (i64, i64) {
        let ms = now.steady_ms - stored_s * 1000;
        let stamp = Stamp {
            age_ms: ms.max(0),
            sent_ms: now.uptime_ms,
            local_age: LocalAge {
                ms,
                uncertainty_ms: 0,
            },
            restarts: u64::from(earlier),
        };
        let stamp = losses.corrected(stamp, now);
        (stamp.age_ms / 1000, stamp.local_age.uncertainty_ms / 1000)
    }

    #[test]
    fn a_message_of_an_earlier_run_keeps_its_age_although_the_clock_shows_its_time_again() {
        // The remote stores a message at 1,300, is off from 1,400 to 2,000, and boots with 1,100.
        let [before, now] =
            [clock(1000, 1000), clock(0, 1100)].map(|clock| Sighting { address: 0, clock });
        let mut losses = RemoteLosses::default();
        assert!(losses.compare(before, now, 1_000_000, Duration::ZERO));

        assert_eq!(dated(&losses, 1300, clock(0, 1100), true), (700, 900));
        assert_eq!(dated(&losses, 1300, clock(250, 1350), true), (950, 900));
        assert_eq!(dated(&losses, 1300, clock(250, 1350), false), (50, 0));
    }

    #[test]
    fn a_doubt_marks_only_the_messages_before_it() {
        let mut losses = RemoteLosses::default();
        losses.doubt(clock(100, 1000), 60_000);

        assert_eq!(dated(&losses, 990, clock(200, 1100), false), (110, 60));
        assert_eq!(dated(&losses, 1010, clock(200, 1100), false), (90, 0));
    }
}
