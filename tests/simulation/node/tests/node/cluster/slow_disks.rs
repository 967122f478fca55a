//! Slow disks make a cluster slow, and stop neither its elections nor its early rolls. Each scene
//! runs a second time without the rule that it is about, and must then fail.
//!
//! - Every write and sync of three voters is slow. The leader must stay, commands must commit, and
//!   segments must roll (R53).
//! - Their leader is killed. Another must be elected, and stay (R52).
//! - The only voter is killed, and three brokers go on. No publish may wait long for a roll (R28).

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use mainstem::NodeDeps;
use mainstem_config::Config;
use mainstem_env::{Clock as _, Env};
use mainstem_metadata::{Command, MemoryDisk, StoreKind};
use mainstem_simulation::{HostId, Seeds, World};

use super::{LOOK, STARTS, until_well};
use crate::{
    kafka::Gone,
    mqtt::{Mqtt, Packet},
    node::{self, CLUSTER_PORT, Door},
    nodes::Nodes,
    seeds,
    world::Place,
};

const SEEDS: Seeds = Seeds { short: 1, long: 8 };
/// No segment fills up, so every roll is an early one.
const FLAGS: &[(&str, &str)] = &[
    ("log.segment.bytes", "16777216"),
    ("log.cleaner.backoff.ms", "2000"),
    ("mainstem.io.shards", "1"),
    ("mainstem.journal.bytes", "4194304"),
];
const RETAINED: &str = "__mqtt_retained";
/// The size of a retained value, with which a few publishes make an early roll due.
const VALUE_BYTES: usize = 8_000;
/// A time that has at least one early roll of a busy partition.
const ROLL_TIME: Duration = Duration::from_secs(60);
/// The time of each write and sync on a slow disk.
const SLOW: Duration = Duration::from_millis(500);
const ELECTION_MAX: Duration = Duration::from_secs(20);

const NO_LEADER: &str = "no leader is elected";
const LEADER_LOST: &str = "the leader has changed";
const DEVICE_WAITS: &str = "the device has waited";

/// A device that replaces a retained value twice a second.
struct Device {
    door: Door,
    acknowledged_at: Cell<Duration>,
}

// === impl Device ===

impl Device {
    fn new(door: Door) -> Self {
        let acknowledged_at = Cell::new(door.clients.now());
        Self {
            door,
            acknowledged_at,
        }
    }

    /// Publishes during `time`, and panics if it gets no acknowledgement for `wait_max`.
    async fn publish_for(&self, time: Duration, wait_max: Duration) {
        let env = &self.door.clients;
        let began = env.now();
        self.acknowledged_at.set(began);

        let publishing = async {
            loop {
                // The device connects again, whatever has ended its connection.
                let _ = self.publish_on_one_connection().await;
                env.sleep(LOOK).await;
            }
        };
        let watching = async {
            while env.now() < began + time {
                let waited = env.now() - self.acknowledged_at.get();
                assert!(waited < wait_max, "{DEVICE_WAITS} {waited:?}");
                env.sleep(LOOK).await;
            }
        };
        tokio::select! {
            biased;
            () = watching => {}
            () = Box::pin(publishing) => {}
        }
    }

    async fn publish_on_one_connection(&self) -> Result<(), Gone> {
        let env = &self.door.clients;
        let value = "x".repeat(VALUE_BYTES);
        let (mut mqtt, _) = Mqtt::connect(&self.door, "device", true).await?;
        loop {
            mqtt.retain("state/1", 1, &value).await?;
            assert_eq!(mqtt.receive().await?, Packet::PubAck(1));
            self.acknowledged_at.set(env.now());
            env.sleep(LOOK).await;
        }
    }
}

/// The leader of the metadata, and its term.
fn leader(nodes: &Nodes) -> Option<(HostId, u64)> {
    nodes.living().into_iter().find_map(|(host, _, node)| {
        let leadership = *node.metadata().leadership().borrow();
        leadership.leads.then_some((host, leadership.term))
    })
}

/// The offset at which the open segment of the retained messages begins.
fn retained_base(nodes: &Nodes) -> i64 {
    let image = nodes.living()[0].2.broker.image();
    let partition = &image.topic(RETAINED).unwrap().partitions[0];
    partition.segments.last().unwrap().base.0
}

/// Three voters, whose disks have become slow.
async fn slow_cluster(world: &World) -> (Nodes, Device) {
    let mut nodes = Nodes::new(world, node::configs(3, FLAGS));
    for host in nodes.hosts() {
        nodes.start(host);
    }
    let nodes = RefCell::new(nodes);
    until_well(&nodes, STARTS).await;

    let device = Device::new(nodes.borrow().door(HostId(1)));
    Box::pin(device.publish_for(LOOK * 4, STARTS)).await;
    until_well(&nodes, STARTS).await;

    let mut nodes = nodes.into_inner();
    for host in nodes.hosts() {
        nodes.set_disk_latency(host, SLOW);
    }
    (nodes, device)
}

/// Every node proposes one command after the other during `time`. Returns how many were committed.
async fn propose_for(nodes: &Nodes, env: &Env, time: Duration) -> usize {
    let ends = env.now() + time;
    let proposers = nodes.living().into_iter().map(async |(_, _, node)| {
        let mut committed = 0;
        while env.now() < ends {
            let outcome = node.metadata().propose(Command::Barrier).await;
            committed += usize::from(outcome.is_ok());
            env.sleep(LOOK * 8).await;
        }
        committed
    });
    join_all(proposers).await.into_iter().sum()
}

fn keep_the_leader_under_load(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let (nodes, device) = Box::pin(slow_cluster(&world)).await;
        let (first, base) = (leader(&nodes), retained_base(&nodes));

        let watching = async {
            loop {
                assert_eq!(leader(&nodes), first, "{LEADER_LOST}");
                world.clock().sleep(LOOK / 5).await;
            }
        };
        let publishing = Box::pin(device.publish_for(ROLL_TIME, Duration::from_secs(45)));
        let proposing = Box::pin(propose_for(&nodes, &device.door.clients, ROLL_TIME));
        let ((), committed) = tokio::select! {
            biased;
            () = watching => unreachable!("the watch never ends"),
            done = async { tokio::join!(publishing, proposing) } => done,
        };

        assert!(committed >= 10, "{committed} commands were committed");
        assert!(retained_base(&nodes) > base, "nothing was rolled");
    });
}

fn replace_a_dead_leader(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let (mut nodes, _) = Box::pin(slow_cluster(&world)).await;
        let clock = world.clock();
        let (dead, _) = leader(&nodes).expect("a leader");
        nodes.kill(dead);

        let began = clock.now();
        while leader(&nodes).is_none() {
            assert!(clock.now() < began + ELECTION_MAX, "{NO_LEADER}");
            clock.sleep(LOOK / 5).await;
        }

        let elected = leader(&nodes);
        clock.sleep(Duration::from_secs(30)).await;
        assert_eq!(leader(&nodes), elected, "{LEADER_LOST}");
    });
}

/// The configuration of a node of a cluster whose only voter is `voter`.
fn config_beside(voter: HostId, host: HostId) -> Arc<Config> {
    let address = |host: HostId| format!("{}:{CLUSTER_PORT}", host.ip());
    let (id, listen, seeds) = (host.0.to_string(), address(host), address(voter));
    let roles = if host == voter {
        "controller"
    } else {
        "broker"
    };
    let own = [
        ("node.id", id.as_str()),
        ("process.roles", roles),
        ("cluster.listen", &listen),
        ("cluster.seeds", &seeds),
        ("cluster.secret", node::SECRET),
    ];
    node::config(&[&own, FLAGS].concat())
}

/// Starts a node that only votes.
fn start_voter(world: &World, host: HostId) -> Place {
    let place = Place::new(world, host.0, 0, Arc::new(world.disk()));
    let (env, config) = (place.env.clone(), config_beside(host, host));
    place.env.spawn("start", async move {
        let store = StoreKind::Kept(MemoryDisk::default());
        let deps = NodeDeps::load(env, config, store).await.unwrap();
        let _node = mainstem::Node::start(deps).await.unwrap();
        std::future::pending::<()>().await;
    });
    place
}

fn publish_without_voters(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let voter = start_voter(&world, HostId(4));
        let configs = (1..=3).map(|number| config_beside(voter.host(), HostId(number)));
        let mut nodes = Nodes::new(&world, configs.collect());
        for host in nodes.hosts() {
            nodes.start(host);
        }
        world.clock().sleep(STARTS).await;
        for host in nodes.hosts() {
            nodes.set_disk_latency(host, Duration::from_millis(50));
        }

        let device = Device::new(nodes.door(HostId(1)));
        let wait_max = Duration::from_secs(10);
        Box::pin(device.publish_for(wait_max, wait_max)).await;
        // The quiet partition is rolled at once, so no roll loses the voter after its barrier.
        world.clock().sleep(wait_max).await;
        assert!(retained_base(&nodes) > 0, "nothing was rolled");

        voter.process.end();
        Box::pin(device.publish_for(ROLL_TIME, wait_max)).await;
    });
}

#[test]
fn slow_voters_keep_their_leader_through_proposals_and_early_rolls() {
    seeds::all("slow voters", SEEDS.count(), keep_the_leader_under_load);
}

#[test]
fn slow_voters_replace_a_dead_leader() {
    seeds::all("slow election", SEEDS.count(), replace_a_dead_leader);
}

#[test]
fn early_rolls_hold_up_no_publish_without_voters() {
    seeds::all("no voters", SEEDS.count(), publish_without_voters);
}

#[cfg(debug_assertions)]
mod without_rules {
    use mainstem_metadata::rules::{Rule, without};

    use super::*;

    fn assert_fails(rule: Rule, scene: fn(u64), expected: &str) {
        let _off = without(&[rule]);
        let failure = std::panic::catch_unwind(|| scene(0)).expect_err("it is caught");
        let message = failure.downcast_ref::<String>().expect("a message");
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn heartbeats_that_wait_for_the_disk_are_caught() {
        let rule = Rule::HEARTBEATS_OUTLAST_WRITES;
        assert_fails(rule, keep_the_leader_under_load, LEADER_LOST);
    }

    #[test]
    fn elections_that_outrun_the_disks_are_caught() {
        assert_fails(
            Rule::ELECTION_AWAITS_DISKS,
            replace_a_dead_leader,
            NO_LEADER,
        );
    }

    #[test]
    fn a_roll_without_a_quorum_is_caught() {
        assert_fails(
            Rule::ROLL_NEEDS_QUORUM,
            publish_without_voters,
            DEVICE_WAITS,
        );
    }
}
