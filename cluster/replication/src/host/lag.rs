//! The lag of the followers of the partitions that this node leads.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_record::{BrokerId, PartitionId};

use super::Host;

/// One broker's lag over all segments that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The estimated size of the batches that the broker lacks.
    pub bytes: u64,
    /// The longest time for which the broker has been behind in any one segment.
    pub time: Duration,
}

/// A summary of the segments that this node leads.
#[derive(Default)]
pub(super) struct LedSegments {
    /// The value of [`Host::changes`] that the summary reflects.
    changes: u64,
    followers: BTreeSet<BrokerId>,
    /// The partitions with a replica outside the ISR, or whose leader has stopped.
    out_of_sync: Vec<PartitionId>,
}

impl Host {
    /// Returns the lag of each other broker that replicates a segment led by this node.
    pub(crate) fn lags(&self) -> BTreeMap<BrokerId, Lag> {
        let now = self.inner.env.now();
        let mut led = self.inner.led_segments.lock();
        self.refresh_led_segments(&mut led);

        // A leader is ticked for as long as a member of its ISR is behind.
        let mut may_lag = self.inner.ticking.lock().clone();
        may_lag.extend(&led.out_of_sync);

        let no_lags = led.followers.iter().map(|broker| (*broker, Lag::default()));
        let mut lags: BTreeMap<BrokerId, Lag> = no_lags.collect();
        for hosted in may_lag.into_iter().filter_map(|id| self.hosted(id)) {
            let followers: Vec<_> = {
                let state = hosted.state.lock();
                let leader = state.replica.as_ref().and_then(|replica| replica.leader());
                leader
                    .into_iter()
                    .flat_map(|machine| machine.behind(now))
                    .collect()
            };
            let log_end = hosted.log().ends().log_end;
            for behind in followers {
                let lag = lags.entry(behind.follower).or_default();
                lag.bytes += hosted.log().estimate_bytes(behind.from, log_end);
                lag.time = lag.time.max(behind.time);
            }
        }
        lags
    }

    /// Rebuilds the summary, unless no partition has been reconciled since the last time.
    fn refresh_led_segments(&self, led: &mut LedSegments) {
        let changes = *self.inner.changes.borrow();
        if changes == led.changes {
            return;
        }

        *led = LedSegments {
            changes,
            ..LedSegments::default()
        };
        for hosted in self.all() {
            let state = hosted.state.lock();
            let Some(replica) = &state.replica else {
                continue;
            };
            let Some(leader) = replica.leader() else {
                continue;
            };

            let replicas = &replica.segment().replicas;
            led.followers.extend(replicas);
            if leader.is_stopped() || leader.isr().len() < replicas.len() {
                led.out_of_sync.push(hosted.id());
            }
        }
        led.followers.remove(&self.me().broker);
    }
}
