//! Tiered topics under the faults of the cluster test and those of the store: no record is lost between
//! the brokers and the store, and nothing is left behind in either.
//!
//! Half of the seeds run the plain workload and half the transactional one, each with its own
//! checks. In every third seed the clients use only two gateways. The test also checks that:
//!
//! - At every change of the metadata or the store, the committed manifest covers all offsets from
//!   the log start to the local start, and every object that it names exists and was stored intact.
//!   No key but `store.json` is written twice.
//! - Every read returns exactly the records of its range. No reader is told of damage, or gets
//!   OFFSET_OUT_OF_RANGE at or above the log start. Total retention deletes neither too much nor
//!   too little.
//! - While only the store is down, writes of both protocols are acknowledged.
//! - After the faults, every sealed segment is tiered, local retention holds, and no broker keeps a
//!   dropped file outside its trash. The store holds only what the manifests name, except for an
//!   object that appeared more than a sweep interval after its topic was deleted.

mod audit;
mod clients;
mod deleters;
mod faults;
mod power_cuts;
mod replayer;
mod rot;

use std::{cell::Cell, collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_config::Config;
use mainstem_env::Clock as _;
use mainstem_simulation::{HostId, Seeds, SimFs, World};
use parking_lot::Mutex;

pub(super) use self::faults::disturb;
use self::{audit::Audit, clients::Clients};
use super::{
    FAULTS_COMPARED, HEALS, Run, compare_histories, is_always, steps, until_well,
    watch::compare_copies,
};
use crate::{
    kafka::{Kafka, NONE, batch},
    node,
    nodes::Nodes,
    seeds,
    store::SimStore,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 2, long: 8 };
/// How long faults happen.
const FAULTS: Duration = Duration::from_secs(40);
/// A run that takes longer, in virtual time, has a client that waits for ever.
const RUN_MAX: Duration = Duration::from_secs(400);
/// As in [`FLAGS`].
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Far below the smallest value of the key, so that a run fills the cache.
const CACHE_BYTES: u64 = 128 << 10;

/// Keys of all nodes.
pub(super) const FLAGS: &[(&str, &str)] = &[
    ("remote.log.storage.system.enable", "true"),
    ("remote.log.manager.task.interval.ms", "300"),
    ("remote.log.manager.task.retry.backoff.max.ms", "1000"),
    ("mainstem.tier.pack.bytes", "40000"),
    ("mainstem.tier.pack.wait.ms", "3000"),
    ("mainstem.tier.sweep.interval.ms", "2000"),
    ("log.retention.check.interval.ms", "500"),
    ("log.segment.delete.delay.ms", "500"),
];

/// A leader is fenced before its connections time out, so a commit that it has sent can still arrive.
pub(super) const CLUSTER_FLAGS: &[(&str, &str)] = &[
    ("mainstem.tier.url", "file:///simulated"),
    ("broker.session.timeout.ms", "1500"),
    // The scrub must take no fault of a request for damage.
    ("mainstem.tier.scrub.interval.ms", "10000"),
];

const COMMITS: &str = "commits";
const DROPS: &str = "drops";
const STORE_READS: &str = "fetches below the local start";
const STALE_COMMITS: &str = "stale commits rejected";
const REPACKS: &str = "segments repacked";
const ORPHANS: &str = "orphans swept";

/// The configs of a topic.
type Configs = Vec<(&'static str, &'static str)>;
/// How often each thing has happened.
type Counts = BTreeMap<&'static str, u64>;

fn has_transactions(seed: u64) -> bool {
    (seed ^ seed >> 3) % 2 == 1
}

/// The other seeds show that no fault of a request is taken for damage.
fn has_rot(seed: u64) -> bool {
    seed % 2 == 1
}

/// The nodes of the cluster test with a store, and in every third seed with two gateways.
fn cluster(world: &World, store: &SimStore) -> Run {
    let run = Run::with_configs(world, world.seed(), |count, flags| {
        let flags = [flags, FLAGS, CLUSTER_FLAGS].concat();
        let gateways = if world.seed() % 3 == 1 { 2 } else { 0 };
        let mut configs = node::configs(count, &flags);
        configs.extend(node::gateways(count, gateways, &flags));
        for config in &mut configs {
            Arc::<Config>::make_mut(config).tier.cache_bytes = CACHE_BYTES;
        }
        configs
    });
    run.nodes.borrow_mut().store = Some(store.clone());
    run
}

/// All faults, for so long; then all must be well again.
async fn happen(world: &World, run: &Run, store: &SimStore, lasts: Duration) {
    let hosts = run.nodes.borrow().hosts();
    let steps = steps(world, &hosts, lasts, is_always(world.seed()));
    tokio::join!(
        Box::pin(run.inject(steps)),
        disturb(world, store, &hosts, lasts),
        faults::ambush(world, run, store, lasts),
    );
    until_well(&run.nodes, HEALS).await;
    run.stops.set(true);
}

/// One seed; what was counted, and with `keep` the history.
fn run(seed: u64, faults: Duration, keep: bool) -> (Counts, String) {
    mainstem_simulation::run(seed, |world| async move {
        if keep {
            world.trace().keep();
        }
        let store = SimStore::new(&world);
        let run = cluster(&world, &store);
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let audit = Audit::new(&world, &run, &store);
        let mut clients = Clients::new(&world, has_transactions(seed));
        let (written, phase) = (Default::default(), Cell::new("the start"));
        let work = Box::pin(async {
            Box::pin(clients.begin(&door)).await;
            phase.set("the faults");
            let faults = async {
                faults::write_through_outage(&world, &store, &written).await;
                Box::pin(happen(&world, &run, &store, faults)).await;
            };
            let rot = async {
                if has_rot(seed) {
                    Box::pin(rot::survive(&door, &audit, world.dice(8300))).await;
                }
            };
            tokio::join!(
                faults,
                rot,
                run.watch(is_always(seed)),
                Box::pin(clients.live(&door, &audit, &run.stops, &written)),
            );
            phase.set("the last writes");
            Box::pin(clients.finish(&door)).await;
            audit.until_settled().await;
            phase.set("the last reads");
            Box::pin(clients.check(&door, &audit)).await;
            Box::pin(clients.trim(&door, &audit)).await;
            audit.until_settled().await;
        });
        tokio::select! {
            biased;
            () = Box::pin(audit.watch()) => {}
            () = work => {}
            () = world.clock().sleep(RUN_MAX) => panic!("a client hangs in {}", phase.get()),
        }
        compare_copies(&run.nodes.borrow());
        let mut counts = Box::pin(audit.finish(&door.clients)).await;
        counts.extend(run.report.take().faults);
        counts.insert("simulated seconds", world.clock().now().as_secs());
        (counts, world.trace().text())
    })
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn tiered_clusters_keep_their_history_and_leave_nothing_behind() {
            let total = Mutex::new(Counts::new());
            let seeds = seeds::all("tier", SEEDS.count(), |seed| {
                let (counts, _) = run(seed, FAULTS, false);
                for what in [COMMITS, DROPS, STORE_READS] {
                    assert!(counts.get(what) >= Some(&10), "few {what}: {counts:?}");
                }
                for (what, count) in counts {
                    *total.lock().entry(what).or_default() += count;
                }
            });
            let total = total.into_inner();
            println!("{seeds} seeds: {total:#?}");
            for (what, within) in [
                (ORPHANS, SEEDS.short),
                (REPACKS, SEEDS.short),
                (STALE_COMMITS, SEEDS.long),
            ] {
                assert!(total.get(what) > Some(&0) || seeds < within, "no {what}");
            }
        }
    }
}

/// The seed is as good as any other.
#[test]
#[ignore = "long: run by `make test-long`"]
fn tiered_clusters_survive_one_more_fault_schedule() {
    run(40, FAULTS, false);
}

/// The segment is too small for a pack, so only its age makes it due.
#[test]
fn segment_is_uploaded_after_the_clock_is_set_back() {
    mainstem_simulation::run(1, |world| async move {
        let (mut nodes, host) = (Nodes::new(&world, vec![node::config(FLAGS)]), HostId(1));
        nodes.start(host);
        let node = nodes.started(host).await;
        let mut kafka = Kafka::connect(&node).await.unwrap();
        let tiered = [("remote.storage.enable", "true")];
        assert_eq!(kafka.create("t", &tiered).await, Ok(NONE));
        // The second batch rolls the segment.
        for _ in 0..2 {
            let batch = batch(&["x".repeat(10_000)], None, node.env.wall_ms());
            kafka.send_batch("t", -1, batch).await.unwrap();
            assert_eq!(kafka.produced().await.unwrap().0, NONE);
        }
        let untiered = || {
            let image = node.broker.image();
            image.topic("t").unwrap().partitions[0].untiered().count()
        };
        world.clock().sleep(Duration::from_secs(1)).await;
        assert_eq!(untiered(), 1);
        world.host_clock(host).jump(-3_600_000);
        world.clock().sleep(Duration::from_secs(5)).await;
        assert_eq!(untiered(), 0);
    });
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn tiered_clusters_repeat_their_history() {
    // By default one with gateways.
    let seed = mainstem_simulation::seeds(2).end - 1;
    let [one, other] = [(); 2].map(|()| run(seed, FAULTS_COMPARED, true));
    compare_histories(seed, &one.1, &other.1);
    assert!(one == other, "seed {seed}: {:?}, {:?}", one.0, other.0);
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "long: run by `make test-long`"]
fn planted_drop_before_commit_is_caught() {
    use mainstem_metadata::rules::{Rule, without};

    let _off = without(&[Rule::DROP_ONLY_IF_TIERED]);
    let failure = std::panic::catch_unwind(|| run(0, FAULTS, false)).expect_err("it is caught");
    let message = failure.downcast_ref::<String>().expect("a message");
    assert!(message.contains(audit::LOST), "{message}");
}
