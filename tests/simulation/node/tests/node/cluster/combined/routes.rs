//! Routes move a device's messages between Kafka topics. Its subscribers still get each once, in order.

use std::time::Duration;

use mainstem_broker::NewRoute;

use super::{Run, any_broker, count};
use crate::{
    actors::{Publisher, Subscriber},
    cluster::{
        clients::{FINISHES, PATIENCE, go_on},
        security::{ask, caller},
    },
    node::Door,
};

pub(super) const CHANGED: &str = "change of a route";
const LEVEL: &str = "routed";
const FILTERS: [&str; 2] = ["routed/#", "routed/device"];
const TOPICS: [&str; 3] = ["east", "west", "north"];

/// Adds and removes two overlapping routes. A change may be rejected while another has yet to settle.
async fn change_routes(run: &Run, door: &Door) {
    let mut dice = run.nodes.borrow().world.dice(9520);
    while !run.stops.get() {
        door.clients
            .sleep(Duration::from_millis(dice.below(3000)))
            .await;
        let Some(node) = any_broker(run, &mut dice) else {
            continue;
        };
        let route = NewRoute {
            filter: FILTERS[dice.index(FILTERS.len())].to_owned(),
            topic: TOPICS[dice.index(TOPICS.len())].to_owned(),
            key: None,
            partitions: None,
            from_now: true,
        };
        let changed = ask(&node, PATIENCE, |broker| async move {
            let (routes, caller) = (broker.mqtt().routes(), caller("admin"));
            if routes
                .list()
                .iter()
                .any(|known| known.filter == route.filter)
            {
                return routes.remove(&caller, &route.filter).await.is_ok();
            }
            routes.add(&caller, &route).await.is_ok()
        });
        if changed.await == Some(true) {
            count(run, CHANGED);
        }
    }
}

pub(super) async fn work(run: &Run, door: &Door) {
    let env = &door.clients;
    let mut device = Publisher::new("mover", LEVEL, 2, env.random_u64());
    let mut subscribers = ["follower", "absent"].map(|name| Subscriber::new(name, &[(LEVEL, 2)]));
    for subscriber in &mut subscribers {
        while env.timeout(PATIENCE, subscriber.begin(door)).await.is_err() {}
    }
    let online = &mut subscribers[0];
    tokio::join!(
        Box::pin(change_routes(run, door)),
        Box::pin(go_on(env, &run.stops, async || device.live(door, 3).await)),
        Box::pin(go_on(env, &run.stops, async || online
            .live(door, |_| false)
            .await)),
    );
    let finished = env.timeout(FINISHES, device.live(door, 0)).await;
    finished.expect("everything is answered when all is well");
    for subscriber in &mut subscribers {
        let has_all = |subscriber: &Subscriber| subscriber.has(LEVEL, device.sent());
        // The check says what is missing.
        let _ = env.timeout(FINISHES, subscriber.live(door, has_all)).await;
        subscriber.check(LEVEL, device.sent());
    }
}
