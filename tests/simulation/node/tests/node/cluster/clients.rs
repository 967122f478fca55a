//! The clients of a cluster: whatever happens to it, they go on until they are told to stop.

use std::{cell::Cell, time::Duration};

use mainstem_env::Env;
use mainstem_simulation::World;

use crate::{
    actors::{Consumer, Idempotent, Publisher, RETAINED, Records, Retained, Subscriber},
    kafka::Kafka,
    node::Door,
};

/// A client that has not finished what it does in this time connects anew, perhaps to another node.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);
/// The pause between two things that a client does.
pub(super) const PAUSE: Duration = Duration::from_millis(400);
/// Who has not finished for so long, when all is well, never will.
pub(super) const FINISHES: Duration = Duration::from_secs(30);

/// As many replicas as must have a record before it is acknowledged.
const SAFE: (&str, &str) = ("min.insync.replicas", "2");

/// Retained messages. They are replaced one after another, so that each has to outlive some faults.
const LAMPS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// The start of the filter of the shared subscription.
const SHARED_GAUGES: &str = "$share/workers/gauges";

/// All of them.
pub(super) struct Clients {
    producers: Vec<Idempotent>,
    at_least_once: Publisher,
    exactly_once: Publisher,
    subscriber: Subscriber,
    /// The members of a shared subscription.
    workers: [Subscriber; 2],
    consumer: Consumer,
    retained: Vec<Retained>,
    /// A partition continues behind a gap if one replica is removed and the others have crashed
    /// (R47).
    pub(super) may_meet_gaps: bool,
}

/// Lets a client do something again and again.
pub(super) async fn go_on(env: &Env, stops: &Cell<bool>, mut turn: impl AsyncFnMut()) {
    while !stops.get() {
        // It cannot know whether whom it asks still lives: it gives up, and tries again.
        let _ = env.timeout(PATIENCE, turn()).await;
        env.sleep(PAUSE).await;
    }
}

// === impl Clients ===

impl Clients {
    /// The topics that they write.
    pub(super) const TOPICS: [&str; 5] = ["shared", "alone", "gauges", "meters", RETAINED];

    pub(super) fn new(world: &World) -> Self {
        let mut dice = world.dice(3000);
        let mut seed = || dice.next_u64();
        Self {
            producers: vec![
                Idempotent::new("one", "shared", &[SAFE], seed()),
                Idempotent::new("two", "shared", &[SAFE], seed()),
                Idempotent::new("three", "alone", &[SAFE], seed()),
            ],
            at_least_once: Publisher::new("qos1", "gauges", 1, seed()),
            exactly_once: Publisher::new("qos2", "meters", 2, seed()),
            subscriber: Subscriber::new("watcher", &[("gauges", 1), ("meters", 2)]),
            workers: ["first", "second"].map(|name| Subscriber::new(name, &[(SHARED_GAUGES, 1)])),
            consumer: Consumer::new("readers", "shared", &[SAFE]),
            retained: LAMPS.map(Retained::new).into(),
            may_meet_gaps: false,
        }
    }

    /// They work until they are told to stop.
    pub(super) async fn live(&mut self, door: &Door, stops: &Cell<bool>) {
        let env = &door.clients;
        let Self {
            producers,
            at_least_once,
            exactly_once,
            subscriber,
            workers: [first, second],
            consumer,
            retained,
            may_meet_gaps: _,
        } = self;
        let [one, two, three] = producers.as_mut_slice() else {
            unreachable!("three producers");
        };
        // What is published before is not for it.
        for one in [&mut *subscriber, &mut *first, &mut *second] {
            while env.timeout(PATIENCE, one.begin(door)).await.is_err() {}
        }
        tokio::join!(
            go_on(env, stops, async || one.live(door, 4).await),
            go_on(env, stops, async || two.live(door, 4).await),
            go_on(env, stops, async || three.live(door, 4).await),
            go_on(env, stops, async || at_least_once.live(door, 3).await),
            go_on(env, stops, async || exactly_once.live(door, 3).await),
            go_on(env, stops, async || {
                retained.rotate_left(1);
                retained[0].replace(door).await;
            }),
            go_on(env, stops, async || consumer.live(door, i64::MAX).await),
            go_on(env, stops, async || subscriber.live(door, |_| false).await),
            go_on(env, stops, async || first.live(door, |_| false).await),
            go_on(env, stops, async || second.live(door, |_| false).await),
        );
    }

    /// How much was acknowledged: records, messages and commits.
    pub(super) fn acknowledged(&self) -> usize {
        let producers = self.producers.iter().map(Idempotent::acknowledged);
        let published = self.at_least_once.promised() + self.exactly_once.promised();
        producers.sum::<usize>() + published + self.consumer.commits
    }

    /// All is well: what they still wait for comes, and everything is as they were told.
    pub(super) async fn check(&mut self, door: &Door) {
        let env = door.clients.clone();
        let finish = async {
            for producer in &mut self.producers {
                producer.live(door, 0).await;
            }
            self.at_least_once.live(door, 0).await;
            self.exactly_once.live(door, 0).await;
        };
        let finished = env.timeout(FINISHES, finish).await;
        finished.expect("everything is answered when all is well");

        let shared = read(door, "shared").await;
        let alone = read(door, "alone").await;
        let [one, two, three] = self.producers.as_slice() else {
            unreachable!("three producers");
        };
        one.check(&shared);
        two.check(&shared);
        three.check(&alone);
        let end = shared.keys().next_back().map_or(0, |last| last + 1);
        let read_all = env.timeout(FINISHES, self.consumer.live(door, end)).await;
        assert!(read_all.is_ok(), "the consumer does not come to {end}");
        self.consumer.check(&shared);
        assert!(
            self.consumer.gaps == 0 || self.may_meet_gaps,
            "the consumer has met a gap"
        );

        let (gauges, meters) = (&self.at_least_once, &self.exactly_once);
        gauges.check(&read(door, "gauges").await);
        meters.check(&read(door, "meters").await);
        let all = |subscriber: &Subscriber| {
            subscriber.has("gauges", gauges.sent()) && subscriber.has("meters", meters.sent())
        };
        let delivered = env.timeout(FINISHES, self.subscriber.live(door, all)).await;
        // Else what is missing is said first.
        self.subscriber.check("gauges", gauges.sent());
        self.subscriber.check("meters", meters.sent());
        assert!(delivered.is_ok(), "all has come, and the subscriber waits");
        check_shared_subscription(&mut self.workers, door, gauges.sent()).await;
        for retained in &self.retained {
            // What nobody waits for any more may still come.
            let settles = async {
                while !retained
                    .is_everywhere(door, &read(door, RETAINED).await)
                    .await
                {
                    env.sleep(PAUSE).await;
                }
            };
            let settled = env.timeout(FINISHES, settles).await;
            assert!(settled.is_ok(), "a retained message is not everywhere");
        }
    }
}

/// Each message has reached a member, or reaches the one that still connects.
async fn check_shared_subscription(
    [gone, last]: &mut [Subscriber; 2],
    door: &Door,
    sent: &[String],
) {
    let lacks =
        |worker: &Subscriber, value: &String| !worker.has("gauges", std::slice::from_ref(value));
    let mut left = sent.to_vec();
    left.retain(|value| lacks(gone, value));
    let living = last.live(door, |last| last.has("gauges", &left));
    let _ = door.clients.timeout(FINISHES, living).await;
    left.retain(|value| lacks(last, value));
    assert!(
        left.is_empty(),
        "no member of the shared subscription got {left:?}"
    );
}

/// All records of a topic, by its leader.
pub(super) async fn read(door: &Door, topic: &str) -> Records {
    let read = async {
        loop {
            if let Ok(mut leader) = Kafka::leading(door, topic, &[]).await
                && let Ok(records) = leader.read_all(topic).await
            {
                return records;
            }
            door.clients.sleep(PAUSE).await;
        }
    };
    let read = door.clients.timeout(FINISHES, read).await;
    read.unwrap_or_else(|_| panic!("{topic} cannot be read"))
}
