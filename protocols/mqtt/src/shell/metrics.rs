//! The Prometheus metrics of the MQTT protocol.

use std::sync::atomic::{AtomicU64, Ordering};

use mainstem_broker::{QoS, Rejection};
use mainstem_env::metric;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use crate::codec::{Version, packet::PacketType};

/// The buckets of the publish latency in seconds, from a write to memory to a stalled disk.
const PUBLISH_SECONDS: [f64; 14] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// The label of each packet type, by its number.
const TYPES: [&str; 16] = [
    "reserved",
    "connect",
    "connack",
    "publish",
    "puback",
    "pubrec",
    "pubrel",
    "pubcomp",
    "subscribe",
    "suback",
    "unsubscribe",
    "unsuback",
    "pingreq",
    "pingresp",
    "disconnect",
    "auth",
];

/// The protocol's metrics. Every label has a few fixed values, and none comes from a client.
pub(crate) struct Metrics {
    connections: IntGaugeVec,
    received: [IntCounter; 16],
    sent: [IntCounter; 16],
    disconnects: IntCounterVec,
    publish_seconds: [Histogram; 3],
    unsent: IntCounterVec,
    /// The sum over all reasons.
    unsent_total: AtomicU64,
    rejected: IntCounterVec,
    produced_bytes: IntCounter,
    produced_records: IntCounter,
    fetched_bytes: IntCounter,
    fetched_records: IntCounter,
}

/// The traffic of all connections since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) packets_received: u64,
    pub(crate) packets_sent: u64,
    pub(crate) connects: u64,
    pub(crate) publishes_received: u64,
    pub(crate) publishes_sent: u64,
    pub(crate) publishes_unsent: u64,
    /// The payload bytes of the accepted publishes.
    pub(crate) payload_bytes_received: u64,
    pub(crate) payload_bytes_sent: u64,
}

/// A guard that counts a connection as live until the guard is dropped.
pub(crate) struct LiveConnection(IntGauge);

// === impl Metrics ===

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let received = metric!(registry,
            IntCounterVec "mainstem_mqtt_packets_received_total" ["type"],
            "Packets received from MQTT clients."
        )?;
        let sent = metric!(registry, IntCounterVec "mainstem_mqtt_packets_sent_total" ["type"],
            "Packets queued for sending to MQTT clients."
        )?;

        let disconnects = metric!(registry,
            IntCounterVec "mainstem_mqtt_disconnects_total" ["reason"],
            "MQTT connections closed or rejected, by reason."
        )?;
        // An alert would miss the first increase of a series that does not begin at 0.
        for reason in ["connection_lost", "keep_alive", "taken_over"] {
            disconnects.with_label_values(&[reason]);
        }

        let publish_seconds = metric!(registry,
            HistogramVec "mainstem_mqtt_publish_seconds" ["qos"],
            "Latency from decoding a PUBLISH until it can be acknowledged, in seconds.",
            buckets = PUBLISH_SECONDS
        )?;

        let rejected = metric!(registry,
            IntCounterVec "mainstem_mqtt_rejected_total" ["type", "reason"],
            "MQTT publishes and subscriptions rejected, by packet type and reason."
        )?;
        for rejection in Rejection::ALL {
            rejected.with_label_values(&["publish", rejection.label()]);
        }

        Ok(Self {
            connections: metric!(registry, IntGaugeVec "mainstem_mqtt_connections" ["version"],
                "Connected MQTT clients."
            )?,
            received: TYPES.map(|kind| received.with_label_values(&[kind])),
            sent: TYPES.map(|kind| sent.with_label_values(&[kind])),
            disconnects,
            publish_seconds: ["0", "1", "2"].map(|qos| publish_seconds.with_label_values(&[qos])),
            unsent: metric!(registry, IntCounterVec "mainstem_mqtt_unsent_total" ["reason"],
                "Messages dispatched to an MQTT connection but not sent to the client, by reason."
            )?,
            unsent_total: AtomicU64::new(0),
            rejected,
            // Kafka has these four counters too, and the registry requires the same help for both.
            // For MQTT, a batch in that help means one message, and its bytes are the payload.
            produced_bytes: metric!(registry,
                IntCounter "mainstem_produced_bytes_total" {"protocol" = "mqtt"},
                "Bytes of record batches acknowledged to producers, by protocol."
            )?,
            produced_records: metric!(registry,
                IntCounter "mainstem_produced_records_total" {"protocol" = "mqtt"},
                "Records acknowledged to producers, by protocol."
            )?,
            fetched_bytes: metric!(registry,
                IntCounter "mainstem_fetched_bytes_total" {"protocol" = "mqtt"},
                "Bytes of record batches sent to consumers, by protocol."
            )?,
            fetched_records: metric!(registry,
                IntCounter "mainstem_fetched_records_total" {"protocol" = "mqtt"},
                "Records sent to consumers, by protocol."
            )?,
        })
    }

    /// Counts a connection as live.
    pub(crate) fn live(&self, version: Version) -> LiveConnection {
        let label = match version {
            Version::V31 => "3.1",
            Version::V311 => "3.1.1",
            Version::V5 => "5",
        };
        let gauge = self.connections.with_label_values(&[label]);
        gauge.inc();
        LiveConnection(gauge)
    }

    /// Counts a received packet by its `first` byte.
    pub(crate) fn received(&self, first: u8) {
        if let Some(counter) = self.received.get(usize::from(first >> 4)) {
            counter.inc();
        }
    }

    /// Counts a sent packet.
    pub(crate) fn sent(&self, kind: PacketType) {
        if let Some(counter) = self.sent.get(kind as usize) {
            counter.inc();
        }
    }

    /// Counts an ended connection. `reason` must be one of a fixed set.
    pub(crate) fn disconnected(&self, reason: &'static str) {
        self.disconnects.with_label_values(&[reason]).inc();
    }

    /// Records the time until a publish could be acknowledged.
    pub(crate) fn published(&self, qos: QoS, elapsed: std::time::Duration) {
        if let Some(histogram) = self.publish_seconds.get(qos as usize) {
            histogram.observe(elapsed.as_secs_f64());
        }
    }

    /// Counts a stored message.
    pub(crate) fn produced(&self, payload_bytes: usize) {
        self.produced_bytes.inc_by(payload_bytes as u64);
        self.produced_records.inc();
    }

    /// Counts a message sent to a subscriber.
    pub(crate) fn fetched(&self, payload_bytes: usize) {
        self.fetched_bytes.inc_by(payload_bytes as u64);
        self.fetched_records.inc();
    }

    /// Counts rejected publishes or filters. `reason` must be one of a fixed set.
    pub(crate) fn rejected(&self, kind: PacketType, reason: &'static str, count: usize) {
        if let Some(kind) = TYPES.get(kind as usize) {
            let counter = self.rejected.with_label_values(&[*kind, reason]);
            counter.inc_by(count as u64);
        }
    }

    /// Counts a message that was not sent. `reason` must be one of a fixed set.
    pub(crate) fn unsent(&self, reason: &'static str) {
        self.unsent.with_label_values(&[reason]).inc();
        self.unsent_total.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn totals(&self) -> Totals {
        let of = |counters: &[IntCounter], kind: PacketType| {
            counters.get(kind as usize).map_or(0, IntCounter::get)
        };
        Totals {
            packets_received: self.received.iter().map(IntCounter::get).sum(),
            packets_sent: self.sent.iter().map(IntCounter::get).sum(),
            connects: of(&self.received, PacketType::Connect),
            publishes_received: of(&self.received, PacketType::Publish),
            publishes_sent: of(&self.sent, PacketType::Publish),
            publishes_unsent: self.unsent_total.load(Ordering::Relaxed),
            payload_bytes_received: self.produced_bytes.get(),
            payload_bytes_sent: self.fetched_bytes.get(),
        }
    }
}

// === impl LiveConnection ===

impl Drop for LiveConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use prometheus::Opts;

    use super::*;

    /// The help texts of the Kafka protocol, which registers the same names.
    const SHARED: [(&str, &str); 4] = [
        (
            "mainstem_produced_bytes_total",
            "Bytes of record batches acknowledged to producers, by protocol.",
        ),
        (
            "mainstem_produced_records_total",
            "Records acknowledged to producers, by protocol.",
        ),
        (
            "mainstem_fetched_bytes_total",
            "Bytes of record batches sent to consumers, by protocol.",
        ),
        (
            "mainstem_fetched_records_total",
            "Records sent to consumers, by protocol.",
        ),
    ];

    #[test]
    fn flows_of_both_protocols_are_in_one_registry() {
        let registry = Registry::new();
        for (name, help) in SHARED {
            let opts = Opts::new(name, help).const_label("protocol", "kafka");
            let counter = IntCounter::with_opts(opts).expect("a counter");
            registry.register(Box::new(counter)).expect("registered");
        }
        let metrics = Metrics::register(&registry).expect("registered beside them");
        metrics.produced(7);
        let families = registry.gather();
        for (name, _) in SHARED {
            let family = families.iter().find(|family| family.name() == name);
            let count = family.map_or(0, |family| family.get_metric().len());
            assert_eq!(count, 2, "{name}");
        }
    }
}
