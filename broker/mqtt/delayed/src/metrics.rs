//! The metrics of delayed publishes.

use prometheus::{IntCounter, IntCounterVec, IntGauge, Opts, Registry, core::Collector};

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
            messages: IntGauge::new(
                "mainstem_mqtt_delayed_messages",
                "Delayed MQTT messages that wait, in the whole cluster.",
            )?,
            bytes: IntGauge::new(
                "mainstem_mqtt_delayed_bytes",
                "Bytes of the delayed MQTT messages that wait, in the whole cluster.",
            )?,
            published: IntCounter::new(
                "mainstem_mqtt_delayed_published_total",
                "Delayed MQTT messages that this node published when they were due.",
            )?,
            cancelled: IntCounter::new(
                "mainstem_mqtt_delayed_cancelled_total",
                "Delayed MQTT messages that this node deleted for an operator.",
            )?,
            rejected: IntCounterVec::new(
                Opts::new(
                    "mainstem_mqtt_delayed_rejected_total",
                    "Delayed MQTT publishes rejected for their form or by a limit, by reason.",
                ),
                &["reason"],
            )?,
        };
        for reason in RejectReason::ALL {
            metrics.rejected.with_label_values(&[reason.label()]);
        }
        let all: [Box<dyn Collector>; 5] = [
            Box::new(metrics.messages.clone()),
            Box::new(metrics.bytes.clone()),
            Box::new(metrics.published.clone()),
            Box::new(metrics.cancelled.clone()),
            Box::new(metrics.rejected.clone()),
        ];
        all.into_iter().try_for_each(|one| registry.register(one))?;
        Ok(metrics)
    }
}
