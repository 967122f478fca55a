//! Devices publish to one partition, and eight workers of a Kafka share group work it off, while workers,
//! leaders and coordinators are killed and cut off, and segments roll and are repacked. Every record is
//! accepted or exhausted, and none returns after a confirmed accept (I-SHARE-1, 5 and 6).

mod thin_line;
#[cfg(debug_assertions)]
mod violations;
mod worker;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use futures_util::future::join_all;
use kafka_protocol::messages::{
    IncrementalAlterConfigsRequest,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
};
use mainstem_record::TopicId;
use mainstem_simulation::{Seeds, SimFs};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::worker::Worker;
use super::{
    HEALS, LOOK, Run,
    clients::{FINISHES, PAUSE, go_on, read},
    is_always, steps, until_well,
};
use crate::{
    actors::{Publisher, Records},
    kafka::{Kafka, NONE, text},
    node::{self, Door},
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 2, long: 8 };
/// How long faults happen.
const FAULTS: Duration = Duration::from_secs(20);
const GROUP: &str = "pool";
const TOPIC: &str = "jobs";
const WORKERS: u64 = 8;
const DELIVERIES_MAX: i16 = 10;
/// So many of a record's last deliveries may be lost on their way to a worker.
const UNSEEN_MAX: i16 = 3;
const RECORDS_MIN: usize = 50;
/// The resource type of a group's configs.
const GROUP_RESOURCE: i8 = 32;

pub(super) const FLAGS: &[(&str, &str)] = &[
    ("group.share.delivery.count.limit", "10"),
    ("group.share.min.record.lock.duration.ms", "1000"),
    ("group.share.record.lock.duration.ms", "3000"),
    ("group.share.partition.max.record.locks", "100"),
    ("share.coordinator.state.topic.num.partitions", "1"),
    ("log.cleaner.backoff.ms", "2000"),
];

/// What the workers know of a record.
#[derive(Debug, Default)]
struct Job {
    value: String,
    /// The highest delivery count.
    deliveries: i16,
    /// The accepts that were sent and not rejected.
    accepts: u32,
    /// When the first accept was confirmed.
    confirmed: Option<Duration>,
}

/// By offset.
type Jobs = RefCell<BTreeMap<i64, Job>>;

#[derive(Debug, Default)]
pub(super) struct Totals {
    accepted: usize,
    exhausted: usize,
    repeated: usize,
    epochs: i32,
}

/// Creates the topic as a device does, and lets the group start at its beginning.
async fn begin(run: &Run, door: &Door, device: &mut Publisher) -> TopicId {
    device.live(door, 1).await;
    let config = AlterableConfig::default()
        .with_name(text("share.auto.offset.reset"))
        .with_value(Some(text("earliest")));
    let group = AlterConfigsResource::default()
        .with_resource_type(GROUP_RESOURCE)
        .with_resource_name(text(GROUP))
        .with_configs(vec![config]);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![group]);
    let mut kafka = loop {
        // A node may have yet to join.
        if let Ok(kafka) = Kafka::connect(door).await {
            break kafka;
        }
    };
    let response = kafka.call(1, &request).await.unwrap();
    assert_eq!(response.responses[0].error_code, NONE);
    door.clients.sleep(LOOK * 2).await;
    let image = run.nodes.borrow().living()[0].2.broker.image();
    image.topic(TOPIC).unwrap().id
}

/// Waits until the stored start offset has passed every record. Returns the records.
async fn finish(run: &Run, door: &Door, devices: &mut [Publisher; 2]) -> Records {
    let env = &door.clients;
    for device in devices {
        let finished = env.timeout(FINISHES, device.live(door, 0)).await;
        finished.expect("everything is answered when all is well");
    }
    let (records, deadline) = (read(door, TOPIC).await, env.now() + FINISHES * 4);
    let node = run.nodes.borrow().living().remove(0).2;
    loop {
        let offsets = node.broker.shares().states().read(GROUP).await.unwrap();
        if records.range(offsets[0].start.0..).next().is_none() {
            return records;
        }
        assert!(env.now() < deadline, "the group is stuck at {offsets:?}");
        env.sleep(PAUSE).await;
    }
}

fn check(records: &Records, jobs: &BTreeMap<i64, Job>, totals: &mut Totals) {
    assert!(records.len() >= RECORDS_MIN, "{} records", records.len());
    for (offset, value) in records {
        let job = jobs.get(offset);
        let job = job.unwrap_or_else(|| panic!("offset {offset} is skipped"));
        assert_eq!(job.value, *value, "offset {offset}");
        let is_exhausted = job.deliveries + UNSEEN_MAX >= DELIVERIES_MAX;
        assert!(
            job.accepts > 0 || is_exhausted,
            "offset {offset} is dropped: {job:?}"
        );
        totals.accepted += usize::from(job.accepts > 0);
        totals.exhausted += usize::from(job.accepts == 0);
        totals.repeated += usize::from(job.deliveries > 1);
    }
}

/// Devices publish and workers work until the run stops. Then every record must be accounted for.
pub(super) async fn work(run: &Run, door: &Door) -> Totals {
    Box::pin(work_and_tell(run, door, &Notify::new())).await
}

/// As [`work`]. `has_begun` is notified when the topic and the group's configs exist.
async fn work_and_tell(run: &Run, door: &Door, has_begun: &Notify) -> Totals {
    let (world, env) = (run.nodes.borrow().world.clone(), &door.clients);
    let mut devices =
        [("one", 1), ("two", 2)].map(|(id, qos)| Publisher::new(id, TOPIC, qos, world.seed()));
    let topic = Box::pin(begin(run, door, &mut devices[0])).await;
    has_begun.notify_one();
    let (jobs, is_done) = (Jobs::default(), Cell::new(false));
    let workers = (0..WORKERS).map(|number| {
        let worker = Worker::new(number, topic, world.dice(9000 + number), &jobs);
        Box::pin(worker.live(door, &is_done))
    });
    let publishing = async {
        let [one, two] = &mut devices;
        tokio::join!(
            Box::pin(go_on(env, &run.stops, async || one.live(door, 8).await)),
            Box::pin(go_on(env, &run.stops, async || two.live(door, 8).await)),
        );
        let records = Box::pin(finish(run, door, &mut devices)).await;
        is_done.set(true);
        records
    };
    let (records, _) = tokio::join!(Box::pin(publishing), join_all(workers));
    devices.iter().for_each(|device| device.check(&records));
    let mut totals = Totals::default();
    check(&records, &jobs.borrow(), &mut totals);
    totals
}

/// Every third seed goes through two gateways.
fn run(seed: u64, totals: &Mutex<Totals>) {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::with_configs(&world, seed, |count, flags| {
            let (flags, gateways) = ([flags, FLAGS].concat(), u16::from(seed % 3 == 1) * 2);
            [
                node::configs(count, &flags),
                node::gateways(count, gateways, &flags),
            ]
            .concat()
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let hosts = run.nodes.borrow().hosts();
        let steps = steps(&world, &hosts, FAULTS, is_always(seed));
        let has_begun = Notify::new();
        let happening = async {
            has_begun.notified().await;
            let faults = async {
                run.inject(steps).await;
                until_well(&run.nodes, HEALS).await;
                run.stops.set(true);
            };
            tokio::join!(Box::pin(faults), Box::pin(run.watch(is_always(seed))));
        };
        let working = Box::pin(work_and_tell(&run, &door, &has_begun));
        let ((), own) = tokio::join!(happening, working);
        let mut totals = totals.lock();
        totals.accepted += own.accepted;
        totals.exhausted += own.exhausted;
        totals.repeated += own.repeated;
        let image = run.nodes.borrow().living()[0].2.broker.image();
        totals.epochs += image.topic(TOPIC).unwrap().partitions[0].epoch().0;
    });
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn clusters_keep_every_record_of_a_share_group_until_it_is_accepted_or_exhausted() {
            let totals = Mutex::new(Totals::default());
            let seeds = seeds::all("shares", SEEDS.count(), |seed| run(seed, &totals));
            let totals = totals.into_inner();
            println!("{seeds} seeds: {totals:?}");
            let has_retried = totals.exhausted > 0 && totals.repeated > totals.exhausted;
            let has_rolled = totals.accepted > totals.exhausted && totals.epochs > 0;
            assert!((has_retried && has_rolled) || seeds < SEEDS.short);
        }
    }
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "long: run by `make test-long`"]
fn planted_share_bug_is_caught() {
    use mainstem_broker::Shares;

    const SEEDS_MAX: u64 = 64;
    Shares::plant_early_acknowledgement(true);
    let failed = seeds::first_failure(SEEDS_MAX, |seed| run(seed, &Mutex::default()));
    Shares::plant_early_acknowledgement(false);
    let seed = failed.expect("an accept that is confirmed before it is durable is not caught");
    run(seed, &Mutex::default());
}
