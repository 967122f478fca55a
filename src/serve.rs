//! `mainstem serve` runs a node as a process, with the data directory's lock, admin HTTP, the
//! banner and signal handling. Admin HTTP starts before the node and stops after the node.

use std::{io::Write as _, path::PathBuf, sync::Arc};

use mainstem::{Listeners, Node, NodeDeps, StartError, Stopped};
use mainstem_admin_api::{Admin, Started, comparison::record_mount_points};
use mainstem_broker::security::AdminError;
use mainstem_config::Config;
use mainstem_demo::demo::ClientError;
use mainstem_env::Env;
use mainstem_metadata::{MetadataError, StoreKind};
use mainstem_net::{FileLimit, Listening, NetError, Tls};
use mainstem_peers::PeersError;
use mainstem_process::{
    addresses::Addresses,
    advertised_names::UncertifiedNames,
    banner,
    connections::{files_max, mqtt_connections_max},
    data_dir::{self, DataDirError},
    logging,
    metrics::{self, ProcessMetrics},
    slow_syncs,
};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{restart::Restart, systemd};

/// The error for a node that cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Expelled(#[from] MetadataError),
    #[error("{error}; choose another address with {setting}")]
    Listen { error: StartError, setting: String },
    #[error("this new node does not join the cluster: {}", .0.describe())]
    UncertifiedNames(UncertifiedNames),
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    #[error("failed to restart: {0}")]
    Restart(std::io::Error),
    #[error("failed to create {}: {error}; choose another place with TMPDIR", .path.display())]
    TemporaryDirectory {
        path: PathBuf,
        error: std::io::Error,
    },
    #[error("failed to apply the set-up file: {0}")]
    Setup(String),
    #[error("failed to start the demo's clients: {0}")]
    DemoClients(#[from] ClientError),
    #[error("failed to create the demo's users and rules: {0}")]
    DemoRules(#[from] AdminError),
    #[error("failed to set the demo's schema: {0}")]
    DemoSchema(#[from] mainstem_admin_types::common::Error),
}

/// A node that accepts clients.
pub(crate) struct Serving {
    pub(crate) node: Node,
    /// `None` without `admin.listen`.
    admin: Option<Listening>,
    /// The TLS files of the listeners.
    tls: Vec<Tls>,
    pub(crate) addresses: Addresses,
}

impl Serving {
    pub(crate) async fn drain(self) -> Stopped {
        let stopped = self.node.drain().await;
        if let Some(admin) = self.admin {
            admin.stop_accepting();
            admin.begin_drain();
        }
        stopped
    }
}

/// The signals that stop a node, and the signal that reloads the TLS files.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    pub(crate) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for any of the signals, including the SIGHUP of a closed terminal.
    pub(crate) async fn any(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

/// Runs a node until SIGTERM or SIGINT, and then drains the node. After a disk failure or a long
/// absence from the cluster, drains the node and restarts the process.
pub(crate) async fn serve(
    env: Env,
    mut config: Config,
    signals: Signals,
) -> Result<(), ServeError> {
    let Signals {
        mut terminate,
        mut interrupt,
        hangup,
    } = signals;

    let is_new = !env.fs.exists(&config.data_dir).unwrap_or(true);
    let data_dir = data_dir::lock(&env, &config.data_dir)?;
    if config.security.enable {
        data_dir::restrict(&config.data_dir, is_new);
    }
    if let Ok(space) = env.fs.space(&config.data_dir) {
        config.fit_to_disk(space.total);
    }
    config.fit_to_memory(mainstem_process::memory::limit_bytes());

    let deps = NodeDeps::load(env, Arc::new(config), StoreKind::RocksDb).await?;
    let mut restart = Restart::new(&deps.registry)?;
    let admin_config = deps.config.clone();
    let serving = tokio::select! {
        started = start(deps, &admin_config) => started?,
        // Exiting immediately is safe, because nothing is served yet and every file can be
        // recovered.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };

    let node = &serving.node;
    node.env
        .spawn("sighup", reload_on(hangup, serving.tls.clone()));
    announce(&node.config, &serving.addresses);

    let mut is_restarting = false;
    tokio::select! {
        () = restart.due(node) => {
            tracing::warn!("the disk works again: draining, and restarting the node");
            is_restarting = true;
        }
        () = node.core.outdated() => {
            tracing::warn!("draining, and restarting the node to read its state anew");
            is_restarting = true;
        }
        _ = terminate.recv() => tracing::info!("SIGTERM: draining"),
        _ = interrupt.recv() => tracing::info!("SIGINT: draining"),
        () = node.core.cluster_admin.removed() => {
            tracing::info!("removed from the cluster: stopping");
        }
        // An expelled node must not drain: a drain would keep acknowledging, and hand over
        // partitions in the name of another process.
        why = node.core.expelled() => {
            // Shards may write until the process ends, so the directory must stay locked until
            // then.
            std::mem::forget(data_dir);
            return Err(why.into());
        }
    }

    // The process ends after the drain. Freeing a million sessions first would take several seconds.
    std::mem::forget(node.broker.clone());

    systemd::status("draining");
    let stopped = serving.drain().await;
    if stopped == Stopped::InTime {
        tracing::info!("drained");
    }

    if is_restarting {
        logging::flush();
        // A signal during the drain cancels the restart.
        tokio::select! {
            biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = std::future::ready(()) => return Err(ServeError::Restart(restart.exec())),
        }
    }

    if stopped == Stopped::OutOfTime {
        // A return would unlock the directory, and then wait for the threads that still write to it.
        logging::flush();
        std::process::exit(1);
    }

    drop(data_dir);
    Ok(())
}

/// Starts the admin listener, the node and the client listeners. `admin_config` decides whether
/// the admin API asks for a login.
pub(crate) async fn start(
    mut deps: NodeDeps,
    admin_config: &Config,
) -> Result<Serving, ServeError> {
    let memory_bytes = mainstem_process::memory::limit_bytes();
    deps.budget_memory(Some(memory_bytes));
    let env = deps.env.clone();
    let config = deps.config.clone();
    let began = env.now();

    let explain = |error| naming_its_setting(error, &config);
    let mut listeners = Listeners::bind(&env, &config).await.map_err(explain)?;
    check_names_of_new_node(&deps, &listeners)?;

    let segment_files = match config.configured_value_of("mainstem.open.files.max") {
        Some(_) => config.storage.open_files_max,
        None => config
            .storage
            .open_files_max
            .max(metrics::spare_segment_files()),
    };
    deps.open_files_max = metrics::open_files_max(segment_files);
    if let Some(files) = metrics::files_left(deps.open_files_max) {
        listeners.limit_files(files);
    }
    let connections_max = mqtt_connections_max(&config, files_max(), memory_bytes);
    listeners.raise_mqtt_limit(&config, connections_max);
    if let Some(workers) = mainstem_env::worker_count() {
        listeners.set_workers(workers);
    }

    let device_files = listeners.device_files().cloned();
    let tls = listeners.tls().to_vec();
    let admin = Arc::new(Admin::new(deps.registry.clone()));
    let handler = mainstem_admin_api::handler(&env, admin_config, admin.clone());
    let admin_listening = listeners
        .serve_admin(&env, &config, handler)
        .await
        .map_err(explain)?;

    let reported = admin.clone();
    deps.on_step = Box::new(move |step| {
        reported.starts(step);
        systemd::status(&format!("starting: {step}"));
    });
    deps.advertised = listeners.advertised();
    deps.mqtt_addresses = listeners.mqtt_addresses(&config);
    let mut node = Node::start(deps).await.map_err(explain)?;

    let following = crate::log_level::follow(config.clone(), node.metadata.clone());
    env.spawn("log level", following);
    env.spawn("slow syncs", slow_syncs::explain_once(node.core.clone()));

    let addresses = Addresses {
        cluster: node.cluster_address(),
        clients: listeners.addresses(),
        admin: admin_listening.as_ref().map(|admin| admin.local_addr),
    };
    let process = ProcessMetrics::register(&env, &node.registry)?;
    if let Some(operator) = &node.operator {
        let process = process.clone();
        operator.keep_history(Box::new(move || process.refresh_usage()));
    }
    if node.peers().is_some() {
        record_mount_points(&config, node.core.clone(), node.metadata.clone()).await;
    }

    node.serve(listeners)?;
    if let Some(peers) = node.peers() {
        mainstem_admin_api::debug::serve(&env, peers, &admin);
        mainstem_admin_api::certificates::serve(peers, &admin);
        mainstem_admin_api::comparison::serve(&env, peers, &admin)?;
    }

    admin.started(started(
        &node,
        addresses.clone(),
        process,
        tls.clone(),
        device_files,
    ));

    let took_ms = (env.now() - began).as_millis();
    tracing::info!(took_ms, "ready");
    Ok(Serving {
        node,
        admin: admin_listening,
        tls,
        addresses,
    })
}

/// Keeps a new broker out of its cluster if Kafka clients would reject the certificate, because the
/// broker would soon lead partitions.
///
/// Any other node starts, and reports an advisory. A member must be able to restart, a gateway
/// cannot tell whether it is new, and with another CA a proxy may show clients another certificate.
fn check_names_of_new_node(deps: &NodeDeps, listeners: &Listeners) -> Result<(), ServeError> {
    let cluster = &deps.config.cluster;
    if deps.identity.store_made || cluster.seeds.is_empty() || !cluster.roles.is_broker() {
        return Ok(());
    }

    let missing = listeners
        .addresses()
        .and_then(|addresses| UncertifiedNames::find(&deps.config, &addresses, listeners.tls()));
    match missing {
        Some(names) if names.is_from_init => Err(ServeError::UncertifiedNames(names)),
        _ => Ok(()),
    }
}

/// Prints the banner, and tells systemd that the node is ready.
pub(crate) fn announce(config: &Config, addresses: &Addresses) {
    // A closed standard output must not stop the node.
    let _ = writeln!(std::io::stdout(), "{}", banner::text(config, addresses));
    report_ready(config);
}

/// Tells systemd that the node is ready, and warns of `--insecure`.
pub(crate) fn report_ready(config: &Config) {
    systemd::ready();
    if let Some(risk) = banner::insecure_risk(config) {
        tracing::warn!("insecure: {risk}");
    }
}

/// Adds the flag or key that sets a listener's address to the error for that address.
fn naming_its_setting(error: StartError, config: &Config) -> ServeError {
    let setting = match &error {
        StartError::Cluster(PeersError::Listen { .. }) => "--cluster-listen".to_owned(),
        StartError::Net(NetError::Listen { name, address, .. }) => {
            if *name == "kafka" && config.kafka_listen != Some(*address) {
                "the key kafka.listeners".to_owned()
            } else if let Some(own_name) = name.strip_prefix("mqtt.") {
                format!("the key mqtt.listeners.{own_name}.listen")
            } else {
                format!("--{name}-listen")
            }
        }
        _ => return error.into(),
    };
    ServeError::Listen { error, setting }
}

/// Returns the parts of `node` that the admin API reads.
fn started(
    node: &Node,
    addresses: Addresses,
    process: ProcessMetrics,
    tls: Vec<Tls>,
    device_files: Option<FileLimit>,
) -> Started {
    Started {
        config: node.config.clone(),
        addresses,
        core: node.core.clone(),
        log: node.log.clone(),
        metadata: node.metadata.clone(),
        peers: node.peers().cloned(),
        process,
        security: node.security.clone(),
        quotas: node.broker.as_ref().map(|broker| broker.quotas().clone()),
        broker: node.broker.clone(),
        operator: node.operator.clone(),
        backups: node.backups.clone(),
        links: node.links.clone(),
        tls,
        device_files,
    }
}

async fn reload_on(mut hangup: Signal, tls: Vec<Tls>) {
    while hangup.recv().await.is_some() {
        if tls.is_empty() {
            tracing::info!("SIGHUP: there are no TLS files to reload")
        } else {
            tracing::info!("SIGHUP: reloading TLS files")
        }
        tls.iter().for_each(Tls::reload);
    }
}
