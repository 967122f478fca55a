//! The metrics of compaction and repacking.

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

fn counter(registry: &Registry, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
    let counter = IntCounter::new(name, help)?;
    registry.register(Box::new(counter.clone()))?;
    Ok(counter)
}

// === impl CleanerMetrics ===

impl CleanerMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name, help| counter(registry, name, help);
        let seconds = Counter::new(
            "mainstem_compaction_seconds_total",
            "Time spent on compaction, including throttling, in seconds.",
        )?;
        registry.register(Box::new(seconds.clone()))?;
        let dirty_ratio_max = Gauge::new(
            "mainstem_compaction_dirty_ratio_max",
            "Highest dirty ratio (share of bytes not yet compacted) of any compacted partition.",
        )?;
        registry.register(Box::new(dirty_ratio_max.clone()))?;
        let uncleanable = IntGauge::new(
            "mainstem_compaction_uncleanable_partitions",
            "Partitions excluded from compaction because of corruption.",
        )?;
        registry.register(Box::new(uncleanable.clone()))?;
        Ok(Self {
            runs: counter(
                "mainstem_compaction_runs_total",
                "Partition compactions completed.",
            )?,
            failures: counter(
                "mainstem_compaction_failures_total",
                "Partition compactions that failed.",
            )?,
            given_up: counter(
                "mainstem_compaction_given_up_total",
                "Compactions aborted because too few replicas had the new segment or the \
                 segments changed concurrently.",
            )?,
            seconds,
            bytes_in: counter(
                "mainstem_compaction_bytes_in_total",
                "Bytes of the segments that compaction replaced.",
            )?,
            bytes_out: counter(
                "mainstem_compaction_bytes_out_total",
                "Bytes of the segments that compaction produced.",
            )?,
            dirty_ratio_max,
            uncleanable,
        })
    }
}

// === impl RepackMetrics ===

impl RepackMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name, help| counter(registry, name, help);
        let seconds = Counter::new(
            "mainstem_compaction_repack_seconds_total",
            "Time spent on repacking MQTT batches, including throttling, in seconds.",
        )?;
        registry.register(Box::new(seconds.clone()))?;
        Ok(Self {
            segments: counter(
                "mainstem_compaction_repack_segments_total",
                "Segments whose MQTT batches were repacked.",
            )?,
            skipped: counter(
                "mainstem_compaction_repack_skipped_total",
                "Segments left as they are, because repacking would save too little.",
            )?,
            failures: counter(
                "mainstem_compaction_repack_failures_total",
                "Repacks that failed or could not be committed.",
            )?,
            seconds,
            bytes_in: counter(
                "mainstem_compaction_repack_bytes_in_total",
                "Bytes of the segments that repacking replaced.",
            )?,
            bytes_out: counter(
                "mainstem_compaction_repack_bytes_out_total",
                "Bytes of the segments that repacking produced.",
            )?,
        })
    }
}
