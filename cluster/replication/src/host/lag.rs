//! How far the followers of what is led here are behind.

use std::{collections::BTreeMap, time::Duration};

use mainstem_record::BrokerId;

use super::Host;

/// What a broker lacks of all segments that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// About how many bytes of batches.
    pub bytes: u64,
    /// Of the segment where that is longest: for how long it has not held all.
    pub time: Duration,
}

impl Host {
    /// The lag of each other broker with a replica of what is led here.
    pub(crate) fn lags(&self) -> BTreeMap<BrokerId, Lag> {
        let now = self.inner.env.now();
        let mut lags: BTreeMap<BrokerId, Lag> = BTreeMap::new();
        for hosted in self.all() {
            let followers: Vec<_> = {
                let state = hosted.state.lock();
                let leader = state.replica.as_ref().and_then(|replica| replica.leader());
                leader.into_iter().flat_map(|it| it.behind(now)).collect()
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
