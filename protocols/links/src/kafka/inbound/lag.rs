//! Measures the lag of `--in` from the ends that Fetch responses report. The lag is known only while
//! every leader reports the ends of all its partitions.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::FetchResponse;

use crate::{kafka::cluster::Cluster, running::Running};

#[derive(Default)]
pub(super) struct InboundLag {
    /// The unread offsets of each partition that has any.
    lags: BTreeMap<(String, i32), u64>,
    /// The leaders whose last response reported the end of every partition.
    measured: BTreeSet<i32>,
}

impl InboundLag {
    /// Compares the positions with the ends in `response`, and reports the total to `link`.
    pub(super) fn report(
        &mut self,
        link: &Running,
        cluster: &Cluster,
        leader: i32,
        response: &FetchResponse,
    ) {
        let mut partitions = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions);
        if response.error_code == 0 && partitions.all(|data| data.error_code == 0) {
            self.measured.insert(leader)
        } else {
            self.measured.remove(&leader)
        };

        for topic in &response.responses {
            let name = &cluster.name_of(topic);
            for data in topic.partitions.iter().filter(|data| data.error_code == 0) {
                let index = data.partition_index;
                let Some(position) = link.remote_position(name, index) else {
                    continue;
                };
                let lag = data.last_stable_offset.saturating_sub(position.offset);
                match u64::try_from(lag) {
                    Ok(lag @ 1..) => self.lags.insert((name.to_owned(), index), lag),
                    _ => self.lags.remove(&(name.to_owned(), index)),
                };
            }
        }

        let total = self
            .lags
            .values()
            .fold(0, |sum, lag| lag.saturating_add(sum));
        let is_known = self.measured.len() == cluster.leaders.len();
        link.inbound_lag(is_known.then_some(total));
    }
}
