//! What an operator sees of the transaction coordinator.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry};

/// A limit of the coordinator.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Ids,
    Open,
    Partitions,
}

/// Counters and gauges of the coordinator.
#[derive(Clone)]
pub(super) struct Metrics {
    pub(super) committed: IntCounter,
    pub(super) aborted: IntCounter,
    pub(super) timed_out: IntCounter,
    pub(super) fenced: IntCounter,
    pub(super) open: IntGauge,
    pub(super) ids: IntGauge,
    pub(super) marker_retries: IntCounter,
    pub(super) rejected: IntCounterVec,
}

// === impl Limit ===

impl Limit {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Ids => "transactional_id_limit",
            Self::Open => "open_transaction_limit",
            Self::Partitions => "partition_limit",
        }
    }
}

// === impl Metrics ===

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let ended = Opts::new(
            "mainstem_transactions_total",
            "Transactions ended by this coordinator, by result.",
        );
        let ended = IntCounterVec::new(ended, &["result"])?;
        let rejected = Opts::new(
            "mainstem_transactions_rejected_total",
            "Requests that the transaction coordinator rejected at a limit, by reason.",
        );
        let metrics = Self {
            committed: ended.with_label_values(&["committed"]),
            aborted: ended.with_label_values(&["aborted"]),
            timed_out: ended.with_label_values(&["timed_out"]),
            fenced: ended.with_label_values(&["fenced"]),
            open: IntGauge::new(
                "mainstem_transactions_open",
                "Transactions of this coordinator that have begun and still lack markers.",
            )?,
            ids: IntGauge::new(
                "mainstem_transactional_ids",
                "Transactional ids that this node coordinates.",
            )?,
            marker_retries: IntCounter::new(
                "mainstem_transaction_marker_retries_total",
                "Failed writes of a transaction marker to a partition; each is retried.",
            )?,
            rejected: IntCounterVec::new(rejected, &["reason"])?,
        };
        for limit in [Limit::Ids, Limit::Open, Limit::Partitions] {
            metrics.rejected.with_label_values(&[limit.reason()]);
        }
        registry.register(Box::new(ended))?;
        registry.register(Box::new(metrics.open.clone()))?;
        registry.register(Box::new(metrics.ids.clone()))?;
        registry.register(Box::new(metrics.marker_retries.clone()))?;
        registry.register(Box::new(metrics.rejected.clone()))?;
        Ok(metrics)
    }
}
