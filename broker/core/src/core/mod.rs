//! [`Core`] creates the parts that every node has, starts and stops the parts, and reports the
//! node's health. The crate's documentation shows how the parts depend on each other.
//!
//! This module knows no protocol, group or session.

mod error;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{Log, LogEvent};
use mainstem_metadata::{Endpoint, Image, Metadata, MetadataError};
use mainstem_peers::Peers;
use mainstem_record::{BrokerId, Member, TopicId};
use mainstem_replication::{Replication, ReplicationDeps};
use mainstem_tier::Store;
use tokio::sync::{Mutex, mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

pub use self::error::{BrokerError, SecurityError};
use crate::{
    Caller,
    cluster::{ClusterAdmin, unverified},
    gateway::Gateway,
    node::LocalNode,
    partition::{
        Partitions, fetch::FetchPath, late_reads::LateReads, maintenance::Maintenance,
        policies::TopicConfigs, produce::ProducePath,
    },
    rights::{Authorization, Rights},
    routing::Routing,
    schemas::{CompiledSchema, SchemaCache},
    tier::{Tier, Tiering},
    topics::{TopicAdmin, configs::ConfigAdmin},
};
pub use crate::{
    partition::{
        changes::PartitionChanges,
        leading::{has_led_since, leads_since},
        sizes::StoredSizes,
    },
    topics::name::is_legal_topic_name,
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

/// The services and parts that every node has. The state is in the parts, and a caller names the
/// part that it needs, as in `core.routing.reader(id)`. Only the calls that nearly every module
/// makes, such as [`Core::image`], have a shorthand here.
///
/// The parts are for the broker's own crates. A method that takes no permit checks no rights.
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
    /// The counters of the positions that failed a check before they were stored.
    pub violations: crate::violations::PositionViolations,
    /// The tasks that [`Core::close`] waits for.
    pub tasks: TaskTracker,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    /// The partitions that this node leads and holds.
    pub replication: Replication,
    /// The base of the parts, which holds clones of the public handles above.
    pub node: Arc<LocalNode>,
    pub authorization: Authorization,
    pub partitions: Arc<Partitions>,
    pub cluster_admin: Arc<ClusterAdmin>,
    pub config_admin: Arc<ConfigAdmin>,
    pub topic_admin: Arc<TopicAdmin>,
    pub tiering: Arc<Tiering>,
    pub maintenance: Arc<Maintenance>,
    pub routing: Arc<Routing>,
    pub gateway: Arc<Gateway>,
    schemas: Arc<SchemaCache>,
    pub produce_path: Arc<ProducePath>,
    pub fetch_path: Arc<FetchPath>,
    /// Cancelled when the state that this node keeps of an internal topic may be outdated for good.
    pub(crate) outdated: CancellationToken,
    /// Whether the stored users are still being loaded.
    is_loading_users: AtomicBool,
    /// Whether the stored MQTT sessions are still being loaded.
    is_loading_sessions: AtomicBool,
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

            let listeners = deps
                .listeners
                .into_iter()
                .map(|(name, (host, port))| (name, Endpoint { host, port }));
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

            let node = Arc::new(LocalNode {
                env: deps.env,
                config: deps.config,
                metadata: deps.metadata,
                log: deps.log,
                registry: deps.registry,
                replication,
                peers: deps.peers,
                round_trips: crate::pauses::RoundTrips::default(),
                barriers: crate::freshness::SharedBarriers::default(),
                tasks: TaskTracker::new(),
                is_stopping: AtomicBool::new(false),
                stop: CancellationToken::new(),
            });
            let core = Arc::new(Self::assemble(node, topic_configs, tier)?);

            crate::cluster::rpc::serve(&core.cluster_admin);
            core.routing.start();
            core.tiering.start();
            Ok(core)
        })
    }

    /// Creates the parts from the bottom up. Each part gets only parts that exist already, so the
    /// parts form no reference cycle.
    fn assemble(
        node: Arc<LocalNode>,
        topic_configs: Arc<TopicConfigs>,
        tier: Option<Arc<Tier>>,
    ) -> Result<Self, prometheus::Error> {
        let partitions = Arc::new(Partitions::new(node.clone(), topic_configs));
        let cluster_admin = Arc::new(ClusterAdmin::new(node.clone()));
        let config_admin = Arc::new(ConfigAdmin {
            node: node.clone(),
            partitions: partitions.clone(),
        });
        let topic_admin = TopicAdmin {
            node: node.clone(),
            partitions: partitions.clone(),
            config_admin: config_admin.clone(),
            cluster_admin: cluster_admin.clone(),
            change_lock: Mutex::new(()),
        };

        let tiering = Arc::new(Tiering::new(node.clone(), partitions.clone(), tier));
        let maintenance = Maintenance::new(node.clone(), partitions.clone(), tiering.clone());
        let routing = Arc::new(Routing::new(
            node.clone(),
            partitions.clone(),
            tiering.clone(),
        ));
        let gateway = Arc::new(Gateway {
            node: node.clone(),
            partitions: partitions.clone(),
            routing: routing.clone(),
        });

        let schemas = Arc::new(SchemaCache::default());
        let produce_path = ProducePath::new(node.clone(), partitions.clone(), schemas.clone())?;
        let fetch_path = FetchPath {
            node: node.clone(),
            partitions: partitions.clone(),
            tiering: tiering.clone(),
            routing: routing.clone(),
            gateway: gateway.clone(),
            late_reads: LateReads::default(),
        };

        Ok(Self {
            env: node.env.clone(),
            config: node.config.clone(),
            metadata: node.metadata.clone(),
            log: node.log.clone(),
            registry: node.registry.clone(),
            traffic: crate::traffic::TopicTraffic::default(),
            violations: crate::violations::PositionViolations::new(&node.registry)?,
            tasks: node.tasks.clone(),
            stop: node.stop.clone(),
            replication: node.replication.clone(),
            authorization: Authorization::new(node.clone()),
            node,
            partitions,
            cluster_admin,
            config_admin,
            topic_admin: Arc::new(topic_admin),
            tiering,
            maintenance: Arc::new(maintenance),
            routing,
            gateway,
            schemas,
            produce_path: Arc::new(produce_path),
            fetch_path: Arc::new(fetch_path),
            outdated: CancellationToken::new(),
            is_loading_users: AtomicBool::new(false),
            is_loading_sessions: AtomicBool::new(false),
        })
    }

    /// Returns the current metadata image.
    #[inline]
    pub fn image(&self) -> Arc<Image> {
        self.node.image()
    }

    /// This node's id.
    pub fn node_id(&self) -> BrokerId {
        self.node.node_id()
    }

    /// This broker's id and incarnation.
    pub fn me(&self) -> Member {
        self.node.me()
    }

    /// Spawns a task that [`Core::close`] waits for.
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.node.spawn(name, future)
    }

    /// Returns the rights of `caller`.
    #[inline]
    pub fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.authorization.rights(caller)
    }

    /// Returns the schema of a topic, if it has one.
    pub fn compiled_schema(&self, topic: TopicId) -> Option<Arc<CompiledSchema>> {
        self.schemas.get(&self.image(), topic)
    }

    /// Waits until the cluster has expelled this process. See `Metadata::expelled`.
    pub async fn expelled(&self) -> MetadataError {
        self.metadata.expelled(self.replication.me()).await
    }

    /// Waits until this node must restart, because it may have missed deletions of users, sessions
    /// or retained messages during a long absence.
    pub async fn outdated(&self) {
        self.outdated.cancelled().await
    }

    /// Performs the first step of a stop, while clients are still served. A broker hands partitions
    /// over to other brokers, and a gateway stops being advertised. Only the first call has an
    /// effect.
    pub async fn announce_stop(&self) {
        if !self.node.is_stopping.swap(true, Ordering::SeqCst) {
            self.replication.drain(HAND_OVER_LIMIT).await;
        }
    }

    /// Returns the number of failed partitions.
    pub fn failed_count(&self) -> usize {
        self.partitions.failures().len()
    }

    /// Whether the stored users are still being loaded. The node is not ready during the load.
    pub fn is_loading_users(&self) -> bool {
        self.is_loading_users.load(Ordering::SeqCst)
    }

    /// Sets [`Core::is_loading_users`].
    pub fn set_loading_users(&self, is_loading: bool) {
        self.is_loading_users.store(is_loading, Ordering::SeqCst);
    }

    /// Sets whether the stored MQTT sessions are still being loaded. The node is not ready during
    /// the load.
    pub fn set_loading_sessions(&self, is_loading: bool) {
        self.is_loading_sessions.store(is_loading, Ordering::SeqCst);
    }

    /// Returns the reasons why the node is not ready to serve. The list is empty when the node is
    /// ready.
    pub fn readiness(&self) -> Vec<String> {
        let mut reasons = self.replication.readiness();
        if self.is_loading_users() {
            reasons.push("loading users from __mainstem_users".to_owned());
        }
        if self.is_loading_sessions.load(Ordering::SeqCst) {
            reasons.push("loading sessions from __mqtt_sessions".to_owned());
        }
        let is_stopping = self.node.is_stopping.load(Ordering::SeqCst) || self.stop.is_cancelled();
        if is_stopping && !reasons.iter().any(|reason| reason == "stopping") {
            reasons.push("stopping".to_owned());
        }
        reasons
    }

    /// Describes the problems of a node that still serves: faults of the disk, failed partitions,
    /// tiered storage, and segments that are known to be lost or corrupt. Returns at most
    /// [`DEGRADED_MAX`] lines.
    pub fn degraded(&self) -> Vec<TopicText> {
        let image = self.image();
        let failed = self.partitions.failures();
        let mut all: Vec<TopicText> = failed
            .iter()
            .map(|(id, reason)| TopicText::of_partition(&image, *id, reason))
            .collect();
        all.sort_by_cached_key(ToString::to_string);
        all.splice(..0, self.tiering.degraded(&image));

        if let Some(fault) = self.replication.disk_fault() {
            let text = "other brokers take over this broker's partitions where they can";
            let line = format!("disk: {}; {text}", fault.name());
            all.insert(0, TopicText::plain(line));
        }
        if let Some(symptom) = self.replication.unrelieved_symptom() {
            let line = format!("half-working: {symptom}, and no node is sidelined for it");
            all.insert(0, TopicText::plain(line));
        }
        all.splice(..0, self.env.clock.fault().map(TopicText::plain));
        all.splice(..0, unverified::describe_wait(&image).map(TopicText::plain));
        if self.replication.has_lost_controller() {
            let text = "metadata: no leader; fail-overs and metadata changes have stopped";
            all.insert(0, text.into());
        }

        for damage in self.log.damages() {
            all.push(TopicText::of_partition(&image, damage.partition, &damage));
        }

        all.truncate(DEGRADED_MAX);
        all
    }

    /// Stops the background tasks and waits up to [`CLOSE_LIMIT`] for the tasks to end. The caller
    /// that started the log and the metadata closes both afterwards.
    pub async fn close(&self) {
        self.stop.cancel();
        if let Some(tier) = self.tiering.tier() {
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
