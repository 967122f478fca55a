//! A broker in memory, and connections to it.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use mainstem_broker::Broker;
use mainstem_config::Config;
use mainstem_env::{BoxFuture, Clock, Env, Fs, MemFs, Memory, Stream};
use mainstem_mqtt::{MqttDeps, MqttProtocol, Transport};
use mainstem_net::{Connection, Handler};
use mainstem_simulation::metric_sum;
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use super::{Buffered, Client};

/// Bytes that lie between the two ends of a connection.
const PIPE_BYTES: usize = 64 << 10;

/// How much faster than the real one the clock of [`World::hasty`] runs.
pub(super) const HASTE: u32 = 40;

pub(super) struct World {
    pub(super) env: Env,
    pub(super) broker: Broker,
    pub(super) protocol: MqttProtocol,
    pub(super) drain: CancellationToken,
    pub(super) registry: Registry,
    /// The milliseconds by which the connections' wall clock is ahead.
    pub(super) wall_step_ms: Arc<AtomicI64>,
}

/// The real clock, only faster, so that keep alives run out within a test.
struct Hasty {
    real: Arc<dyn Clock>,
    faster: u32,
    wall_step_ms: Arc<AtomicI64>,
}

impl Clock for Hasty {
    fn now(&self) -> Duration {
        self.real.now() * self.faster
    }

    fn wall_ms(&self) -> i64 {
        self.real.wall_ms() + self.wall_step_ms.load(Ordering::SeqCst)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.real.sleep(duration / self.faster)
    }
}

// === impl World ===

impl World {
    pub(super) async fn new() -> Self {
        Self::with(|_| {}).await
    }

    /// With a configuration of its own.
    pub(super) async fn with(change: impl FnOnce(&mut Config)) -> Self {
        Self::start(1, change).await
    }

    /// With a clock that runs ahead.
    pub(super) async fn hasty(change: impl FnOnce(&mut Config)) -> Self {
        Self::start(HASTE, change).await
    }

    /// With a clock that runs ahead, and the smallest budget of memory for the connections.
    pub(super) async fn short_of_memory(change: impl FnOnce(&mut Config)) -> Self {
        let env = Env::real().with_fs(Arc::new(MemFs::new()));
        Self::within(Memory::new(1 << 20), env, HASTE, change).await
    }

    /// With a clock that runs ahead, and one budget of memory for the connections and the broker.
    pub(super) async fn with_budget(bytes: usize) -> Self {
        let memory = Memory::new(bytes);
        let env = Env::real().with_fs(Arc::new(MemFs::new()));
        Self::within(memory.clone(), env.with_memory(memory), HASTE, |_| {}).await
    }

    async fn start(faster: u32, change: impl FnOnce(&mut Config)) -> Self {
        Self::on(Arc::new(MemFs::new()), faster, change).await
    }

    /// On a disk of its own, with a clock that runs so much faster.
    pub(super) async fn on(
        disk: Arc<dyn Fs>,
        faster: u32,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let env = Env::real().with_fs(disk);
        Self::within(Memory::unlimited().clone(), env, faster, change).await
    }

    async fn within(
        memory: Memory,
        env: Env,
        faster: u32,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let mut config = Config {
            data_dir: "/data".into(),
            ..Config::default()
        };
        config.storage.shards = 2;
        config.storage.journal_bytes = 1 << 20;
        change(&mut config);
        let node = mainstem_test_rig::start(env, Arc::new(config)).await;
        let (env, config, registry) = (node.env, node.config, node.registry);
        let broker = node.broker.expect("broker");
        let real = env.clock.clone();
        let wall_step_ms = Arc::<AtomicI64>::default();
        let env = Env {
            clock: Arc::new(Hasty {
                real,
                faster,
                wall_step_ms: wall_step_ms.clone(),
            }),
            ..env.with_memory(memory)
        };
        let deps = MqttDeps {
            env: env.clone(),
            config,
            broker: broker.clone(),
            net: mainstem_net::NetMetrics::register(&prometheus::Registry::new()).expect("metrics"),
            registry: registry.clone(),
        };
        Self {
            env,
            broker,
            protocol: MqttProtocol::new(deps).expect("metrics"),
            drain: CancellationToken::new(),
            registry,
            wall_step_ms,
        }
    }

    /// A new connection, on which nothing was sent yet.
    pub(super) fn dial(&self) -> Client {
        self.dial_over(Transport::Tcp, PIPE_BYTES)
    }

    /// The same, over a transport and with a pipe that holds so many bytes.
    pub(super) fn dial_over(&self, transport: Transport, pipe_bytes: usize) -> Client {
        let (ours, theirs) = tokio::io::duplex(pipe_bytes);
        self.serve(transport, Box::new(Buffered::new(theirs)));
        Client::new(ours)
    }

    /// Serves the broker's end of a connection.
    pub(super) fn serve(&self, transport: Transport, stream: Box<dyn Stream>) {
        self.serve_by(&self.protocol.handler(transport), stream);
    }

    /// A new connection to a listener whose `mount.point` is `template`.
    pub(super) fn dial_mounted(&self, template: Option<&str>) -> Client {
        let mut listener = Config::default().mqtt_listeners().remove(0);
        listener.mount_point = template.map(str::to_owned);
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let handler = self.protocol.handler_of(&listener);
        self.serve_by(&handler, Box::new(Buffered::new(theirs)));
        Client::new(ours)
    }

    fn serve_by(&self, handler: &Handler, stream: Box<dyn Stream>) {
        let connection = Connection {
            stream,
            peer: SocketAddr::from(([127, 0, 0, 1], 50_000)),
            id: 1,
            drain: self.drain.child_token(),
            pending: mainstem_net::PendingLogin::default(),
        };
        self.env.spawn("connection under test", handler(connection));
    }

    /// The value of a counter with one label.
    pub(super) fn counted(&self, name: &str, label: &str) -> f64 {
        metric_sum(&self.registry, name, Some(label)).unwrap_or(0.0)
    }
}
