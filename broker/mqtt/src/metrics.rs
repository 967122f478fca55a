//! The metrics of the MQTT side of the broker. Handles are resolved once.

use std::sync::Arc;

use mainstem_broker_mqtt_base::{
    PublishError,
    drops::{DropMetrics, Dropped},
};
use mainstem_env::metric;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};

/// Handles on all metrics of MQTT sessions and delivery.
pub(crate) struct MqttMetrics {
    pub(crate) sessions_online: IntGauge,
    pub(crate) sessions_offline: IntGauge,
    pub(crate) sessions_expired: IntCounter,
    /// The gauge of this node's MQTT sessions that are fully in memory, rather than reduced to
    /// their stored records.
    pub(crate) sessions_loaded: IntGauge,
    pub(crate) connect_queue: IntGauge,
    pub(crate) offset_vectors: IntGauge,
    pub(crate) subscriptions: IntGauge,
    pub(crate) inflight: IntGauge,
    /// The gauge of the records that open Kafka transactions currently hold back from this node's
    /// MQTT subscribers, summed over the partitions.
    pub(crate) held_back: IntGauge,
    /// The gauge of this node's `$replay` subscriptions that are still reading history from the
    /// log.
    pub(crate) replays: IntGauge,
    /// The number of log records, matching or not, that this node has read for lagging MQTT
    /// subscribers since starting.
    pub(crate) catch_up_scanned: IntCounter,
    /// The number of messages that this node's lagging MQTT subscribers have found in the log and
    /// queued for delivery, since the node started.
    pub(crate) catch_up_delivered: IntCounter,
    /// The gauge of this node's lagging MQTT subscribers that wait for a permit to read the log.
    pub(crate) catch_up_waiting: IntGauge,
    /// The number of filtered answers of leaders that this node's dispatchers have delivered.
    pub(crate) partial_reads_used: IntCounter,
    /// The number of filtered answers whose offsets a dispatcher has read again with all records.
    pub(crate) partial_reads_repeated: IntCounter,
    pub(crate) progress_records: IntCounter,
    pub(crate) received: [IntCounter; 3],
    pub(crate) sent: [IntCounter; 3],
    pub(crate) overflow: IntCounter,
    pub(crate) drops: Arc<DropMetrics>,
}

// === impl MqttMetrics ===

impl MqttMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let sessions = metric!(registry, IntGaugeVec "mainstem_mqtt_sessions" ["state"],
            "MQTT sessions, by state (online or offline)."
        )?;
        let received = metric!(registry,
            IntCounterVec "mainstem_mqtt_messages_received_total" ["qos"],
            "PUBLISH messages received from MQTT clients, by QoS."
        )?;
        let sent = metric!(registry, IntCounterVec "mainstem_mqtt_messages_sent_total" ["qos"],
            "PUBLISH messages dispatched to MQTT clients, by QoS."
        )?;
        let partial_reads = metric!(registry,
            IntCounterVec "mainstem_mqtt_partial_reads_total" ["result"],
            "Live reads from which a leader omitted records, by result (used, or repeated for a \
             new subscription)."
        )?;

        let by_qos = |counters: &IntCounterVec| {
            ["0", "1", "2"].map(|qos| counters.with_label_values(&[qos]))
        };
        Ok(Self {
            sessions_online: sessions.with_label_values(&["online"]),
            sessions_offline: sessions.with_label_values(&["offline"]),
            sessions_expired: metric!(registry, IntCounter "mainstem_mqtt_sessions_expired_total",
                "Offline MQTT sessions that reached their session expiry interval."
            )?,
            sessions_loaded: metric!(registry, IntGauge "mainstem_mqtt_sessions_loaded",
                "MQTT sessions that are online, or offline and not reduced to their stored \
                 records."
            )?,
            connect_queue: metric!(registry, IntGauge "mainstem_mqtt_connect_queue",
                "MQTT CONNECTs that have logged in and wait for their turn to claim a session."
            )?,
            offset_vectors: metric!(registry, IntGauge "mainstem_mqtt_offset_vectors",
                "Stored offset vectors, which the positions of MQTT sessions share."
            )?,
            subscriptions: metric!(registry, IntGauge "mainstem_mqtt_subscriptions",
                "Subscriptions of connected MQTT sessions."
            )?,
            inflight: metric!(registry, IntGauge "mainstem_mqtt_inflight",
                "QoS 1 and 2 messages in flight: sent to MQTT clients and not yet acknowledged."
            )?,
            held_back: metric!(registry, IntGauge "mainstem_mqtt_held_back_records",
                "Records that open transactions hold back from MQTT delivery, in the partitions \
                 that connected subscribers follow."
            )?,
            replays: metric!(registry, IntGauge "mainstem_mqtt_replays",
                "Replay subscriptions of connected MQTT sessions that have not caught up."
            )?,
            catch_up_scanned: metric!(registry,
                IntCounter "mainstem_mqtt_catch_up_scanned_records_total",
                "Records that were read for MQTT sessions, replays and shared subscriptions that \
                 are behind, and for counts of their backlog."
            )?,
            catch_up_delivered: metric!(registry,
                IntCounter "mainstem_mqtt_catch_up_delivered_records_total",
                "Records that MQTT sessions, replays and shared subscriptions have read from the \
                 log and delivered while they were behind."
            )?,
            catch_up_waiting: metric!(registry, IntGauge "mainstem_mqtt_catch_up_waiting",
                "MQTT sessions, replays and shared subscriptions that wait for their turn to read \
                 the log."
            )?,
            partial_reads_used: partial_reads.with_label_values(&["used"]),
            partial_reads_repeated: partial_reads.with_label_values(&["repeated"]),
            progress_records: metric!(registry, IntCounter "mainstem_mqtt_progress_records_total",
                "Records by which this node has advanced the stored positions of its quiet MQTT \
                 sessions."
            )?,
            received: by_qos(&received),
            sent: by_qos(&sent),
            overflow: metric!(registry, IntCounter "mainstem_mqtt_overflow_total",
                "MQTT messages routed to the overflow topic because their first topic level has \
                 no Kafka topic."
            )?,
            drops: Arc::new(DropMetrics::new(registry)?),
        })
    }

    /// Counts and logs `count` QoS 0 publishes that could not be stored.
    pub(crate) fn report_shed(&self, client_id: &str, count: usize, error: &PublishError) {
        self.drops
            .record(Dropped::Shed, client_id, count as u64, error);
    }
}
