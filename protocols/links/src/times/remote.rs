//! The time that the remote's clock has lost, which the ages of its messages lack. This module does
//! no I/O.
//!
//! The remote has lost time if its steady clock has advanced less between two contacts than this
//! cluster's. The link knows neither how often the remote was off, nor the run in which it has
//! stored a message. So every message that the remote stored before the second contact is uncertain
//! by the loss. One from before the remote's start also becomes older by it.

use std::time::Duration;

use mainstem_mqtt::link::{ClockReading, Stamp, UNCERTAINTY_MS_MIN};

use super::history::{Sighting, tolerance_ms};

/// Beyond this many losses, the oldest two merge.
const LOSSES_MAX: usize = 4;

/// The latest losses of the remote's clock, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct RemoteLosses(pub(super) Vec<Loss>);

/// One loss. The moments are on the remote's steady clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) length_ms: i64,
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
        self.0.push(Loss {
            length_ms,
            at_ms,
            noticed_ms: now.clock.steady_ms,
        });

        if self.0.len() > LOSSES_MAX {
            let oldest = self.0.remove(0);
            let merged = &mut self.0[0];
            merged.length_ms += oldest.length_ms;
            merged.noticed_ms = merged.noticed_ms.max(oldest.noticed_ms);
        }
        true
    }

    /// Adds the losses to the stamp of a message. `remote` is any reading of the same connection.
    pub(super) fn corrected(&self, mut stamp: Stamp, remote: ClockReading) -> Stamp {
        let stored_ms = remote.started_ms().saturating_add(stamp.stored_ms());
        // A remote that has booted in the past has messages of its earlier run in its future.
        let is_future = stamp.local_age.ms <= -UNCERTAINTY_MS_MIN;

        for loss in &self.0 {
            if stored_ms < loss.at_ms {
                stamp.age_ms = stamp.age_ms.saturating_add(loss.length_ms);
            }
            if stored_ms < loss.noticed_ms || is_future {
                let uncertainty_ms = &mut stamp.local_age.uncertainty_ms;
                *uncertainty_ms = uncertainty_ms.saturating_add(loss.length_ms);
            }
        }
        stamp
    }
}
