//! The metrics of the transaction coordinator.

use std::{collections::VecDeque, sync::Arc};

use mainstem_env::metric;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

/// The most torn transactions that a node reports. Each one is a time series.
const TORN_MAX: usize = 100;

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
    torn: IntGaugeVec,
    /// The labels of `torn`, oldest first.
    torn_labels: Arc<Mutex<VecDeque<[String; 3]>>>,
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
        let ended = metric!(registry, IntCounterVec "mainstem_transactions_total" ["result"],
            "Transactions ended by this coordinator, by result."
        )?;
        let metrics = Self {
            committed: ended.with_label_values(&["committed"]),
            aborted: ended.with_label_values(&["aborted"]),
            timed_out: ended.with_label_values(&["timed_out"]),
            fenced: ended.with_label_values(&["fenced"]),
            open: metric!(registry, IntGauge "mainstem_transactions_open",
                "Transactions of this coordinator that have begun and still lack markers."
            )?,
            ids: metric!(registry, IntGauge "mainstem_transactional_ids",
                "Transactional ids that this node coordinates."
            )?,
            marker_retries: metric!(registry,
                IntCounter "mainstem_transaction_marker_retries_total",
                "Failed writes of a transaction marker to a partition; each is retried."
            )?,
            rejected: metric!(registry,
                IntCounterVec "mainstem_transactions_rejected_total" ["reason"],
                "Requests that the transaction coordinator rejected at a limit, by reason."
            )?,
            torn: metric!(registry,
                IntGaugeVec "mainstem_transaction_torn_timestamp_seconds"
                ["transactional_id", "producer_id", "partition"],
                "When this node found a transaction that may be committed without its records in \
                 this partition; the newest 100. The series without labels is 0."
            )?,
            torn_labels: Arc::default(),
        };

        metrics.torn.with_label_values(&["", "", ""]);
        for limit in [Limit::Ids, Limit::Open, Limit::Partitions] {
            metrics.rejected.with_label_values(&[limit.reason()]);
        }
        Ok(metrics)
    }

    /// Reports a torn transaction. The labels are the transactional id, the producer id and the
    /// partition.
    pub(super) fn note_torn(&self, labels: [String; 3], now_ms: i64) {
        let mut all = self.torn_labels.lock();
        all.retain(|other| *other != labels);
        if all.len() >= TORN_MAX
            && let Some(oldest) = all.pop_front()
        {
            let _ = self
                .torn
                .remove_label_values(&oldest.each_ref().map(String::as_str));
        }
        let values = labels.each_ref().map(String::as_str);
        self.torn.with_label_values(&values).set(now_ms / 1000);
        all.push_back(labels);
    }
}
