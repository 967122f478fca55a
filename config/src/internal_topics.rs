//! Raises the default partition counts of internal topics on a node that other nodes can join.
//!
//! The counts are fixed when the topics are created, and each partition has one leader. So a
//! cluster needs a partition for every broker that it may get, and a node that stays alone needs few.

use crate::node::Config;

/// The default partition count on a node with an inter-node listener. The count divides evenly
/// among 3, 5, 6, 10, 15 and 30 brokers.
const CLUSTER_PARTITIONS: i32 = 30;

impl Config {
    /// Gives the partition counts that are not set the default of a cluster, if the node has an
    /// inter-node listener. `mqtt.retained.partitions` is not raised, because a subscription with a
    /// wildcard asks the leader of every partition of `__mqtt_retained`.
    pub(crate) fn fit_internal_topics(&mut self) {
        if self.cluster.listen_address().is_none() {
            return;
        }
        let counts = [
            (
                "mqtt.sessions.partitions",
                &mut self.mqtt.sessions_partitions,
            ),
            (
                "offsets.topic.num.partitions",
                &mut self.group.offsets_partitions,
            ),
            (
                "share.coordinator.state.topic.num.partitions",
                &mut self.group.share_state_partitions,
            ),
            (
                "transaction.state.log.num.partitions",
                &mut self.transaction.state_partitions,
            ),
        ];
        for (key, count) in counts {
            if !self.explicit.0.contains(key) {
                *count = CLUSTER_PARTITIONS;
            }
        }
    }
}
