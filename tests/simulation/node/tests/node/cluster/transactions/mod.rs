//! Transactional producers of both transaction versions, and `read_committed` consumers of both
//! protocols, under the faults of the cluster test: no write is lost, torn or duplicated, and none that
//! was aborted is read.
//!
//! The producers write across two topics. They commit, abort or abandon their transactions, and
//! leave the last one open to time out. The test checks that:
//!
//! - Every transaction whose commit was acknowledged is read, each record once and in order.
//! - No record is read of a transaction for which no commit was sent.
//! - A transaction whose commit failed is read in both topics or in neither.
//! - The consumers read the same records as one that starts afterwards. So does the subscriber, at
//!   least once and in order.
//! - The group's stable offset is that of the last transaction that committed one and is read.
//! - Every transaction ends, so the last stable offset reaches the high watermark.

pub(super) mod reader;
mod writer;

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use mainstem_simulation::{Seeds, SimFs, World};
use parking_lot::Mutex;

use self::{
    reader::Reader,
    writer::{Fate, Version, Writer},
};
use super::{
    FAULTS, Run,
    clients::{PATIENCE, PAUSE, go_on},
    is_always, steps,
    watch::compare_copies,
};
use crate::{
    actors::{Publisher, Records, Subscriber},
    kafka::Kafka,
    node::Door,
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 1, long: 8 };
/// A transaction writes to one or both.
pub(super) const TOPICS: [&str; 2] = ["debits", "credits"];
/// When all is well, everything ends within this time, a transaction that has to time out included.
const FINISHES: Duration = Duration::from_secs(60);
/// Every seed has at least so many commits, and so many aborts.
const OUTCOMES_MIN: usize = 10;

/// How many transactions had each fate.
type Fates = BTreeMap<Fate, usize>;

pub(super) struct Clients {
    writers: [Writer; 3],
    /// Its records lie between those of the transactions.
    publisher: Publisher,
    readers: [Reader; 2],
    subscriber: Subscriber,
}

// === impl Clients ===

impl Clients {
    pub(super) fn new(world: &World) -> Self {
        let mut dice = world.dice(3000);
        Self {
            writers: [
                Writer::new("classic", Version::One, dice.next_u64()),
                Writer::new("bumping", Version::Two, dice.next_u64()),
                Writer::new("second", Version::Two, dice.next_u64()),
            ],
            publisher: Publisher::new("device", TOPICS[0], 2, dice.next_u64()),
            readers: TOPICS.map(Reader::new),
            subscriber: Subscriber::new("inspector", &TOPICS.map(|topic| (topic, 1))),
        }
    }

    /// Lets the readers pass the gap of an unclean recovery. Every committed record is still expected.
    pub(super) fn allow_gaps(&mut self) {
        for reader in &mut self.readers {
            reader.may_meet_gaps = true;
        }
    }

    /// Creates the topics and the subscriptions, before any fault.
    pub(super) async fn begin(&mut self, door: &Door) {
        let beginning = async {
            for topic in TOPICS {
                while Kafka::leading(door, topic, &[]).await.is_err() {
                    door.clients.sleep(PAUSE).await;
                }
            }
            self.subscriber.begin(door).await;
        };
        let begun = door.clients.timeout(FINISHES, beginning).await;
        begun.expect("a healthy cluster answers");
    }

    pub(super) async fn live(&mut self, door: &Door, stops: &Cell<bool>) {
        let env = &door.clients;
        let Self {
            writers: [one, two, three],
            publisher,
            readers: [debits, credits],
            subscriber,
        } = self;
        tokio::join!(
            Box::pin(one.live(door, stops)),
            Box::pin(two.live(door, stops)),
            Box::pin(three.live(door, stops)),
            go_on(env, stops, async || publisher.live(door, 1).await),
            go_on(env, stops, async || debits.live(door, false).await),
            go_on(env, stops, async || credits.live(door, false).await),
            go_on(env, stops, async || subscriber.live(door, |_| false).await),
        );
    }

    /// All is well: every transaction ends, and all consumers have read what was committed.
    pub(super) async fn check(&mut self, door: &Door) -> Fates {
        let env = &door.clients;
        let published = env.timeout(FINISHES, self.publisher.live(door, 0)).await;
        published.expect("every publish is acknowledged");
        let mut committed: [Records; 2] = Default::default();
        for ((topic, reader), committed) in TOPICS.iter().zip(&mut self.readers).zip(&mut committed)
        {
            let mut late = Reader::new(topic);
            late.may_meet_gaps = reader.may_meet_gaps;
            for reader in [&mut *reader, &mut late] {
                let ended = env.timeout(FINISHES, reader.live(door, true)).await;
                assert!(ended.is_ok(), "{topic}: a transaction hangs");
            }
            reader.check_equals(&late);
            *committed = late.records;
        }
        let mut fates = Fates::new();
        for writer in &mut self.writers {
            writer.fetch_last_offset(door).await;
            writer.check(&committed, &mut fates);
        }
        self.publisher.check(&committed[0]);
        for (topic, records) in TOPICS.iter().zip(committed) {
            let values: Vec<String> = records.into_values().collect();
            let has_all = |subscriber: &Subscriber| subscriber.has(topic, &values);
            let deadline = env.now() + FINISHES;
            while !has_all(&self.subscriber) && env.now() < deadline {
                let _ = env
                    .timeout(PATIENCE, self.subscriber.live(door, has_all))
                    .await;
            }
            self.subscriber.check(topic, &values);
        }
        fates
    }
}

/// One seed.
fn run(seed: u64) -> Fates {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::new(&world, seed);
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let hosts = run.nodes.borrow().hosts();
        let steps = steps(&world, &hosts, FAULTS, is_always(seed));
        let mut clients = Clients::new(&world);
        Box::pin(clients.begin(&door)).await;
        tokio::join!(
            Box::pin(run.happen(steps)),
            run.watch(is_always(seed)),
            Box::pin(clients.live(&door, &run.stops)),
        );
        let fates = Box::pin(clients.check(&door)).await;
        compare_copies(&run.nodes.borrow());
        fates
    })
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn consumers_read_whole_committed_transactions_once() {
            let total = Mutex::new(Fates::new());
            let seeds = seeds::all("transactions", SEEDS.count(), |seed| {
                let fates = run(seed);
                for fate in [Fate::Committed, Fate::Aborted] {
                    assert!(fates.get(&fate) >= Some(&OUTCOMES_MIN), "{fates:?}");
                }
                for (fate, count) in fates {
                    *total.lock().entry(fate).or_default() += count;
                }
            });
            println!("{seeds} seeds: {:?}", total.into_inner());
        }
    }
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "long: run by `make test-long`"]
fn planted_transaction_bugs_are_caught() {
    use mainstem_log::planted::{Bug, plant};

    const SEEDS_MAX: u64 = 16;
    for bug in [Bug::MissingMarker, Bug::StableEndAhead] {
        plant(Some(bug));
        let failed = seeds::first_failure(SEEDS_MAX, |seed| drop(run(seed)));
        plant(None);
        assert!(failed.is_some(), "{bug:?} is not caught");
    }
}
