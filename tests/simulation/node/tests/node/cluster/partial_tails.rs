//! Subscribers with narrow filters move between gateways during the faults. The leaders omit the
//! records that a gateway's subscribers do not want, and no subscriber misses one (I-MQTT-14).

use futures_util::future::join_all;
use mainstem_simulation::{Seeds, SimFs};

use super::{
    FAULTS, Run,
    clients::{FINISHES, PATIENCE, go_on},
    is_always, steps,
};
use crate::{
    actors::{Publisher, Subscriber},
    node::{self, Door},
    seeds,
    world::CLIENTS,
};

const SEEDS: Seeds = Seeds { short: 1, long: 8 };
const TOPIC: &str = "fleet";
/// The devices share one partition. The last device has no subscriber.
const DEVICES: [&str; 3] = ["pump", "valve", "unheard"];

async fn work(run: &Run, door: &Door) {
    let env = &door.clients;
    let mut publishers =
        DEVICES.map(|name| Publisher::new(name, &format!("{TOPIC}/{name}"), 2, env.random_u64()));
    let mut subscribers = Vec::new();
    for name in &DEVICES[..2] {
        let filter = format!("{TOPIC}/{name}");
        let mut subscriber = Subscriber::new(&format!("{name}-reader"), &[(filter.as_str(), 2)]);
        while env.timeout(PATIENCE, subscriber.begin(door)).await.is_err() {}
        subscribers.push(subscriber);
    }
    let publishing = publishers.iter_mut().map(|publisher| {
        Box::pin(go_on(env, &run.stops, async move || {
            publisher.live(door, 3).await;
        }))
    });
    // Each turn ends with a timeout, and the next one begins at any gateway.
    let subscribing = subscribers.iter_mut().map(|subscriber| {
        Box::pin(go_on(env, &run.stops, async move || {
            subscriber.live(door, |_| false).await;
        }))
    });
    tokio::join!(join_all(publishing), join_all(subscribing));
    for (publisher, subscriber) in publishers.iter_mut().zip(&mut subscribers) {
        let finished = env.timeout(FINISHES, publisher.live(door, 0)).await;
        finished.expect("everything is answered when all is well");
        let has_all = |subscriber: &Subscriber| subscriber.has(TOPIC, publisher.sent());
        // The check says what is missing.
        let _ = env.timeout(FINISHES, subscriber.live(door, has_all)).await;
        subscriber.check(TOPIC, publisher.sent());
    }
}

fn run(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let run = Run::with_configs(&world, seed, |count, flags| {
            [node::configs(count, flags), node::gateways(count, 2, flags)].concat()
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let hosts = run.nodes.borrow().hosts();
        let steps = steps(&world, &hosts, FAULTS, is_always(seed));
        tokio::join!(
            Box::pin(run.happen(steps)),
            Box::pin(run.watch(is_always(seed))),
            Box::pin(work(&run, &door)),
        );
        let living = run.nodes.borrow().living().into_iter();
        let counts = living.map(|(.., node)| node.metric("mainstem_mqtt_partial_reads_total"));
        assert!(counts.sum::<f64>() > 0.0, "no leader has omitted a record");
    });
}

mod slow {
    use super::*;

    #[test]
    fn subscribers_at_gateways_miss_nothing_that_leaders_omit() {
        seeds::all("partial tails", SEEDS.count(), run);
    }
}
