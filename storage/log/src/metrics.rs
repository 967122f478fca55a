//! The metrics of the log. Handles are resolved once, and are updated per batch or round, never per
//! record.

use mainstem_env::metric;
use prometheus::{
    Histogram, IntCounter, IntGauge, IntGaugeVec, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

/// The bucket bounds of the sync histograms, in seconds.
const SECONDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// All metrics of one log.
#[derive(Debug, Clone)]
pub(crate) struct Metrics {
    pub(crate) append_bytes: IntCounter,
    pub(crate) append_batches: IntCounter,
    pub(crate) syncs: IntCounter,
    pub(crate) sync_seconds: Histogram,
    pub(crate) journal_bytes: IntCounter,
    pub(crate) journal_records: IntCounter,
    pub(crate) journal_used_bytes: IntGauge,
    pub(crate) journal_seconds: Histogram,
    /// Syncs of segments that make room in the journal.
    pub(crate) journal_trim_syncs: IntCounter,
    pub(crate) durable_seconds: Histogram,
    pub(crate) cache_bytes: IntGauge,
    pub(crate) read_bytes_cache: IntCounter,
    pub(crate) read_bytes_file: IntCounter,
    pub(crate) shard_failed: IntGauge,
    pub(crate) out_of_space: OutOfSpace,
    pub(crate) rejected_no_space: IntCounter,
    /// The number of segments that are known to be missing or corrupt.
    pub(crate) damaged_segments: IntGauge,
    pub(crate) scrub_bytes: IntCounter,
    pub(crate) scrub_damaged: IntCounter,
    pub(crate) scrub_unreadable: IntCounter,
    pub(crate) scrub_passes: IntCounter,
    pub(crate) repaired_blocks: IntCounter,
    pub(crate) labels: LabelMetrics,
}

/// The metrics of label indexes and selecting reads.
#[derive(Debug, Clone)]
pub(crate) struct LabelMetrics {
    pub(crate) indexed_records: IntCounter,
    pub(crate) dictionary_records: IntCounter,
    pub(crate) unpacked_records: IntCounter,
    pub(crate) unindexed_segments: IntGauge,
    pub(crate) cache_bytes: IntGaugeVec,
}

/// The gauge of rejected appends: a series without labels for the whole disk, and a series for each
/// topic that is held before the disk is full.
#[derive(Clone, Debug)]
pub(crate) struct OutOfSpace {
    pub(crate) disk: IntGauge,
    topics: IntGaugeVec,
}

// === impl OutOfSpace ===

impl OutOfSpace {
    fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let options = Opts::new(
            "mainstem_log_out_of_space",
            "1 while appends are rejected because of low disk space. A series with the label \
             `topic` exists while that topic's publishers wait because it exceeds the disk share",
        );
        let gauge = Self {
            disk: IntGauge::with_opts(options.clone())?,
            topics: IntGaugeVec::new(options, &["topic"])?,
        };

        registry.register(Box::new(gauge.clone()))?;
        Ok(gauge)
    }

    pub(crate) fn show_topics(&self, names: &[String]) {
        self.topics.reset();
        for name in names {
            self.topics.with_label_values(&[name.as_str()]).set(1);
        }
    }
}

impl Collector for OutOfSpace {
    fn desc(&self) -> Vec<&Desc> {
        self.disk.desc()
    }

    /// The registry merges the two families, which have the same name.
    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.disk.collect();
        families.extend(self.topics.collect());
        families
    }
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let reads = metric!(registry, IntCounterVec "mainstem_log_read_bytes_total" ["source"],
            "Bytes of record batches read, by source (tail cache or file)"
        )?;
        let rejected = metric!(registry,
            IntCounterVec "mainstem_log_appends_refused_total" ["reason"],
            "Appends rejected, by reason"
        )?;
        let scanned = metric!(registry,
            IntCounterVec "mainstem_log_label_scanned_records_total" ["purpose"],
            "Records decoded for filtered reads, by purpose (in-memory index, dictionary, or read)"
        )?;
        let cache_bytes = metric!(registry, IntGaugeVec "mainstem_log_label_cache_bytes" ["cache"],
            "Memory of filtered reads, by cache (index, directories, blocks, plans, batches or \
             scanned)"
        )?;

        Ok(Self {
            labels: LabelMetrics {
                indexed_records: scanned.with_label_values(&["index"]),
                dictionary_records: scanned.with_label_values(&["dictionary"]),
                unpacked_records: scanned.with_label_values(&["read"]),
                unindexed_segments: metric!(registry, IntGauge "mainstem_log_unindexed_segments",
                    "Sealed segments on this node's disk that lack a seekable dictionary of MQTT \
                     topics"
                )?,
                cache_bytes,
            },
            append_bytes: metric!(registry, IntCounter "mainstem_log_append_bytes_total",
                "Bytes of record batches appended"
            )?,
            append_batches: metric!(registry, IntCounter "mainstem_log_append_batches_total",
                "Record batches appended"
            )?,
            syncs: metric!(registry, IntCounter "mainstem_log_sync_total",
                "Direct fsyncs of segment files"
            )?,
            sync_seconds: metric!(registry, Histogram "mainstem_log_sync_seconds",
                "Duration of one round of segment fsyncs",
                buckets = SECONDS
            )?,
            journal_bytes: metric!(registry, IntCounter "mainstem_log_journal_bytes_total",
                "Bytes written to the journals"
            )?,
            journal_records: metric!(registry, IntCounter "mainstem_log_journal_records_total",
                "Journal records written, one per sync round"
            )?,
            journal_used_bytes: metric!(registry, IntGauge "mainstem_log_journal_used_bytes",
                "Journal bytes in use, which cannot be overwritten yet"
            )?,
            journal_seconds: metric!(registry, Histogram "mainstem_log_journal_seconds",
                "Time to write and fsync one journal record",
                buckets = SECONDS
            )?,
            journal_trim_syncs: metric!(registry,
                IntCounter "mainstem_log_journal_trim_syncs_total",
                "Segment fsyncs done to free journal space"
            )?,
            durable_seconds: metric!(registry, Histogram "mainstem_log_append_durable_seconds",
                "Time from dequeuing an append until it is synced, or committed by its replicas",
                buckets = SECONDS
            )?,
            cache_bytes: metric!(registry, IntGauge "mainstem_log_tail_cache_bytes",
                "Bytes of recent record batches in the tail cache"
            )?,
            read_bytes_cache: reads.with_label_values(&["cache"]),
            read_bytes_file: reads.with_label_values(&["file"]),
            shard_failed: metric!(registry, IntGauge "mainstem_log_shard_failed",
                "Failed I/O shards, which no longer acknowledge appends"
            )?,
            out_of_space: OutOfSpace::register(registry)?,
            rejected_no_space: rejected.with_label_values(&["no_space"]),
            damaged_segments: metric!(registry, IntGauge "mainstem_log_damaged_segments",
                "Segments known to be missing, unreadable, truncated or corrupt"
            )?,
            scrub_bytes: metric!(registry, IntCounter "mainstem_log_scrub_bytes_total",
                "Bytes of sealed segments that the scrub verified against their digests"
            )?,
            scrub_damaged: metric!(registry, IntCounter "mainstem_log_scrub_damaged_chunks_total",
                "Corrupt chunks that the scrub found in sealed segments"
            )?,
            scrub_unreadable: metric!(registry,
                IntCounter "mainstem_log_scrub_unreadable_chunks_total",
                "Chunks of sealed segments that the scrub could not read"
            )?,
            repaired_blocks: metric!(registry, IntCounter "mainstem_log_mended_blocks_total",
                "Corrupt blocks of sealed segments repaired from parity"
            )?,
            scrub_passes: metric!(registry, IntCounter "mainstem_log_scrub_passes_total",
                "Completed scrub passes over all sealed segments"
            )?,
        })
    }
}
