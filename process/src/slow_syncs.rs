//! Logs one line if acknowledgements wait for slow syncs.
//!
//! By default, a partition syncs before it acknowledges. Kafka and Mosquitto do
//! not, so on a slow disk Mainstem looks slow beside them, and nothing tells the user why. This
//! module finds that case in the log's histograms.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::Core;
use mainstem_metadata::SegmentFlush;
use prometheus::proto::MetricFamily;

const CHECK_PERIOD: Duration = Duration::from_secs(5);
/// A sync or a wait that takes longer is slow. This is a bucket bound of the log's histograms.
const SLOW_SECONDS: f64 = 0.001;
/// The number of syncs that a verdict needs, so that a brief stall of the disk does not decide.
const SYNCS_MIN: u64 = 100;

const SYNC_HISTOGRAMS: [&str; 2] = ["mainstem_log_journal_seconds", "mainstem_log_sync_seconds"];
const WAIT_HISTOGRAMS: [&str; 1] = ["mainstem_log_append_durable_seconds"];

/// The observations of some histograms together.
#[derive(Debug, Clone, Copy, Default)]
struct Timings {
    count: u64,
    slow_count: u64,
    total_seconds: f64,
}

/// The log's syncs, and the waits of appends for their acknowledgement.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    syncs: Timings,
    waits: Timings,
}

#[derive(Debug, Default)]
struct Detector {
    /// The sample of the last verdict. The next verdict covers the time since then.
    judged: Sample,
}

/// Runs until it has logged the line, or until the node stops.
pub async fn explain_once(core: Arc<Core>) {
    let Some(mean_sync) = core.stop.run_until_cancelled(find_slow_syncs(&core)).await else {
        return;
    };

    tracing::info!(
        mean_sync_ms = %format_args!("{:.1}", mean_sync.as_secs_f64() * 1000.0),
        "acknowledgements wait for slow disk syncs; Kafka and Mosquitto do not sync before they \
         acknowledge. For a like comparison, set mainstem.flush=os; a power cut can then lose \
         about the last 30 s of acknowledged messages"
    );
}

/// Completes once acknowledgements wait for slow syncs, with the mean time of a sync.
async fn find_slow_syncs(core: &Core) -> Duration {
    let mut detector = Detector::default();
    let changes = core.log.change_feed();

    loop {
        core.env.sleep_until_tick(CHECK_PERIOD).await;

        // Under the other policies, appends wait for replicas and not for the background syncs.
        // This test also spares an idle node the gathering of all metrics.
        let image = core.metadata.image();
        let syncs_first = |id| {
            let segment = image.partition(id).and_then(|record| record.active());
            segment.is_some_and(|segment| segment.flush == SegmentFlush::Always)
        };
        if !changes.take().into_iter().any(syncs_first) {
            continue;
        }

        if let Some(mean_sync) = detector.judge(Sample::of(&core.registry.gather())) {
            return mean_sync;
        }
    }
}

// === impl Timings ===

impl Timings {
    fn of(families: &[MetricFamily], names: &[&str]) -> Self {
        let all_series = families
            .iter()
            .filter(|family| names.contains(&family.name()))
            .flat_map(MetricFamily::get_metric);

        let mut timings = Self::default();
        for series in all_series {
            let histogram = series.get_histogram();
            let quick_count = histogram
                .get_bucket()
                .iter()
                .rfind(|bucket| bucket.upper_bound() <= SLOW_SECONDS)
                .map_or(0, |bucket| bucket.cumulative_count());

            timings.count += histogram.get_sample_count();
            timings.slow_count += histogram.get_sample_count() - quick_count;
            timings.total_seconds += histogram.get_sample_sum();
        }
        timings
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            count: self.count - earlier.count,
            slow_count: self.slow_count - earlier.slow_count,
            total_seconds: self.total_seconds - earlier.total_seconds,
        }
    }
}

// === impl Sample ===

impl Sample {
    fn of(families: &[MetricFamily]) -> Self {
        Self {
            syncs: Timings::of(families, &SYNC_HISTOGRAMS),
            waits: Timings::of(families, &WAIT_HISTOGRAMS),
        }
    }
}

// === impl Detector ===

impl Detector {
    /// Returns the mean time of a sync, if most syncs since the last verdict were slow and appends
    /// have waited for them.
    fn judge(&mut self, sample: Sample) -> Option<Duration> {
        let syncs = sample.syncs.since(self.judged.syncs);
        let waits = sample.waits.since(self.judged.waits);
        if syncs.count < SYNCS_MIN {
            return None;
        }
        self.judged = sample;

        let is_disk_slow = syncs.slow_count > syncs.count / 2;
        // Nothing waits for the syncs of QoS 0 messages.
        let have_appends_waited = waits.slow_count >= SYNCS_MIN / 2;
        if !is_disk_slow || !have_appends_waited {
            return None;
        }

        Duration::try_from_secs_f64(syncs.total_seconds / syncs.count as f64).ok()
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{Histogram, HistogramOpts, Registry};

    use super::*;

    /// A log's histograms, and a detector that reads them.
    struct Observed {
        registry: Registry,
        syncs: Histogram,
        waits: Histogram,
        detector: Detector,
    }

    impl Observed {
        fn new() -> Self {
            let registry = Registry::new();
            let register = |name| {
                let options = HistogramOpts::new(name, name).buckets(vec![0.000_5, 0.001, 0.005]);
                let histogram = Histogram::with_opts(options).unwrap();
                registry.register(Box::new(histogram.clone())).unwrap();
                histogram
            };

            Self {
                syncs: register(SYNC_HISTOGRAMS[0]),
                waits: register(WAIT_HISTOGRAMS[0]),
                registry,
                detector: Detector::default(),
            }
        }

        /// Adds `count` syncs with one wait each, and returns the verdict in whole milliseconds.
        fn after(&mut self, count: u64, sync_ms: f64, wait_ms: f64) -> Option<u128> {
            for _ in 0..count {
                self.syncs.observe(sync_ms / 1000.0);
                self.waits.observe(wait_ms / 1000.0);
            }

            let mean_sync = self.detector.judge(Sample::of(&self.registry.gather()));
            mean_sync.as_ref().map(Duration::as_millis)
        }
    }

    #[test]
    fn slow_syncs_add_up_over_several_checks() {
        let mut log = Observed::new();
        assert_eq!(log.after(SYNCS_MIN - 1, 2.5, 3.0), None);
        assert_eq!(log.after(1, 2.5, 3.0), Some(2));
    }

    #[test]
    fn a_fast_disk_is_not_blamed_for_long_waits() {
        assert_eq!(Observed::new().after(1000, 0.9, 4.0), None);
    }

    #[test]
    fn one_stall_does_not_make_a_disk_slow() {
        let mut log = Observed::new();
        assert_eq!(log.after(1, 5000.0, 5000.0), None);
        assert_eq!(log.after(SYNCS_MIN, 0.3, 4.0), None);
    }

    #[test]
    fn slow_syncs_that_nothing_waits_for_are_ignored() {
        assert_eq!(Observed::new().after(1000, 20.0, 0.0), None);
    }

    #[test]
    fn a_fast_past_does_not_hide_a_slow_present() {
        let mut log = Observed::new();
        assert_eq!(log.after(10_000, 0.3, 0.4), None);
        assert_eq!(log.after(SYNCS_MIN, 4.5, 5.0), Some(4));
    }
}
