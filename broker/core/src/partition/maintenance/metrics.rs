//! The metrics of compaction and repacking.

use mainstem_env::metric;
use prometheus::{Counter, Gauge, IntCounter, IntGauge, Registry};

#[derive(Debug, Clone)]
pub(super) struct CleanerMetrics {
    pub(super) runs: IntCounter,
    pub(super) failures: IntCounter,
    pub(super) given_up: IntCounter,
    pub(super) seconds: Counter,
    pub(super) bytes_in: IntCounter,
    pub(super) bytes_out: IntCounter,
    pub(super) dirty_ratio_max: Gauge,
    pub(super) uncleanable: IntGauge,
}

#[derive(Debug, Clone)]
pub(super) struct RepackMetrics {
    pub(super) segments: IntCounter,
    pub(super) skipped: IntCounter,
    pub(super) failures: IntCounter,
    pub(super) seconds: Counter,
    pub(super) bytes_in: IntCounter,
    pub(super) bytes_out: IntCounter,
}

// === impl CleanerMetrics ===

impl CleanerMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            runs: metric!(registry, IntCounter "mainstem_compaction_runs_total",
                "Partition compactions completed."
            )?,
            failures: metric!(registry, IntCounter "mainstem_compaction_failures_total",
                "Partition compactions that failed."
            )?,
            given_up: metric!(registry, IntCounter "mainstem_compaction_given_up_total",
                "Compactions aborted because too few replicas had the new segment or the segments \
                 changed concurrently."
            )?,
            seconds: metric!(registry, Counter "mainstem_compaction_seconds_total",
                "Time spent on compaction, including throttling, in seconds."
            )?,
            bytes_in: metric!(registry, IntCounter "mainstem_compaction_bytes_in_total",
                "Bytes of the segments that compaction replaced."
            )?,
            bytes_out: metric!(registry, IntCounter "mainstem_compaction_bytes_out_total",
                "Bytes of the segments that compaction produced."
            )?,
            dirty_ratio_max: metric!(registry, Gauge "mainstem_compaction_dirty_ratio_max",
                "Highest dirty ratio (share of bytes not yet compacted) of any compacted \
                 partition."
            )?,
            uncleanable: metric!(registry, IntGauge "mainstem_compaction_uncleanable_partitions",
                "Partitions excluded from compaction because of corruption."
            )?,
        })
    }
}

// === impl RepackMetrics ===

impl RepackMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            segments: metric!(registry, IntCounter "mainstem_compaction_repack_segments_total",
                "Segments whose MQTT batches were repacked."
            )?,
            skipped: metric!(registry, IntCounter "mainstem_compaction_repack_skipped_total",
                "Segments left as they are, because repacking would save too little."
            )?,
            failures: metric!(registry, IntCounter "mainstem_compaction_repack_failures_total",
                "Repacks that failed or could not be committed."
            )?,
            seconds: metric!(registry, Counter "mainstem_compaction_repack_seconds_total",
                "Time spent on repacking MQTT batches, including throttling, in seconds."
            )?,
            bytes_in: metric!(registry, IntCounter "mainstem_compaction_repack_bytes_in_total",
                "Bytes of the segments that repacking replaced."
            )?,
            bytes_out: metric!(registry, IntCounter "mainstem_compaction_repack_bytes_out_total",
                "Bytes of the segments that repacking produced."
            )?,
        })
    }
}
