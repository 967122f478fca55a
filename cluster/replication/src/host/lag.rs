//! The lag of the followers of the partitions that this node leads.

use std::{collections::BTreeMap, time::Duration};

use mainstem_record::BrokerId;

use super::Host;

/// One broker's lag over all segments that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The estimated size of the batches that the broker lacks.
    pub bytes: u64,
    /// The longest time for which the broker has been behind in any one segment.
    pub time: Duration,
}

impl Host {
    /// Returns the lag of each other broker that replicates a segment led by this node.
    pub(crate) fn lags(&self) -> BTreeMap<BrokerId, Lag> {
        let now = self.inner.env.now();
        let mut lags: BTreeMap<BrokerId, Lag> = BTreeMap::new();
        for hosted in self.all() {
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
}
