//! The metric for the expiry of the node's certificates.

use prometheus::{
    IntGauge,
    core::{Collector, Desc},
    proto::MetricFamily,
};

/// Reports the lowest of several gauges.
pub(super) struct Earliest {
    pub(super) reported: IntGauge,
    pub(super) each: Vec<IntGauge>,
}

pub(super) fn gauge() -> IntGauge {
    let gauge = IntGauge::new(
        "mainstem_certificate_expiry_seconds",
        "Seconds until the first certificate of the keystore expires; negative once it has.",
    );
    gauge.expect("the name of the metric is valid")
}

impl Collector for Earliest {
    fn desc(&self) -> Vec<&Desc> {
        self.reported.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let earliest = self.each.iter().map(IntGauge::get).min();
        self.reported.set(earliest.unwrap_or_default());
        self.reported.collect()
    }
}
