//! The metrics of the group coordinator. The broker exports the lag gauge separately.

use prometheus::{IntCounter, Opts, Registry};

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
    pub(crate) fn new() -> Self {
        let counter = |name: &str, help: &str| {
            IntCounter::new(name, help).expect("the names are constants that Prometheus allows")
        };
        let rejected = Opts::new(
            "mainstem_consumer_groups_rejected_total",
            "Requests that were rejected instead of creating a consumer group, by reason.",
        );
        Self {
            rejected: IntCounter::with_opts(rejected.const_label("reason", GROUP_LIMIT))
                .expect("the names are constants that Prometheus allows"),
            rebalances: counter(
                "mainstem_consumer_group_rebalances_total",
                "Consumer group rebalances started.",
            ),
            members_expired: counter(
                "mainstem_consumer_group_members_expired_total",
                "Group members removed because they timed out.",
            ),
            commits: counter(
                "mainstem_consumer_group_offsets_committed_total",
                "Offsets committed, one for each partition in a commit.",
            ),
            store_failures: counter(
                "mainstem_consumer_group_store_failures_total",
                "Failed writes of group metadata and offsets to __consumer_offsets.",
            ),
            offsets_expired: counter(
                "mainstem_consumer_group_offsets_expired_total",
                "Committed offsets deleted because their retention expired.",
            ),
        }
    }

    pub(crate) fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let counters = [
            &self.rebalances,
            &self.members_expired,
            &self.commits,
            &self.store_failures,
            &self.offsets_expired,
            &self.rejected,
        ];
        for counter in counters {
            registry.register(Box::new(counter.clone()))?;
        }
        Ok(())
    }
}
