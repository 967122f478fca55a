//! The declaration of a Prometheus metric.

/// Creates a metric, adds it to a registry, and returns it in a `prometheus::Result`. The calling
/// crate must depend on `prometheus`, which defines the metric's type.
///
/// The labels of a vector follow the name in brackets. A label with a fixed value follows it in
/// braces, so that several declarations with the same help text can share a name.
///
/// ```text
/// metric!(registry, IntGauge "name", "Help.")
/// metric!(registry, IntCounterVec "name" ["api", "code"], "Help.")
/// metric!(registry, IntCounter "name" {"protocol" = "kafka"}, "Help.")
/// metric!(registry, Histogram "name", "Help.", buckets = SECONDS)
/// ```
#[macro_export]
macro_rules! metric {
    (@new $kind:ident, $options:ident) => {
        ::prometheus::$kind::with_opts($options)
    };
    (@new $kind:ident, $options:ident, $labels:expr) => {
        ::prometheus::$kind::new($options, &$labels)
    };
    (
        $registry:expr,
        $kind:ident $name:literal $([$($label:literal),+])? $({$fixed:literal = $value:expr})?,
        $help:literal
        $(, buckets = $buckets:expr)?
    ) => {{
        let options = ::prometheus::Opts::new($name, $help)$(.const_label($fixed, $value))?;
        $(let options = ::prometheus::HistogramOpts::from(options).buckets($buckets.to_vec());)?
        $crate::metric!(@new $kind, options $(, [$($label),+])?).and_then(|metric| {
            $registry.register(Box::new(metric.clone()))?;
            Ok(metric)
        })
    }};
}
