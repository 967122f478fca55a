//! The metrics of the MQTT side of the broker. Handles are resolved once.

use std::sync::atomic::AtomicU64;

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

/// Handles on all metrics of MQTT sessions and delivery.
pub(crate) struct MqttMetrics {
    pub(crate) sessions_online: IntGauge,
    pub(crate) sessions_offline: IntGauge,
    pub(crate) sessions_expired: IntCounter,
    /// Sessions that are not parked.
    pub(crate) sessions_loaded: IntGauge,
    pub(crate) offset_vectors: IntGauge,
    pub(crate) subscriptions: IntGauge,
    pub(crate) inflight: IntGauge,
    pub(crate) retained: IntGauge,
    /// Offsets between the last stable offset and the high watermark that delivery waits for.
    pub(crate) held_back: IntGauge,
    /// Replays that have not caught up.
    pub(crate) replays: IntGauge,
    pub(crate) received: [IntCounter; 3],
    pub(crate) sent: [IntCounter; 3],
    pub(crate) overflow: IntCounter,
    /// The sum of the drops that cost a whole message.
    pub(crate) messages_dropped: AtomicU64,
    /// QoS 0 for a subscriber that is too far behind.
    pub(crate) dropped_queue_full: IntCounter,
    /// Beyond a limit on the backlog of a session.
    pub(crate) dropped_backlog: IntCounter,
    /// Expired before it was sent.
    pub(crate) dropped_expired: IntCounter,
    /// Gone from the log before a session came to it.
    pub(crate) dropped_retention: IntCounter,
    pub(crate) dropped_damaged: IntCounter,
    /// QoS 0 publishes that could not be stored.
    pub(crate) dropped_shed: IntCounter,
    /// Clean sessions that were too far behind.
    pub(crate) dropped_slow: IntCounter,
    /// Batches that could not be read.
    pub(crate) dropped_unreadable: IntCounter,
    /// Produced records whose MQTT topic is routed to another Kafka topic.
    pub(crate) dropped_routed: IntCounter,
    /// Headers that have no place in an MQTT message.
    pub(crate) dropped_properties: IntCounter,
    /// Retained messages beyond the limits.
    pub(crate) dropped_retained: IntCounter,
    /// Wills that could not be published.
    pub(crate) dropped_will: IntCounter,
    /// Delayed messages that were rejected when they were due.
    pub(crate) dropped_delayed: IntCounter,
    /// Connections that were taken over with packets left.
    pub(crate) dropped_takeover: IntCounter,
    pub(crate) dropped_fenced: IntCounter,
}

// === impl MqttMetrics ===

impl MqttMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let sessions = IntGaugeVec::new(
            Opts::new(
                "mainstem_mqtt_sessions",
                "MQTT sessions, by state (online or offline).",
            ),
            &["state"],
        )?;
        registry.register(Box::new(sessions.clone()))?;
        let counters = |name: &str, help: &str, label: &str| {
            let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
            registry.register(Box::new(counters.clone()))?;
            Ok::<_, prometheus::Error>(counters)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok::<_, prometheus::Error>(gauge)
        };
        let received = counters(
            "mainstem_mqtt_messages_received_total",
            "PUBLISH messages received from MQTT clients, by QoS.",
            "qos",
        )?;
        let sent = counters(
            "mainstem_mqtt_messages_sent_total",
            "PUBLISH messages dispatched to MQTT clients, by QoS.",
            "qos",
        )?;
        let dropped = counters(
            "mainstem_mqtt_dropped_total",
            "Messages dropped instead of delivered to MQTT clients, by reason.",
            "reason",
        )?;
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok::<_, prometheus::Error>(counter)
        };
        let overflow = counter(
            "mainstem_mqtt_overflow_total",
            "MQTT messages routed to the overflow topic because their first topic level has no \
             Kafka topic.",
        )?;
        let sessions_expired = counter(
            "mainstem_mqtt_sessions_expired_total",
            "Offline MQTT sessions that reached their session expiry interval.",
        )?;
        let by_qos = |counters: &IntCounterVec| {
            ["0", "1", "2"].map(|qos| counters.with_label_values(&[qos]))
        };
        let reason = |reason: &str| dropped.with_label_values(&[reason]);
        Ok(Self {
            sessions_online: sessions.with_label_values(&["online"]),
            sessions_offline: sessions.with_label_values(&["offline"]),
            sessions_expired,
            sessions_loaded: gauge(
                "mainstem_mqtt_sessions_loaded",
                "MQTT sessions that are online, or offline and not reduced to their stored records.",
            )?,
            offset_vectors: gauge(
                "mainstem_mqtt_offset_vectors",
                "Stored offset vectors, which the positions of MQTT sessions share.",
            )?,
            subscriptions: gauge(
                "mainstem_mqtt_subscriptions",
                "Subscriptions of connected MQTT sessions.",
            )?,
            inflight: gauge(
                "mainstem_mqtt_inflight",
                "QoS 1 and 2 messages in flight: sent to MQTT clients and not yet acknowledged.",
            )?,
            retained: gauge("mainstem_mqtt_retained_messages", "Retained MQTT messages.")?,
            held_back: gauge(
                "mainstem_mqtt_held_back_records",
                "Records that open transactions hold back from MQTT delivery, in the partitions \
                 that connected subscribers follow.",
            )?,
            replays: gauge(
                "mainstem_mqtt_replays",
                "Replay subscriptions of connected MQTT sessions that have not caught up.",
            )?,
            received: by_qos(&received),
            sent: by_qos(&sent),
            overflow,
            messages_dropped: AtomicU64::new(0),
            dropped_queue_full: reason("queue_full"),
            dropped_backlog: reason("backlog_limit"),
            dropped_expired: reason("expired"),
            dropped_retention: reason("retention"),
            dropped_damaged: reason("damaged"),
            dropped_shed: reason("shed"),
            dropped_slow: reason("slow_consumer"),
            dropped_unreadable: reason("unreadable_batch"),
            dropped_routed: reason("routed_elsewhere"),
            dropped_properties: reason("header"),
            dropped_retained: reason("retained_limit"),
            dropped_will: reason("will"),
            dropped_delayed: reason("delayed"),
            dropped_takeover: reason("takeover_timeout"),
            dropped_fenced: reason("fenced"),
        })
    }
}
