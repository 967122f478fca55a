//! The clients of a tiered cluster: those of one of the other cluster tests, on tiered topics, and
//! those that live off history.

use std::{cell::Cell, time::Duration};

use mainstem_simulation::{Dice, World};

use super::{
    Configs,
    audit::Audit,
    deleters::{EXPIRING, Expiring, RETENTION_BYTES, delete_records, recreate},
    replayer::{Content, Replayer},
};
use crate::{
    actors::{Idempotent, Publisher, Subscriber},
    cluster::{
        self,
        clients::{PATIENCE, PAUSE, go_on},
        transactions,
    },
    kafka::Kafka,
    node::Door,
};

/// Written by Kafka producers, and by MQTT publishers.
const HISTORY: &str = "history";
const ARCHIVE: &str = "archive";
/// The part of [`ARCHIVE`] that few segments have a message of.
const RARE: &str = "archive/rare";
/// The longest that a client is offline or idle; many times as long as its records stay local.
const ABSENCE_MS_MAX: u64 = 25_000;

/// The clients of another test.
enum Workload {
    Plain(Box<cluster::Clients>),
    Transactions(Box<transactions::Clients>),
}

pub(super) struct Clients {
    dice: Dice,
    /// Of all topics but [`HISTORY`] and [`EXPIRING`].
    configs: Configs,
    topics: Vec<(&'static str, Configs)>,
    workload: Workload,
    /// A steady one, and one whose last batch is in the store when it sends the next.
    producers: [Idempotent; 2],
    /// A steady one, and that of [`RARE`].
    publishers: [Publisher; 2],
    /// Persistent sessions of [`ARCHIVE`] and of [`RARE`], which are mostly offline.
    sleepers: [Subscriber; 2],
    /// Of [`HISTORY`], and of a topic of the workload.
    replayers: [Replayer; 2],
    expiring: Expiring,
}

/// The configs of a tiered topic with little local retention.
fn tiered(dice: &mut Dice) -> Configs {
    let local_bytes = ["0", "16384", "40000"][dice.index(3)];
    let mut configs = vec![
        ("remote.storage.enable", "true"),
        ("segment.bytes", "16384"),
        ("local.retention.bytes", local_bytes),
    ];
    if dice.one_in(2) {
        configs.push(("local.retention.ms", "1500"));
    }
    configs
}

/// As [`go_on`], with long pauses.
async fn now_and_then(
    door: &Door,
    stops: &Cell<bool>,
    mut dice: Dice,
    mut turn: impl AsyncFnMut(),
) {
    let env = &door.clients;
    let mut due = env.now();
    go_on(env, stops, async || {
        if env.now() >= due {
            due = env.now() + Duration::from_millis(dice.below(ABSENCE_MS_MAX));
            turn().await;
        }
    })
    .await;
}

// === impl Clients ===

impl Clients {
    pub(super) fn new(world: &World, has_transactions: bool) -> Self {
        let mut dice = world.dice(8100);
        let (mut configs, mut history) = (tiered(&mut dice), tiered(&mut dice));
        configs.push(("mqtt.history.compression", "gzip"));
        // Hundreds of segments, so that the manifest needs pages.
        if dice.one_in(6) {
            history.push(("segment.ms", "1"));
        }
        let mut expiring = tiered(&mut dice);
        expiring.push(("retention.bytes", RETENTION_BYTES));
        let (workload, names, content) = if has_transactions {
            let workload = Workload::Transactions(transactions::Clients::new(world).into());
            (workload, &transactions::TOPICS[..], Content::Transactions)
        } else {
            let workload = Workload::Plain(cluster::Clients::new(world).into());
            (workload, &cluster::Clients::TOPICS[..], Content::Other)
        };
        let others = names.iter().chain([&ARCHIVE]);
        let mut topics: Vec<_> = others.map(|name| (*name, configs.clone())).collect();
        topics.extend([(HISTORY, history.clone()), (EXPIRING, expiring.clone())]);
        Self {
            workload,
            producers: ["steady", "idle"]
                .map(|name| Idempotent::new(name, HISTORY, &history, dice.next_u64())),
            publishers: [("bulk", "archive/bulk"), ("rare", RARE)]
                .map(|(name, topic)| Publisher::new(name, topic, 2, dice.next_u64())),
            sleepers: [
                Subscriber::new("sleeper", &[(ARCHIVE, 1)]),
                Subscriber::new("picky", &[(RARE, 2)]),
            ],
            replayers: [
                Replayer::new(HISTORY, &history, Content::Timed, dice.next_u64()),
                Replayer::new(names[0], &configs, content, dice.next_u64()),
            ],
            expiring: Expiring::new(&expiring, &mut dice),
            topics,
            configs,
            dice,
        }
    }

    /// Creates the topics and the subscriptions, before any fault.
    pub(super) async fn begin(&mut self, door: &Door) {
        for (topic, configs) in &self.topics {
            while Kafka::leading(door, topic, configs).await.is_err() {
                door.clients.sleep(PAUSE / 10).await;
            }
        }
        for sleeper in &mut self.sleepers {
            sleeper.begin(door).await;
        }
        if let Workload::Transactions(clients) = &mut self.workload {
            Box::pin(clients.begin(door)).await;
        }
    }

    /// They work until they are told to stop. `written` counts the acknowledgements of a steady
    /// producer and of a steady publisher.
    pub(super) async fn live(
        &mut self,
        door: &Door,
        audit: &Audit<'_>,
        stops: &Cell<bool>,
        written: &[Cell<usize>; 2],
    ) {
        let env = &door.clients;
        let ([steady, idle], [bulk, rare]) = (&mut self.producers, &mut self.publishers);
        let ([sleeper, picky], [first, second]) = (&mut self.sleepers, &mut self.replayers);
        let [a, b, c, d, e] = std::array::from_fn(|_| self.dice.fork());
        let workload = async {
            match &mut self.workload {
                Workload::Plain(clients) => Box::pin(clients.live(door, stops)).await,
                Workload::Transactions(clients) => Box::pin(clients.live(door, stops)).await,
            }
        };
        let visit = async |subscriber: &mut Subscriber| {
            let online = subscriber.live(door, |_| false);
            let _ = env.timeout(PATIENCE / 3, online).await;
        };
        let replay = async |replayer: &mut Replayer| {
            let _ = replayer.pass(door, audit).await;
        };
        tokio::join!(
            workload,
            go_on(env, stops, async || {
                steady.live(door, 4).await;
                written[0].set(steady.acknowledged());
            }),
            go_on(env, stops, async || {
                bulk.live(door, 6).await;
                written[1].set(bulk.promised());
            }),
            now_and_then(door, stops, a, async || idle.live(door, 2).await),
            now_and_then(door, stops, b, async || rare.live(door, 2).await),
            now_and_then(door, stops, c, async || visit(sleeper).await),
            now_and_then(door, stops, d, async || visit(picky).await),
            go_on(env, stops, async || replay(first).await),
            go_on(env, stops, async || replay(second).await),
            Box::pin(self.expiring.live(door, audit, stops)),
            Box::pin(recreate(door, audit, &self.configs, (e, stops))),
        );
    }

    /// All is well: everything that is in flight is answered, and the workload passes its own checks.
    pub(super) async fn finish(&mut self, door: &Door) {
        let [steady, idle] = &mut self.producers;
        for producer in [steady, idle, &mut self.expiring.producer] {
            producer.live(door, 1).await;
        }
        for publisher in &mut self.publishers {
            publisher.live(door, 1).await;
        }
        match &mut self.workload {
            Workload::Plain(clients) => Box::pin(clients.check(door)).await,
            Workload::Transactions(clients) => drop(Box::pin(clients.check(door)).await),
        }
    }

    /// Every reader has got what was written, and gets it once more.
    pub(super) async fn check(&mut self, door: &Door, audit: &Audit<'_>) {
        for replayer in &mut self.replayers {
            let all = replayer.read_all(door, audit, 0).await;
            replayer.check(&all);
            if replayer.topic == HISTORY {
                self.producers.iter().for_each(|one| one.check(&all));
            }
        }
        Box::pin(self.expiring.check(door, audit)).await;
        let mut archive = Replayer::new(ARCHIVE, &self.configs, Content::Other, 0);
        let all = archive.read_all(door, audit, 0).await;
        self.publishers.iter().for_each(|one| one.check(&all));
        let all: Vec<String> = all.into_values().collect();
        let expected = [&all[..], self.publishers[1].sent()];
        for (sleeper, expected) in self.sleepers.iter_mut().zip(expected) {
            let has_last =
                |sleeper: &Subscriber| sleeper.has(ARCHIVE, &expected[expected.len() - 1..]);
            let caught_up = sleeper.live(door, has_last);
            let _ = door
                .clients
                .timeout(cluster::clients::FINISHES, caught_up)
                .await;
            sleeper.check(ARCHIVE, expected);
        }
    }

    /// Deletes the older part of the longest history; the rest stays readable.
    pub(super) async fn trim(&mut self, door: &Door, audit: &Audit<'_>) {
        let offset = self.dice.below(audit.bounds(HISTORY).local_start as u64) as i64;
        while delete_records(door, HISTORY, offset).await.is_err() {
            door.clients.sleep(PAUSE).await;
        }
        audit.until_settled().await;
        let read = self.replayers[0].read_all(door, audit, 0).await;
        let mut all = self.producers[0].records();
        all.extend(self.producers[1].records());
        assert!(read == all.split_off(&offset), "{HISTORY} from {offset} on");
    }
}
