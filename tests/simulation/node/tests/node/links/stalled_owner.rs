//! The node that runs a link stalls with records in hand, and wakes after another has copied newer ones. Those
//! stay the last on both sides (I-LINK-5).

use std::{cell::Cell, time::Duration};

use mainstem_broker::Protocol;
use mainstem_env::Clock as _;
use mainstem_simulation::{HostId, Seeds};

use super::{Scene, Side, add_link, kafka_link, mqtt_link, settle};
use crate::{nodes::Nodes, seeds};

const SEEDS: Seeds = Seeds { short: 2, long: 16 };
/// A rate below that of the devices leaves the link with records in hand.
const RATE: u64 = 8;

async fn pause_owner(nodes: &mut Nodes, at: HostId) -> HostId {
    let link = nodes.started(at).await.links().list().await.remove(0);
    let mut living = nodes.living().into_iter();
    let owner = living.find(|(.., node)| Some(node.broker.core().node_id().0) == link.node);
    let (host, ..) = owner.expect("a node runs the link");
    nodes.pause(host);
    host
}

async fn check_last(from: &Side, to: &Side) {
    let (source, copies) = (from.log(from.name).await, to.log(from.name).await);
    assert_eq!(copies.last(), source.last(), "at the {}", to.name);
}

fn run(seed: u64) {
    mainstem_simulation::run(seed, |world| async move {
        let Scene {
            mut nodes,
            hosts,
            far,
            mut site,
            mut centre,
        } = Box::pin(Scene::start(&world, 3)).await;
        let protocol = [Protocol::Mqtt, Protocol::Kafka][seed as usize % 2];
        let mut spec = mqtt_link(far, seed / 2);
        if protocol == Protocol::Kafka {
            spec = kafka_link(&[far]);
            // Reading creates the topic.
            Box::pin(site.log(site.name)).await;
            Box::pin(centre.log(centre.name)).await;
        }
        spec.max_messages_per_second = (seed % 4 < 2).then_some(RATE);
        Box::pin(add_link(&nodes, hosts[0], spec)).await;
        let (clock, stops) = (world.clock(), Cell::new(false));
        let stall = async {
            clock
                .sleep(Duration::from_millis(3000 + world.dice(3).below(2000)))
                .await;
            let owner = pause_owner(&mut nodes, hosts[0]).await;
            clock.sleep(Duration::from_secs(15)).await;
            stops.set(true);
            owner
        };
        let is_over = |_: &Side| stops.get();
        let (owner, ..) = tokio::join!(
            Box::pin(stall),
            Box::pin(site.publish_until(is_over)),
            Box::pin(centre.publish_until(is_over))
        );
        Box::pin(site.check_copied_to(&centre)).await;
        Box::pin(centre.check_copied_to(&site)).await;
        clock.sleep(Duration::from_secs(3)).await;
        nodes.resume(owner);
        Box::pin(settle(&mut nodes, hosts[0])).await;
        Box::pin(check_last(&site, &centre)).await;
        Box::pin(check_last(&centre, &site)).await;
    });
}

#[test]
fn a_former_owner_stores_nothing_behind_its_successor() {
    seeds::all("stalled-owner", SEEDS.count(), run);
}
