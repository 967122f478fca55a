//! What an operator sees of the coordinator; lag is a gauge of the broker's.

use prometheus::{IntCounter, Registry};

/// Counters of the coordinator.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) rebalances: IntCounter,
    pub(crate) members_expired: IntCounter,
    pub(crate) commits: IntCounter,
    pub(crate) store_failures: IntCounter,
    pub(crate) offsets_expired: IntCounter,
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn new() -> Self {
        let counter = |name: &str, help: &str| {
            IntCounter::new(name, help).expect("the names are constants that Prometheus allows")
        };
        Self {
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
        ];
        for counter in counters {
            registry.register(Box::new(counter.clone()))?;
        }
        Ok(())
    }
}
