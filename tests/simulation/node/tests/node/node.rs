//! A node: metadata, log, broker and both protocols on one disk, reached over the network; alone or
//! as one of a cluster.

use std::{
    net::SocketAddr,
    ops::{Deref, RangeInclusive},
    sync::Arc,
};

use mainstem::{NodeDeps, StartError, Stopped};
use mainstem_admin_backup::BackupService;
use mainstem_broker::Broker;
use mainstem_config::Config;
use mainstem_env::{Env, Stream};
use mainstem_log::Log;
use mainstem_metadata::{MemoryDisk, Metadata, StoreKind};
use mainstem_simulation::{Dice, HostId, metric_sum};
use prometheus::Registry;

use crate::world::Place;

/// The port of connections between nodes, and what they prove to know.
pub(crate) const CLUSTER_PORT: u16 = 9301;
pub(crate) const SECRET: &str = "a secret of sixteen bytes or more";

/// Keys that make segments, checkpoints and coordinators small enough for a short life.
const SMALL: &[(&str, &str)] = &[
    ("data.dir", "/data"),
    ("mainstem.drain.ms", "5000"),
    ("num.partitions", "1"),
    ("offsets.topic.num.partitions", "2"),
    ("mqtt.sessions.partitions", "2"),
    ("mqtt.retained.partitions", "1"),
    ("mqtt.cursor.checkpoint.ms", "20"),
    ("mqtt.sys.interval", "0"),
    ("group.initial.rebalance.delay.ms", "0"),
    ("log.segment.bytes", "16384"),
    ("mainstem.io.shards", "2"),
    ("mainstem.low.space.bytes", "0"),
    ("mainstem.tail.cache.bytes", "65536"),
    // The shortest, so that its end is met often.
    ("mainstem.journal.bytes", "131072"),
];

/// A node at work.
pub(crate) struct Node {
    pub(crate) env: Env,
    pub(crate) broker: Broker,
    pub(crate) log: Log,
    wired: mainstem::Node,
    door: Door,
}

/// Where clients find a node, or the nodes of a cluster: the same for all their lives.
#[derive(Clone)]
pub(crate) struct Door {
    /// The clients' own world.
    pub(crate) clients: Env,
    nodes: Vec<Addresses>,
}

/// Where a node listens.
#[derive(Clone, Copy)]
struct Addresses {
    kafka: SocketAddr,
    mqtt: SocketAddr,
}

/// The configuration of the nodes of a test: small, with some keys set.
pub(crate) fn config(flags: &[(&str, &str)]) -> Arc<Config> {
    mainstem_test_rig::config(&[SMALL, flags].concat())
}

/// That of each node of a cluster of so many: they know of each other, and are numbered from 1 on.
pub(crate) fn configs(count: u16, flags: &[(&str, &str)]) -> Vec<Arc<Config>> {
    members(count, 1..=count, flags)
}

/// That of a node that joins such a cluster later.
pub(crate) fn joining(count: u16, flags: &[(&str, &str)]) -> Arc<Config> {
    members(count, count + 1..=count + 1, flags).remove(0)
}

/// Those of the gateways of such a cluster, which are numbered after its nodes.
pub(crate) fn gateways(count: u16, gateways: u16, flags: &[(&str, &str)]) -> Vec<Arc<Config>> {
    let flags = [flags, &[("process.roles", "gateway")]].concat();
    members(count, count + 1..=count + gateways, &flags)
}

/// Those of the nodes with these numbers, whose seeds are the first `count` nodes.
fn members(count: u16, numbers: RangeInclusive<u16>, flags: &[(&str, &str)]) -> Vec<Arc<Config>> {
    let address = |number| format!("{}:{CLUSTER_PORT}", HostId(number).ip());
    let seeds: Vec<String> = (1..=count).map(address).collect();
    let seeds = seeds.join(",");
    let of = |number: u16| {
        let (id, listen) = (number.to_string(), address(number));
        let own = [
            ("node.id", id.as_str()),
            ("cluster.listen", &listen),
            ("cluster.seeds", &seeds),
            ("cluster.secret", SECRET),
            // TLS takes its randomness and its time from the operating system.
            ("cluster.tls", "off"),
        ];
        config(&[&own, flags].concat())
    };
    numbers.map(of).collect()
}

// === impl Door ===

impl Door {
    /// That of the node that lives there.
    pub(crate) fn new(place: &Place, config: &Config) -> Self {
        Self {
            clients: place.clients.clone(),
            nodes: vec![Addresses::new(place.host(), config)],
        }
    }

    /// That of a cluster, for clients that live in `clients`.
    pub(crate) fn of_cluster(clients: Env, nodes: &[(HostId, &Config)]) -> Self {
        let addresses = |(host, config): &(HostId, &Config)| Addresses::new(*host, config);
        Self {
            clients,
            nodes: nodes.iter().map(addresses).collect(),
        }
    }

    /// Whether there are several nodes, one of which is the right one to ask.
    pub(crate) fn is_cluster(&self) -> bool {
        self.nodes.len() > 1
    }

    /// Those of the single nodes.
    pub(crate) fn each(&self) -> impl Iterator<Item = Self> {
        self.nodes.iter().map(|node| Self {
            clients: self.clients.clone(),
            nodes: vec![*node],
        })
    }

    /// A connection to the Kafka listener, of any node.
    pub(crate) async fn dial_kafka(&self) -> Option<Box<dyn Stream>> {
        self.dial(self.any().kafka).await
    }

    /// A connection to the MQTT listener, of any node.
    pub(crate) async fn dial_mqtt(&self) -> Option<Box<dyn Stream>> {
        self.dial(self.any().mqtt).await
    }

    /// A connection to where a node has said that another one is.
    pub(crate) async fn dial(&self, address: SocketAddr) -> Option<Box<dyn Stream>> {
        self.clients.net.connect(address).await.ok()
    }

    fn any(&self) -> Addresses {
        match self.nodes.as_slice() {
            [one] => *one,
            all => all[Dice::new(self.clients.random_u64()).index(all.len())],
        }
    }
}

// === impl Addresses ===

impl Addresses {
    fn new(host: HostId, config: &Config) -> Self {
        let at = |address: SocketAddr| SocketAddr::new(host.ip(), address.port());
        Self {
            kafka: at(config.kafka_listen.expect("a listener")),
            mqtt: at(config.mqtt_listen.expect("a listener")),
        }
    }
}

// === impl Node ===

impl Deref for Node {
    type Target = Door;

    fn deref(&self) -> &Door {
        &self.door
    }
}

impl Node {
    /// Starts a node, or tells why it does not start: its disk may end meanwhile.
    pub(crate) async fn start(
        place: &Place,
        config: &Arc<Config>,
        metadata: &MemoryDisk,
    ) -> Result<Self, String> {
        let door = Door::new(place, config);
        let at = door.nodes[0];
        let config = Arc::new(Config {
            kafka_listen: Some(at.kafka),
            mqtt_listen: Some(at.mqtt),
            ..Config::clone(config)
        });
        let wired = wire(place, config, metadata).await;
        let wired = wired.map_err(|error| error.to_string())?;
        Ok(Self {
            env: wired.env.clone(),
            broker: wired.broker.clone().expect("a broker"),
            log: wired.log.clone(),
            wired,
            door,
        })
    }

    /// The clean stop.
    pub(crate) async fn drain(&self) {
        self.wired.drain().await;
    }

    /// The same, and whether it has ended before its deadline.
    pub(crate) async fn stop(&self) -> Stopped {
        self.wired.drain().await
    }

    /// The clean stop without a deadline, and whether the log and the metadata store have closed cleanly.
    pub(crate) async fn try_drain(&self) -> Result<(), String> {
        self.wired.try_drain().await
    }

    /// Takes and restores its backups.
    pub(crate) fn backups(&self) -> &BackupService {
        self.wired.backups.as_ref().expect("a broker")
    }

    /// The links of its cluster.
    pub(crate) fn links(&self) -> &mainstem_links::Links {
        self.wired.links.as_ref().expect("a broker")
    }

    /// Its metadata service.
    pub(crate) fn metadata(&self) -> &Metadata {
        &self.wired.metadata
    }

    /// Its metrics.
    pub(crate) fn registry(&self) -> &Registry {
        &self.wired.registry
    }

    /// A metric, over all its labels.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        metric(self.registry(), name)
    }
}

/// A metric, over all its labels.
pub(crate) fn metric(registry: &Registry, name: &str) -> f64 {
    metric_sum(registry, name, None).unwrap_or(0.0)
}

/// The binary's node, with its metadata in memory.
async fn wire(
    place: &Place,
    config: Arc<Config>,
    metadata: &MemoryDisk,
) -> Result<mainstem::Node, StartError> {
    let store = StoreKind::Kept(metadata.clone());
    let mut deps = NodeDeps::load(place.env.clone(), config, store).await?;
    deps.tier_store.clone_from(&place.store);
    mainstem_test_rig::serve(deps).await
}
