//! `mainstem serve` runs a node as a process, with the data directory's lock, admin HTTP, the
//! banner and signal handling. Admin HTTP starts before the node and stops after the node.

use std::{io::Write as _, sync::Arc};

use mainstem::{Listeners, Node, NodeDeps, StartError};
use mainstem_admin_api::{Admin, Started};
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_metadata::{MetadataError, StoreKind};
use mainstem_net::{Listening, Tls};
use mainstem_process::{
    addresses::Addresses,
    banner,
    data_dir::{self, DataDirError},
    logging,
    metrics::{self, ProcessMetrics},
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
    #[error("{0}; choose another with --admin-listen")]
    Admin(StartError),
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    #[error("failed to restart after a disk failure: {0}")]
    Restart(std::io::Error),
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
}

/// Runs a node until SIGTERM or SIGINT, and then drains the node. After a disk failure, drains the
/// node and restarts the process.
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
    let deps = NodeDeps::load(env, Arc::new(config), StoreKind::RocksDb).await?;
    let mut restart = Restart::new(&deps.registry)?;
    let (node, admin) = tokio::select! {
        started = start(deps, hangup) => started?,
        // Exiting immediately is safe, because nothing is served yet and every file can be
        // recovered.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let mut is_restarting = false;
    tokio::select! {
        () = restart.due(&node) => {
            tracing::warn!("the disk works again: draining, and restarting the node");
            is_restarting = true;
        }
        _ = terminate.recv() => tracing::info!("SIGTERM: draining"),
        _ = interrupt.recv() => tracing::info!("SIGINT: draining"),
        () = node.core.removed() => tracing::info!("removed from the cluster: stopping"),
        // An expelled node must not drain: a drain would keep acknowledging, and hand over
        // partitions in the name of another process.
        why = node.core.expelled() => {
            // Shards may write until the process ends, so the directory must stay locked until
            // then.
            std::mem::forget(data_dir);
            return Err(why.into());
        }
    }
    systemd::status("draining");
    node.drain().await;
    if let Some(admin) = admin {
        admin.stop_accepting();
        admin.begin_drain();
    }
    tracing::info!("drained");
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
    drop(data_dir);
    Ok(())
}

/// Starts the node, and returns the node with the admin listener, if configured.
async fn start(
    mut deps: NodeDeps,
    hangup: Signal,
) -> Result<(Node, Option<Listening>), ServeError> {
    let env = deps.env.clone();
    let config = deps.config.clone();
    let began = env.now();
    let mut listeners = Listeners::bind(&env, &config).await?;
    deps.open_files_max = metrics::open_files_max(config.storage.open_files_max);
    if let Some(files) = metrics::files_left(deps.open_files_max) {
        listeners.limit_files(files);
    }
    env.spawn("sighup", reload_on(hangup, listeners.tls().to_vec()));
    let admin = Arc::new(Admin::new(deps.registry.clone()));
    let handler = mainstem_admin_api::handler(&env, &config, admin.clone());
    let admin_listening = listeners.serve_admin(&env, &config, handler).await;
    let admin_listening = admin_listening.map_err(ServeError::Admin)?;
    let reported = admin.clone();
    deps.on_step = Box::new(move |step| {
        reported.starts(step);
        systemd::status(&format!("starting: {step}"));
    });
    deps.advertised = listeners.advertised();
    deps.mqtt_addresses = listeners.mqtt_addresses(&config);
    let mut node = Node::start(deps).await?;
    let addresses = Addresses {
        cluster: node.cluster_address(),
        clients: listeners.addresses(),
        admin: admin_listening.as_ref().map(|admin| admin.local_addr),
    };
    let banner = banner::text(&config, &addresses);
    let process = ProcessMetrics::register(&env, &node.registry)?;
    if let Some(operator) = &node.operator {
        let process = process.clone();
        operator.keep_history(Box::new(move || process.refresh_usage()));
    }
    node.serve(listeners)?;
    if let Some(peers) = node.peers() {
        mainstem_admin_api::debug::serve(&env, peers, &admin);
    }
    admin.started(started(&node, addresses, process));
    // A closed standard output must not stop the node.
    let _ = writeln!(std::io::stdout(), "{banner}");
    let took_ms = (env.now() - began).as_millis();
    tracing::info!(took_ms, "ready");
    systemd::ready();
    if let Some(risk) = banner::insecure_risk(&config) {
        tracing::warn!("insecure: {risk}");
    }
    Ok((node, admin_listening))
}

/// Returns the parts of `node` that the admin API reads.
fn started(node: &Node, addresses: Addresses, process: ProcessMetrics) -> Started {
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
        links: node.links.clone(),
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
