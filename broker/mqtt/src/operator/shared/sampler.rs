//! Samples the lag time of the shared subscriptions that this node coordinates, for the gauge and
//! the trend. A bookmark in each partition keeps the sampler from reading a backlog again while the
//! group stands still.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_core::share::Progress;
use mainstem_broker_mapping::topic;
use mainstem_env::metric;
use mainstem_record::{Offset, PartitionId, TimestampMs};
use parking_lot::Mutex;
use prometheus::IntGaugeVec;

use super::{
    MEASURE_WAIT,
    unfinished::{UnfinishedReader, next_unfinished},
};
use crate::{
    lag_time::{LagHistory, REREAD_INTERVAL, SAMPLE_INTERVAL, set_gauge},
    operator::{inputs::CountInputs, pacer::Pacer, sessions::SessionAdmin},
    share::coordinator::Coordinator,
};

/// The maximum number of shared subscriptions that one node samples.
const SAMPLED_MAX: usize = 1_000;
/// The number of names among which a node looks for its own. Each session may have its own group.
const EXAMINED_MAX: usize = 10_000;
/// The number of characters of a group's name that its label keeps.
const LABEL_CHARS_MAX: usize = 255;
/// The factor by which each pause exceeds the work before it, which limits sampling to about 5% of
/// a thread.
const REST_FACTOR: u32 = 20;

pub(crate) struct ShareLagSampler {
    admin: Arc<SessionAdmin>,
    pub(super) coordinator: Arc<Coordinator>,
    histories: Mutex<BTreeMap<Arc<str>, LagHistory<LagTime>>>,
    gauge: IntGaugeVec,
}

/// The result of the last search for a group's first unfinished message in one partition.
struct Bookmark {
    /// The group's start offset, for which the bookmark holds.
    start: Offset,
    counts_qos0: bool,
    /// No unfinished message lies below this offset.
    offset: Offset,
    /// The timestamp of the message at `offset`. `None` if the search has found no message.
    timestamp: Option<TimestampMs>,
    /// The node's uptime at which that message must be read again.
    valid_until: Duration,
}

type Bookmarks = BTreeMap<PartitionId, Bookmark>;

/// Returns the label of a shared subscription. The label omits the filter, which the ACLs may hide
/// from a reader of the metrics.
fn label(name: &str) -> String {
    let (group, _) = topic::split_first_level(name);
    let start: String = group.chars().take(LABEL_CHARS_MAX).collect();
    start.replace(char::is_control, "\u{fffd}")
}

impl ShareLagSampler {
    pub(crate) fn start(
        admin: &Arc<SessionAdmin>,
        coordinator: &Arc<Coordinator>,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let gauge = metric!(admin.core.registry,
            IntGaugeVec "mainstem_mqtt_share_lag_seconds" ["group"],
            "Age of the oldest unacknowledged message of the shared subscriptions with this group name.")?;
        let sampler = Arc::new(Self {
            admin: admin.clone(),
            coordinator: coordinator.clone(),
            histories: Mutex::default(),
            gauge,
        });
        let sampling = sampler.clone().run();
        let stop = admin.core.stop.clone();
        admin.core.spawn("mqtt share lag", async move {
            stop.run_until_cancelled(sampling).await;
        });
        Ok(sampler)
    }

    /// Returns the earlier lag time from which a group's trend is measured.
    pub(super) fn baseline(&self, name: &str) -> Option<LagTime> {
        let now = self.admin.core.env.now();
        self.histories.lock().get(name)?.baseline(now).copied()
    }

    async fn run(self: Arc<Self>) {
        let mut bookmarks = BTreeMap::new();
        loop {
            self.admin.core.env.sleep_until_tick(SAMPLE_INTERVAL).await;
            let samples = Box::pin(self.sample_all(&mut bookmarks)).await;
            bookmarks.retain(|name, _| samples.contains_key(name));
            self.publish(samples);
        }
    }

    fn publish(&self, samples: BTreeMap<Arc<str>, LagTime>) {
        let now = self.admin.core.env.now();
        let mut histories = self.histories.lock();
        histories.retain(|name, _| samples.contains_key(name));
        set_gauge(
            &self.gauge,
            samples.iter().map(|(name, lag)| (label(name), *lag)),
        );
        for (name, lag) in samples {
            if lag.complete {
                histories.entry(name).or_default().push(now, lag);
            }
        }
    }

    async fn sample_all(
        &self,
        bookmarks: &mut BTreeMap<Arc<str>, Bookmarks>,
    ) -> BTreeMap<Arc<str>, LagTime> {
        let env = &self.admin.core.env;
        let mut inputs = CountInputs::new(&self.admin);
        let mut pacer = Pacer::new(env, REST_FACTOR);
        let mut samples = BTreeMap::new();
        for name in self.coordinator.stored_names(EXAMINED_MAX) {
            pacer.rest().await;
            let Some(position) = self.coordinator.position(&name) else {
                continue;
            };
            let reader = UnfinishedReader::new(&self.admin, &name, &position);
            let own = bookmarks.entry(name.clone()).or_default();
            let sampling = Box::pin(self.sample(&reader, &mut inputs, own));
            let lag = env.timeout(MEASURE_WAIT, sampling).await;
            samples.insert(name.clone(), lag.unwrap_or(LagTime::UNKNOWN));
            if samples.len() == SAMPLED_MAX {
                break;
            }
        }
        samples
    }

    async fn sample(
        &self,
        reader: &UnfinishedReader<'_>,
        inputs: &mut CountInputs,
        bookmarks: &mut Bookmarks,
    ) -> LagTime {
        let image = self.admin.core.image();
        bookmarks.retain(|id, _| image.partition(*id).is_some());
        let mut longest = LagTime::ZERO;
        for progress in reader.partitions() {
            let lag = match reader.range(&progress, inputs).await {
                None => LagTime::UNKNOWN,
                Some(range) if range.is_empty() => LagTime::ZERO,
                Some(range) => self.search(reader, &progress, range, bookmarks).await,
            };
            longest = longest.longest(lag);
        }
        longest
    }

    async fn search(
        &self,
        reader: &UnfinishedReader<'_>,
        progress: &Progress,
        range: Range<Offset>,
        bookmarks: &mut Bookmarks,
    ) -> LagTime {
        let core = &self.admin.core;
        let id = progress.partition;
        let mut from = range.start;
        if let Some(known) = bookmarks.get(&id)
            && known.start == range.start
            && known.counts_qos0 == reader.counts_qos0()
        {
            from = next_unfinished(progress, known.offset);
            let is_valid = from == known.offset && core.env.uptime() < known.valid_until;
            if is_valid && let Some(timestamp) = known.timestamp {
                return LagTime::since(timestamp, &core.env.timeline());
            }
        }

        let found = reader.read(progress, from..range.end, 0).await;
        let offset = found.first.map_or(found.rest.start, |first| first.offset);
        let lifetime = found.first.and_then(|first| first.lifetime);
        let mut valid_for = lifetime.unwrap_or(Duration::MAX);
        if !core.tiering.needs_store(id, offset) {
            valid_for = valid_for.min(REREAD_INTERVAL);
        }

        let bookmark = Bookmark {
            start: range.start,
            counts_qos0: reader.counts_qos0(),
            offset,
            timestamp: found.first.map(|first| first.timestamp),
            valid_until: core.env.uptime().saturating_add(valid_for),
        };
        bookmarks.insert(id, bookmark);

        found.lag_time(&core.env.timeline())
    }
}
