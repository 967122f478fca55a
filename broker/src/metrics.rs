//! The gauges of the log, the metadata and the groups. Background tasks refresh the gauges
//! periodically, so that a scrape never walks the partitions.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use mainstem_broker_core::{
    Core,
    gauges::{REFRESH_INTERVAL, TOPIC_LABELS_MAX, count},
};
use mainstem_broker_groups::{Groups, ShareOffset};
use mainstem_env::metric;
use mainstem_record::{Offset, PartitionId};
use prometheus::{GaugeVec, IntGauge, IntGaugeVec};

use crate::topic_traffic::Sampler;

/// The maximum number of concurrent requests to other nodes while the consumer lag gauges are
/// refreshed.
const END_REQUESTS_MAX: usize = 16;

/// The time that each request to another node adds to the refresh interval of consumer lag, which
/// limits the average to 500 requests per second.
const END_REQUEST_PAUSE: Duration = Duration::from_millis(2);

/// The maximum number of pairs of group and topic that get a lag series.
const TOPIC_LAGS_MAX: usize = 2_000;

struct Gauges {
    partitions: IntGauge,
    partitions_failed: IntGauge,
    topics: IntGauge,
    log_bytes: IntGauge,
    segments: IntGauge,
    disk: DiskGauges,
    topic_bytes: IntGaugeVec,
    group_lag: IntGaugeVec,
    groups: IntGauge,
    lag_bytes: IntGaugeVec,
    lag_seconds: GaugeVec,
    metadata_leader: IntGauge,
    metadata_unapplied: IntGauge,
    metadata_snapshot_bytes: IntGauge,
    metadata_term: IntGauge,
    metadata_voters: IntGauge,
    gateways: GatewayGauges,
}

/// The gauges of the size and free space of the data directory's file system.
struct DiskGauges {
    available: IntGauge,
    size: IntGauge,
}

/// The gauges that say whether this node is a gateway, and count the cluster's gateways.
struct GatewayGauges {
    is_gateway: IntGauge,
    registered: IntGauge,
    live: IntGauge,
}

/// Registers the node's gauges of the log, the metadata and the groups, and starts refreshing them.
pub(crate) fn start(core: &Arc<Core>, groups: Option<&Groups>) -> Result<(), prometheus::Error> {
    let gauges = Gauges::register(&core.registry)?;
    if let Some(groups) = groups {
        let by_topic = metric!(core.registry,
            IntGaugeVec "mainstem_consumer_group_topic_lag_records" ["group", "topic"],
            "Consumer lag of a group in one topic (the first 2,000 pairs by name)."
        )?;
        let total = gauges.group_lag.clone();
        let refresh = refresh_lag(core.clone(), groups.clone(), total, by_topic);
        let stop = core.stop.clone();
        core.spawn("consumer lag", async move {
            stop.run_until_cancelled(refresh).await;
        });
    }

    let mut traffic = Sampler::register(core)?;
    let task_core = core.clone();
    let groups = groups.cloned();
    core.spawn("broker gauges", async move {
        loop {
            gauges.refresh(&task_core, groups.as_ref());
            traffic.refresh(&task_core);
            tokio::select! {
                biased;
                () = task_core.stop.cancelled() => return,
                () = task_core.env.sleep_until_tick(REFRESH_INTERVAL) => {}
            }
        }
    });
    Ok(())
}

/// Refreshes consumer lag. This is a separate task, because the other gauges must not wait for
/// other nodes.
async fn refresh_lag(core: Arc<Core>, groups: Groups, total: IntGaugeVec, by_topic: IntGaugeVec) {
    // A share group keeps the last known offsets while the offsets cannot be read, because the
    // members are stuck then too.
    let mut shares = BTreeMap::<String, Vec<ShareOffset>>::new();
    loop {
        let ids = groups.share_group_ids();
        let reported: HashSet<&String> = ids.iter().collect();
        shares.retain(|id, _| reported.contains(id));
        let share_count = ids.len();
        let reading = Box::pin(read_shares(&groups, ids, &mut shares));
        let _ = core.env.timeout(REFRESH_INTERVAL, reading).await;

        let mut remote = groups.committed_partitions();
        remote.extend(shares.values().flatten().map(|offset| offset.partition));
        remote.sort_unstable();
        remote.dedup();
        remote.retain(|id| !core.routing.reads_here(*id));
        let asked = u32::try_from(remote.len() + share_count).unwrap_or(u32::MAX);
        let pause = REFRESH_INTERVAL + END_REQUEST_PAUSE * asked;

        let mut ends = BTreeMap::new();
        // A leader that hangs must not freeze the lag of every group.
        let asking = Box::pin(ask_ends(&core, remote, &mut ends));
        let _ = core.env.timeout(pause, asking).await;

        let mut lags = groups.lag_by_topic(&ends);
        for (id, offsets) in shares.iter().filter(|(_, offsets)| !offsets.is_empty()) {
            lags.push(groups.lag_of(id, offsets.clone(), &ends));
        }
        lags.sort_unstable();

        total.reset();
        by_topic.reset();
        let mut room = TOPIC_LAGS_MAX;
        for (group, topics) in lags {
            let sum = topics.values().copied().fold(0, i64::saturating_add);
            total.with_label_values(&[group.as_str()]).set(sum);
            for (topic, lag) in topics.iter().take(room) {
                let labels = [group.as_str(), topic.as_str()];
                by_topic.with_label_values(&labels).set(*lag);
            }
            room = room.saturating_sub(topics.len());
        }

        core.env.sleep_until_tick(pause).await;
    }
}

/// Reads the offsets of share groups into `shares`. Each result is stored on arrival, so a
/// cancellation keeps the progress.
async fn read_shares(
    groups: &Groups,
    ids: Vec<String>,
    shares: &mut BTreeMap<String, Vec<ShareOffset>>,
) {
    let requests = stream::iter(ids).map(|id| async move {
        let offsets = groups.stored_share_offsets(&id).await;
        (id, offsets)
    });
    let mut responses = requests.buffer_unordered(END_REQUESTS_MAX);
    while let Some((id, offsets)) = responses.next().await {
        if let Ok(offsets) = offsets {
            shares.insert(id, offsets);
        }
    }
}

/// Asks the leaders for the ends of `ids`. Each result is added to `ends` on arrival, so a
/// cancellation keeps the progress.
async fn ask_ends(core: &Core, ids: Vec<PartitionId>, ends: &mut BTreeMap<PartitionId, Offset>) {
    let requests =
        stream::iter(ids).map(|id| async move { (id, core.routing.leader_end(id).await) });
    let mut responses = requests.buffer_unordered(END_REQUESTS_MAX);
    while let Some((id, end)) = responses.next().await {
        if let Ok(end) = end {
            ends.insert(id, end);
        }
    }
}

// === impl DiskGauges ===

impl DiskGauges {
    fn register(registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            available: metric!(registry, IntGauge "mainstem_log_disk_available_bytes",
                "Free space that the node may use on the file system of its data directory."
            )?,
            size: metric!(registry, IntGauge "mainstem_log_disk_size_bytes",
                "Size of the file system of the data directory."
            )?,
        })
    }

    /// Updates the gauges of disk space. If the space cannot be read, the last values stay, and the
    /// log warns about the failure.
    fn refresh(&self, core: &Core) {
        if let Ok(space) = core.env.fs.space(&core.config.data_dir) {
            self.available.set(count(space.available));
            self.size.set(count(space.total));
        }
    }
}

// === impl GatewayGauges ===

impl GatewayGauges {
    fn register(registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            is_gateway: metric!(registry, IntGauge "mainstem_node_is_gateway",
                "1 if this node is a gateway, otherwise 0."
            )?,
            registered: metric!(registry, IntGauge "mainstem_gateways_registered",
                "Gateways in the cluster's metadata, including fenced and draining ones."
            )?,
            live: metric!(registry, IntGauge "mainstem_gateways_live",
                "Gateways that are neither fenced nor draining."
            )?,
        })
    }

    fn refresh(&self, core: &Core, image: &mainstem_metadata::Image) {
        self.is_gateway.set(core.node.is_gateway().into());
        self.registered.set(count(image.gateways().count()));
        self.live.set(count(image.live_gateways().count()));
    }
}

// === impl Gauges ===

impl Gauges {
    fn register(registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            partitions: metric!(registry, IntGauge "mainstem_partitions",
                "Partitions open on this node."
            )?,
            partitions_failed: metric!(registry, IntGauge "mainstem_partitions_failed",
                "Partitions that have failed because of corruption or I/O errors."
            )?,
            topics: metric!(registry, IntGauge "mainstem_topics",
                "Topics in the cluster."
            )?,
            log_bytes: metric!(registry, IntGauge "mainstem_log_size_bytes",
                "Size of all segments on this node, in bytes."
            )?,
            segments: metric!(registry, IntGauge "mainstem_log_segments",
                "Segments on this node."
            )?,
            disk: DiskGauges::register(registry)?,
            topic_bytes: metric!(registry, IntGaugeVec "mainstem_topic_size_bytes" ["topic"],
                "Size of a topic's segments on this node, in bytes (the first 200 topics by name)."
            )?,
            group_lag: metric!(registry,
                IntGaugeVec "mainstem_consumer_group_lag_records" ["group"],
                "Consumer lag: records after a group's committed offsets, summed over its \
                 partitions. For a share group, the records that it is not done with."
            )?,
            groups: metric!(registry, IntGauge "mainstem_consumer_groups",
                "Consumer groups that this node coordinates."
            )?,
            lag_bytes: metric!(registry, IntGaugeVec "mainstem_replication_lag_bytes" ["follower"],
                "Estimated bytes by which a follower lags, summed over the active segments that \
                 this node leads."
            )?,
            lag_seconds: metric!(registry, GaugeVec "mainstem_replication_lag_seconds" ["follower"],
                "Longest time since a follower was last caught up, over the active segments that \
                 this node leads."
            )?,
            metadata_leader: metric!(registry, IntGauge "mainstem_metadata_has_leader",
                "1 if this node knows the leader of the metadata quorum, otherwise 0."
            )?,
            metadata_unapplied: metric!(registry, IntGauge "mainstem_metadata_unapplied_entries",
                "Committed metadata log entries that this node has not applied yet."
            )?,
            metadata_snapshot_bytes: metric!(registry, IntGauge "mainstem_metadata_snapshot_bytes",
                "Size of the last metadata snapshot that this node has stored since it started."
            )?,
            metadata_term: metric!(registry, IntGauge "mainstem_metadata_term",
                "Raft term of the metadata quorum; increases with each election."
            )?,
            metadata_voters: metric!(registry, IntGauge "mainstem_metadata_voters",
                "Voters in the metadata quorum."
            )?,
            gateways: GatewayGauges::register(registry)?,
        })
    }

    fn refresh(&self, core: &Core, groups: Option<&Groups>) {
        let image = core.image();
        self.topics.set(count(image.topics.len()));
        self.gateways.refresh(core, &image);
        self.disk.refresh(core);
        self.partitions_failed.set(count(core.failed_count()));

        let labelled: HashSet<_> = image
            .topics
            .values()
            .take(TOPIC_LABELS_MAX)
            .copied()
            .collect();
        let stored = core.partitions.stored_sizes();
        let bytes: u64 = stored.bytes_by_topic.values().sum();
        self.partitions.set(count(stored.partitions));
        self.log_bytes.set(count(bytes));
        self.segments.set(count(stored.segments));

        self.topic_bytes.reset();
        for (topic, size) in stored.bytes_by_topic {
            if let Some(topic) = image
                .topic_by_id(topic)
                .filter(|t| labelled.contains(&t.id))
            {
                self.topic_bytes
                    .with_label_values(&[topic.name.as_str()])
                    .set(count(size));
            }
        }
        self.groups.set(count(groups.map_or(0, Groups::count)));

        let health = core.metadata.health();
        let quorum = core.metadata.status();
        self.metadata_leader.set(i64::from(quorum.leader.is_some()));
        let unapplied = health.committed.saturating_sub(health.applied);
        self.metadata_unapplied.set(count(unapplied));
        self.metadata_snapshot_bytes
            .set(count(core.metadata.snapshot_bytes()));
        self.metadata_term.set(count(health.term));
        let voters = quorum.members.iter().filter(|member| member.voter);
        self.metadata_voters.set(count(voters.count()));

        self.lag_bytes.reset();
        self.lag_seconds.reset();
        for (follower, lag) in core.replication.lags() {
            let label = [follower.to_string()];
            self.lag_bytes
                .with_label_values(&label)
                .set(count(lag.bytes));
            let seconds = lag.time.as_secs_f64();
            self.lag_seconds.with_label_values(&label).set(seconds);
        }
    }
}
