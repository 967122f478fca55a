//! The metrics of the Kafka protocol. Every handle is resolved once.

use std::time::Duration;

use mainstem_broker_kafka::ErrorCode;
use mainstem_env::metric;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, Registry};

use crate::api::APIS;

/// The upper bounds of the latency buckets, in seconds. The buckets range from an in-memory
/// Metadata response to a long poll.
const LATENCY_BUCKETS_S: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    10.0, 60.0,
];

/// The reason why the broker closed a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Closed {
    /// The bytes are not a request.
    Malformed,
    /// An API or version that is not served.
    Unsupported,
    /// No request for too long.
    Idle,
    /// The client stopped halfway through sending a request or reading a response.
    Stalled,
    /// A batch with acks=0 was rejected, and there is no other way to report that.
    Rejected,
    /// A login that failed, took too long, or was not attempted.
    Unauthenticated,
    /// A login that was not renewed in time.
    Expired,
    /// The user was removed, the client is banned, or its certificate is revoked.
    Revoked,
    /// A connection quota was exceeded.
    Quota,
    /// A response could not be encoded, which is the server's fault.
    Internal,
}

/// The metrics of the Kafka protocol.
#[derive(Clone)]
pub(crate) struct Metrics {
    requests: Vec<IntCounter>,
    seconds: Vec<Histogram>,
    errors: IntCounterVec,
    closed: IntCounterVec,
    /// The bytes of batches that were acknowledged to producers.
    pub(crate) produced_bytes: IntCounter,
    pub(crate) produced_records: IntCounter,
    /// The bytes of batches that were sent to consumers.
    pub(crate) fetched_bytes: IntCounter,
    pub(crate) fetched_records: IntCounter,
    /// The time from reading a Produce request with acks=all until all its batches are durable.
    pub(crate) produce_durable: Histogram,
    /// The number of cached incremental fetch sessions.
    pub(crate) fetch_sessions: IntGauge,
    parked_fetches: IntGauge,
    /// The number of times that a partition has woken a parked fetch.
    pub(crate) fetch_wakeups: IntCounter,
}

/// A guard that counts a fetch as parked.
pub(crate) struct Parked<'a>(&'a IntGauge);

// === impl Parked ===

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl Closed ===

impl Closed {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Unsupported => "unsupported",
            Self::Idle => "idle",
            Self::Stalled => "stalled",
            Self::Rejected => "refused",
            Self::Unauthenticated => "unauthenticated",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Quota => "quota",
            Self::Internal => "internal",
        }
    }
}

// === impl Metrics ===

impl Metrics {
    /// Registers all metrics of the protocol.
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let requests = metric!(registry, IntCounterVec "mainstem_kafka_requests_total" ["api"],
            "Kafka requests, by API."
        )?;
        let seconds = metric!(registry, HistogramVec "mainstem_kafka_request_seconds" ["api"],
            "Latency from reading a Kafka request until its response is ready, in seconds, by \
             API. Includes the wait of long polls.",
            buckets = LATENCY_BUCKETS_S
        )?;
        Ok(Self {
            requests: APIS
                .iter()
                .map(|api| requests.with_label_values(&[api.name]))
                .collect(),
            seconds: APIS
                .iter()
                .map(|api| seconds.with_label_values(&[api.name]))
                .collect(),
            errors: metric!(registry,
                IntCounterVec "mainstem_kafka_request_errors_total" ["api", "code"],
                "Error codes in responses to Kafka requests, by API and code."
            )?,
            closed: metric!(registry, IntCounterVec "mainstem_kafka_closed_total" ["reason"],
                "Kafka connections closed by the broker, by reason."
            )?,
            // MQTT has these four counters too, and the registry requires the same help for both.
            produced_bytes: metric!(registry,
                IntCounter "mainstem_produced_bytes_total" {"protocol" = "kafka"},
                "Bytes of record batches acknowledged to producers, by protocol."
            )?,
            produced_records: metric!(registry,
                IntCounter "mainstem_produced_records_total" {"protocol" = "kafka"},
                "Records acknowledged to producers, by protocol."
            )?,
            fetched_bytes: metric!(registry,
                IntCounter "mainstem_fetched_bytes_total" {"protocol" = "kafka"},
                "Bytes of record batches sent to consumers, by protocol."
            )?,
            fetched_records: metric!(registry,
                IntCounter "mainstem_fetched_records_total" {"protocol" = "kafka"},
                "Records sent to consumers, by protocol."
            )?,
            produce_durable: metric!(registry, Histogram "mainstem_produce_durable_seconds",
                "Latency from reading a produce request with acks=all until its batches are as \
                 durable as their topics require, in seconds.",
                buckets = LATENCY_BUCKETS_S
            )?,
            fetch_sessions: metric!(registry, IntGauge "mainstem_kafka_fetch_sessions",
                "Cached incremental fetch sessions."
            )?,
            parked_fetches: metric!(registry, IntGauge "mainstem_kafka_parked_fetches",
                "Fetch requests that wait for records."
            )?,
            fetch_wakeups: metric!(registry, IntCounter "mainstem_kafka_fetch_wakeups_total",
                "Wake-ups of parked fetches by their partitions."
            )?,
        })
    }

    pub(crate) fn park(&self) -> Parked<'_> {
        self.parked_fetches.inc();
        Parked(&self.parked_fetches)
    }

    /// Counts a request that was read. `api` is the API's index in the table.
    pub(crate) fn began(&self, api: usize) {
        if let Some(counter) = self.requests.get(api) {
            counter.inc();
        }
    }

    /// Records the time until a request's response was ready.
    pub(crate) fn finished(&self, api: usize, elapsed: Duration) {
        if let Some(histogram) = self.seconds.get(api) {
            histogram.observe(elapsed.as_secs_f64());
        }
    }

    /// Counts an error code in a response.
    pub(crate) fn error(&self, api: usize, code: ErrorCode) {
        let name = APIS.get(api).map_or("", |api| api.name);
        self.errors.with_label_values(&[name, code.name()]).inc();
    }

    /// Counts a connection that the broker closed.
    pub(crate) fn closed(&self, reason: Closed) {
        self.closed.with_label_values(&[reason.label()]).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_names_register_once_and_can_be_scraped() {
        let registry = Registry::new();
        let metrics = Metrics::register(&registry).expect("register");
        assert!(Metrics::register(&registry).is_err());
        metrics.began(0);
        metrics.error(0, ErrorCode::CorruptMessage);
        metrics.closed(Closed::Idle);
        let families = registry.gather();
        assert!(
            families
                .iter()
                .all(|family| family.name().starts_with("mainstem_"))
        );
    }
}
