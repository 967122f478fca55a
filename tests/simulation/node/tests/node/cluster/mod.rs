//! Clusters of three and five whole nodes, and clients of both protocols, while everything goes wrong:
//! what was acknowledged is there, once and in order, whoever leads; and when nothing goes wrong any
//! more, all is well again within a limit. An operator changes the cluster meanwhile.
//!
//! Half of the seeds use the default flush policy, and cut the power of all nodes at once. The
//! others use `interval`, and only one node ever loses power, since more may lose data under that
//! policy. The test checks that:
//!
//! - Every acknowledged record is at its offset with its bytes. Records of idempotent producers and
//!   QoS 2 messages are stored exactly once and in order, and QoS 1 messages at least once.
//! - The consumer skips no record, an offset never changes its content, and no acknowledged commit
//!   is lost. Offsets have a gap only after a dead node was removed (R47).
//! - The subscriber receives everything in order, and QoS 2 messages once. A new subscriber on any
//!   node receives the latest retained message in the log.
//! - The invariants of replication hold at every look (`watch.rs`), and the disks have the segments
//!   that the metadata says (`placement.rs`).
//! - After the last fault, every node is ready and all replicas are in sync. Every drain and
//!   reassignment ends, and leaders and replicas stop moving.

mod clients;
mod combined;
mod delayed;
mod half_working;
mod hints;
mod mishaps;
mod operator;
mod partial_tails;
mod placement;
mod presence;
mod scenes;
mod security;
mod shares;
mod slow_disks;
mod tier;
mod transactions;
mod watch;
mod wills;
mod young;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::Arc,
    time::Duration,
};

use mainstem_config::Config;
use mainstem_env::{Clock as _, Env};
use mainstem_simulation::{
    ChaosOptions, Fault, FaultClass, HostId, LinkOptions, Seeds, SimFs, Step, World, schedule,
};
use parking_lot::Mutex;

use self::{
    clients::Clients,
    half_working::defects::Defect,
    operator::Operator,
    watch::{Watch, ails, compare_copies, count_repacked},
};
use crate::{node, nodes::Nodes, seeds, world::CLIENTS};

const SEEDS: Seeds = Seeds { short: 2, long: 8 };
/// How long faults happen.
const FAULTS: Duration = Duration::from_secs(45);
/// The same for runs of which all is compared.
const FAULTS_COMPARED: Duration = Duration::from_secs(12);
/// A run takes at least so long after its first fault.
const AFTERWARDS: Duration = Duration::from_secs(15);
/// Within this time after the last fault all is well again.
const HEALS: Duration = Duration::from_secs(60);
/// How often one looks at all nodes.
const LOOK: Duration = Duration::from_millis(500);
/// The first start of a cluster takes no longer.
const STARTS: Duration = Duration::from_secs(30);
/// What every seed has at least.
const FAULTS_MIN: u64 = 5;
const ACKNOWLEDGED_MIN: usize = 1000;

const CLASSES: [FaultClass; 12] = [
    FaultClass::Cut,
    FaultClass::Partition,
    FaultClass::Isolate,
    FaultClass::Hold,
    FaultClass::Slow,
    FaultClass::Drift,
    FaultClass::Jump,
    FaultClass::Stall,
    FaultClass::Pause,
    FaultClass::Restart,
    FaultClass::Kill,
    FaultClass::PowerCut,
];

/// Keys of all nodes.
const FLAGS: &[(&str, &str)] = &[
    ("min.insync.replicas", "2"),
    ("log.segment.bytes", "65536"),
    ("mainstem.io.shards", "1"),
    ("mqtt.cursor.checkpoint.ms", "500"),
    ("replica.away.max.ms", "5000"),
];

/// The memory budget of the nodes in every seventh seed.
const SMALLEST_BUDGET: (&str, &str) = ("mainstem.memory.bytes", "1048576");

/// The racks of the nodes in turn, in every third seed.
const RACKS: [&str; 3] = ["a", "b", "c"];

/// What happens in a run besides the work of the clients.
#[derive(Clone, Copy)]
struct Scenario {
    /// How long faults happen.
    faults: Duration,
    /// Whether an operator changes the cluster meanwhile.
    is_operated: bool,
    /// Whether the history is kept.
    is_traced: bool,
}

const OPERATED: Scenario = Scenario {
    faults: FAULTS,
    is_operated: true,
    is_traced: false,
};

/// What happened in one run, or in many.
#[derive(Debug, Default)]
struct Report {
    acknowledged: usize,
    faults: BTreeMap<&'static str, u64>,
    /// What the operator has done.
    operations: BTreeMap<&'static str, u64>,
    /// Copies of sealed segments that were compared.
    copies: usize,
    /// Segments that are repacked in the end.
    repacked: usize,
    failed_starts: u64,
    heals_ms_max: u128,
    simulated_s: u64,
}

/// One run.
struct Run {
    nodes: RefCell<Nodes>,
    /// Faults are over and all is well.
    stops: Cell<bool>,
    report: RefCell<Report>,
    rollback: RefCell<Option<Rollback>>,
}

/// A disk that was rolled back. The metadata cannot know at once what its node lacks.
struct Rollback {
    host: HostId,
    /// The segments that had a file on it before.
    segments: Vec<String>,
}

// === impl Report ===

impl Report {
    fn add(&mut self, other: Self) {
        self.acknowledged += other.acknowledged;
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (kind, count) in other.operations {
            *self.operations.entry(kind).or_default() += count;
        }
        self.copies += other.copies;
        self.repacked += other.repacked;
        self.failed_starts += other.failed_starts;
        self.heals_ms_max = self.heals_ms_max.max(other.heals_ms_max);
        self.simulated_s += other.simulated_s;
    }
}

/// Whether the nodes of a seed run with the default flush policy, which is `always`.
fn is_always(seed: u64) -> bool {
    seed.is_multiple_of(2) == (seed / 4).is_multiple_of(2)
}

/// The faults of one run. With `always` all nodes lose their power at some moment; else only one of them
/// ever does, since what two have lost may be lost.
fn steps(world: &World, hosts: &[HostId], ends: Duration, always: bool) -> Vec<Step> {
    let mut dice = world.dice(5000);
    let options = ChaosOptions {
        hosts: [hosts, &[CLIENTS]].concat(),
        // The clients themselves live on.
        processes: hosts.to_vec(),
        classes: CLASSES.to_vec(),
        ends,
        pause_max: Duration::from_secs(4),
        lasts_max: Duration::from_secs(5),
    };
    let mut steps = schedule(&mut dice, &options);
    if !always {
        let victim = hosts[dice.index(hosts.len())];
        for step in &mut steps {
            if let Fault::PowerCut(host) = step.fault
                && host != victim
            {
                step.fault = Fault::Kill(host);
            }
        }
        return steps;
    }
    let middle = ends / 3 + Duration::from_millis(dice.below(3000));
    let lasts = Duration::from_millis(dice.below(2000));
    for host in hosts {
        let fault = Fault::PowerCut(*host);
        for (at, begins) in [(middle, true), (middle + lasts, false)] {
            steps.push(Step { at, fault, begins });
        }
    }
    steps.sort_by_key(|step| step.at);
    steps
}

/// The only node that may lose data: the one that loses its power in `steps`, or else the first.
fn victim(steps: &[Step]) -> HostId {
    let victim = steps.iter().find_map(|step| match step.fault {
        Fault::PowerCut(host) => Some(host),
        _ => None,
    });
    victim.unwrap_or(HostId(1))
}

// === impl Run ===

impl Run {
    /// Three nodes or five, depending on the seed; none is started.
    fn new(world: &World, seed: u64) -> Self {
        Self::with_configs(world, seed, node::configs)
    }

    /// The same with frequent balancing and repacking, a spare node, and two or three racks in every third seed.
    fn operated(world: &World, seed: u64) -> Self {
        let run = Self::with_configs(world, seed, |count, flags| {
            let often = [
                ("leader.imbalance.check.interval.seconds", "2"),
                ("log.cleaner.backoff.ms", "2000"),
            ];
            let flags = [flags, &often].concat();
            let mut configs = node::configs(count, &flags);
            configs.push(node::joining(count, &flags));
            if seed % 3 == 1 {
                let racks = RACKS.iter().take(2 + world.dice(8001).index(2));
                for (config, rack) in configs.iter_mut().zip(racks.cycle()) {
                    Arc::make_mut(config).cluster.rack = Some((*rack).to_owned());
                }
            }
            configs
        });
        run.nodes.borrow_mut().hold_back_last();
        run
    }

    /// The same, with configurations that the caller derives from the count and the keys.
    fn with_configs(
        world: &World,
        seed: u64,
        configs: impl FnOnce(u16, &[(&str, &str)]) -> Vec<Arc<Config>>,
    ) -> Self {
        world.net().set_links(LinkOptions {
            delay: Duration::from_micros(200),
            jitter: Duration::from_millis(2),
            loss_per_10_000: 10,
        });
        let count = if seed % 4 == 3 { 5 } else { 3 };
        let flush = if is_always(seed) { "auto" } else { "interval" };
        let mut flags = [FLAGS, &[("mainstem.flush", flush)]].concat();
        if seed % 7 == 5 {
            flags.push(SMALLEST_BUDGET);
        }
        Self {
            nodes: RefCell::new(Nodes::new(world, configs(count, &flags))),
            stops: Cell::new(false),
            report: RefCell::default(),
            rollback: RefCell::default(),
        }
    }

    /// All nodes start for the first time.
    async fn begin(&self) {
        let world = self.nodes.borrow().world.clone();
        let mut dice = world.dice(7000);
        let hosts = self.nodes.borrow().hosts();
        for host in hosts {
            let after = Duration::from_millis(dice.below(300));
            world.clock().sleep(after).await;
            self.nodes.borrow_mut().start(host);
        }
        until_well(&self.nodes, STARTS).await;
    }

    /// Runs the schedule of faults, and heals the network.
    async fn inject(&self, steps: Vec<Step>) {
        let world = self.nodes.borrow().world.clone();
        let began = world.clock().now();
        for step in steps {
            let passed = world.clock().now() - began;
            world.clock().sleep(step.at.saturating_sub(passed)).await;
            if step.begins {
                let mut report = self.report.borrow_mut();
                *report.faults.entry(step.fault.kind()).or_default() += 1;
            }
            let stopping = self.nodes.borrow().stopping(step);
            if let Some(stopping) = stopping {
                stopping.await;
            }
            self.nodes.borrow_mut().apply(step);
        }
        world.net().heal_all();
    }

    /// Holds the defects of nodes that half work for a time.
    async fn hold(&self, defects: &[Defect], time: Duration) {
        let clock = self.nodes.borrow().world.clock().clone();
        for defect in defects {
            defect.apply(&mut self.nodes.borrow_mut(), true);
        }
        clock.sleep(time).await;
        for defect in defects {
            defect.apply(&mut self.nodes.borrow_mut(), false);
        }
    }

    /// Faults happen; then they are over, and all must be well again.
    async fn happen(&self, steps: Vec<Step>) {
        let world = self.nodes.borrow().world.clone();
        let began = world.clock().now();
        Box::pin(self.inject(steps)).await;
        let took = until_well(&self.nodes, HEALS).await;
        self.report.borrow_mut().heals_ms_max = took.as_millis();
        let passed = world.clock().now() - began;
        let least = FAULTS + AFTERWARDS;
        world.clock().sleep(least.saturating_sub(passed)).await;
        until_well(&self.nodes, HEALS).await;
        self.stops.set(true);
    }

    /// The same while an operator changes the cluster; all that was asked for must then finish.
    async fn operate(&self, steps: Vec<Step>, mut operator: Operator<'_>, faults: Duration) {
        tokio::join!(
            Box::pin(self.inject(steps)),
            Box::pin(operator.operate(faults))
        );
        let clock = self.nodes.borrow().world.clock().clone();
        let began = clock.now();
        Box::pin(operator.settle()).await;
        until_well(&self.nodes, HEALS.saturating_sub(clock.now() - began)).await;
        self.report.borrow_mut().heals_ms_max = (clock.now() - began).as_millis();
        self.stops.set(true);
    }

    /// Looks at all nodes until the end, and lets those start again that did not start. With `always` no
    /// power cut loses anything that counts.
    async fn watch(&self, always: bool) {
        let clock = self.nodes.borrow().world.clock().clone();
        let mut watch = Watch::default();
        while !self.stops.get() {
            self.nodes.borrow_mut().start_again();
            {
                let nodes = self.nodes.borrow();
                let cuts = if always { 0 } else { nodes.power_cuts };
                let rollback = self.rollback.borrow();
                watch.rolled_back = rollback.as_ref().map(|it| placement::broker_of(it.host));
                watch.look(&nodes.living(), cuts + nodes.destroyed);
                placement::check_complete_replicas(&nodes, rollback.as_ref());
            }
            clock.sleep(LOOK).await;
        }
    }
}

/// Waits until all is well; tells after how long.
///
/// # Panics
/// If that takes longer than `limit`.
pub(crate) async fn until_well(nodes: &RefCell<Nodes>, limit: Duration) -> Duration {
    let clock = nodes.borrow().world.clock().clone();
    let began = clock.now();
    loop {
        nodes.borrow_mut().start_again();
        let ails = ails(&nodes.borrow());
        let took = clock.now() - began;
        let Some(ails) = ails else { return took };
        assert!(took < limit, "not well after {limit:?}: {ails}");
        clock.sleep(LOOK).await;
    }
}

/// One seed.
fn run(seed: u64, scenario: Scenario) -> (Report, String, (u64, u64)) {
    mainstem_simulation::run(seed, |world| async move {
        if scenario.is_traced {
            world.trace().keep();
        }
        let (always, faults) = (is_always(seed), scenario.faults);
        let run = if scenario.is_operated {
            Run::operated(&world, seed)
        } else {
            Run::new(&world, seed)
        };
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env.clone());
        let mut hosts = run.nodes.borrow().hosts();
        hosts.extend(run.nodes.borrow().spare());
        let steps = steps(&world, &hosts, faults, always);
        let mut clients = Clients::new(&world);
        let happen = async {
            if !scenario.is_operated {
                return run.happen(steps).await;
            }
            let operator = Operator::new(&run, env.clone(), (!always).then(|| victim(&steps)));
            run.operate(steps, operator, faults).await;
        };
        tokio::join!(
            Box::pin(happen),
            run.watch(always),
            clients.live(&door, &run.stops),
        );
        // Without the nodes that were removed.
        let door = run.nodes.borrow().cluster_door(env);
        clients.may_meet_gaps = run.nodes.borrow().destroyed > 0;
        clients.check(&door).await;
        let mut report = run.report.take();
        report.copies = compare_copies(&run.nodes.borrow());
        report.repacked = count_repacked(&run.nodes.borrow());
        report.failed_starts = run.nodes.borrow().failed_starts;
        report.acknowledged = clients.acknowledged();
        report.simulated_s = world.clock().now().as_secs();
        (report, world.trace().text(), world.trace().digest())
    })
}

mod slow {
    mod durability {
        use super::super::*;

        #[test]
        fn clusters_keep_what_they_acknowledged_and_become_well() {
            let total = Mutex::new(Report::default());
            let real = Env::real();
            let began = real.now();
            let seeds = seeds::all("clusters", SEEDS.count(), |seed| {
                let (report, ..) = run(seed, OPERATED);
                let faults: u64 = report.faults.values().sum();
                assert!(faults >= FAULTS_MIN, "{report:?}");
                assert!(report.acknowledged >= ACKNOWLEDGED_MIN, "{report:?}");
                total.lock().add(report);
            });
            let took = real.now() - began;
            let total = total.into_inner();
            println!("{seeds} seeds in {took:.0?}: {total:#?}");
            assert!(total.repacked > 0 || seeds < SEEDS.short, "no repack");
        }
    }

    mod seeded {
        use super::super::*;

        #[test]
        fn clusters_keep_records_and_order_through_mishaps() {
            let total = Mutex::new(Report::default());
            let seeds = seeds::all("mishaps", mishaps::SEEDS.count(), |seed| {
                let report = mishaps::run(seed);
                total.lock().add(report);
            });
            let total = total.into_inner();
            println!("{seeds} seeds: {total:#?}");
            for what in mishaps::EFFECTS {
                assert!(
                    total.faults.get(what) > Some(&0) || seeds < mishaps::SEEDS.long,
                    "no {what}"
                );
            }
        }
    }
}

/// Without moves, segments stay where the faults have left them. The seeds are as good as any others.
#[test]
#[ignore = "long: run by `make test-long`"]
fn unoperated_clusters_survive_five_fault_schedules() {
    let scenario = Scenario {
        is_operated: false,
        ..OPERATED
    };
    for seed in [290, 873, 1749, 7521, 8086] {
        run(seed, scenario);
    }
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn clusters_repeat_their_history() {
    let scenario = Scenario {
        faults: FAULTS_COMPARED,
        is_traced: true,
        ..OPERATED
    };
    for seed in mainstem_simulation::seeds(1) {
        let ((_, one, digest), (_, other, again)) = (run(seed, scenario), run(seed, scenario));
        compare_histories(seed, &one, &other);
        assert_eq!(digest, again);
    }
}

/// Fails with the lines around the first difference.
fn compare_histories(seed: u64, one: &str, other: &str) {
    let differs = one.lines().zip(other.lines()).position(|(a, b)| a != b);
    if let Some(at) = differs {
        let lines = |text: &str| {
            let lines: Vec<_> = text.lines().skip(at.saturating_sub(5)).take(10).collect();
            lines.join("\n")
        };
        panic!(
            "seed {seed} differs in line {at}:\n{}\n\n{}",
            lines(one),
            lines(other)
        );
    }
}
