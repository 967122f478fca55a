//! [`Core`] holds the services that every part of the broker depends on: the environment, the
//! configuration, the metadata, the log, and the partitions that are open on this node.
//!
//! This module knows no protocol, group or session.

mod error;
mod leading;
mod partition_changes;
mod policies;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dashmap::DashMap;
use mainstem_config::{Config, TopicConfig};
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{Log, LogEvent};
use mainstem_metadata::{Endpoint, Image, Metadata, SegmentFlush, Topic};
use mainstem_peers::Peers;
use mainstem_record::{BrokerId, PartitionId, PartitionName, SegmentId};
use mainstem_replication::{Policies, Replication, ReplicationDeps, RollError};
use mainstem_tier::Store;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

use self::policies::TopicConfigs;
pub use self::{
    error::{BrokerError, SecurityError},
    leading::leads_since,
    partition_changes::PartitionChanges,
};
pub(crate) use self::{
    leading::check_epoch, partition_changes::PartitionWaiters, policies::flush_of,
};
use crate::{
    error_code::ErrorCode,
    fairness::CpuJobQueue,
    partition::{offsets::ProducerIds, produce::Rejections},
    rights::Authorize,
    routing::{Access, Appender},
    tier::{Tier, upload::LocalReader},
};

/// The time that other brokers get to take over the partitions of a stopping node.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(10);

/// The maximum number of problems that [`Core::degraded`] lists.
const DEGRADED_MAX: usize = 100;

/// The time that the broker's own tasks get to end.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// The dependencies that a broker starts with.
pub struct BrokerDeps {
    /// Files, network, time, randomness and tasks.
    pub env: Env,
    pub config: Arc<Config>,
    /// The metadata service, already started.
    pub metadata: Metadata,
    /// The segment log, already started, with no partition open.
    pub log: Log,
    /// The events that the log reports to its owner.
    pub log_events: mpsc::Receiver<LogEvent>,
    /// The connections to other nodes. `None` in a cluster that accepts no other nodes.
    pub peers: Option<Peers>,
    /// This node's peer address, as `host:port`. `None` if `peers` is `None`.
    pub peer_address: Option<String>,
    pub registry: prometheus::Registry,
    /// The host and port that are advertised to Kafka clients, by listener name. Empty if this node
    /// serves no clients.
    pub listeners: BTreeMap<String, (String, u16)>,
    /// The addresses of this node's MQTT listeners, as `host:port` by listener name.
    pub mqtt_addresses: BTreeMap<String, String>,
    /// The identity of the data directory.
    pub directory_id: Uuid,
    /// In tests, a replacement for the object store that `mainstem.tier.url` names.
    pub tier_store: Option<Arc<dyn Store>>,
}

/// The state and services that all parts of the broker share.
///
/// The fields, and the methods with types that `mainstem_broker` does not export, are for the
/// broker's own crates. These items check no rights, and may change in any release.
pub struct Core {
    /// Files, network, time, randomness and tasks.
    pub env: Env,
    pub config: Arc<Config>,
    pub metadata: Metadata,
    /// This node's segments.
    pub log: Log,
    pub registry: prometheus::Registry,
    /// The per-topic counters of the data that both protocols send.
    pub traffic: crate::traffic::TopicTraffic,
    /// The tasks that [`Core::close`] waits for.
    pub tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The partitions that this node leads and holds.
    pub replication: Replication,
    /// The partitions of internal topics that could not be replayed, with the reason.
    failed: DashMap<PartitionId, String>,
    topic_configs: Arc<TopicConfigs>,
    /// The producer ids that this node may assign.
    pub(crate) producer_ids: Mutex<ProducerIds>,
    /// The rejected batches that idempotent producers must send again.
    pub(crate) rejections: Rejections,
    /// Validates the batches that are too large for a connection's task.
    pub(crate) validation: CpuJobQueue,
    /// Recompresses batches with the topic's codec.
    pub(crate) recompression: CpuJobQueue,
    /// Held while the set of topics and partitions changes, so that metadata and open partitions
    /// change together.
    pub topics_change: Mutex<()>,
    /// The access to partitions of other nodes. Empty in a cluster that accepts no other nodes.
    access: OnceLock<Access>,
    tier: Option<Arc<Tier>>,
    /// Empty without security. The reference is weak because the authorizer holds the core.
    pub(crate) authorizer: OnceLock<Weak<dyn Authorize>>,
    /// Appends records on behalf of other nodes.
    appender: OnceLock<Weak<dyn Appender>>,
    /// The reader whose position compaction must not pass.
    pub(crate) compaction_reader: OnceLock<Weak<dyn LocalReader>>,
    /// A counter that increases whenever partitions have been opened.
    opened: watch::Sender<u64>,
    /// Whether the stored users are still being loaded.
    is_loading_users: AtomicBool,
    /// Whether the stop was announced.
    is_stopping: AtomicBool,
    /// The number of this node's MQTT connections, as the listeners last counted them.
    pub(crate) mqtt_clients: std::sync::atomic::AtomicU64,
}

/// Reports each change in replication to [`Core::opened_partitions`], because a newly opened
/// partition can be read.
async fn follow_opened(core: Arc<Core>) {
    let mut changes = core.replication.changes();
    loop {
        tokio::select! {
            biased;
            () = core.stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
        core.note_opened();
    }
}

// === impl Core ===

impl Core {
    /// Starts a new incarnation of the node. Registers the node, opens the local replicas, and has
    /// the segments sealed that the previous incarnation led.
    pub fn start(deps: BrokerDeps) -> BoxFuture<'static, Result<Arc<Self>, BrokerError>> {
        Box::pin(async move {
            let tier = Tier::open(&deps).await?;
            let space = deps.env.fs.space(&deps.config.data_dir);
            let disk_bytes = space.map_or(u64::MAX, |space| space.total);
            let topic_configs =
                TopicConfigs::new(deps.config.clone(), deps.metadata.clone(), disk_bytes);
            let topic_configs = Arc::new(topic_configs);
            let listeners = deps.listeners.into_iter();
            let listeners = listeners.map(|(name, (host, port))| (name, Endpoint { host, port }));
            let replication = Replication::start(ReplicationDeps {
                env: deps.env.clone(),
                config: deps.config.clone(),
                metadata: deps.metadata.clone(),
                log: deps.log.clone(),
                log_events: deps.log_events,
                peers: deps.peers.clone(),
                peer_address: deps.peer_address,
                registry: deps.registry.clone(),
                policies: topic_configs.clone(),
                directory_id: deps.directory_id,
                listeners: listeners.collect(),
                attributes: mainstem_metadata::BrokerAttributes {
                    rack: deps.config.cluster.rack.clone(),
                    mqtt: deps.mqtt_addresses,
                },
            })
            .await?;
            let core = Arc::new(Self {
                env: deps.env,
                config: deps.config,
                metadata: deps.metadata,
                log: deps.log,
                registry: deps.registry,
                traffic: crate::traffic::TopicTraffic::default(),
                tasks: TaskTracker::new(),
                stop: CancellationToken::new(),
                replication,
                failed: DashMap::default(),
                topic_configs,
                producer_ids: Mutex::default(),
                validation: CpuJobQueue::new("validate"),
                recompression: CpuJobQueue::new("recompress"),
                rejections: Rejections::default(),
                topics_change: Mutex::new(()),
                access: OnceLock::new(),
                tier,
                authorizer: OnceLock::new(),
                appender: OnceLock::new(),
                compaction_reader: OnceLock::new(),
                opened: watch::channel(0).0,
                is_loading_users: AtomicBool::new(false),
                is_stopping: AtomicBool::new(false),
                mqtt_clients: 0.into(),
            });
            if let Some(peers) = deps.peers {
                crate::cluster::rpc::serve(&core, &peers);
                core.access.get_or_init(|| Access::start(&core, peers));
                core.spawn("opened partitions", follow_opened(core.clone()));
            }
            if let Some(tier) = core.tier() {
                crate::tier::start(&core, tier);
            }
            Ok(core)
        })
    }

    /// Returns the tiered storage, or `None` if tiered storage is disabled.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.as_ref()
    }

    /// Returns the access to partitions of other nodes, or `None` in a cluster that accepts no
    /// other nodes.
    #[inline]
    pub fn access(&self) -> Option<&Access> {
        self.access.get()
    }

    /// Returns the appender for the records of other nodes, and for records that were queued while
    /// another node led.
    pub(crate) fn appender(&self) -> Option<Arc<dyn Appender>> {
        self.appender.get()?.upgrade()
    }

    /// Installs the appender. Only the first call has an effect.
    pub(crate) fn set_appender(&self, appender: Weak<dyn Appender>) {
        self.appender.get_or_init(|| appender);
    }

    /// Returns a channel that changes whenever a partition has become readable.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// Reports that a partition has become readable.
    pub(crate) fn note_opened(&self) {
        self.opened.send_modify(|count| *count += 1);
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.metadata.image()
    }

    /// Returns a partition's name for messages. The call allocates, so use it only when a message
    /// is written.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.image().partition_name(id)
    }

    /// Waits until the cluster has expelled this process. See [`Metadata::expelled`].
    pub async fn expelled(&self) -> mainstem_metadata::MetadataError {
        self.metadata.expelled(self.replication.me()).await
    }

    /// Records that all data is synced, so that the next start can trust the log. Call this after
    /// [`Core::close`], and only if the log has closed without an error.
    pub async fn note_clean_stop(&self) {
        self.replication.note_clean_stop().await;
    }

    /// Durably records a failed sync of the log, if there was one, so that the next start does not
    /// trust the log.
    ///
    /// # Errors
    /// Fails if the record cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), mainstem_metadata::MetadataError> {
        self.replication.note_disk_failure().await
    }

    /// Whether this node is a gateway.
    pub fn is_gateway(&self) -> bool {
        self.config.cluster.roles.is_gateway()
    }

    /// Performs the first step of a stop, while clients are still served. A broker hands partitions
    /// over to other brokers, and a gateway stops being advertised. Only the first call has an
    /// effect.
    pub async fn announce_stop(&self) {
        if !self.is_stopping.swap(true, Ordering::SeqCst) {
            self.replication.drain(HAND_OVER_LIMIT).await;
        }
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.replication.has_lost_controller()
    }

    /// Whether this node is fenced, or may have been fenced unknowingly.
    pub fn may_be_fenced(&self) -> bool {
        self.replication.may_be_fenced()
    }

    /// Whether this node is cut off from the cluster. That is the case if the node reaches neither
    /// a controller nor any other node, and leads no partition that can commit alone. It is also
    /// the case if a stalled or failed disk keeps the node from following the metadata.
    pub fn is_isolated(&self) -> bool {
        self.replication.is_isolated()
    }

    /// This node's id.
    pub fn node_id(&self) -> BrokerId {
        BrokerId(self.config.node_id)
    }

    /// Returns a topic's enforced configs: the topic's overrides applied to the broker's defaults.
    #[inline]
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.topic_configs.of(topic)
    }

    /// Returns the configs that DescribeConfigs reports for a topic with these overrides.
    pub fn resolve_topic_config(
        &self,
        overrides: &BTreeMap<String, String>,
        is_internal: bool,
    ) -> TopicConfig {
        self.topic_configs.resolve(overrides.iter(), is_internal)
    }

    /// Returns the defaults of topic configs: the configuration file's values, overridden by
    /// run-time changes.
    pub(crate) fn topic_defaults(&self) -> TopicConfig {
        self.topic_configs.defaults()
    }

    /// Returns the flush policy for a topic's future segments.
    pub(crate) fn configured_flush(&self, topic: &Topic) -> SegmentFlush {
        self.topic_configs.flush(topic)
    }

    /// Seals the active segment of a partition and opens the next one. Does nothing if `segment` is
    /// no longer the active one.
    pub async fn roll(&self, id: PartitionId, segment: SegmentId) -> Result<(), ErrorCode> {
        self.replication.roll(id, segment).await.map_err(|error| {
            let name = self.partition_name(id);
            tracing::warn!(%error, partition = %name, "failed to roll segment; will retry");
            match error {
                RollError::NotLeader => ErrorCode::NotLeaderOrFollower,
                _ => ErrorCode::UnknownServerError,
            }
        })
    }

    /// Spawns a task that [`Core::close`] waits for.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        // The future is boxed first, so that all tasks share one compiled wrapper.
        let future: mainstem_env::BoxFuture<'static, ()> = Box::pin(future);
        self.env.spawn(name, self.tasks.track_future(future));
    }

    /// Generates a random segment id.
    pub(crate) fn new_segment_id(&self) -> SegmentId {
        SegmentId(Uuid::from_bytes(self.env.random_uuid()))
    }

    /// Marks a partition of an internal topic as failed, with the reason.
    pub(crate) fn mark_failed(&self, id: PartitionId, reason: String) {
        self.failed.insert(id, reason);
    }

    /// Whether `id` is a partition of an internal topic that could not be replayed.
    pub fn is_broken(&self, id: PartitionId) -> bool {
        self.failed.contains_key(&id)
    }

    /// Drops the failure mark and the cached topic configs of a deleted partition.
    pub(crate) fn forget_failed(&self, id: PartitionId) {
        self.topic_configs.forget(id.topic);
        self.failed.remove(&id);
    }

    /// Returns the failed partitions, each with the reason.
    fn failures(&self) -> BTreeMap<PartitionId, String> {
        let failed = self
            .failed
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()));
        let mut all: BTreeMap<PartitionId, String> = failed.collect();
        all.extend(self.replication.failures());
        all
    }

    /// Returns the number of failed partitions.
    pub fn failed_count(&self) -> usize {
        self.failures().len()
    }

    /// Whether the stored users are still being loaded. The node is not ready during the load.
    pub fn is_loading_users(&self) -> bool {
        self.is_loading_users.load(Ordering::SeqCst)
    }

    /// Sets [`Core::is_loading_users`].
    pub fn set_loading_users(&self, is_loading: bool) {
        self.is_loading_users.store(is_loading, Ordering::SeqCst);
    }

    /// Returns the reasons why the node is not ready to serve. The list is empty when the node is
    /// ready.
    pub fn readiness(&self) -> Vec<String> {
        let mut reasons = self.replication.readiness();
        if self.is_loading_users() {
            reasons.push("loading users from __mainstem_users".to_owned());
        }
        if self.stop.is_cancelled() && !reasons.iter().any(|reason| reason == "stopping") {
            reasons.push("stopping".to_owned());
        }
        reasons
    }

    /// Describes the problems of a node that still serves: faults of the disk, failed partitions,
    /// tiered storage, and segments that are known to be lost or corrupt. Returns at most
    /// [`DEGRADED_MAX`] lines.
    pub fn degraded(&self) -> Vec<String> {
        let image = self.image();
        let failed = self.failures();
        let mut all: Vec<String> = failed
            .iter()
            .map(|(id, reason)| format!("partition {}: {reason}", image.partition_name(*id)))
            .collect();
        all.sort();
        all.splice(..0, crate::tier::degraded(self, &image));
        if let Some(fault) = self.replication.disk_fault() {
            let text = "other brokers take over this broker's partitions where they can";
            all.insert(0, format!("disk: {}; {text}", fault.name()));
        }
        all.splice(..0, self.env.clock.fault());
        if self.has_lost_controller() {
            let text = "metadata: no leader; fail-overs and metadata changes have stopped";
            all.insert(0, text.to_owned());
        }
        let damages = self.log.damages().into_iter();
        all.extend(damages.map(|damage| {
            let name = image.partition_name(damage.partition);
            format!("partition {name}: {damage}")
        }));
        all.truncate(DEGRADED_MAX);
        all
    }

    /// Stops the background tasks and waits up to [`CLOSE_LIMIT`] for the tasks to end. The caller
    /// that started the log and the metadata closes both afterwards.
    pub async fn close(&self) {
        self.stop.cancel();
        if let Some(tier) = self.tier() {
            tier.close();
        }
        self.tasks.close();
        let ended = self.env.timeout(CLOSE_LIMIT, self.tasks.wait());
        if ended.await.is_err() {
            tracing::warn!(
                tasks = self.tasks.len(),
                "timed out waiting for background tasks to stop"
            );
        }
        self.announce_stop().await;
        self.replication.close(CLOSE_LIMIT).await;
    }
}

/// Whether `name` is a legal topic name by Kafka's rule (`[A-Za-z0-9._-]{1,249}`, not `.` or `..`).
pub fn is_legal_topic_name(name: &str) -> bool {
    /// Kafka's limit: the name and a partition number must fit into a file name.
    const NAME_BYTES_MAX: usize = 249;
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name != "."
        && name != ".."
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
}
