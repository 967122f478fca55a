//! The metrics of tiered storage.

use std::time::Duration;

use mainstem_env::metric;
use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

const SECONDS: [f64; 10] = [0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

/// A kind of request to the store.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Op {
    /// The write of a whole object, or the completion of an upload.
    Put,
    /// The write of one part of a large object.
    PutPart,
    Get,
    List,
    Delete,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Outcome {
    Ok,
    NotFound,
    Error,
    Timeout,
}

/// The labels, in the order of the variants.
const OPS: [&str; 5] = ["put", "put_part", "get", "list", "delete"];
const OUTCOMES: [&str; 4] = ["ok", "not_found", "error", "timeout"];

/// The metrics of tiered storage. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TierMetrics {
    /// Whether the store may be used.
    pub up: IntGauge,
    /// The number of partitions for which the store is ahead of the metadata.
    pub ahead: IntGauge,
    /// Tiered bytes, by topic.
    pub bytes: IntGaugeVec,
    /// Bytes that are sealed and not tiered, by topic.
    pub pending_bytes: IntGaugeVec,
    /// The size of the read cache.
    pub cache_bytes: IntGauge,
    /// Objects that were found corrupt or missing.
    pub damaged: IntCounter,
    /// Bytes of segments that the scrub has read.
    pub scrub_bytes: IntCounter,
    /// Requests that the S3 client has sent again.
    pub retries: IntCounter,
    pub(crate) uploaded_bytes: IntCounter,
    pub(crate) downloaded_bytes: IntCounter,
    requests: IntCounterVec,
    request_seconds: HistogramVec,
}

// === impl TierMetrics ===

impl TierMetrics {
    /// Registers the metrics. Every series without a topic label starts at 0.
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let metrics = Self {
            up: metric!(registry, IntGauge "mainstem_tier_up",
                "1 if the object store answers and belongs to this cluster, otherwise 0."
            )?,
            ahead: metric!(registry, IntGauge "mainstem_tier_partitions_ahead",
                "Partitions that this node leads and for which the object store is ahead of the \
                 metadata."
            )?,
            bytes: metric!(registry, IntGaugeVec "mainstem_tier_bytes" ["topic"],
                "Bytes of tiered segments, over the partitions that this node leads (the first \
                 200 tiered topics by name)."
            )?,
            pending_bytes: metric!(registry, IntGaugeVec "mainstem_tier_pending_bytes" ["topic"],
                "Bytes of sealed segments that are not tiered yet, over the partitions that this \
                 node leads (the first 200 tiered topics by name)."
            )?,
            cache_bytes: metric!(registry, IntGauge "mainstem_tier_cache_bytes",
                "Size of the read cache of the object store, in bytes."
            )?,
            damaged: metric!(registry, IntCounter "mainstem_tier_damaged_total",
                "Times that an object in the store was found corrupt or missing."
            )?,
            scrub_bytes: metric!(registry, IntCounter "mainstem_tier_scrub_bytes_total",
                "Bytes of tiered segments that the scrub has checked against their digests."
            )?,
            retries: metric!(registry, IntCounter "mainstem_tier_retries_total",
                "Times that a request to S3 was sent again after a transient failure."
            )?,
            uploaded_bytes: metric!(registry, IntCounter "mainstem_tier_uploaded_bytes_total",
                "Bytes written to the object store."
            )?,
            downloaded_bytes: metric!(registry, IntCounter "mainstem_tier_downloaded_bytes_total",
                "Bytes read from the object store, including the read-back of uploads."
            )?,
            requests: metric!(registry,
                IntCounterVec "mainstem_tier_requests_total" ["op", "result"],
                "Requests to the object store, by operation and result."
            )?,
            request_seconds: metric!(registry, HistogramVec "mainstem_tier_request_seconds" ["op"],
                "Duration of requests to the object store.",
                buckets = SECONDS
            )?,
        };
        for op in OPS {
            metrics.request_seconds.with_label_values(&[op]);
            for outcome in OUTCOMES {
                metrics.requests.with_label_values(&[op, outcome]);
            }
        }
        Ok(metrics)
    }

    pub(crate) fn note_request(&self, op: Op, outcome: Outcome, took: Duration) {
        let op = OPS[op as usize];
        let outcome = OUTCOMES[outcome as usize];
        self.requests.with_label_values(&[op, outcome]).inc();
        let seconds = self.request_seconds.with_label_values(&[op]);
        seconds.observe(took.as_secs_f64());
    }
}
