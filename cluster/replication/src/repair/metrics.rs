//! Metrics of repair.

use mainstem_env::metric;
use prometheus::{IntCounter, IntGauge, Registry};

/// The metric handles, resolved once.
#[derive(Clone)]
pub(super) struct Metrics {
    /// The sealed segments that this node should hold and lacks.
    pub(super) missing: IntGauge,
    /// The sealed segments that were copied, or were verified locally.
    pub(super) copied: IntCounter,
    /// The bytes of sealed segments that were copied.
    pub(super) copied_bytes: IntCounter,
    /// The failed attempts to copy a segment.
    pub(super) failed: IntCounter,
    /// Bytes of tails of fenced segments that were copied.
    pub(super) tail_bytes: IntCounter,
    /// Reads of segments that are not held here.
    pub(super) remote_reads: IntCounter,
}

impl Metrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            missing: metric!(registry, IntGauge "mainstem_repair_segments_missing",
                "Sealed segments assigned to this broker that are missing or incomplete locally"
            )?,
            copied: metric!(registry, IntCounter "mainstem_repair_segments_copied_total",
                "Sealed segments copied from other brokers, or verified as complete locally"
            )?,
            copied_bytes: metric!(registry, IntCounter "mainstem_repair_copied_bytes_total",
                "Bytes of sealed segments copied from other brokers"
            )?,
            failed: metric!(registry, IntCounter "mainstem_repair_failures_total",
                "Failed attempts to copy a sealed segment; each is retried"
            )?,
            tail_bytes: metric!(registry, IntCounter "mainstem_repair_tail_bytes_total",
                "Bytes of log tails copied from other replicas during unplanned seals"
            )?,
            remote_reads: metric!(registry, IntCounter "mainstem_repair_remote_reads_total",
                "Remote reads of segments that are missing locally"
            )?,
        })
    }
}
