//! The metrics of delayed publishes.

use mainstem_env::metric;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};

use super::accept::RejectReason;

pub(super) struct DelayedMetrics {
    pub(super) messages: IntGauge,
    pub(super) bytes: IntGauge,
    pub(super) published: IntCounter,
    pub(super) cancelled: IntCounter,
    pub(super) rejected: IntCounterVec,
}

impl DelayedMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let metrics = Self {
            messages: metric!(registry, IntGauge "mainstem_mqtt_delayed_messages",
                "Delayed MQTT messages that wait, in the whole cluster."
            )?,
            bytes: metric!(registry, IntGauge "mainstem_mqtt_delayed_bytes",
                "Bytes of the delayed MQTT messages that wait, in the whole cluster."
            )?,
            published: metric!(registry, IntCounter "mainstem_mqtt_delayed_published_total",
                "Delayed MQTT messages that this node published when they were due."
            )?,
            cancelled: metric!(registry, IntCounter "mainstem_mqtt_delayed_cancelled_total",
                "Delayed MQTT messages that this node deleted for an operator."
            )?,
            rejected: metric!(registry,
                IntCounterVec "mainstem_mqtt_delayed_rejected_total" ["reason"],
                "Delayed MQTT publishes rejected for their form or by a limit, by reason."
            )?,
        };
        for reason in RejectReason::ALL {
            metrics.rejected.with_label_values(&[reason.label()]);
        }
        Ok(metrics)
    }
}
