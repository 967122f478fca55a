//! Reads the metrics of the code under test.

use prometheus::{Registry, proto::Metric};

/// Sums the series of the counter or gauge `name`. With `label`, only the series that have a label
/// of that value count. Returns `None` if the registry reports no such metric.
pub fn metric_sum(registry: &Registry, name: &str, label: Option<&str>) -> Option<f64> {
    let families = registry.gather();
    let family = families.iter().find(|family| family.name() == name)?;
    let is_selected = |series: &&Metric| {
        label.is_none_or(|label| series.get_label().iter().any(|pair| pair.value() == label))
    };
    let values = family
        .get_metric()
        .iter()
        .filter(is_selected)
        .map(|series| series.get_counter().get_value() + series.get_gauge().get_value());
    Some(values.sum())
}
