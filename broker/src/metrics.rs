//! What an operator sees of the log and of the groups: gauges that are refreshed periodically, so
//! that a scrape never walks partitions.

use std::{collections::HashSet, sync::Arc, time::Duration};

use prometheus::{GaugeVec, IntGauge, IntGaugeVec, Opts};

use crate::{core::Core, groups::Groups};

/// How often the gauges are refreshed.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The most topics that get a label of their own; the rest count in the totals only.
pub(crate) const TOPIC_LABELS_MAX: usize = 200;

struct Gauges {
    partitions: IntGauge,
    partitions_failed: IntGauge,
    topics: IntGauge,
    log_bytes: IntGauge,
    segments: IntGauge,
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

/// This node's role, and the cluster's gateways.
struct GatewayGauges {
    is_gateway: IntGauge,
    registered: IntGauge,
    live: IntGauge,
}

/// Registers the gauges and starts refreshing them.
pub(crate) fn start(core: &Arc<Core>, groups: Option<&Groups>) -> Result<(), prometheus::Error> {
    let gauges = Gauges::register(&core.registry)?;
    let (task_core, groups) = (core.clone(), groups.cloned());
    core.spawn("broker gauges", async move {
        loop {
            gauges.refresh(&task_core, groups.as_ref());
            tokio::select! {
                biased;
                () = task_core.stop.cancelled() => return,
                () = task_core.env.sleep(REFRESH_INTERVAL) => {}
            }
        }
    });
    Ok(())
}

// === impl GatewayGauges ===

impl GatewayGauges {
    fn register(registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name, help| register_gauge(registry, name, help);
        Ok(Self {
            is_gateway: gauge(
                "mainstem_node_is_gateway",
                "1 if this node is a gateway, otherwise 0.",
            )?,
            registered: gauge(
                "mainstem_gateways_registered",
                "Gateways in the cluster's metadata, including fenced and draining ones.",
            )?,
            live: gauge(
                "mainstem_gateways_live",
                "Gateways that are neither fenced nor draining.",
            )?,
        })
    }

    fn refresh(&self, core: &Core, image: &mainstem_metadata::Image) {
        self.is_gateway.set(core.is_gateway().into());
        self.registered.set(count(image.gateways().count()));
        self.live.set(count(image.live_gateways().count()));
    }
}

fn register_gauge(
    registry: &prometheus::Registry,
    name: &str,
    help: &str,
) -> Result<IntGauge, prometheus::Error> {
    let gauge = IntGauge::new(name, help)?;
    registry.register(Box::new(gauge.clone()))?;
    Ok(gauge)
}

// === impl Gauges ===

impl Gauges {
    fn register(registry: &prometheus::Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name, help| register_gauge(registry, name, help);
        let vector =
            |name: &str, help: &str, label: &str| -> Result<IntGaugeVec, prometheus::Error> {
                let vector = IntGaugeVec::new(Opts::new(name, help), &[label])?;
                registry.register(Box::new(vector.clone()))?;
                Ok(vector)
            };
        let lag_seconds = Opts::new(
            "mainstem_replication_lag_seconds",
            "Longest time since a follower was last caught up, over the active segments that \
             this node leads.",
        );
        let lag_seconds = GaugeVec::new(lag_seconds, &["follower"])?;
        registry.register(Box::new(lag_seconds.clone()))?;
        Ok(Self {
            partitions: gauge("mainstem_partitions", "Partitions open on this node.")?,
            partitions_failed: gauge(
                "mainstem_partitions_failed",
                "Partitions that have failed because of corruption or I/O errors.",
            )?,
            topics: gauge("mainstem_topics", "Topics in the cluster.")?,
            log_bytes: gauge(
                "mainstem_log_size_bytes",
                "Size of all segments on this node, in bytes.",
            )?,
            segments: gauge("mainstem_log_segments", "Segments on this node.")?,
            topic_bytes: vector(
                "mainstem_topic_size_bytes",
                "Size of a topic's segments on this node, in bytes (the first 200 topics by name).",
                "topic",
            )?,
            group_lag: vector(
                "mainstem_consumer_group_lag_records",
                "Consumer lag: records after a group's committed offsets, summed over its \
                 partitions.",
                "group",
            )?,
            groups: gauge(
                "mainstem_consumer_groups",
                "Consumer groups that this node coordinates.",
            )?,
            lag_bytes: vector(
                "mainstem_replication_lag_bytes",
                "Estimated bytes by which a follower lags, summed over the active segments that \
                 this node leads.",
                "follower",
            )?,
            lag_seconds,
            metadata_leader: gauge(
                "mainstem_metadata_has_leader",
                "1 if this node knows the leader of the metadata quorum, otherwise 0.",
            )?,
            metadata_unapplied: gauge(
                "mainstem_metadata_unapplied_entries",
                "Committed metadata log entries that this node has not applied yet.",
            )?,
            metadata_snapshot_bytes: gauge(
                "mainstem_metadata_snapshot_bytes",
                "Size of the last metadata snapshot that this node has stored since it started.",
            )?,
            metadata_term: gauge(
                "mainstem_metadata_term",
                "Raft term of the metadata quorum; increases with each election.",
            )?,
            metadata_voters: gauge("mainstem_metadata_voters", "Voters in the metadata quorum.")?,
            gateways: GatewayGauges::register(registry)?,
        })
    }

    fn refresh(&self, core: &Core, groups: Option<&Groups>) {
        let image = core.image();
        self.topics.set(count(image.topics.len()));
        self.gateways.refresh(core, &image);
        self.partitions_failed.set(count(core.failed_count()));
        let labelled: HashSet<_> = image
            .topics
            .values()
            .take(TOPIC_LABELS_MAX)
            .copied()
            .collect();
        let mut by_topic: std::collections::HashMap<_, u64> = std::collections::HashMap::new();
        let partitions = core.log.partitions();
        let (mut bytes, mut segments) = (0u64, 0usize);
        for partition in &partitions {
            let size = partition.size_bytes();
            bytes += size;
            segments += partition.segment_count();
            *by_topic.entry(partition.id().topic).or_default() += size;
        }
        self.partitions.set(count(partitions.len()));
        self.log_bytes.set(count(bytes));
        self.segments.set(count(segments));
        self.topic_bytes.reset();
        for (topic, size) in by_topic {
            if let Some(topic) = image
                .topic_by_id(topic)
                .filter(|t| labelled.contains(&t.id))
            {
                self.topic_bytes
                    .with_label_values(&[topic.name.as_str()])
                    .set(count(size));
            }
        }
        let lags = groups.map(Groups::lag).unwrap_or_default();
        self.groups.set(count(groups.map_or(0, Groups::count)));
        self.group_lag.reset();
        for (group, lag) in lags {
            self.group_lag.with_label_values(&[group.as_str()]).set(lag);
        }
        let (health, quorum) = (core.metadata.health(), core.metadata.status());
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

/// As a gauge has it.
pub(crate) fn count(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
