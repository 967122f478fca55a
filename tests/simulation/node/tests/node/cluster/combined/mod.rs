//! Features that work alone can still harm each other. So each seed switches on a random subset of them, and
//! runs their clients together under the faults of the cluster test. Each keeps the promises of its own test.

mod backups;
mod clocks;
mod half_working;
mod link;
mod routes;
mod schemas;
mod sparkplug;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use mainstem_env::Clock as _;
use mainstem_simulation::{Dice, Fault, HostId, Seeds, SimFs, World};
use parking_lot::Mutex;

use super::{
    HEALS, Run, clients::Clients, delayed, half_working::names, is_always, mishaps::replicas,
    operator::Operator, presence, shares, steps, tier, transactions, until_well, victim,
    watch::compare_copies,
};
use crate::{
    node::{self, Door, Node},
    seeds,
    store::SimStore,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 2, long: 12 };
/// The clients have their topics and sessions by then, and the faults begin.
const WARM_UP: Duration = Duration::from_secs(6);
const FAULTS: Duration = Duration::from_secs(20);
/// A run that takes longer, in virtual time, has a client that waits for ever.
const RUN_MAX: Duration = Duration::from_secs(600);

/// Whatever deletes by age looks often, so that a wrong age would show.
const FLAGS: &[(&str, &str)] = &[
    ("log.retention.check.interval.ms", "1000"),
    ("offsets.retention.check.interval.ms", "1000"),
    ("log.cleaner.backoff.ms", "2000"),
];

/// Every new topic is tiered, and keeps little on the brokers.
const TIER_FLAGS: &[(&str, &str)] = &[
    ("mainstem.tier.new.topics", "true"),
    ("log.local.retention.bytes", "65536"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Feature {
    /// Producers, consumers, sessions, shared subscriptions and retained messages.
    Basics,
    Transactions,
    ShareGroups,
    Presence,
    Delayed,
    Routes,
    Link,
    Backups,
    Tier,
    Gateways,
    /// Drains, reassignments, and nodes that join and leave.
    Operator,
    ClockSteps,
    TextHeaders,
    /// Cuts of any shape, wrong MTUs, thin lines and slow disks.
    HalfWorking,
    /// The nodes know each other by host names, and two swap their addresses.
    Names,
    /// One node returns with damaged active segments.
    DamagedSegments,
    Sparkplug,
    /// Checking, dead letters, and framing that comes and goes.
    Schemas,
}

impl Feature {
    const ALL: [Self; 18] = [
        Self::Basics,
        Self::Transactions,
        Self::ShareGroups,
        Self::Presence,
        Self::Delayed,
        Self::Routes,
        Self::Link,
        Self::Backups,
        Self::Tier,
        Self::Gateways,
        Self::Operator,
        Self::ClockSteps,
        Self::TextHeaders,
        Self::HalfWorking,
        Self::Names,
        Self::DamagedSegments,
        Self::Sparkplug,
        Self::Schemas,
    ];

    fn flags(self) -> Vec<(&'static str, &'static str)> {
        match self {
            Self::ShareGroups => shares::FLAGS.to_vec(),
            Self::Presence => vec![("mqtt.presence.enable", "true")],
            Self::Delayed => vec![("mqtt.emqx.topics", "true")],
            Self::TextHeaders => vec![("mqtt.header.format", "text")],
            Self::Sparkplug => vec![("mqtt.sparkplug.metrics.topic", sparkplug::METRICS)],
            Self::Tier => [tier::FLAGS, tier::CLUSTER_FLAGS, TIER_FLAGS].concat(),
            _ => Vec::new(),
        }
    }
}

/// Each feature is on in half of the seeds.
fn features(world: &World) -> Vec<Feature> {
    let mut dice = world.dice(9500);
    let mut features = Feature::ALL.to_vec();
    features.retain(|_| dice.one_in(2));
    // The operator of the cluster test knows only brokers.
    if features.contains(&Feature::Operator) {
        features.retain(|feature| *feature != Feature::Gateways);
    }
    features
}

/// A broker that runs now, chosen at random.
fn any_broker(run: &Run, dice: &mut Dice) -> Option<Arc<Node>> {
    let living = run.nodes.borrow().living().into_iter();
    let mut brokers: Vec<_> = living
        .filter(|(.., node)| !node.broker.kafka().is_gateway())
        .collect();
    (!brokers.is_empty()).then(|| brokers.swap_remove(dice.index(brokers.len())).2)
}

fn cluster(world: &World, features: &[Feature], store: &SimStore) -> Run {
    let has = |feature| features.contains(&feature);
    let run = Run::with_configs(world, world.seed(), |count, flags| {
        let own: Vec<_> = features
            .iter()
            .flat_map(|feature| feature.flags())
            .collect();
        let flags = [flags, FLAGS, &own].concat();
        let mut configs = node::configs(count, &flags);
        if has(Feature::Gateways) {
            configs.extend(node::gateways(count, 2, &flags));
        }
        if has(Feature::Operator) {
            configs.push(node::joining(count, &flags));
        }
        if has(Feature::Names) {
            names::configure(world, &mut configs);
        }
        configs
    });
    if has(Feature::Operator) {
        run.nodes.borrow_mut().hold_back_last();
    }
    if has(Feature::Tier) {
        run.nodes.borrow_mut().store = Some(store.clone());
    }
    run
}

/// The faults, and what the operator does meanwhile. Afterwards all is well, and the clients are told to stop.
async fn happen(run: &Run, door: &Door, features: &[Feature], store: &SimStore) {
    let has = |feature| features.contains(&feature);
    let world = run.nodes.borrow().world.clone();
    let always = is_always(world.seed());
    let mut hosts = run.nodes.borrow().hosts();
    hosts.extend(run.nodes.borrow().spare());
    let mut steps = steps(&world, &hosts, FAULTS, always);
    if has(Feature::Delayed) {
        // A small step back makes a delayed message late by that step, which outlasts a run.
        steps.retain(|step| !matches!(step.fault, Fault::Drift(..) | Fault::Jump(..)));
    }
    door.clients.sleep(WARM_UP).await;
    if has(Feature::ClockSteps) {
        clocks::step_all_ahead(run, &hosts).await;
    }
    let victim = victim(&steps);
    let loses_data = !always || has(Feature::DamagedSegments);
    let mut operator = Operator::new(run, door.clients.clone(), loses_data.then_some(victim));
    let mut faults = vec![run.inject(steps).boxed_local()];
    if has(Feature::Operator) {
        faults.push(operator.operate(FAULTS).boxed_local());
    }
    if has(Feature::Tier) {
        faults.push(tier::disturb(&world, store, &hosts, FAULTS).boxed_local());
    }
    if has(Feature::ClockSteps) {
        faults.push(clocks::pause_for_long(run, FAULTS).boxed_local());
        faults.push(clocks::disturb(&world, &hosts, FAULTS).boxed_local());
    }
    if has(Feature::HalfWorking) {
        faults.push(half_working::disturb(run, &hosts, FAULTS).boxed_local());
    }
    if has(Feature::Names) {
        faults.push(half_working::swap_addresses(&world, &hosts, FAULTS).boxed_local());
    }
    if has(Feature::DamagedSegments) {
        faults.push(damage_segments(run, victim).boxed_local());
    }
    join_all(faults).await;
    if has(Feature::ClockSteps) {
        clocks::synchronise(&world, &hosts);
    }
    if has(Feature::Operator) {
        Box::pin(operator.settle()).await;
    }
    until_well(&run.nodes, HEALS).await;
    run.stops.set(true);
}

/// Damages the active segments of `victim` at a random moment of the faults, if it has any then.
async fn damage_segments(run: &Run, victim: HostId) {
    let world = run.nodes.borrow().world.clone();
    let mut dice = world.dice(9005);
    let delay = Duration::from_secs(dice.below(FAULTS.as_secs()));
    world.clock().sleep(delay).await;
    if replicas::damage_active_segments(run, victim, &mut dice).await > 0 {
        count(run, "damaged active segments");
    }
}

async fn basics(run: &Run, door: &Door) {
    let mut clients = Clients::new(&run.nodes.borrow().world);
    Box::pin(clients.live(door, &run.stops)).await;
    clients.may_meet_gaps = run.nodes.borrow().destroyed > 0;
    // The removed nodes are left out.
    let door = run.nodes.borrow().cluster_door(door.clients.clone());
    Box::pin(clients.check(&door)).await;
}

async fn transact(run: &Run, door: &Door, has_operator: bool) {
    let mut clients = transactions::Clients::new(&run.nodes.borrow().world);
    if has_operator {
        clients.allow_gaps();
    }
    Box::pin(clients.begin(door)).await;
    Box::pin(clients.live(door, &run.stops)).await;
    Box::pin(clients.check(door)).await;
}

/// The clients of a feature, which work until they are told to stop and then check its promises.
fn clients<'a>(
    feature: Feature,
    run: &'a Run,
    door: &'a Door,
    features: &[Feature],
) -> Option<LocalBoxFuture<'a, ()>> {
    Some(match feature {
        Feature::Basics => basics(run, door).boxed_local(),
        Feature::Transactions => {
            transact(run, door, features.contains(&Feature::Operator)).boxed_local()
        }
        Feature::ShareGroups => shares::work(run, door).map(drop).boxed_local(),
        Feature::Presence => presence::work(run, door).boxed_local(),
        Feature::Delayed => {
            let checks_times = !features.contains(&Feature::ClockSteps);
            delayed::work(run, door, checks_times)
                .map(drop)
                .boxed_local()
        }
        Feature::Routes => routes::work(run, door).boxed_local(),
        Feature::Sparkplug => sparkplug::work(run, door).boxed_local(),
        Feature::Schemas => schemas::work(run, door).boxed_local(),
        Feature::Link => link::work(run, door).boxed_local(),
        Feature::Backups => backups::work(run, door).boxed_local(),
        Feature::Tier
        | Feature::Gateways
        | Feature::Operator
        | Feature::ClockSteps
        | Feature::TextHeaders
        | Feature::HalfWorking
        | Feature::Names
        | Feature::DamagedSegments => return None,
    })
}

/// One seed. Returns how often each thing has happened.
fn run(seed: u64) -> BTreeMap<String, u64> {
    mainstem_simulation::run(seed, |world| async move {
        let features = features(&world);
        tracing::warn!(?features, "the features of this seed");
        let store = SimStore::new(&world);
        let run = cluster(&world, &features, &store);
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let mut work = vec![
            happen(&run, &door, &features, &store).boxed_local(),
            run.watch(is_always(seed)).boxed_local(),
        ];
        work.extend(
            (features.iter()).filter_map(|feature| clients(*feature, &run, &door, &features)),
        );
        tokio::select! {
            biased;
            _ = join_all(work) => {}
            () = world.clock().sleep(RUN_MAX) => panic!("a client hangs, with {features:?}"),
        }
        compare_copies(&run.nodes.borrow());
        let operations = run.report.take().operations.into_iter();
        let operations = operations.map(|(what, count)| (what.to_owned(), count));
        let features = features
            .iter()
            .map(|feature| (format!("seeds with {feature:?}"), 1));
        operations.chain(features).collect()
    })
}

fn count(run: &Run, what: &'static str) {
    *run.report.borrow_mut().operations.entry(what).or_default() += 1;
}

mod fixed_seeds {
    mod slow {
        use super::super::*;

        /// In this seed a segment is repacked after its upload has timed out, and then its partition gets
        /// another leader.
        #[test]
        fn a_repacked_segment_does_not_put_the_store_ahead() {
            run(142);
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn features_keep_their_promises_together() {
        let total = Mutex::new(BTreeMap::<String, u64>::new());
        let seeds = seeds::all("combined", SEEDS.count(), |seed| {
            for (what, count) in run(seed) {
                *total.lock().entry(what).or_default() += count;
            }
        });
        let total = total.into_inner();
        println!("{seeds} seeds: {total:#?}");
        for what in [backups::RESTORED, routes::CHANGED] {
            assert!(total.contains_key(what) || seeds < SEEDS.long, "no {what}");
        }
    }
}
