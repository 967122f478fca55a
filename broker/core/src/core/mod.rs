//! What every part of the broker stands on: the environment, the configuration, metadata, the log
//! and the partitions that are open here.
//!
//! Nothing about a protocol, a group or a session lives here.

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
    fairness::Lane,
    partition::{offsets::ProducerIds, produce::Rejections},
    rights::Authorize,
    routing::{Access, Appender},
    tier::{Tier, upload::LocalReader},
};

/// How long others may take to lead what a stopping node has led.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(10);

/// How many failed partitions and damaged segments are named where people look.
const DEGRADED_MAX: usize = 100;

/// How long the broker's own tasks may take to end.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// What a broker is started with.
pub struct BrokerDeps {
    /// The outside world.
    pub env: Env,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The metadata service, started.
    pub metadata: Metadata,
    /// The segment log, started, no partition open.
    pub log: Log,
    /// What the log tells its owner.
    pub log_events: mpsc::Receiver<LogEvent>,
    /// The connections to other nodes; `None` in a cluster that takes no others.
    pub peers: Option<Peers>,
    /// Where other nodes reach this one, as `host:port`; `None` without connections.
    pub peer_address: Option<String>,
    /// Where metrics are registered.
    pub registry: prometheus::Registry,
    /// Host and port that Kafka clients are told to connect to, for each of their listeners by name;
    /// none if this node serves no clients.
    pub listeners: BTreeMap<String, (String, u16)>,
    /// Where MQTT clients reach this node, as `host:port` by listener name.
    pub mqtt_addresses: BTreeMap<String, String>,
    /// The identity of the data directory.
    pub directory_id: Uuid,
    /// Takes the place of the object store that `mainstem.tier.url` names, in tests.
    pub tier_store: Option<Arc<dyn Store>>,
}

/// What the parts of the broker share.
///
/// Its fields, and the methods with types that `mainstem_broker` does not export, are for the broker's
/// own crates. They check no rights, and may change in any release.
pub struct Core {
    /// Files, network, time, randomness and tasks.
    pub env: Env,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The metadata service.
    pub metadata: Metadata,
    /// This node's segments.
    pub log: Log,
    /// Where metrics are registered.
    pub registry: prometheus::Registry,
    /// What both protocols send of each topic.
    pub traffic: crate::traffic::TopicTraffic,
    /// The tasks that [`Core::close`] waits for.
    pub tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// Which partitions this node leads and holds.
    pub replication: Replication,
    /// Partitions of internal topics that could not be read back, with the reason.
    failed: DashMap<PartitionId, String>,
    topic_configs: Arc<TopicConfigs>,
    /// Producer ids that this node may give out.
    pub(crate) producer_ids: Mutex<ProducerIds>,
    /// What idempotent producers are to send again.
    pub(crate) rejections: Rejections,
    /// Where batches are validated that are too large for a connection's task.
    pub(crate) validation: Lane,
    /// Where batches get their topic's codec.
    pub(crate) recompression: Lane,
    /// Held while the set of topics and partitions changes, so that metadata and open partitions
    /// change together.
    pub topics_change: Mutex<()>,
    /// The way to partitions of other nodes; empty in a cluster that takes no others.
    access: OnceLock<Access>,
    tier: Option<Arc<Tier>>,
    /// Empty without security. Weak, because the authorizer holds the core.
    pub(crate) authorizer: OnceLock<Weak<dyn Authorize>>,
    /// Who appends for other nodes.
    appender: OnceLock<Weak<dyn Appender>>,
    /// Whose position compaction must not pass.
    pub(crate) compaction_reader: OnceLock<Weak<dyn LocalReader>>,
    /// Moves when partitions have been opened that were not open before.
    opened: watch::Sender<u64>,
    /// Whether the stored users are still being read.
    is_loading_users: AtomicBool,
    /// Whether the stop was announced.
    is_stopping: AtomicBool,
    /// This node's MQTT connections, as its listeners last counted them.
    pub(crate) mqtt_clients: std::sync::atomic::AtomicU64,
}

/// What replication opens can be read.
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
    /// Begins this incarnation of the node: registers it, opens what it holds, has sealed what its last incarnation
    /// led.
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
                validation: Lane::new("validate"),
                recompression: Lane::new("recompress"),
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

    /// The object store; `None` while tiered storage is off.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.as_ref()
    }

    /// The way to partitions of other nodes; `None` in a cluster that takes no others.
    #[inline]
    pub fn access(&self) -> Option<&Access> {
        self.access.get()
    }

    /// Who appends for other nodes, and what waited while another node led.
    pub(crate) fn appender(&self) -> Option<Arc<dyn Appender>> {
        self.appender.get()?.upgrade()
    }

    /// Makes `appender` the one. Only the first counts.
    pub(crate) fn set_appender(&self, appender: Weak<dyn Appender>) {
        self.appender.get_or_init(|| appender);
    }

    /// Moves when a partition can be read that could not before: look again then.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }

    /// A partition can be read that could not before.
    pub(crate) fn note_opened(&self) {
        self.opened.send_modify(|count| *count += 1);
    }

    /// The present metadata.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.metadata.image()
    }

    /// A partition's name for messages. It allocates: call it only when a message is written.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.image().partition_name(id)
    }

    /// Waits until the cluster has no place for this process, see [`Metadata::expelled`].
    pub async fn expelled(&self) -> mainstem_metadata::MetadataError {
        self.metadata.expelled(self.replication.me()).await
    }

    /// Notes that everything is synced, so that the next start need not doubt it: after [`Core::close`]
    /// and after the log has closed without an error.
    pub async fn note_clean_stop(&self) {
        self.replication.note_clean_stop().await;
    }

    /// Notes durably that a sync of the log has failed, if one has, so that the next start doubts the log.
    ///
    /// # Errors
    /// The note cannot be written.
    pub async fn note_disk_failure(&self) -> Result<(), mainstem_metadata::MetadataError> {
        self.replication.note_disk_failure().await
    }

    /// Whether this node is a gateway.
    pub fn is_gateway(&self) -> bool {
        self.config.cluster.roles.is_gateway()
    }

    /// The first step of a stop, while clients are still served: a broker hands its partitions over to
    /// others, and a gateway stops being advertised. Only the first call does anything.
    pub async fn announce_stop(&self) {
        if !self.is_stopping.swap(true, Ordering::SeqCst) {
            self.replication.drain(HAND_OVER_LIMIT).await;
        }
    }

    /// Whether no controller has answered this node for `broker.session.timeout.ms`.
    pub fn has_lost_controller(&self) -> bool {
        self.replication.has_lost_controller()
    }

    /// Whether this node is fenced, or may have been fenced without knowing it.
    pub fn may_be_fenced(&self) -> bool {
        self.replication.may_be_fenced()
    }

    /// Whether it also reaches no other node, and leads nothing that can commit without one; or whether
    /// a stalled or failed disk keeps it from following the metadata.
    pub fn is_isolated(&self) -> bool {
        self.replication.is_isolated()
    }

    /// This node.
    pub fn node_id(&self) -> BrokerId {
        BrokerId(self.config.node_id)
    }

    /// A topic's configs over the broker's defaults.
    #[inline]
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.topic_configs.of(topic)
    }

    /// The configs of a topic with these overrides, as they are described.
    pub fn resolve_topic_config(
        &self,
        overrides: &BTreeMap<String, String>,
        is_internal: bool,
    ) -> TopicConfig {
        self.topic_configs.resolve(overrides.iter(), is_internal)
    }

    /// The defaults of topic configs: the file's, with what was changed at run time over it.
    pub(crate) fn topic_defaults(&self) -> TopicConfig {
        self.topic_configs.defaults()
    }

    /// The flush policy of the segments of a topic that are opened from now on.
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

    /// Starts a task that [`Core::close`] waits for.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        // Boxed first, so that all tasks share one compiled wrapper.
        let future: mainstem_env::BoxFuture<'static, ()> = Box::pin(future);
        self.env.spawn(name, self.tasks.track_future(future));
    }

    /// A new segment's id.
    pub(crate) fn new_segment_id(&self) -> SegmentId {
        SegmentId(Uuid::from_bytes(self.env.random_uuid()))
    }

    /// Remembers that a partition of an internal topic does not work and why.
    pub(crate) fn mark_failed(&self, id: PartitionId, reason: String) {
        self.failed.insert(id, reason);
    }

    /// Whether it is one that could not be read back.
    pub fn is_broken(&self, id: PartitionId) -> bool {
        self.failed.contains_key(&id)
    }

    /// Forgets a partition that is gone.
    pub(crate) fn forget_failed(&self, id: PartitionId) {
        self.topic_configs.forget(id.topic);
        self.failed.remove(&id);
    }

    /// Those that have failed, by id, with the reason.
    fn failures(&self) -> BTreeMap<PartitionId, String> {
        let failed = self.failed.iter().map(|it| (*it.key(), it.value().clone()));
        let mut all: BTreeMap<PartitionId, String> = failed.collect();
        all.extend(self.replication.failures());
        all
    }

    /// How many partitions have failed.
    pub fn failed_count(&self) -> usize {
        self.failures().len()
    }

    /// Whether the stored users are still being read. The node is not ready meanwhile.
    pub fn is_loading_users(&self) -> bool {
        self.is_loading_users.load(Ordering::SeqCst)
    }

    /// Sets [`Core::is_loading_users`].
    pub fn set_loading_users(&self, is_loading: bool) {
        self.is_loading_users.store(is_loading, Ordering::SeqCst);
    }

    /// Why the node is not ready to serve; empty when it is.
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

    /// What does not work while the rest serves: the disk, partitions that have failed, with the reason, tiered
    /// storage, and segments known to be lost or damaged; the first [`DEGRADED_MAX`] of them.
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

    /// Stops the background tasks and waits for them, at most [`CLOSE_LIMIT`]. The log and the metadata
    /// are closed by whoever started them, after this.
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

/// Whether a topic of this name can be: Kafka's rule (`[A-Za-z0-9._-]{1,249}`, not `.` or `..`).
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
