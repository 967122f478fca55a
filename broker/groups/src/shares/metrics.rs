//! The metrics of the share partitions that this node leads.

use mainstem_env::metric;
use prometheus::{IntCounter, IntGauge, Registry};

#[derive(Clone)]
pub(super) struct Metrics {
    pub(super) sessions: IntGauge,
    pub(super) acquired: IntCounter,
    pub(super) state_failures: IntCounter,
    /// The counters of ended deliveries, in the order of the fields of [`Counts`].
    ended: [IntCounter; 5],
}

/// The number of ended deliveries, by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) accepted: usize,
    pub(super) released: usize,
    pub(super) rejected: usize,
    pub(super) expired: usize,
    /// The released and expired records that have reached the delivery limit.
    pub(super) exhausted: usize,
}

// === impl Metrics ===

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let ended = metric!(registry, IntCounterVec "mainstem_share_group_records_total" ["result"],
            "Deliveries to share consumers that have ended, by result. A released or expired \
             record that has reached its delivery limit also counts as exhausted."
        )?;
        let results = ["accepted", "released", "rejected", "expired", "exhausted"];
        Ok(Self {
            sessions: metric!(registry, IntGauge "mainstem_share_group_sessions",
                "Share sessions that are open at this broker."
            )?,
            acquired: metric!(registry, IntCounter "mainstem_share_group_acquired_records_total",
                "Records that share consumers have acquired, including repeated deliveries."
            )?,
            state_failures: metric!(registry,
                IntCounter "mainstem_share_group_state_failures_total",
                "Reads and writes of a share group's state that have failed; each is retried."
            )?,
            ended: results.map(|result| ended.with_label_values(&[result])),
        })
    }

    pub(super) fn count(&self, counts: Counts) {
        let Counts {
            accepted,
            released,
            rejected,
            expired,
            exhausted,
        } = counts;
        let all = [accepted, released, rejected, expired, exhausted];
        for (counter, count) in self.ended.iter().zip(all).filter(|pair| pair.1 > 0) {
            counter.inc_by(count as u64);
        }
    }
}
