//! The resource usage of each node, both current and over the last 24 hours. The history is kept
//! only in memory, so a sum over the nodes is complete only from the last restart or departure on.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::OnceLock,
    time::Duration,
};

use mainstem_admin_types::operator::{MemoryUse, NodeSample, NodeUsage, Reports};
use mainstem_env::MemoryKind;
use parking_lot::Mutex;
use prometheus::proto::{Metric, MetricFamily};

use super::{
    Operator,
    rpc::{Answer, Request},
};

/// The interval at which a node samples its resource usage. Samples are taken at whole minutes, so
/// that the samples of all nodes can be added up.
const SAMPLE_MS: i64 = 60_000;
/// The maximum number of usage samples that a node keeps: enough for 24 hours of differences, in
/// about 200 KiB.
const SAMPLES_MAX: usize = 24 * 60 + 1;
/// The shortest period over which CPU use is averaged, once the node has run that long.
const CPU_SPAN_MS_MIN: i64 = 10_000;

/// This node's history of resource usage and client traffic, sampled every minute for 24 hours.
#[derive(Default)]
pub(super) struct History {
    /// The node's usage samples, oldest first.
    samples: Mutex<VecDeque<NodeSample>>,
    /// The time of the last sample at which each broker and gateway was up. A node that has left
    /// the cluster is no longer asked, so only this map shows that its samples are missing.
    last_up_ms: Mutex<BTreeMap<i32, i64>>,
    /// The callback that updates the process's CPU and memory metrics before a sample is taken.
    refresh: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// Sums the series of the metric `name` that `is_wanted` selects.
fn sum(families: &[MetricFamily], name: &str, is_wanted: fn(&Metric) -> bool) -> f64 {
    let named = families.iter().filter(|family| family.name() == name);
    let series = named.flat_map(MetricFamily::get_metric);
    let value = |metric: &Metric| metric.get_counter().get_value() + metric.get_gauge().get_value();
    series.filter(|metric| is_wanted(metric)).map(value).sum()
}

/// Returns the time until the next whole minute. A margin keeps a timer that fires slightly early
/// from sampling the same minute twice.
fn pause_at(wall_ms: i64) -> Duration {
    let margin_ms = 1_000;
    let left_ms = SAMPLE_MS + margin_ms - (wall_ms + margin_ms).rem_euclid(SAMPLE_MS);
    Duration::from_millis(left_ms.unsigned_abs())
}

impl History {
    fn push(&self, sample: NodeSample) {
        let mut samples = self.samples.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn note_up(&self, nodes: impl Iterator<Item = i32>, now_ms: i64) {
        let mut last_up_ms = self.last_up_ms.lock();
        last_up_ms.extend(nodes.map(|node| (node, now_ms)));
        last_up_ms.retain(|_, up_ms| now_ms - *up_ms <= SAMPLES_MAX as i64 * SAMPLE_MS);
    }

    fn complete_since_ms(&self, history: &Reports<NodeSample>, now_ms: i64) -> i64 {
        if !history.unreachable.is_empty() {
            return now_ms;
        }
        let mut since_ms = self.last_up_ms.lock().clone();
        for up_ms in since_ms.values_mut() {
            *up_ms = now_ms.min(*up_ms + SAMPLE_MS);
        }
        // A node that has answered counts from its oldest sample, which is inserted last.
        let newest_first = history.items.iter().rev().map(|sample| &sample.traffic);
        since_ms.extend(newest_first.map(|traffic| (traffic.node, traffic.time_ms)));
        since_ms.into_values().max().unwrap_or(now_ms)
    }

    fn cpu_percent(&self, now: &NodeSample) -> f64 {
        let samples = self.samples.lock();
        let age_ms = |sample: &NodeSample| now.traffic.time_ms - sample.traffic.time_ms;
        let mut newest_first = samples.iter().rev();
        let before = newest_first.find(|sample| age_ms(sample) >= CPU_SPAN_MS_MIN);
        before.or_else(|| samples.front()).map_or(0.0, |before| {
            let seconds = (age_ms(before) as f64 / 1000.0).max(1.0);
            100.0 * (now.cpu_seconds - before.cpu_seconds).max(0.0) / seconds
        })
    }
}

impl Operator {
    /// Samples the node's resource usage now and then every minute, until the node stops. `refresh`
    /// updates the metrics of the process, which the broker cannot read itself.
    pub fn keep_history(&self, refresh: Box<dyn Fn() + Send + Sync>) {
        if self.0.history.refresh.set(refresh).is_err() {
            return;
        }
        let operator = self.clone();
        let stop = self.core().stop.clone();
        let sampling = async move {
            let env = &operator.core().env;
            loop {
                operator.0.history.push(operator.sample());
                operator.note_nodes_up();
                env.sleep(pause_at(env.wall_ms())).await;
            }
        };
        self.core().spawn("node history", async move {
            stop.run_until_cancelled(sampling).await;
        });
    }

    /// Returns the current usage of every broker and gateway, sorted by node.
    pub async fn usage(&self) -> Reports<NodeUsage> {
        let ask = |answer| match answer {
            Answer::Usage(usage) => Some(vec![*usage]),
            _ => None,
        };
        self.reports(Request::Usage, ask).await
    }

    /// Returns the per-minute resource usage samples of every broker and gateway, sorted by node
    /// and time.
    pub async fn history(&self) -> Reports<NodeSample> {
        let ask = |answer| match answer {
            Answer::History(samples) => Some(samples),
            _ => None,
        };
        self.reports(Request::History, ask).await
    }

    /// Returns the time from which `history` has the samples of every node, in milliseconds since
    /// the Unix epoch. A sum of earlier samples may lack a node that has restarted or left, or that
    /// is unreachable.
    pub fn history_complete_since_ms(&self, history: &Reports<NodeSample>) -> i64 {
        let now_ms = self.core().env.wall_ms();
        self.0.history.complete_since_ms(history, now_ms)
    }

    fn note_nodes_up(&self) {
        let image = self.core().image();
        let up = image
            .brokers
            .values()
            .filter(|node| node.roles.serves_clients() && !node.fenced);
        let now_ms = self.core().env.wall_ms();
        self.0.history.note_up(up.map(|node| node.id.0), now_ms);
    }

    pub(super) fn own_usage(&self) -> NodeUsage {
        let sample = self.sample();
        let memory = MemoryKind::ALL.map(|kind| {
            let share = self.core().env.memory().share(kind);
            MemoryUse {
                kind: kind.name().to_owned(),
                used_bytes: share.used() as u64,
                share_bytes: share.bytes_max() as u64,
            }
        });
        NodeUsage {
            memory: memory.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cpu_percent: self.0.history.cpu_percent(&sample),
            sample,
        }
    }

    pub(super) fn own_history(&self) -> Vec<NodeSample> {
        self.0.history.samples.lock().iter().cloned().collect()
    }

    fn sample(&self) -> NodeSample {
        if let Some(refresh) = self.0.history.refresh.get() {
            refresh();
        }
        let families = self.core().registry.gather();
        let all = |name: &str| sum(&families, name, |_| true);
        let has_failed = |metric: &Metric| {
            metric
                .get_label()
                .iter()
                .any(|label| label.value() == "failed")
        };
        NodeSample {
            traffic: self.traffic_in(&families),
            cpu_seconds: all("mainstem_process_cpu_seconds_total"),
            memory_bytes: all("mainstem_process_resident_memory_bytes") as u64,
            disk_size_bytes: all("mainstem_log_disk_size_bytes") as u64,
            disk_available_bytes: all("mainstem_log_disk_available_bytes") as u64,
            dropped_messages: self.0.broker.mqtt().totals().messages_dropped,
            failed_logins: sum(&families, "mainstem_logins_total", has_failed) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_admin_types::{
        common::Unreachable,
        operator::{NodeTraffic, Traffic},
    };

    use super::*;

    fn sample(minute: i64) -> NodeSample {
        NodeSample {
            traffic: NodeTraffic {
                node: 1,
                time_ms: minute * SAMPLE_MS,
                kafka: Traffic::default(),
                mqtt: Traffic::default(),
            },
            cpu_seconds: minute as f64 * 30.0,
            memory_bytes: 0,
            disk_size_bytes: 0,
            disk_available_bytes: 0,
            dropped_messages: 0,
            failed_logins: 0,
        }
    }

    #[test]
    fn the_history_keeps_one_day() {
        let history = History::default();
        (0..=2_000).for_each(|minute| history.push(sample(minute)));
        let first = history.samples.lock().front().map(|it| it.traffic.time_ms);
        assert_eq!(first, Some((2_000 - 24 * 60) * SAMPLE_MS));
        assert!((history.cpu_percent(&sample(2_000)) - 50.0).abs() < 0.01);
    }

    #[test]
    fn the_history_is_complete_only_since_a_node_restarted_or_left() {
        let history = History::default();
        let mut reports = Reports {
            items: (0..10).map(sample).collect(),
            unreachable: Vec::new(),
        };
        let minute = |reports: &_| history.complete_since_ms(reports, 10 * SAMPLE_MS) / SAMPLE_MS;
        history.note_up([1].into_iter(), 9 * SAMPLE_MS);
        assert_eq!(minute(&reports), 0);

        history.note_up([2].into_iter(), 3 * SAMPLE_MS);
        assert_eq!(minute(&reports), 4, "node 2 has left");

        reports.items.extend((7..10).map(sample).map(|mut sample| {
            sample.traffic.node = 3;
            sample
        }));
        assert_eq!(minute(&reports), 7, "node 3 has restarted");

        let error = "node is fenced".to_owned();
        reports.unreachable.push(Unreachable { node: 4, error });
        assert_eq!(minute(&reports), 10, "node 4 is down");
    }

    #[test]
    fn each_minute_is_sampled_once() {
        for (wall_ms, pause_ms) in [(0, 60_000), (30_000, 30_000), (59_999, 60_001)] {
            assert_eq!(pause_at(wall_ms), Duration::from_millis(pause_ms));
        }
    }
}
