//! Starts and drains a node.
//!
//! The start order is: inter-node connections, metadata, log, broker, backups, links, the
//! operator's services, clients. A drain first hands over the partitions, and moves the MQTT
//! clients gradually if other nodes serve. It then stops accepting connections and lets the
//! protocols finish requests in flight. At last it closes the broker, the log, the metadata and the
//! inter-node connections.

mod cluster;
mod evacuation;
mod guards;
mod limits;
mod listeners;
mod log;
mod private_tmp;
mod ticket_keys;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_admin_backup::BackupService;
use mainstem_admin_operator::Operator;
use mainstem_broker::{
    Broker, BrokerDeps, BrokerError, Core,
    security::{
        HttpsGet, LoginSecrets, Security, SecurityError, is_certificate_revoked, reconcile_setting,
    },
};
use mainstem_clock::Timekeeper;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Env, Memory};
use mainstem_kafka::KafkaError;
use mainstem_links::Links;
use mainstem_log::{Log, LogError};
use mainstem_metadata::{Identity, Metadata, MetadataError, StoreKind};
use mainstem_net::{NetError, RuleError, TlsError};
use mainstem_peers::{Peers, PeersError};
use mainstem_tier::Store;
use prometheus::Registry;

use self::{
    cluster::{Cluster, start_metadata},
    log::{apply_metadata, start_log},
    ticket_keys::ClusterTicketKeys,
};
pub use self::{guards::unusable_files, listeners::Listeners};

/// The time within which a stop ends. The systemd unit and the Helm chart kill the node 5 s later.
const STOP_TIME: Duration = Duration::from_secs(30);
/// The part of [`STOP_TIME`] that the default `mainstem.drain.ms` leaves, and that a longer one adds to.
const STOP_TIME_BESIDES_DRAIN: Duration = Duration::from_secs(20);
/// The last part of a stop, in which no more work on MQTT sessions and wills begins.
const CLOSING_TIME: Duration = Duration::from_secs(5);
/// The part of [`CLOSING_TIME`] that the process needs to exit.
const EXIT_TIME: Duration = Duration::from_secs(1);

/// The way in which [`Node::drain`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    InTime,
    /// The node may still be writing, so the process must end as if it were killed.
    OutOfTime,
}

/// The error for a node that fails to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The inter-node listener cannot start.
    #[error("cluster: {0}")]
    Cluster(#[from] PeersError),
    /// The node's identity or metadata cannot be opened.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The log cannot be opened.
    #[error("log: {0}")]
    Log(#[from] LogError),
    /// The broker cannot register or load the coordinators.
    #[error(transparent)]
    Broker(#[from] BrokerError),
    /// A file that security needs cannot be used.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// A client listener cannot start.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A certificate, key or CRL cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("ssl.principal.mapping.rules: {0}")]
    MappingRules(#[from] RuleError),
    /// The listener on this address has TLS and no certificate.
    #[error("listener {0} uses TLS, which needs ssl.keystore.location")]
    NoKeystore(SocketAddr),
    /// The Kafka protocol cannot be set up.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// A metric cannot be registered.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

/// The inputs of [`Node::start`].
pub struct NodeDeps {
    /// The file system, network, clock and tasks.
    pub env: Env,
    pub config: Arc<Config>,
    /// The identity of the data directory.
    pub identity: Identity,
    /// The store of the Raft log.
    pub store: StoreKind,
    /// The registry for the node's metrics.
    pub registry: Registry,
    /// The host and port advertised to Kafka clients, by listener name.
    pub advertised: BTreeMap<String, (String, u16)>,
    /// The `host:port` for MQTT clients, by transport.
    pub mqtt_addresses: BTreeMap<String, String>,
    /// The maximum number of open segment files.
    pub open_files_max: usize,
    /// An object store that replaces `mainstem.tier.url`, for the simulation.
    pub tier_store: Option<Arc<dyn Store>>,
    /// Called at the beginning of each step of the start. Some steps wait a long time for other
    /// nodes.
    pub on_step: Box<dyn Fn(&'static str) + Send + Sync>,
}

/// A running node.
pub struct Node {
    /// The file system, network, clock and tasks.
    pub env: Env,
    pub config: Arc<Config>,
    /// The registry of the node's metrics.
    pub registry: Registry,
    pub metadata: Metadata,
    pub log: Log,
    /// The services that every node has, regardless of roles.
    pub core: Arc<Core>,
    /// `None` if the node only votes on metadata.
    pub broker: Option<Broker>,
    /// Serves admin API requests, both local and from other nodes. `None` if the node only votes on
    /// metadata.
    pub operator: Option<Operator>,
    /// Takes and restores backups, and runs their schedule. `None` if the node only votes on
    /// metadata.
    pub backups: Option<BackupService>,
    /// Runs the links assigned to this node, and administers all links. `None` if the node only
    /// votes on metadata.
    pub links: Option<Links>,
    /// `None` without `mainstem.security.enable`.
    pub security: Option<Security>,
    cluster: Option<Cluster>,
    timekeeper: Timekeeper,
    /// `None` if the node keeps the keys of its TLS session tickets to itself.
    ticket_keys: Option<ClusterTicketKeys>,
    serving: evacuation::RunningListeners,
    /// Cancels the tasks for evacuation and connection limits.
    stop: tokio_util::sync::CancellationToken,
}

fn https_get(env: &Env) -> HttpsGet {
    let env = env.clone();
    Arc::new(move |url| Box::pin(mainstem_http_client::get(env.clone(), url)))
}

fn start_links(broker: Broker, backups: BackupService) -> prometheus::Result<Links> {
    Links::start(broker, Arc::new(move || backups.backup_fault()))
}

// === impl NodeDeps ===

impl NodeDeps {
    /// Reads or creates the identity of the data directory. No listener is advertised yet. A
    /// gateway keeps the identity and the Raft log in memory, regardless of `store`.
    ///
    /// # Errors
    /// The identity is unreadable or belongs to another node, or a gateway finds a stored identity.
    pub fn load(
        env: Env,
        config: Arc<Config>,
        store: StoreKind,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            // The configuration guarantees that the id is not negative.
            let node_id = u64::try_from(config.node_id).unwrap_or(0);
            let dir = &config.data_dir;
            let (identity, store) = if config.cluster.roles.is_gateway() {
                (
                    Identity::of_gateway(&env, dir, node_id).await?,
                    StoreKind::Memory,
                )
            } else {
                (Identity::load_or_create(&env, dir, node_id).await?, store)
            };
            Ok(Self {
                env,
                identity,
                store,
                registry: Registry::new(),
                advertised: BTreeMap::new(),
                mqtt_addresses: BTreeMap::new(),
                open_files_max: config.storage.open_files_max,
                tier_store: None,
                on_step: Box::new(|_| {}),
                config,
            })
        })
    }

    /// Gives the environment its budget of memory, unless it has one. `limit_bytes` is what the
    /// process may use.
    pub fn budget_memory(&mut self, limit_bytes: Option<u64>) {
        if self.env.tasks.memory().is_none() {
            let memory = Memory::new(self.config.memory_budget(limit_bytes));
            self.env = self.env.clone().with_memory(memory);
        }
    }
}

// === impl Node ===

impl Node {
    /// Starts everything but the client protocols, which [`Node::serve`] adds.
    ///
    /// # Errors
    /// A component fails to start.
    pub fn start(mut deps: NodeDeps) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            deps.budget_memory(None);
            private_tmp::warn_of_paths(&deps.env, deps.config.clone());
            let secrets = LoginSecrets::load(&deps.env, &deps.config, https_get(&deps.env)).await?;
            let service = mainstem_http_client::login_service(&deps.env, &deps.config).await?;
            let secrets = secrets.map(|secrets| secrets.with_service(service));
            (deps.on_step)(
                "waiting for metadata: needs a majority of voters, or all seeds on the first start (the log names them)",
            );
            let cluster = Cluster::start(&deps).await?;
            let peers = cluster.as_ref().map(|cluster| cluster.peers.clone());
            let timekeeper = Timekeeper::new(&deps.env, peers.clone());
            // This also waits for the lowest feature level at which the rest may write anything.
            let metadata = start_metadata(&deps, cluster.as_ref()).await?;
            (deps.on_step)("comparing clocks: needs a majority of voters");
            let wait = Duration::from_millis(deps.config.storage.retention_check_ms);
            deps.env.clock = timekeeper.start(&metadata, &deps.registry, wait).await?;
            (deps.on_step)("enabling security: needs a metadata leader");
            reconcile_setting(&deps.env, &deps.config, &metadata).await?;
            let ticket_keys = ClusterTicketKeys::start(&deps, peers.as_ref(), &metadata);
            (deps.on_step)("recovering the log");
            let (log, log_events) = start_log(&deps, &metadata).await?;
            apply_metadata(&log, &deps.config, &metadata);
            let broker_deps = BrokerDeps {
                env: deps.env.clone(),
                config: deps.config.clone(),
                metadata: metadata.clone(),
                log: log.clone(),
                log_events,
                peers,
                peer_address: cluster.as_ref().map(|cluster| cluster.advertise.clone()),
                registry: deps.registry.clone(),
                listeners: deps.advertised,
                mqtt_addresses: deps.mqtt_addresses,
                directory_id: deps.identity.directory_id,
                tier_store: deps.tier_store,
            };
            (deps.on_step)("registering the broker and opening its partitions");
            let (core, broker, security) = if deps.config.cluster.roles.serves_clients() {
                let broker = Broker::start(broker_deps, secrets).await?;
                let security = broker.security().cloned();
                (broker.core().clone(), Some(broker), security)
            } else {
                let (core, security) =
                    mainstem_broker::start_controller(broker_deps, secrets).await?;
                (core, None, security)
            };

            let (backups, links, operator) = match &broker {
                Some(broker) => {
                    let backups = BackupService::start(broker.clone())?;
                    let links = start_links(broker.clone(), backups.clone())?;
                    let operator = Operator::start(broker.clone(), backups.clone());
                    (Some(backups), Some(links), Some(operator))
                }
                None => (None, None, None),
            };

            Ok(Self {
                env: deps.env,
                config: deps.config,
                registry: deps.registry,
                metadata,
                log,
                core,
                links,
                operator,
                backups,
                broker,
                security,
                cluster,
                timekeeper,
                ticket_keys,
                serving: Default::default(),
                stop: Default::default(),
            })
        })
    }

    /// Accepts clients on `listeners` until the drain.
    ///
    /// # Errors
    /// The protocols' metrics cannot be registered.
    pub fn serve(&mut self, listeners: Listeners) -> Result<(), StartError> {
        if let Some(shared) = &self.ticket_keys {
            for tls in listeners.tls() {
                tls.use_ticket_keys(shared.keys.clone());
            }
        }
        for tls in listeners.tls() {
            let metadata = self.metadata.clone();
            tls.resume_unless(move |names| {
                is_certificate_revoked(&metadata.image().security, names)
            });
        }

        self.serving = listeners.serve(self)?;

        if let Some(broker) = &self.broker {
            let follow = limits::follow(self.serving.clone(), broker.clone());
            let follow = self.stop.clone().run_until_cancelled_owned(follow);
            self.env.spawn("connection limits", async move {
                follow.await;
            });
        }

        if let (Some(_), Some(broker)) = (&self.cluster, &self.broker) {
            let env = self.env.clone();
            let broker = broker.clone();
            let rate = self.config.mqtt.drain_clients_per_s;
            let evacuate = self.serving.clone().evacuate(env, broker, rate);
            let evacuate = self.stop.clone().run_until_cancelled_owned(evacuate);
            self.env.spawn("evacuation", async move {
                evacuate.await;
            });
        }

        Ok(())
    }

    /// Returns the inter-node connections, or `None` if the node is configured to run alone.
    pub fn peers(&self) -> Option<&Peers> {
        self.cluster.as_ref().map(|cluster| &cluster.peers)
    }

    /// Returns the address of the inter-node listener, if any.
    pub fn cluster_address(&self) -> Option<SocketAddr> {
        self.cluster.as_ref().map(|cluster| cluster.listening)
    }

    /// Stops the node cleanly, or gives up at the stop's deadline without recording a clean stop.
    /// Either way, the next start finds everything that was acknowledged.
    pub async fn drain(&self) -> Stopped {
        let limit = self.stop_time().saturating_sub(EXIT_TIME);
        // `try_drain` has already logged any failure.
        let draining = Box::pin(self.try_drain());
        if self.env.timeout(limit, draining).await.is_ok() {
            return Stopped::InTime;
        }

        if let Some(broker) = &self.broker {
            broker.mqtt().abandon_stop();
        }
        tracing::warn!(
            "the stop has run out of time; the next start recovers as after a kill, and a higher \
             mainstem.drain.ms allows more time"
        );
        Stopped::OutOfTime
    }

    fn stop_time(&self) -> Duration {
        let drain_time = Duration::from_millis(self.config.drain_ms);
        STOP_TIME.max(drain_time + STOP_TIME_BESIDES_DRAIN)
    }

    /// Like [`Node::drain`], but waits for the disk however long it takes, and returns a failure.
    ///
    /// # Errors
    /// The log or the metadata store did not close cleanly. The node has stopped regardless.
    pub async fn try_drain(&self) -> Result<(), String> {
        let drain_time = Duration::from_millis(self.config.drain_ms);
        let stop_deadline = self.env.now() + self.stop_time().saturating_sub(CLOSING_TIME);
        let has_devices = self.serving.mqtt_connections() > 0;
        let paced_with = self
            .peers()
            .filter(|peers| has_devices && evacuation::others_serve(&self.core, peers));
        // The timekeeper closes early, while a majority can record a step of the clock. A paced stop
        // still needs it, because work waits for a comparison whenever a node connects.
        if paced_with.is_none() {
            self.timekeeper.close().await;
        }
        // The links close first, while this node still leads the partitions that hold the
        // checkpoints.
        if let Some(links) = &self.links {
            links.close().await;
        }
        self.core.announce_stop().await;
        self.stop.cancel();

        let deadline = self.env.now() + drain_time;
        if let Some(broker) = &self.broker {
            broker.mqtt().begin_stop(stop_deadline);
        }
        if let Some(peers) = paced_with {
            self.serving.pace_stop(&self.core, peers, deadline).await;
            self.timekeeper.close().await;
        }
        if let Some(ticket_keys) = &self.ticket_keys {
            ticket_keys.close();
        }
        self.close_connections(deadline, stop_deadline).await;

        match &self.broker {
            Some(broker) => broker.close().await,
            None => self.core.close().await,
        }
        let mut closed = Ok(());
        match self.log.close().await {
            Ok(()) => self.core.replication.note_clean_stop().await,
            Err(error) => {
                tracing::error!(%error, "failed to close the log cleanly; the next start recovers it");
                closed = Err(format!("failed to close the log: {error}"));
                if let Err(error) = self.core.replication.note_disk_failure().await {
                    tracing::error!(%error, "failed to record the disk failure in the incarnation file");
                }
            }
        }
        if let Err(error) = self.metadata.close().await {
            tracing::error!(%error, "failed to close the metadata store cleanly");
            closed = closed.and(Err(format!("failed to close the metadata store: {error}")));
        }
        if let Some(cluster) = &self.cluster {
            cluster.peers.close().await;
        }
        closed
    }

    /// Asks all connections to close, and aborts those that are still open at `deadline`.
    async fn close_connections(&self, deadline: Duration, stop_deadline: Duration) {
        for listening in self.serving.all() {
            listening.stop_accepting();
        }
        if let Some(broker) = &self.broker {
            broker.mqtt().begin_closing_all();
        }

        // The time in which connections wait for their wave is not theirs to finish requests.
        let began = self.env.now();
        let waves = self.serving.drain_mqtt_in_waves(&self.env, stop_deadline);
        waves.await;
        let deadline = stop_deadline.min(deadline + (self.env.now() - began));
        for listening in self.serving.all() {
            listening.begin_drain();
        }

        let left = deadline.saturating_sub(self.env.now());
        let closing = self
            .serving
            .all()
            .map(|listening| listening.drained(&self.env, left));
        let aborted: usize = join_all(closing).await.into_iter().sum();
        if aborted == 0 {
            return;
        }
        tracing::warn!(
            aborted,
            "aborted connections that did not close within mainstem.drain.ms"
        );

        // Aborting a large fleet takes seconds, and only then do all sessions know of their end.
        for listening in &self.serving.mqtt {
            let left = stop_deadline.saturating_sub(self.env.now());
            if !left.is_zero() {
                listening.drained(&self.env, left).await;
            }
        }
    }
}
