//! Accounting for the messages that the engine drops or skips. Every drop is counted and logged
//! here under exactly one reason.

use std::{
    fmt::Display,
    sync::atomic::{AtomicU64, Ordering},
};

use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

/// The reason why messages were dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    /// A QoS 0 message was dropped because the subscriber is too far behind.
    Behind,
    /// The oldest messages of a backlog were dropped because the backlog exceeds a configured
    /// limit.
    Backlog,
    /// The message expiry interval has passed.
    Expired,
    /// The log no longer has the records.
    Lost(Lost),
    /// Records were deleted before a subscriber passed them, and nobody knows whether any of them
    /// matched its filters.
    MaybeMissed,
    /// A record batch failed to decode.
    Unreadable,
    /// A Kafka producer's record whose MQTT topic a route sends to another Kafka topic.
    RoutedElsewhere,
    /// Record headers that MQTT cannot carry.
    Header,
    /// A QoS 0 publish that its partition rejected.
    Shed,
    /// A message was stored but not retained: the retained topics are at the limit, or a last value
    /// is too large.
    RetainedLimit,
    /// A will that could not be stored.
    Will,
    /// A delayed message that was rejected when it was due.
    Delayed,
    /// The packets that a connection had not processed when its session was taken over. They count
    /// as one drop.
    Takeover,
    /// A publish or will of a former owner of its session, rejected by the partition's leader.
    Fenced,
    /// A message of QoS 0 has waited for a subscriber for longer than `mqtt.qos0.lag.max.ms`.
    Stale,
    /// A message that a resumed session had in flight is outside the client's present mount point.
    MountPoint,
}

/// The reason why the log no longer has some records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// The records are below the log start, or above an end that a crash has moved back.
    Retention,
    /// The records are corrupt or missing on the disk. Later records are sound, so readers skip the range
    /// instead of waiting for ever.
    Damage,
}

/// The counters of `mainstem_mqtt_dropped_total`.
pub struct DropMetrics {
    /// One counter per reason, in the order of [`Dropped::ALL`].
    counters: [IntCounter; Dropped::ALL.len()],
    /// Counts the clean sessions that were closed because they were too far behind.
    pub slow_consumers: IntCounter,
    messages: AtomicU64,
}

// === impl Dropped ===

impl Dropped {
    const ALL: [Self; 17] = [
        Self::Behind,
        Self::Backlog,
        Self::Expired,
        Self::Lost(Lost::Retention),
        Self::Lost(Lost::Damage),
        Self::MaybeMissed,
        Self::Unreadable,
        Self::RoutedElsewhere,
        Self::Header,
        Self::Shed,
        Self::RetainedLimit,
        Self::Will,
        Self::Delayed,
        Self::Takeover,
        Self::Fenced,
        Self::Stale,
        Self::MountPoint,
    ];

    /// Returns the label for the metric and the log, and the explanation for the log.
    fn reason_and_cause(self) -> (&'static str, &'static str) {
        match self {
            Self::Behind => ("queue_full", "the subscriber is too far behind for QoS 0"),
            Self::Backlog => (
                "backlog_limit",
                "the session's backlog exceeds a limit of mqtt.max.backlog.*",
            ),
            Self::Stale => (
                "qos0_lag",
                "a QoS 0 message has waited longer than mqtt.qos0.lag.max.ms",
            ),
            Self::MountPoint => (
                "mount_point",
                "an unacknowledged message is outside the client's present mount point",
            ),
            Self::Expired => ("expired", "the message expiry interval has passed"),
            Self::Lost(Lost::Retention) => ("retention", "deleted from the log before delivery"),
            Self::Lost(Lost::Damage) => ("damaged", "the log is corrupt"),
            Self::MaybeMissed => (
                "maybe_missed",
                "deleted from the log before the subscriber passed them, and perhaps all for others",
            ),
            Self::Unreadable => ("unreadable_batch", "a record batch failed to decode"),
            Self::RoutedElsewhere => (
                "routed_elsewhere",
                "a route sends the MQTT topic of a produced record to another Kafka topic",
            ),
            Self::Header => (
                "header",
                "delivered without the record headers that MQTT cannot carry",
            ),
            Self::Shed => ("shed", "a QoS 0 publish could not be stored"),
            Self::RetainedLimit => (
                "retained_limit",
                "stored and delivered, but not retained: the retained messages are at their limit",
            ),
            Self::Will => ("will", "the will could not be stored"),
            Self::Delayed => (
                "delayed",
                "a delayed message is due, but its publisher is removed, is banned or lacks Write, or its topic rejects it",
            ),
            Self::Takeover => (
                "takeover_timeout",
                "the session was taken over before its connection had processed all packets",
            ),
            Self::Fenced => (
                "fenced",
                "the session has gone to another node since this message was taken",
            ),
        }
    }
}

// === impl DropMetrics ===

impl DropMetrics {
    /// Registers a counter for each reason.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let help = "Messages dropped instead of delivered to MQTT clients, by reason.";
        let all = IntCounterVec::new(Opts::new("mainstem_mqtt_dropped_total", help), &["reason"])?;
        registry.register(Box::new(all.clone()))?;
        Ok(Self {
            counters: Dropped::ALL.map(|why| all.with_label_values(&[why.reason_and_cause().0])),
            slow_consumers: all.with_label_values(&["slow_consumer"]),
            messages: AtomicU64::new(0),
        })
    }

    /// The number of drops for one reason.
    pub fn count(&self, why: Dropped) -> u64 {
        self.counter(why).map_or(0, IntCounter::get)
    }

    /// The sum of the drops that cost a whole message.
    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    /// Counts and logs `count` drops. `client_id` is empty if the drops concern all subscribers.
    /// `detail` names the topic, the partition or the error.
    pub fn record(&self, why: Dropped, client_id: &str, count: u64, detail: &dyn Display) {
        if let Some(counter) = self.counter(why) {
            counter.inc_by(count);
        }
        if !matches!(
            why,
            Dropped::Header | Dropped::RetainedLimit | Dropped::MaybeMissed
        ) {
            self.messages.fetch_add(count, Ordering::Relaxed);
        }
        let (reason, cause) = why.reason_and_cause();
        tracing::warn!(%client_id, reason, count, cause, %detail, "mqtt data dropped");
    }

    fn counter(&self, why: Dropped) -> Option<&IntCounter> {
        let index = Dropped::ALL.iter().position(|known| *known == why);
        debug_assert!(index.is_some(), "{why:?} is missing from Dropped::ALL");
        self.counters.get(index?)
    }
}
