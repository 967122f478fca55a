//! The metrics of the group coordinator. The broker exports the lag gauge separately.

use mainstem_env::metric;
use prometheus::{IntCounter, Registry};

/// The rejection reason for a new group when the node has its maximum number of groups.
pub(super) const GROUP_LIMIT: &str = "group_limit";

/// Counters of the coordinator.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) rebalances: IntCounter,
    pub(crate) members_expired: IntCounter,
    pub(crate) commits: IntCounter,
    pub(crate) store_failures: IntCounter,
    pub(crate) offsets_expired: IntCounter,
    pub(crate) rejected: IntCounter,
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            rejected: metric!(registry,
                IntCounter "mainstem_consumer_groups_rejected_total" {"reason" = GROUP_LIMIT},
                "Requests that were rejected instead of creating a consumer group, by reason."
            )?,
            rebalances: metric!(registry, IntCounter "mainstem_consumer_group_rebalances_total",
                "Consumer group rebalances started."
            )?,
            members_expired: metric!(registry,
                IntCounter "mainstem_consumer_group_members_expired_total",
                "Group members removed because they timed out."
            )?,
            commits: metric!(registry, IntCounter "mainstem_consumer_group_offsets_committed_total",
                "Offsets committed, one for each partition in a commit."
            )?,
            store_failures: metric!(registry,
                IntCounter "mainstem_consumer_group_store_failures_total",
                "Failed writes of group metadata and offsets to __consumer_offsets."
            )?,
            offsets_expired: metric!(registry,
                IntCounter "mainstem_consumer_group_offsets_expired_total",
                "Committed offsets deleted because their retention expired."
            )?,
        })
    }
}
