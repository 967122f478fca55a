//! Messages that the engine drops or skips. Each is counted and logged here, under one reason.

use std::{fmt::Display, sync::atomic::Ordering};

use crate::{delivery::Lost, metrics::MqttMetrics};

/// Why messages were dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dropped {
    /// QoS 0 for a subscriber that is too far behind.
    Behind,
    /// The oldest of a backlog that exceeds a configured limit.
    Backlog,
    /// The message expiry interval has passed.
    Expired,
    /// The log no longer has them.
    Lost(Lost),
    /// A batch does not decode.
    Unreadable,
    /// A Kafka producer's record whose MQTT topic a route sends to another Kafka topic.
    RoutedElsewhere,
    /// Record headers that MQTT cannot carry.
    Header,
    /// A QoS 0 publish that its partition rejected.
    Shed,
    /// A new retained topic beyond the limit, or a last value that is too large; the message itself is stored.
    RetainedLimit,
    /// A will that could not be stored.
    Will,
    /// A delayed message that was rejected when it was due.
    Delayed,
    /// What a connection had not processed when another took its session; counted once.
    Takeover,
    /// A publish or will of a former owner of its session, rejected by the partition's leader.
    Fenced,
}

impl MqttMetrics {
    /// Counts and logs `count` drops for a client; its id is empty if they concern all subscribers.
    /// `detail` names the topic, the partition or the error.
    pub(crate) fn record_drop(
        &self,
        why: Dropped,
        client_id: &str,
        count: u64,
        detail: &dyn Display,
    ) {
        let (counter, reason, cause) = match why {
            Dropped::Behind => (
                &self.dropped_queue_full,
                "queue_full",
                "the subscriber is too far behind for QoS 0",
            ),
            Dropped::Backlog => (
                &self.dropped_backlog,
                "backlog_limit",
                "the session's backlog exceeds a limit of mqtt.max.backlog.*",
            ),
            Dropped::Expired => (
                &self.dropped_expired,
                "expired",
                "the message expiry interval has passed",
            ),
            Dropped::Lost(Lost::Retention) => (
                &self.dropped_retention,
                "retention",
                "deleted from the log before delivery",
            ),
            Dropped::Lost(Lost::Damage) => (&self.dropped_damaged, "damaged", "the log is corrupt"),
            Dropped::Unreadable => (
                &self.dropped_unreadable,
                "unreadable_batch",
                "a record batch failed to decode",
            ),
            Dropped::RoutedElsewhere => (
                &self.dropped_routed,
                "routed_elsewhere",
                "a route sends the MQTT topic of a produced record to another Kafka topic",
            ),
            Dropped::Header => (
                &self.dropped_properties,
                "header",
                "delivered without the record headers that MQTT cannot carry",
            ),
            Dropped::Shed => (
                &self.dropped_shed,
                "shed",
                "a QoS 0 publish could not be stored",
            ),
            Dropped::RetainedLimit => (
                &self.dropped_retained,
                "retained_limit",
                "stored and delivered, but not retained: the retained messages are at their limit",
            ),
            Dropped::Will => (&self.dropped_will, "will", "the will could not be stored"),
            Dropped::Delayed => (
                &self.dropped_delayed,
                "delayed",
                "a delayed message is due, but its publisher is removed, is banned or lacks Write, or its topic rejects it",
            ),
            Dropped::Takeover => (
                &self.dropped_takeover,
                "takeover_timeout",
                "the session was taken over before its connection had processed all packets",
            ),
            Dropped::Fenced => (
                &self.dropped_fenced,
                "fenced",
                "the session has gone to another node since this message was taken",
            ),
        };
        counter.inc_by(count);
        if !matches!(why, Dropped::Header | Dropped::RetainedLimit) {
            self.messages_dropped.fetch_add(count, Ordering::Relaxed);
        }
        tracing::warn!(%client_id, reason, count, cause, %detail, "mqtt data dropped");
    }
}
