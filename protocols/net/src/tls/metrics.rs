//! The metrics of the TLS files. A node may have several sets of files, and reports the worst
//! value or the sum.

use prometheus::{
    IntGauge, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

/// Reports the worst value of several gauges.
struct Worst {
    reported: IntGauge,
    each: Vec<IntGauge>,
    worse: fn(i64, i64) -> i64,
}

pub(super) fn expiry() -> IntGauge {
    let gauge = IntGauge::new(
        "mainstem_certificate_expiry_seconds",
        "Seconds until the first certificate of the keystore expires; negative once it has.",
    );
    gauge.expect("the name of the metric is valid")
}

pub(super) fn clients_expiring() -> IntGauge {
    let gauge = IntGauge::new(
        "mainstem_certificate_expiring_connections",
        "Connections whose client certificate expires within 30 days, or has expired.",
    );
    gauge.expect("the name of the metric is valid")
}

pub(super) fn file_rejected() -> IntGauge {
    let gauge = IntGauge::new(
        "mainstem_tls_file_rejected",
        "1 while a changed CRL, truststore or PSK file is unreadable or rejected, so that it does not fully apply.",
    );
    gauge.expect("the name of the metric is valid")
}

/// Registers `reported` as the worst of `each`, unless `each` is empty.
pub(super) fn register_worst(
    registry: &Registry,
    reported: IntGauge,
    each: Vec<IntGauge>,
    worse: fn(i64, i64) -> i64,
) -> prometheus::Result<()> {
    if each.is_empty() {
        return Ok(());
    }
    registry.register(Box::new(Worst {
        reported,
        each,
        worse,
    }))
}

impl Collector for Worst {
    fn desc(&self) -> Vec<&Desc> {
        self.reported.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let worst = self.each.iter().map(IntGauge::get).reduce(self.worse);
        self.reported.set(worst.unwrap_or_default());
        self.reported.collect()
    }
}
