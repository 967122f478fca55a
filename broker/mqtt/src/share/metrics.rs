//! The metrics of shared subscriptions.

use mainstem_env::metric;
use prometheus::{IntCounter, IntGauge, Registry};

/// The metrics of MQTT shared subscriptions. All but `joining` describe the groups that this node
/// coordinates.
pub(super) struct ShareMetrics {
    pub(super) groups: IntGauge,
    pub(super) members: IntGauge,
    pub(super) unacknowledged: IntGauge,
    pub(super) lag: IntGauge,
    pub(super) released: IntCounter,
    pub(super) failovers: IntCounter,
    pub(super) joining: IntGauge,
}

impl ShareMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            groups: metric!(registry, IntGauge "mainstem_mqtt_share_groups",
                "Shared subscriptions with a connected member that this node coordinates."
            )?,
            members: metric!(registry, IntGauge "mainstem_mqtt_share_members",
                "Connected members, at any node, of the shared subscriptions that this node \
                 coordinates."
            )?,
            unacknowledged: metric!(registry, IntGauge "mainstem_mqtt_share_unacknowledged",
                "Messages that the shared subscriptions of this node have assigned and that no \
                 member has acknowledged."
            )?,
            lag: metric!(registry, IntGauge "mainstem_mqtt_share_lag_records",
                "Records, matching or not, that the shared subscriptions of this node with a \
                 connected member have yet to read."
            )?,
            released: metric!(registry, IntCounter "mainstem_mqtt_share_released_total",
                "Messages of shared subscriptions that are assigned again, because their member \
                 left, was lost, had no room or may not read them."
            )?,
            failovers: metric!(registry, IntCounter "mainstem_mqtt_share_failovers_total",
                "Shared subscriptions with connected members that this node has resumed from a \
                 checkpoint. Each may repeat QoS 1 messages."
            )?,
            joining: metric!(registry, IntGauge "mainstem_mqtt_share_joining_members",
                "Shared subscriptions of this node's clients that are waiting for their group's \
                 coordinator."
            )?,
        })
    }
}
