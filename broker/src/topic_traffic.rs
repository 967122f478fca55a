//! The traffic rates and counters of each topic. Appended traffic is derived from the end offsets
//! of the partitions that this node leads, so counting costs producers nothing.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use mainstem_admin_types::operator::TopicRates;
use mainstem_broker_core::{Core, gauges::TOPIC_LABELS_MAX};
use mainstem_env::metric;
use mainstem_log::{ChangeFeed, Moved};
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, TopicId};
use prometheus::IntCounterVec;

/// The number of gauge refreshes over which a topic's traffic rates are averaged, which is one
/// minute.
const WINDOW: usize = 12;
/// The values of the label `direction`.
const DIRECTIONS: [&str; 2] = ["in", "out"];

/// The traffic of a topic between two refreshes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct TrafficDelta {
    /// The record counts, in the order of [`DIRECTIONS`]. `bytes` has the same order.
    records: [u64; 2],
    bytes: [u64; 2],
}

/// The offset and size up to which a partition's appended traffic has been counted.
#[derive(Clone, Copy)]
struct CountedPosition {
    end: Offset,
    /// The base offset of the active segment. `bytes` is that segment's size.
    base: Offset,
    bytes: u64,
}

pub(crate) struct Sampler {
    records: IntCounterVec,
    bytes: IntCounterVec,
    /// The topics that currently have their own traffic series in the metrics, with their names.
    labelled: HashMap<TopicId, String>,
    marks: HashMap<PartitionId, CountedPosition>,
    log_changes: ChangeFeed,
    role_changes: Arc<Moved>,
    /// The times of the recent traffic samples over which rates are averaged, and of the one sample
    /// before those.
    times: VecDeque<Duration>,
    /// The recent traffic samples of each topic that has had traffic in the last minute, oldest
    /// first.
    recent: HashMap<TopicId, VecDeque<TrafficDelta>>,
}

fn rates(recent: &VecDeque<TrafficDelta>, span: Duration) -> TopicRates {
    let seconds = span.as_secs_f64().max(1.0);
    let rate = |of: fn(&TrafficDelta) -> u64| recent.iter().map(of).sum::<u64>() as f64 / seconds;
    TopicRates {
        records_in: rate(|amounts| amounts.records[0]),
        bytes_in: rate(|amounts| amounts.bytes[0]),
        records_out: rate(|amounts| amounts.records[1]),
        bytes_out: rate(|amounts| amounts.bytes[1]),
    }
}

impl Sampler {
    pub(crate) fn register(core: &Core) -> Result<Self, prometheus::Error> {
        let registry = &core.registry;
        Ok(Self {
            records: metric!(registry,
                IntCounterVec "mainstem_topic_records_total" ["topic", "direction"],
                "Records that this node has appended as leader (in) or sent to clients (out), for \
                 the first 200 topics by name."
            )?,
            bytes: metric!(registry,
                IntCounterVec "mainstem_topic_bytes_total" ["topic", "direction"],
                "Bytes that this node has appended as leader (in) or sent to clients (out), for \
                 the first 200 topics by name."
            )?,
            labelled: HashMap::new(),
            marks: HashMap::new(),
            log_changes: core.log.change_feed(),
            role_changes: core.replication.changed_partitions(),
            times: VecDeque::new(),
            recent: HashMap::new(),
        })
    }

    pub(crate) fn refresh(&mut self, core: &Core) {
        let mut changed = self.log_changes.take();
        changed.append(&mut self.role_changes.take());

        let image = core.image();
        let mut added = self.appended(core, &image, changed);
        core.traffic.take_sent(|topic, records, bytes| {
            let exists = image.topic_by_id(topic).is_some();
            if exists && records > 0 {
                let amounts = added.entry(topic).or_default();
                (amounts.records[1], amounts.bytes[1]) = (records, bytes);
            }
            exists
        });
        self.count(&image, &added);

        let now = core.env.now();
        if self.times.len() > WINDOW {
            self.times.pop_front();
        }
        self.times.push_back(now);
        let span = now.saturating_sub(self.times.front().copied().unwrap_or(now));
        for topic in added.keys() {
            self.recent.entry(*topic).or_default();
        }
        self.recent.retain(|topic, recent| {
            if recent.len() == WINDOW {
                recent.pop_front();
            }
            recent.push_back(added.get(topic).copied().unwrap_or_default());
            core.traffic.set_rates(*topic, rates(recent, span));
            recent
                .iter()
                .any(|amounts| *amounts != TrafficDelta::default())
        });
    }

    /// Returns the traffic appended since the last refresh. A segment has only one leader, so a
    /// partition that this node did not lead at the last refresh is counted from the base of the
    /// active segment.
    fn appended(
        &mut self,
        core: &Core,
        image: &Image,
        changed: BTreeSet<PartitionId>,
    ) -> BTreeMap<TopicId, TrafficDelta> {
        let mut added = BTreeMap::new();
        for id in changed {
            let Ok(partition) = core.replication.led(id) else {
                self.marks.remove(&id);
                continue;
            };
            let Some(base) = image
                .partition(id)
                .and_then(|record| Some(record.active()?.base))
            else {
                continue;
            };

            let end = base;
            let bytes = 0;
            let last = self
                .marks
                .get(&id)
                .copied()
                .unwrap_or(CountedPosition { end, base, bytes });

            let end = partition.ends().log_end;
            // The estimate is exact when counted from the base of a segment.
            let since_last_base = partition.estimate_bytes(last.base, end);
            let bytes = if base == last.base {
                since_last_base
            } else {
                partition.estimate_bytes(base, end)
            };
            self.marks.insert(id, CountedPosition { end, base, bytes });

            let records = image.count_offsets(id, last.end..end).unsigned_abs();
            let bytes = since_last_base.saturating_sub(last.bytes);
            if records > 0 || bytes > 0 {
                let amounts: &mut TrafficDelta = added.entry(id.topic).or_default();
                amounts.records[0] += records;
                amounts.bytes[0] += bytes;
            }
        }

        added
    }

    /// Adds the new traffic to the metrics of the first topics by name, and removes the series of
    /// all other topics.
    fn count(&mut self, image: &Image, added: &BTreeMap<TopicId, TrafficDelta>) {
        let first: HashMap<_, _> = image
            .topics
            .iter()
            .take(TOPIC_LABELS_MAX)
            .map(|(name, id)| (*id, name.clone()))
            .collect();

        let stale = self
            .labelled
            .iter()
            .filter(|entry| !first.contains_key(entry.0));
        for (_, name) in stale {
            for direction in DIRECTIONS {
                // Both series exist, because they were created together with the entry.
                let _ = self
                    .records
                    .remove_label_values(&[name.as_str(), direction]);
                let _ = self.bytes.remove_label_values(&[name.as_str(), direction]);
            }
        }

        for (id, name) in &first {
            let amounts = added.get(id).copied().unwrap_or_default();
            for (index, direction) in DIRECTIONS.into_iter().enumerate() {
                let labels = [name.as_str(), direction];
                let records = amounts.records[index];
                let bytes = amounts.bytes[index];
                self.records.with_label_values(&labels).inc_by(records);
                self.bytes.with_label_values(&labels).inc_by(bytes);
            }
        }

        self.labelled = first;
    }
}
