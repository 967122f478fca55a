//! Nodes with a tiny memory budget, under clients that are slow, impatient or never read.
//!
//! All clients begin at once, while the disks are slow. The budget must hold, the work must never
//! stand still, and every message must arrive in order. The nodes must hold nothing but caches when
//! the clients have gone, and nothing at all when they have stopped.
//!
//! In every other seed a node is also stopped or killed. In the others, no patient client may be
//! disconnected, no QoS 0 message may be dropped, and a connected client must get each PINGRESP
//! promptly. A seed fails if its load never fills half of the shares for input and for delivery.

mod budgets;
mod device;
mod fleet;
mod idlers;
mod kafka;
mod ledger;

use std::{cell::RefCell, time::Duration};

use futures_util::future::join_all;
use mainstem_env::MemoryKind;
use mainstem_simulation::{Dice, Fault, LinkOptions, Seeds, SimFs, Step, World};

use self::{
    budgets::Budgets,
    fleet::Client,
    ledger::{Ledger, RETRY},
};
use crate::{cluster::until_well, kafka::Kafka, node, nodes::Nodes, seeds, world::CLIENTS};

const NODE_SEEDS: Seeds = Seeds { short: 2, long: 16 };
const CLUSTER_SEEDS: Seeds = Seeds { short: 1, long: 8 };

/// The size of a large message, which exceeds every share of the smallest budget.
const LARGE_BYTES: usize = 250_000;
/// The size of those messages in every third seed, for which the bounds on memory are tighter.
const MEDIUM_BYTES: usize = 20_000;
/// The time between two samples of the budgets.
const SAMPLE: Duration = Duration::from_millis(2);
/// The longest time in which no client gets an acknowledgement or a message. A client that never
/// reads may hold a share until its write stall limit ends, and a restarted node must return.
const STANDSTILL_MAX: Duration = Duration::from_secs(35);
/// The longest wait of a connected client for a PINGRESP. It is shorter than a stall of the disk.
const PING_MAX: Duration = Duration::from_secs(1);
const DISK_STALL: Duration = Duration::from_secs(2);
/// The time within which a cluster starts, and within which memory is returned.
const SETTLES: Duration = Duration::from_secs(30);

const FLAGS: &[(&str, &str)] = &[
    ("log.segment.bytes", "1048576"),
    // Only the budget bounds the cache.
    ("mainstem.tail.cache.bytes", "67108864"),
    ("mainstem.io.shards", "1"),
    ("mqtt.cursor.checkpoint.ms", "500"),
    ("mqtt.write.stall.ms", "10000"),
];

struct Run {
    nodes: RefCell<Nodes>,
    budgets: RefCell<Budgets>,
    ledger: Ledger,
}

impl Run {
    /// Starts the nodes, and creates the topics.
    async fn start(world: &World, count: u16) -> Self {
        world.net().set_links(LinkOptions {
            delay: Duration::from_micros(200),
            jitter: Duration::from_millis(2),
            loss_per_10_000: 0,
        });
        let budget = ["1048576", "2097152"][usize::from(world.seed() % 5 == 4)];
        let window = ["1024", "10"][(world.seed() / 2 % 2) as usize];
        let drawn = [
            ("mainstem.memory.bytes", budget),
            ("mqtt.max.inflight", window),
        ];
        let flags = [FLAGS, &drawn].concat();
        let configs = match count {
            1 => vec![node::config(&flags)],
            _ => node::configs(count, &flags),
        };
        let mut nodes = Nodes::new(world, configs);
        for host in nodes.hosts() {
            nodes.start(host);
        }
        for host in nodes.hosts() {
            nodes.started(host).await;
        }
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let ledger = Ledger::new(nodes.cluster_door(env));
        let nodes = RefCell::new(nodes);
        if count > 1 {
            until_well(&nodes, SETTLES).await;
        }
        for topic in fleet::TOPICS {
            while Kafka::leading(&ledger.door, topic, &[]).await.is_err() {
                ledger.env().sleep(RETRY).await;
            }
        }
        Self {
            nodes,
            budgets: RefCell::default(),
            ledger,
        }
    }

    /// Runs the clients until none of them waits for anything, and then drops their connections.
    /// Returns the longest standstill.
    async fn serve(&self, clients: Vec<Client<'_>>) -> Duration {
        tokio::select! {
            biased;
            standstill = self.watch() => standstill,
            _ = join_all(clients) => unreachable!("a device never ends"),
        }
    }

    async fn watch(&self) -> Duration {
        let env = self.ledger.env();
        let mut open = self.ledger.open_count();
        let mut progressed_at = env.now();
        let mut longest = Duration::ZERO;
        while open > 0 {
            env.sleep(SAMPLE).await;
            let mut budgets = self.budgets.borrow_mut();
            budgets.follow(&self.nodes.borrow());
            budgets.sample();
            let before = std::mem::replace(&mut open, self.ledger.open_count());
            if open < before {
                progressed_at = env.now();
            }
            longest = longest.max(env.now() - progressed_at);
            assert!(
                longest < STANDSTILL_MAX,
                "no progress since {progressed_at:?}; {}; held: {:?}",
                self.ledger.describe(),
                budgets.held(|_| true)
            );
        }
        longest
    }

    /// Slows all disks and stalls one. With `has_restart`, it then stops or kills a node.
    async fn disturb(&self, mut dice: Dice, has_restart: bool) {
        let env = self.ledger.env();
        let hosts = self.nodes.borrow().hosts();
        let set_latency = |latency| {
            for host in &hosts {
                self.nodes.borrow_mut().set_disk_latency(*host, latency);
            }
        };
        self.ledger.load_begins().await;
        set_latency(Duration::from_millis(1 + dice.below(10)));
        env.sleep(Duration::from_millis(dice.below(200))).await;
        let stalled = hosts[dice.index(hosts.len())];
        self.hold(Fault::Stall(stalled), DISK_STALL).await;
        env.sleep(Duration::from_millis(dice.below(2000))).await;
        set_latency(Duration::ZERO);
        if has_restart {
            let host = hosts[dice.index(hosts.len())];
            let fault = if self.nodes.borrow().world.seed() % 4 == 1 {
                Fault::Restart(host)
            } else {
                self.budgets.borrow_mut().note_kill(host);
                Fault::Kill(host)
            };
            self.hold(fault, Duration::from_millis(500)).await;
        }
    }

    async fn hold(&self, fault: Fault, time: Duration) {
        self.apply(fault, true).await;
        self.ledger.env().sleep(time).await;
        self.apply(fault, false).await;
    }

    async fn apply(&self, fault: Fault, begins: bool) {
        let at = Duration::ZERO;
        let step = Step { at, fault, begins };
        let stopping = self.nodes.borrow().stopping(step);
        if let Some(stopping) = stopping {
            stopping.await;
        }
        self.nodes.borrow_mut().apply(step);
    }

    /// Waits for these kinds of memory to be returned, and describes what is still held then.
    async fn kept(&self, is_counted: impl Fn(MemoryKind) -> bool) -> Vec<String> {
        let env = self.ledger.env();
        let deadline = env.now() + SETTLES;
        self.budgets.borrow().reap();
        loop {
            let held = self.budgets.borrow().held(&is_counted);
            if held.is_empty() || env.now() > deadline {
                return held;
            }
            env.sleep(RETRY).await;
        }
    }
}

async fn overload(world: World, count: u16) {
    let has_restart = world.seed() % 2 == 1;
    let large_bytes = [LARGE_BYTES, MEDIUM_BYTES][usize::from(world.seed() % 3 == 1)];
    let run = Box::pin(Run::start(&world, count)).await;
    let ledger = &run.ledger;
    run.serve(fleet::retaining(ledger, large_bytes)).await;

    let mut clients = fleet::load(ledger, world.dice(9000), large_bytes, has_restart);
    // The run lasts at least as long as its faults.
    ledger.expect("faults", 1);
    clients.push(Box::pin(async {
        run.disturb(world.dice(9001), has_restart).await;
        ledger.finish_one("faults");
    }));
    let standstill = run.serve(clients).await;
    let (seed, ping) = (world.seed(), ledger.longest_ping.get());
    let peaks = run.budgets.borrow().describe_peaks();
    let took = ledger.env().now();
    println!("seed {seed}: {took:.1?}, standstill {standstill:.1?}, ping {ping:.1?}; {peaks}");

    let mut faults = run
        .budgets
        .borrow()
        .exceeded(large_bytes, usize::from(count - 1));
    for kind in [MemoryKind::Input, MemoryKind::Delivery] {
        if !run.budgets.borrow().was_used(kind) {
            faults.push(format!("the load has not used the share of {kind:?}"));
        }
    }
    if !has_restart {
        let disconnected = ledger.disconnected.take();
        faults.extend(
            disconnected
                .iter()
                .map(|name| format!("{name} was disconnected")),
        );
        if ping > PING_MAX {
            faults.push(format!("a ping took {ping:?}"));
        }
    }
    let kept = run.kept(|kind| kind != MemoryKind::Cache).await;
    faults.extend(kept.iter().map(|held| format!("without clients: {held}")));
    let hosts = run.nodes.borrow().hosts();
    for host in hosts {
        run.apply(Fault::Restart(host), true).await;
    }
    let kept = run.kept(|_| true).await;
    faults.extend(kept.iter().map(|held| format!("after the stop: {held}")));
    assert!(faults.is_empty(), "seed {seed}: {faults:#?}");
}

mod seeded {
    use super::*;

    #[test]
    fn overloaded_node_keeps_its_budget_and_its_messages() {
        seeds::all("overloaded node", NODE_SEEDS.count(), |seed| {
            mainstem_simulation::run(seed, |world| Box::pin(overload(world, 1)));
        });
    }

    #[test]
    fn overloaded_cluster_keeps_its_budgets_and_its_messages() {
        seeds::all("overloaded cluster", CLUSTER_SEEDS.count(), |seed| {
            mainstem_simulation::run(seed, |world| Box::pin(overload(world, 3)));
        });
    }
}
