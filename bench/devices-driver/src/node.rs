//! Starts and stops a node as `mainstem serve` does, but on the fleet's network and without a limit
//! of open files.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use mainstem::{Listeners, Node, NodeDeps};
use mainstem_admin_api::{Admin, Started};
use mainstem_config::{Config, SchedulerKind, Sources};
use mainstem_env::{DirLock, Env, Scheduler, SchedulerOptions, TokioWorkers, Workers};
use mainstem_metadata::StoreKind;
use mainstem_process::{
    BLOCKED_THREADS_WAIT_MAX,
    addresses::Addresses,
    connections::mqtt_connections_max,
    data_dir, logging, memory,
    metrics::{self, ProcessMetrics},
};

use crate::{
    Options, Outcome,
    fleet::Fleet,
    network::{FleetNet, MQTT_ADDRESS},
};

/// The longest wait for a started node to be ready, and for the answer to a scrape.
const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) struct RunningNode {
    workers: Workers,
    node: Node,
    admin_address: SocketAddr,
    _data_dir: Box<dyn DirLock>,
}

impl RunningNode {
    /// Returns once the node is ready.
    pub(crate) fn start(options: &Options, fleet: &Arc<Fleet>) -> Outcome<Self> {
        let mut config = configuration(options)?;
        logging::start(&config)?;

        let count = mainstem_env::worker_count().ok_or("invalid number of workers")?;
        config.fit_to_workers(count.get());
        let workers = match config.scheduler {
            SchedulerKind::Mainstem => {
                Workers::Scheduler(Scheduler::start(SchedulerOptions::new(count))?)
            }
            SchedulerKind::Tokio => Workers::Tokio(TokioWorkers::start(count)?),
        };
        let env = Env {
            net: Arc::new(FleetNet(fleet.clone())),
            ..workers.env()
        };

        let data_dir = data_dir::lock(&env, &config.data_dir)?;
        config.fit_to_disk(env.fs.space(&config.data_dir)?.total);
        let (node, admin_address) = workers.block_on(serve(env, Arc::new(config)))?;

        let deadline = node.env.now() + PATIENCE;
        while let Some(reason) = node.core.readiness().first() {
            if node.env.now() > deadline {
                return Err(format!("the node is not ready: {reason}").into());
            }
            std::thread::sleep(Duration::from_millis(5));
        }

        Ok(Self {
            workers,
            node,
            admin_address,
            _data_dir: data_dir,
        })
    }

    /// Requests `/metrics` over TCP, and reads the whole response.
    pub(crate) fn scrape(&self) -> Outcome<()> {
        let mut stream = TcpStream::connect(self.admin_address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;

        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        if !response.starts_with("HTTP/1.1 200") {
            return Err(format!("a scrape has failed: {response}").into());
        }
        Ok(())
    }

    /// Drains the node and ends its threads, as SIGTERM does.
    pub(crate) fn stop(self) -> Outcome<()> {
        let Self { workers, node, .. } = self;
        // As in `mainstem serve`, the sessions are not freed.
        std::mem::forget(node.broker.clone());
        workers.block_on(async move { node.try_drain().await })?;
        workers.shut_down(BLOCKED_THREADS_WAIT_MAX);
        Ok(())
    }
}

fn configuration(options: &Options) -> Outcome<Config> {
    let directory = options.directory.to_str().ok_or("DIRECTORY is not UTF-8")?;
    let mqtt_address = MQTT_ADDRESS.to_string();
    let own = [
        ("data.dir", directory),
        ("mqtt.listen", mqtt_address.as_str()),
        ("mqtt.ws.listen", ""),
        ("kafka.listen", "127.0.0.1:0"),
        ("admin.listen", "127.0.0.1:0"),
    ];

    let mut flags = Vec::from(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
    flags.extend(options.settings.iter().cloned());
    let sources = Sources {
        flags,
        ..Sources::default()
    };
    Ok(mainstem_config::load(sources)?)
}

/// Starts the node and its listeners, and returns the address of the admin listener too.
async fn serve(env: Env, config: Arc<Config>) -> Outcome<(Node, SocketAddr)> {
    let memory_bytes = memory::limit_bytes();
    let mut deps = NodeDeps::load(env, config.clone(), StoreKind::RocksDb).await?;
    deps.budget_memory(Some(memory_bytes));
    deps.open_files_max = metrics::open_files_max(config.storage.open_files_max);
    let env = deps.env.clone();

    let mut listeners = Listeners::bind(&env, &config).await?;
    listeners.raise_mqtt_limit(&config, mqtt_connections_max(&config, None, memory_bytes));
    deps.advertised = listeners.advertised();
    deps.mqtt_addresses = listeners.mqtt_addresses(&config);

    let admin = Arc::new(Admin::new(deps.registry.clone()));
    let handler = mainstem_admin_api::handler(&env, &config, admin.clone());
    let admin_listening = listeners.serve_admin(&env, &config, handler).await?;
    let admin_address = admin_listening.ok_or("admin.listen is empty")?.local_addr;
    let addresses = Addresses {
        cluster: None,
        clients: listeners.addresses(),
        admin: Some(admin_address),
    };

    let mut node = Node::start(deps).await?;
    let process = ProcessMetrics::register(&env, &node.registry)?;
    if let Some(operator) = &node.operator {
        let process = process.clone();
        operator.keep_history(Box::new(move || process.refresh_usage()));
    }
    node.serve(listeners)?;

    admin.started(Started {
        config,
        addresses,
        core: node.core.clone(),
        log: node.log.clone(),
        metadata: node.metadata.clone(),
        peers: None,
        process,
        security: node.security.clone(),
        quotas: node.broker.as_ref().map(|broker| broker.quotas().clone()),
        broker: node.broker.clone(),
        operator: node.operator.clone(),
        backups: node.backups.clone(),
        links: node.links.clone(),
        tls: Vec::new(),
        device_files: None,
    });
    Ok((node, admin_address))
}
